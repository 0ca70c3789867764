"""Gives `megalfs.load` the chunks that it has found damaged, from another copy. The file is then repaired as usual."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.formats.digests import DIGEST_BYTES
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import LocalRoute, json_route
from megalfs.errors import MegalfsError, NotFoundError, UsageError
from megalfs.keep.core.keep import Version
from megalfs.keep.manifests import CHUNKS_PATH, WantedChunks, manifest_beside
from megalfs.keep.versions import indexed_path

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store

ANSWER_BYTES_MAX = 40 << 20  # as base64, it fits what a client reads


class ChunkRoute:
    """Every user may ask. Only a reader of the file or of its manifest knows the ids of its chunks."""

    def __init__(
        self,
        store: Store,
        versions: Callable[[], Iterable[Version]],
        from_others: Callable[[Oid, int, int, int], Awaitable[bytes]],
        on_damage: Callable[[], None],
    ) -> None:
        """
        Args:
            from_others: reads from other machines, given a blob, its size, and the offset and length of a range.
        """
        self._store, self._versions, self._from_others, self._on_damage = (
            store,
            versions,
            from_others,
            on_damage,
        )
        self._checking = asyncio.Lock()  # the threads of one load ask at the same time

    def route(self) -> LocalRoute:
        """For the node's table."""
        return json_route(CHUNKS_PATH, Users.ALL, WantedChunks, self._answer)

    async def _answer(self, _request: web.Request, wanted: WantedChunks) -> web.Response:
        oid, path = Oid.parse(wanted.oid), Path(wanted.path)
        async with self._checking:
            manifest = await asyncio.to_thread(self._checked, wanted, oid, path, list(self._versions()))
        self._on_damage()
        offset, size = manifest.run_extent(wanted.first, len(wanted.ids) // DIGEST_BYTES)
        if size > ANSWER_BYTES_MAX:
            raise UsageError(f"{size} bytes in a row are damaged", hint="load again after the node's repair")
        content = await asyncio.to_thread(self._from_disk, oid, offset, size)
        if content is None:
            content = await self._from_others(oid, manifest.size, offset, size)
        return web.Response(body=msgspec.json.encode({"content": content}), content_type="application/json")

    def _checked(self, wanted: WantedChunks, oid: Oid, path: Path, versions: Iterable[Version]) -> Manifest:
        """Returns the manifest whose chunks the caller has named. Records the damage, if the file has any."""
        store, path = self._store, one_spelling(real_path(path))
        is_kept = any(path.is_relative_to(indexed_path(each)) for each in versions)
        manifest = next(
            (each for each in self._manifests(oid, path, is_kept=is_kept) if _names_chunks(wanted, each)),
            None,
        )
        if manifest is None:
            raise NotFoundError("this machine's node does not know the file")
        place = store.index.place_of(oid, path)
        # Outside a kept version, a file that was written to is its owner's new work, not damage.
        if not is_kept and (
            place is None or (now := stamp_of(path)) is None or not place.stamp.is_untouched(now)
        ):
            raise UsageError("it was changed after megalfs had seen it", hint="publish it, or pull it again")
        # The caller's word is not enough: its manifest may be what is damaged.
        if place is not None and not place.is_refuted and not store.checks.verify(oid).get(path, True):
            store.checks.refute(oid, path)
        return manifest

    def _manifests(self, oid: Oid, path: Path, *, is_kept: bool) -> Iterable[Manifest]:
        if is_kept and (beside := manifest_beside(path)) is not None and beside.oid == oid:
            yield beside
        for each in self._store.manifests.of(oid):
            yield self._store.manifests.load(each, oid)

    def _from_disk(self, oid: Oid, offset: int, size: int) -> bytes | None:
        """From a file here that has passed the check; None if there is none."""
        with suppress(MegalfsError), self._store.open(oid) as held:  # no good file is here
            return held.read(size, offset)
        return None


def _names_chunks(wanted: WantedChunks, manifest: Manifest) -> bool:
    return manifest.blake3[wanted.first :][: len(wanted.ids) // DIGEST_BYTES].tobytes() == wanted.ids
