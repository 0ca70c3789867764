"""Finds the blobs in the Hub's cache that a power cut has damaged.

A client does not wait for the disk, so a node names a download before it syncs it. After a power cut, such a blob can
have its full size and hold zeros, and clients would load it. So the blob has an empty mark beside it until its sync.
The mark needs no sync of its own: a journal stores it before the rename that follows it in the same directory.

The mark has the download's modification time. A file with another time is a client's copy, or its user has edited it.

Neither the client's own copies nor the small files of a repository that has many are checked after a power cut.
"""

import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk import syncs
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.verify import sha256_of_fd
from megalfs.errors import BusyError, SpaceError, StoreError
from megalfs.hub.cache.found import restore_name, second_links
from megalfs.hub.cache.links import drop_broken_links

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

SUFFIX = ".unsynced"


def mark_unsynced(blob: Path, fd: int) -> None:
    """Marks the finished download in `fd`, which is about to become `blob`."""
    with suppress(OSError):
        written_ns = os.fstat(fd).st_mtime_ns
        _mark_of(blob).unlink(missing_ok=True)  # in a shared cache, it may be another user's symlink
        with _mark_of(blob).open("xb") as mark:
            os.utime(mark.fileno(), ns=(written_ns, written_ns))


def sync_marked(blob: Path) -> None:
    """Syncs a download, and removes its mark. If the disk has lost bytes, removes the download and raises OSError."""
    if not os.path.lexists(_mark_of(blob)):
        return
    # While a client's copy has the blob's name, the download has only a second link.
    if not (_sync(blob, blob) or any(_sync(blob, link) for link in second_links(blob))):
        _sync(blob, blob)  # the node may have given it the name back meanwhile
    _mark_of(blob).unlink(missing_ok=True)


def marked_in(folders: Iterable[Path]) -> list[Path]:
    """The marked blobs in some repositories' directories. They need not exist."""
    blobs = []
    for folder in folders:
        with suppress(OSError):
            marks = on_disk.glob(real_path(folder / "blobs"), f".{'[0-9a-f]' * 64}{SUFFIX}")
            blobs += [mark.with_name(mark.name[1:65]) for mark in marks]
    return blobs


def recover(store: Store, marked: Iterable[Path], progress: Callable[[int], None] | None = None) -> None:
    """Hashes marked blobs, and syncs or removes them.

    Args:
        progress: called with bytes hashed; it may raise to stop the hashing.
    """
    for blob in marked:
        try:
            restore_name(blob)
            if _is_damaged(blob, progress):
                _remove(blob)
                log.warning("%r was damaged by a power cut, and must be downloaded again", str(blob))
                store.records.drop_place(Oid.parse(blob.name), blob)
            sync_marked(blob)
        except (OSError, StoreError, SpaceError, BusyError) as error:
            log.warning("cannot check %r, which was not synced: %s", str(blob), error)


def _is_damaged(blob: Path, progress: Callable[[int], None] | None) -> bool:
    with suppress(FileNotFoundError):
        if _is_download(blob, blob.lstat()):
            with blob.open("rb") as file:
                digest, _ = sha256_of_fd(file.fileno(), progress=progress)
            return digest.hex() != blob.name
    return False


def _sync(blob: Path, name: Path) -> bool:
    """Syncs the download if it has this name."""
    with suppress(FileNotFoundError), name.open("rb") as file:
        if _is_download(blob, found := os.fstat(file.fileno())):
            try:
                syncs.sync(file.fileno())
            except OSError:
                _remove(blob)
                raise
            page_cache.drop(name, found.st_size)
            return True
    return False


def _remove(blob: Path) -> None:
    for name in (*second_links(blob), blob):
        with suppress(FileNotFoundError):
            if _is_download(blob, name.lstat()):
                name.unlink()
    drop_broken_links(blob)


def _is_download(blob: Path, file: os.stat_result) -> bool:
    return file.st_mtime_ns == _mark_of(blob).lstat().st_mtime_ns


def _mark_of(blob: Path) -> Path:
    return blob.with_name(f".{blob.name}{SUFFIX}")
