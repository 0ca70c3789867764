"""Reads and writes the bytes of files, and writes small files atomically.

Such a file is written under a temporary name and renamed, so it is never half written. That does not rely on file
locks: Lustre, GPFS and some NFS setups grant them to every process.
"""

import contextlib
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.modes import leave_to_owner
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.disk.syncs import fsync_dir, sync


def nonce() -> str:
    """Eight hex digits that no other process picks."""
    return os.urandom(4).hex()


def write_all(fd: int, buffer: bytes | bytearray | memoryview, offset: int) -> None:
    """Writes all of `buffer` at `offset`; a short write is continued."""
    view = memoryview(buffer).cast("B")
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written


def pread_into(fd: int, buffer: bytearray | memoryview, offset: int) -> int:
    """Fills `buffer` from `offset`; returns the bytes read, fewer only where the file ends."""
    view = memoryview(buffer)
    filled = 0
    while filled < len(view):
        count = os.preadv(fd, [view[filled:]], offset + filled)
        if not count:
            break
        filled += count
    return filled


def write_atomic(
    path: Path, content: bytes | Iterable[bytes], *, mode: int = 0o600, durable: bool = False
) -> None:
    """Replaces `path` by `content`; a reader sees the old bytes or the new ones.

    Args:
        durable: also survive a power cut (two fsyncs); a sidecar that can be rebuilt does not need it.
    """
    beside = path.with_name(f".{path.name[:100]}.{nonce()}.tmp")
    try:
        write_file(beside, content, mode=mode, durable=durable)
        beside.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            beside.unlink()
        raise
    if durable:
        fsync_dir(path.parent)


def write_if_changed(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """As `write_atomic`, but leaves an equal file alone. That also works on a full disk."""
    with contextlib.suppress(OSError):
        found = path.lstat()
        if found.st_mode == stat.S_IFREG | mode and path.read_bytes() == content:
            return
    write_atomic(path, content, mode=mode)


def write_new(path: Path, content: bytes, *, mode: int = 0o600, durable: bool = True) -> bool:
    """Writes `path` only when it does not exist; False when it does.

    Args:
        durable: as for `write_atomic`; keys are not rebuilt.
    """
    beside = path.with_name(f".{path.name[:100]}.{nonce()}.tmp")
    try:
        write_file(beside, content, mode=mode, durable=durable)
        rename_new(beside, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            beside.unlink()
        if isinstance(error, FileExistsError):
            return False
        raise
    if durable:
        fsync_dir(path.parent)
    return True


def write_file(
    path: Path, content: bytes | Iterable[bytes], *, mode: int = 0o600, durable: bool = False
) -> None:
    """Creates a file, and removes it again if it cannot be written."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        leave_to_owner(fd, path.parent)
        offset = 0
        for block in [content] if isinstance(content, bytes) else content:
            write_all(fd, block, offset)
            offset += len(block)
        if durable:
            sync(fd)
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise
    finally:
        os.close(fd)


def drop_link(path: Path) -> None:
    """Removes the path only if it is a symlink."""
    with map_os_errors(f"cannot replace {str(path)!r}"), contextlib.suppress(FileNotFoundError):
        if on_disk.is_symlink(path):
            path.unlink()
