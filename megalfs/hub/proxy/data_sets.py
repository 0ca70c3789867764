"""Answers requests for the small LFS files of a data set from memory, and stores the files later in groups.

By then, a client that shares the node's cache has written its own copy there. The node verifies and records that copy.
It writes only the files that are still missing.
"""

import asyncio
import logging
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.publish.ingest import hash_path
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.small.batch import UNWRITTEN_BYTES_MAX, Batch, Group, Stored
from megalfs.engine.pull.small.in_memory import MemoryPull
from megalfs.engine.store.path_marks import note_writing
from megalfs.engine.store.records import HashedFile
from megalfs.engine.writing.partial import RESERVE_BYTES
from megalfs.engine.writing.write_group import NewFile
from megalfs.errors import MegalfsError
from megalfs.hub.proxy.snapshots import show_new
from megalfs.hub.readers import reasons_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.core.values import HfRepo
    from megalfs.hub.proxy.room import ClientRoom
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

FETCHING_MAX = 32  # each file takes up to 4 MiB of memory


class DataSetFiles:
    """One for each node. Owned by the event loop, except for methods that block."""

    def __init__(self, node: PeerNode, cache: HfCache, found: FoundModels, room: ClientRoom) -> None:
        self._node = node
        self._cache = cache
        self._found = found
        self._room = room
        self._pull = MemoryPull(node)
        self._batch = Batch(node.store, node.settings, node.announcer, place=self._place, stored=self._stored)
        self._pending: dict[Oid, asyncio.Task[bytes | None]] = {}  # until the file is stored
        self._names: dict[Oid, dict[str, WantedFile]] = {}  # of each pending blob, by URL
        self._directories: dict[tuple[HfRepo, str], Path] = {}  # by commit, while any file is pending
        self._tasks = Tasks()

    async def read(self, wanted: WantedFile, *, may_fetch: bool) -> bytes | None:
        """The proven bytes of a file that is not on this disk. None leaves the file to `HubFiles`.

        Args:
            may_fetch: False for a client that reads only a range, such as a header.
        """
        if wanted.oid not in self._pending:
            is_busy = self._batch.is_full or len(self._tasks) >= FETCHING_MAX
            if not may_fetch or is_busy:
                return None
            self._pending[wanted.oid] = self._tasks.start(self._fetch(wanted))
        self._names.setdefault(wanted.oid, {})[wanted.url] = wanted
        return await asyncio.shield(self._pending[wanted.oid])

    async def close(self) -> None:
        """Stops fetching, and stores the files that have arrived."""
        await self._tasks.close()
        await self._batch.flush()

    async def _fetch(self, wanted: WantedFile) -> bytes | None:
        fetched = None
        try:
            target = await asyncio.to_thread(self._prepare, wanted)
            if target is not None:
                request = wanted.request(self._node.settings, target)
                if wanted.is_hub_away:
                    request = replace(request, located=Located())
                fetched = await self._pull.fetch(request)
        finally:
            if fetched is None:
                self._forget(wanted.oid)
        if target is None or fetched is None:
            return None
        file = NewFile(
            target,
            wanted.oid,
            fetched.content,
            reasons_of(wanted.commit),
            is_executable=False,
            may_replace=lambda: False,
        )
        self._batch.put((wanted, file), len(file.content))
        return file.content

    def _forget(self, oid: Oid) -> Iterable[WantedFile]:
        """Ends a pending blob. Returns the files that clients have requested with these bytes."""
        del self._pending[oid]
        if not self._pending:
            self._pull.disconnect()
            self._directories = {}
        return self._names.pop(oid).values()

    def _prepare(self, wanted: WantedFile) -> Path | None:
        """The target of a file. None if it may be here already, or has no room. Blocks."""
        node, oid = self._node, wanted.oid
        with suppress(MegalfsError, OSError):
            self._found.look_for(wanted.repo, wanted.commit.id, wanted.file)
            if self._found.has(oid) or not node.store.index.unknown([oid]):
                return None
            target = self._blobs(wanted) / wanted.file.etag
            has_room = shutil.disk_usage(target.parent).free > RESERVE_BYTES + 2 * UNWRITTEN_BYTES_MAX
            if not has_room or os.path.lexists(target):
                return None
            note_writing(node.store.root, target)
            return target
        return None

    def _blobs(self, wanted: WantedFile) -> Path:
        """The real path of a repository's blobs, which is created if necessary. Blocks."""
        key = wanted.repo, wanted.commit.id
        if (found := self._directories.get(key)) is None:
            found = self._directories[key] = self._cache.begin_blob(*key, wanted.file).parent
        return found

    async def _stored(self, group: list[tuple[WantedFile, NewFile]], stored: Stored) -> None:
        if (error := stored.error) is not None:
            repo = group[0][0].repo.path
            log.warning("cannot store files of %s, so only their clients have them: %s", repo, error.line)
        requested = [each for wanted, _ in group for each in self._forget(wanted.oid)]
        await asyncio.to_thread(self._show, requested)

    def _place(self, group: list[tuple[WantedFile, NewFile]]) -> Group:
        """Takes the clients' copies, and leaves only the other files to be written. Blocks."""
        copies, missing = [], []
        for wanted, file in group:
            is_blob = os.path.lexists(file.target)  # a client without symlinks has moved it to the snapshot
            copy = file.target if is_blob else self._cache.stray(wanted.repo, wanted.commit.id, wanted.file)
            if copy is None:
                missing.append((wanted, file))
                continue
            with suppress(MegalfsError):  # a symlink is left to the scan of the cache
                manifest, stamp = hash_path(copy, None, None)
                if manifest.oid == file.oid:
                    copies.append(HashedFile(str(copy), manifest, stamp, file.reasons))
        return Group(list(self._with_room(missing)), copies, syncs_late=True)

    def _with_room(self, group: list[tuple[WantedFile, NewFile]]) -> Iterator[NewFile]:
        """The files that leave enough room for their clients. Blocks."""
        by_commit: dict[tuple[Path, str], list[tuple[WantedFile, NewFile]]] = {}
        for wanted, file in group:
            by_commit.setdefault((file.target.parent, wanted.commit.id), []).append((wanted, file))
        for (blobs, _), files in by_commit.items():
            with map_os_errors(f"cannot use {str(blobs)!r}"):
                if self._room.admits_small([wanted for wanted, _ in files], blobs):
                    yield from (file for _, file in files)

    def _show(self, requested: list[WantedFile]) -> None:
        """Links stored files into their snapshots. Blocks."""
        for wanted in requested:
            with suppress(MegalfsError, OSError):
                show_new(self._node.store, self._cache, wanted)
