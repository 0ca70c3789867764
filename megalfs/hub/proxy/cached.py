"""Gives the Hub's large files their names in the clients' cache, and keeps one copy of each there.

A file has two names: a blob that is named by its hash, and a symlink in the snapshot of each commit.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.foreign import is_in_cache
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import is_found, note_writing
from megalfs.engine.store.reasons import HUB
from megalfs.engine.writing.link_file import hard_link, link_file
from megalfs.errors import MegalfsError, PolicyError, UsageError
from megalfs.hub.cache.found import is_foreign, is_users_blob
from megalfs.hub.cache.unsynced import sync_marked
from megalfs.hub.proxy.kept_copy import KeptCopy
from megalfs.hub.proxy.snapshots import show_new

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.readers import HubReaders
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)


class CachedFiles:
    """One for each node. Its plain methods block."""

    def __init__(self, store: Store, readers: HubReaders, cache: HfCache, found: FoundModels) -> None:
        self.directory = cache.directory
        self._store = store
        self._readers = readers
        self._cache = cache
        self._found = found
        self._tasks = Tasks()
        self._stop = StopSignal()

    async def close(self) -> None:
        """Stops hashing, and waiting for clients."""
        self._stop.set()
        await self._tasks.close()

    # --- files that this disk has ----------------------------------------------------------------------------------

    def take_up(self, wanted: WantedFile) -> bool:
        """Hashes and records the copy that a cache of this machine has. Returns whether there is a right one."""
        self._note_found(wanted)
        try:
            return self._found.take_up(wanted.oid, self._stop.go_on)
        except MegalfsError as error:
            log.warning("cannot use the cached %s: %s", wanted.file.path, error.line)
            return False

    def link(self, wanted: WantedFile) -> None:
        """Links a file that is elsewhere on this disk into the cache, so that clients need not download it.

        Nothing is copied. If the file cannot be linked safely, clients download it from the node.
        """
        repo, file, store = wanted.repo, wanted.file, self._store
        if file.oid is None or self._found.would_wait(repo):
            return
        self._note_found(wanted)
        if (blob := store.find(file.oid)) is None:
            return
        with suppress(MegalfsError, OSError):
            self._close_if_private(wanted)
            if self._cache.find(repo, wanted.commit.id, file) is None:
                self._link_blob(wanted, blob)
            cached = real_path(self._cache.blob(repo, file))
            if store.oid_at(cached) == file.oid or store.seems_unchanged(file.oid, cached):
                self._cache.show(repo, wanted.commit.id, file)

    def _link_blob(self, wanted: WantedFile, blob: Blob) -> None:
        store, oid = self._store, wanted.oid
        target = self._cache.make_blob(wanted.repo, wanted.file)
        if not on_disk.exists(target):
            note_writing(store.root, target)
        with store.open(oid, may_wait=False) as opened:
            source, stamp = opened.path, opened.stamp
        [reasons] = given(wanted.reasons)(store.access, [(str(target), oid)])
        try:
            link_file(source, target, mode="reflink", to_work_tree=True, replace=False, stamp=stamp)
        except UsageError:
            is_final = is_in_cache(source) or not source.stat().st_mode & 0o222  # nobody edits such a file
            is_linked = is_final and hard_link(source, target)
            if is_linked and (stamp is None or not stamp.is_untouched(Stamp.of(target.lstat()))):
                target.unlink()  # a new version has just replaced it
        if blob.manifests and on_disk.exists(target):
            store.records.adopt(target, store.manifests.load(blob.manifests[0], oid), reasons)
            show_new(store, self._cache, wanted)

    def _close_if_private(self, wanted: WantedFile) -> None:
        """Other users must not read from the disk a model of the cluster that the node refuses them."""
        if wanted.hub.own_reasons is not None:
            self._cache.close_to_others(wanted.repo)

    def _note_found(self, wanted: WantedFile) -> None:
        self._found.look_for(wanted.repo, wanted.commit.id, wanted.file)
        if not wanted.commit.is_restricted:
            self._readers.follow([wanted.oid], HUB)

    # --- downloads -------------------------------------------------------------------------------------------------

    def begin(self, wanted: WantedFile) -> Path:
        """Prepares the target of a download. Raises PolicyError if a user's file is there."""
        if wanted.origins:
            self._readers.follow([wanted.oid], wanted.reasons)
        if wanted.reasons == HUB:
            self._found.note_public_download(wanted.oid)
        self._close_if_private(wanted)
        target = self._cache.begin_blob(wanted.repo, wanted.commit.id, wanted.file)
        if is_users_blob(self._store, wanted.file, target):
            raise PolicyError(f"{str(target)!r} was edited, or is damaged or unreadable, or the root is full")
        note_writing(self._store.root, target)
        return target

    def finish(self, wanted: WantedFile) -> Path:
        """Links a downloaded file into its snapshot, and syncs it now that no client waits. Returns its blob."""
        self.link(wanted)
        self.sync(blob := self._cache.blob(wanted.repo, wanted.file))
        with suppress(MegalfsError, OSError):
            if not is_foreign(self._store, real_path(blob)):
                show_new(self._store, self._cache, wanted)
        return blob

    def sync(self, blob: Path) -> None:
        """Makes a downloaded blob survive a power cut."""
        try:
            if not hangs(blob):
                sync_marked(blob)
        except OSError as error:
            log.warning("cannot store %r, so it must be downloaded again: %s", str(blob), error)

    # --- the client's own copy -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def replacing_clients_copy(
        self, wanted: WantedFile, fd: int, held: Callable[[Oid, KeptCopy], None]
    ) -> AsyncIterator[None]:
        """Context for sending the last block of the proven file `fd`. `kept_copy.py` has the steps.

        Args:
            held: called once the file has a second name, under which it outlasts the client's copy.
        """
        blob = self._cache.blob(wanted.repo, wanted.file)
        if await asyncio.to_thread(is_found, self._store.root, blob):
            yield
            return
        kept = KeptCopy(blob, self._cache.snapshot(wanted.repo, wanted.commit.id) / wanted.file.path)
        if is_held := await asyncio.to_thread(kept.hold, fd):
            held(wanted.oid, kept)
            self._tasks.start(kept.settle())
        try:
            if is_held:
                await asyncio.to_thread(self._show_early, wanted)
            yield
        finally:
            kept.is_sent.set()

    def _show_early(self, wanted: WantedFile) -> None:
        """Links a blob before its client tries to. If llama.cpp loses that race, it stops using symlinks."""
        with suppress(MegalfsError, OSError):
            if on_disk.exists(self._cache.blob(wanted.repo, wanted.file)):  # its name may be free
                self._cache.show(wanted.repo, wanted.commit.id, wanted.file)
