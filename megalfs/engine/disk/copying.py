"""Makes a new file with the bytes of another: by a reflink, or by a copy inside the kernel."""

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path

from megalfs.engine.disk import libc
from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular
from megalfs.engine.disk.written import mark_written

_FICLONE = 0x40049409  # _IOW(0x94, 9, int) of linux/fs.h
_COPY_BYTES = 8 << 20  # a fraction of a second on a slow disk, so a copy can be cancelled promptly
_NO_REFLINK = frozenset(
    {errno.EOPNOTSUPP, errno.ENOTTY, errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EPERM, errno.EBADF}
)
_NO_COPY_RANGE = frozenset({errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EBADF})


def reflink(source: Path | str, target: Path | str, dir_fd: int | None = None) -> bool:
    """Shares the blocks of a file; False where the file system cannot."""
    fd = open_regular(source)
    try:
        new = _create(target, fd, dir_fd)
        try:
            fcntl.ioctl(new, _FICLONE, fd)
        except OSError as error:
            os.unlink(target, dir_fd=dir_fd)
            if error.errno not in _NO_REFLINK:
                raise
            return False
        else:
            mark_written(new, Stamp.of_fd(new))
        finally:
            os.close(new)
    finally:
        os.close(fd)
    return True


def copy_file(source: Path, target: Path, progress: Callable[[int], None] | None = None) -> Stamp:
    """Copies inside the kernel where it can; returns the source's stamp, equal before and after.

    Raises:
        ChangedError: the source changed meanwhile.
    """
    fd = open_regular(source)
    try:
        before = Stamp.of_fd(fd)
        new = _create(target, fd)
        try:
            _copy_bytes(fd, new, before.size, progress)
            mark_written(new, Stamp.of_fd(new))
        except BaseException:
            target.unlink()
            raise
        finally:
            os.close(new)
        if before.again(fd) != before:
            target.unlink()
            raise ChangedError(f"{str(source)!r} changed while it was copied")
    finally:
        os.close(fd)
    return before


def _create(target: Path | str, source_fd: int, dir_fd: int | None = None) -> int:
    mode = 0o666 | (os.fstat(source_fd).st_mode & 0o111)
    return os.open(
        target, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode, dir_fd=dir_fd
    )


def _copy_bytes(fd: int, new: int, size: int, progress: Callable[[int], None] | None) -> None:
    offset, has_range = 0, True
    while offset < size:
        if has_range:
            try:
                count = libc.copy_file_range(fd, new, min(size - offset, _COPY_BYTES), offset)
            except OSError as error:
                if error.errno not in _NO_COPY_RANGE:
                    raise
                count = 0  # old kernels also return 0 too early on some file systems
            if count:
                offset += count
                if progress is not None:
                    progress(count)
                continue
            has_range = False
        block = os.pread(fd, min(_COPY_BYTES, size - offset), offset)
        if not block:
            return
        write_all(new, block, offset)
        offset += len(block)
        if progress is not None:
            progress(len(block))
