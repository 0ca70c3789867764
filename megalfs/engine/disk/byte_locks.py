"""Shared locks on byte ranges, as signals between the processes of one machine.

They need no write access, so they also work on a directory. The kernel removes them when their process ends.
Each call on a range may raise OSError.
"""

import fcntl
import os
import struct

_F_OFD_GETLK, _F_OFD_SETLK = 36, 37  # conda's Python is built with old headers, which lack the names
_FLOCK = struct.Struct("hhqqi0q")  # type, whence, start, length, pid


def lock_bytes(fd: int, start: int, length: int = 1) -> None:
    """Locks a range. It merges with the overlapping ranges of this open file."""
    fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, start, length, 0))


def unlock_bytes(fd: int) -> None:
    """Releases all ranges. Closing the file does not, while a process that was forked meanwhile has it open."""
    fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))


def other_lock(fd: int, start: int, end: int) -> range | None:
    """One range between `start` and `end` that another open file has locked. An endless one is reported as empty."""
    if start >= end:
        return None
    found = fcntl.fcntl(fd, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, end - start, 0))
    kind, _, first, length, _ = _FLOCK.unpack(found)
    return None if kind == fcntl.F_UNLCK else range(first, first + length)


def unlock(fd: int) -> None:
    """Releases a `flock`. Closing the file does not, while a process that was forked meanwhile has it open."""
    try:
        fcntl.flock(fd, fcntl.LOCK_UN)
    except OSError:  # the file system may have no locks; git-lfs's agent has no time to import `suppress`
        return


def is_locked(directory: str, start: int) -> bool:
    """Whether any process has locked one byte of a directory. Raises nothing."""
    try:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            return other_lock(fd, start, start + 1) is not None
        finally:
            os.close(fd)
    except OSError, struct.error:
        return False
