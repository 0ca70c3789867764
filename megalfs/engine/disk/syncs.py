"""Waits until files are on the disk: singly, many at once, or before the next commit of the index."""

import contextlib
import os
from collections.abc import Callable, Hashable, Iterable, Sequence
from pathlib import Path

from megalfs.engine.disk.libc import call_libc
from megalfs.engine.disk.os_errors import NO_SYNC
from megalfs.engine.disk.page_cache import page_cache

SYNCED_SINGLY_MAX = 64  # syncing the whole file system also waits for other programs' files
_unsynced: set[Path] = set()


def sync(fd: int, *, is_directory: bool = False) -> None:
    """Waits until a file's bytes are on the disk. Does nothing if the file system cannot sync."""
    call = os.fsync if is_directory else os.fdatasync
    try:
        call(fd)
    except OSError as error:
        if error.errno not in NO_SYNC:
            raise


def _raise(_name: Path | str | None, error: OSError) -> None:
    raise error


def sync_many[Name: Path | str](
    files: Iterable[tuple[Hashable, Name, int | None]],
    *,
    is_together: bool,
    failed: Callable[[Name | None, OSError], None] = _raise,
    sync_one: Callable[[int, Name], None] = lambda fd, _: sync(fd),
) -> None:
    """Waits until files (disk, name, directory) are written.

    Args:
        is_together: make one call for each disk that has syncfs.
        failed: gets the error of a file, or of a whole disk (None). If it returns, the other files are synced singly.
        sync_one: syncs one open file.
    """
    synced: set[Hashable] = set()
    for disk, name, dir_fd in files:
        if disk in synced:
            continue
        try:
            fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=dir_fd)
            try:
                code = call_libc("syncfs", fd) if is_together else None
                if code == 0:
                    synced.add(disk)
                    continue
                if code is not None and code not in NO_SYNC:
                    is_together = False  # after one error, the next syncfs would succeed
                    failed(None, OSError(code, os.strerror(code)))
                sync_one(fd, name)
            finally:
                os.close(fd)
        except OSError as error:
            failed(name, error)


def sync_files(paths: Sequence[Path]) -> None:
    """Waits until the bytes of some files on one disk are written. Skips those that are gone."""

    def failed(path: Path | None, error: OSError) -> None:
        if path is not None and not isinstance(error, FileNotFoundError):
            raise error

    sync_many(((0, path, None) for path in paths), is_together=len(paths) > SYNCED_SINGLY_MAX, failed=failed)


def sync_later(path: Path) -> None:
    """Notes a file of the root that must reach the disk before the next commit of the index."""
    _unsynced.add(path)


def sync_noted() -> None:
    """Syncs the files of `sync_later`. Errors are ignored, since a full or failing disk must not stop `rm`."""
    if _unsynced:
        _unsynced.difference_update(paths := list(_unsynced))
        with contextlib.suppress(OSError):
            sync_files(paths)


def drop_cached(fd: int) -> None:
    """Makes later reads of a file come from the disk. Call it after a failed sync.

    Linux keeps the pages that it could not write, and marks them as clean. Hashes and later syncs would then succeed.
    """
    with contextlib.suppress(OSError):
        sync(fd)  # only clean pages can be dropped
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def sync_or_remove(path: Path) -> None:
    """Syncs a download that has its name already. If the disk has lost bytes, removes it and raises OSError."""
    with path.open("rb") as file:
        sync_or_remove_open(file.fileno(), path)
        page_cache.drop(path, os.fstat(file.fileno()).st_size)


def sync_or_remove_open(fd: int, path: Path) -> None:
    """As `sync_or_remove`, for a file that is open."""
    try:
        sync(fd)
    except OSError:
        with contextlib.suppress(OSError):
            if os.path.samestat(path.lstat(), os.fstat(fd)):
                path.unlink()
        raise


def fsync_dir(path: Path) -> None:
    """Makes a rename in `path` survive a power cut."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd, is_directory=True)
    finally:
        os.close(fd)
