"""Renames files without replacing any, also on file systems that lack renameat2 or hard links.

Without `RENAME_NOREPLACE` and hard links, a file that another program makes just before the rename is overwritten.
"""

import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Sequence
from pathlib import Path

from megalfs.engine.disk.byte_locks import unlock
from megalfs.engine.disk.file_systems import is_on_fuse, refresh_attributes
from megalfs.engine.disk.libc import AT_FDCWD, call_libc
from megalfs.engine.disk.os_errors import UNSUPPORTED

_RENAME_NOREPLACE = 1
_RENAME_EXCHANGE = 2
_NO_LINK = UNSUPPORTED | {errno.EMLINK, errno.EXDEV, errno.EINVAL}
_LOCK_TRIES, _LOCK_PAUSE_S = 500, 0.002


def rename_new(
    source: str | Path, target: str | Path, *, dir_fd: int | None = None, fds: Sequence[int] = ()
) -> None:
    """Renames without replacing; names are relative to `dir_fd` when there is one.

    Three ways, best first: renameat2, link and unlink (any file system with hard links), and a
    check before the rename (file systems with neither, as exFAT and object stores).

    Args:
        fds: open descriptors of the file. NFS would keep a hidden link for them, whose removal changes the stamp.
            FUSE would too, and learns late of a close. So an open file there takes the third way.

    Raises:
        FileExistsError: something has the target's name.
    """
    if _renameat2(source, target, dir_fd):
        return
    if any(map(is_on_fuse, fds)):
        _rename_checked(source, target, dir_fd)
        return
    try:
        os.link(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd, follow_symlinks=False)
    except OSError as error:
        if error.errno not in _NO_LINK:
            raise
        _rename_checked(source, target, dir_fd)
        return
    for fd in fds:
        with contextlib.suppress(OSError):
            _reopen(fd, target, dir_fd)
    os.unlink(source, dir_fd=dir_fd)
    # FUSE may cache each name's attributes separately. The file's stamp would then change a moment later.
    with contextlib.suppress(OSError):
        if os.lstat(target, dir_fd=dir_fd).st_nlink > 1:
            refresh_attributes(target, dir_fd)


def _reopen(fd: int, link: str | Path, dir_fd: int | None) -> None:
    """Moves a descriptor to another hard link of its file, for reading."""
    new = os.open(link, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=dir_fd)
    try:
        if os.path.sameopenfile(new, fd):
            os.dup2(new, fd, inheritable=False)
    finally:
        os.close(new)


def _rename_checked(source: str | Path, target: str | Path, dir_fd: int | None) -> None:
    """A lock on the directory keeps out this host's other commands. A placeholder would show an empty file."""
    fd = os.open(Path(target).parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=dir_fd)
    try:
        with contextlib.suppress(OSError):  # the file system may have no locks
            for _ in range(_LOCK_TRIES):  # another program may hold the lock for good
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(_LOCK_PAUSE_S)
        with contextlib.suppress(FileNotFoundError):
            os.lstat(target, dir_fd=dir_fd)
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
        os.replace(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    finally:
        unlock(fd)
        os.close(fd)


def _renameat2(source: str | Path, target: str | Path, dir_fd: int | None) -> bool:
    """True when done; False when the kernel or the file system has no RENAME_NOREPLACE."""
    names, at = (os.fsencode(source), os.fsencode(target)), AT_FDCWD if dir_fd is None else dir_fd
    code = call_libc("renameat2", at, names[0], at, names[1], _RENAME_NOREPLACE)
    if code == 0:
        return True
    if code in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
        return False
    raise OSError(code, os.strerror(code), str(target))


def exchange(one: Path, other: Path) -> bool:
    """Swaps two names at once; False if that failed. Unlike a rename onto a file, it does not wait for the disk."""
    names = os.fsencode(one), os.fsencode(other)
    return call_libc("renameat2", AT_FDCWD, names[0], AT_FDCWD, names[1], _RENAME_EXCHANGE) == 0
