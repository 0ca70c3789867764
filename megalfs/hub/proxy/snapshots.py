"""Puts a blob that a node has written into its snapshot.

Without symlinks, the blob moves there. Clients would otherwise copy it, and `hf cache ls` would not count it.
"""

import fcntl
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import unlock
from megalfs.engine.disk.paths import real_path
from megalfs.engine.store.path_marks import note_writing

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from megalfs.engine.store.blobs import Store
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.wanted import WantedFile


def show_new(store: Store, cache: HfCache, wanted: WantedFile) -> None:
    """Links or moves a new blob, if it still exists. Blocks.

    Raises:
        MegalfsError, OSError: the cache is not writable, or a client is about to move its own copy there.
    """
    repo, commit, file = wanted.repo, wanted.commit.id, wanted.file
    if not on_disk.exists(cache.blob(repo, file)) or os.path.lexists(cache.show(repo, commit, file)):
        return
    if cache.has_symlinks(repo):  # a client is replacing the link
        return
    blob, shown = real_path(cache.blob(repo, file).parent) / file.etag, cache.make_shown(repo, commit, file)
    with client_lock(cache, wanted, blob):
        has_client = os.path.lexists(f"{blob}.downloadInProgress")  # llama.cpp takes no lock
        if has_client or os.path.lexists(shown) or on_disk.is_symlink(blob):
            return
        note_writing(store.root, shown)
        with store.index.change():
            blob.rename(shown)
            if (known := store.index.place_at(blob)) is not None:
                store.records.add_place(replace(known[1], path=shown), known[0])
                store.records.drop_place(known[0], blob)


@contextmanager
def client_lock(cache: HfCache, wanted: WantedFile, existing: Path) -> Iterator[None]:
    """Takes the lock that huggingface_hub holds for a download. Raises OSError instead of waiting.

    Args:
        existing: any file in the same cache.
    """
    path = cache.directory / ".locks" / wanted.repo.folder / f"{wanted.file.etag}.lock"
    with existing.open("rb") as probe:  # without flock, clients wait until the lock file is gone
        fcntl.flock(probe, fcntl.LOCK_SH | fcntl.LOCK_NB)
        unlock(probe.fileno())
    path.parent.mkdir(parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o664)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        unlock(fd)
        os.close(fd)
