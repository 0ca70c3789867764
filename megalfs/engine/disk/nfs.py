"""NFS and SMB differ from a local disk in these ways.

- A host caches a file's attributes for up to a minute, and only `open` asks the server.
- A file that is deleted while it is open gets a hidden name, which keeps its directory from being removed.
- Leases do not tell whether a file is open.
- A write beyond a quota succeeds. Its bytes turn into zeros later, when the server refuses them.
"""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path

from megalfs.engine.disk.file_systems import NETWORK_MAGIC, file_system_of
from megalfs.engine.disk.libc import call_libc
from megalfs.engine.disk.os_errors import NO_SYNC

_KINDS = frozenset({"nfs", "cifs", "smb2"})
_DELETED = re.compile(r"\.nfs[0-9a-f]{24}|\.fuse_hidden[0-9a-f]{16}")
_WRITE_AND_WAIT = 1 | 2 | 4  # the flags of sync_file_range
_is_nfs: dict[int, bool] = {}  # by device


class WriteCheck:
    """Lets one reader of a growing file wait until the server has accepted the bytes.

    It opens the file anew. Linux reports a lost write once for each `open`, and the writer must learn of it too.
    """

    def __init__(self) -> None:
        self._fds: dict[int, int | None] = {}

    def applies_to(self, fd: int) -> bool:
        """Whether a file is on NFS."""
        if fd not in self._fds:
            self._fds[fd] = None
            if NETWORK_MAGIC.get(file_system_of(fd) or 0) in _KINDS:  # `fstat` would wait for all writes
                with suppress(OSError):
                    self._fds[fd] = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
        return self._fds[fd] is not None

    def wait(self, fd: int, offset: int, size: int) -> None:
        """Sends a range to the server. Blocks. Raises OSError if any write was lost."""
        from ctypes import c_int64

        code = call_libc("sync_file_range", self._fds[fd], c_int64(offset), c_int64(size), _WRITE_AND_WAIT)
        if code and code not in NO_SYNC:
            raise OSError(code, os.strerror(code))

    def close(self) -> None:
        """Closes its descriptors."""
        for fd in filter(None, self._fds.values()):
            os.close(fd)


def is_on_nfs(file: Path | str | int, device: int) -> bool:
    """Whether a file is on NFS or SMB. Only the first file of a device costs a system call."""
    if device not in _is_nfs:
        with suppress(OSError):
            # A symlink may lead to another device.
            if (magic := file_system_of(file)) is not None and os.stat(file).st_dev == device:  # noqa: PTH116
                _is_nfs[device] = NETWORK_MAGIC.get(magic) in _KINDS
    return _is_nfs.get(device, False)


def refreshed(path: Path | str, cached: os.stat_result) -> os.stat_result:
    """Updates the result of a `stat` with the changes that other hosts have made. Raises OSError."""
    if stat.S_ISREG(cached.st_mode) and is_on_nfs(path, cached.st_dev):
        with suppress(PermissionError):
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                return os.fstat(fd)
            finally:
                os.close(fd)
    return cached


def has_name(fd: int, found: os.stat_result) -> bool:
    """Whether an open file has a link, other than the hidden one of a deleted file."""
    with suppress(OSError):
        return found.st_nlink > is_deleted(Path(f"/proc/self/fd/{fd}").readlink().name)
    return found.st_nlink > 0


def is_deleted(name: str) -> bool:
    """Whether NFS or FUSE gave this name to a file that was deleted while it was open."""
    return name.startswith(".") and _DELETED.fullmatch(name) is not None
