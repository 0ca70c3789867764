"""Answers other nodes' requests about this node's files."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.mounts import MountHangError
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.store.blobs import Store
from megalfs.engine.swarm.calls import Asker, Calls
from megalfs.engine.swarm.questions import (
    MANIFEST,
    OFFERS,
    READERS_MAX,
    Held,
    ManifestPart,
    WantedBlob,
    WantedManifest,
)
from megalfs.engine.swarm.swarms import Swarms
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.store.foreign import FoundFiles

PART_BYTES = 512 << 10  # per manifest part; swarm messages wait behind one part at most
SHORT_BYTES_MAX = 16 << 20  # the manifest of such a blob has a few kB, and travels with the offer
HASHING_S = 2.0  # enough to hash a gigabyte or two
# An answer waits this long for a file that is being hashed. Askers allow a little more (`plan.GATHER_S`).
BRIEF_HASHING_S = 0.4
REFRESH_S_MAX = 0.25  # the part of that time which a look at the caches may take


class Answers:
    """Handles the requests for blobs and manifests in `questions.py`."""

    def __init__(
        self,
        store: Store,
        swarms: Swarms,
        *,
        absence: Callable[[str, Oid | None], MegalfsError],
        found_for: Callable[[NodeKey], FoundFiles | None],
        hashed: Callable[[Oid, float], Awaitable[bool]],
        access: NodeAccess,
    ) -> None:
        """
        Args:
            found_for: the models on this disk, if a node may read them all.
            absence: makes the error for something that is not here.
            hashed: waits while a found file is being hashed; False if that takes too long.
        """
        self._store = store
        self._swarms = swarms
        self._absence = absence
        self._found_for = found_for
        self._refresh: asyncio.Task[set[Oid]] | None = None  # one at a time, since a disk may hang
        self._refresh_due_at = 0.0
        self._hashed = hashed
        self._access = access

    def serve(self, calls: Calls) -> None:
        """Registers all handlers."""
        calls.serve(OFFERS, self._offers)
        calls.serve(MANIFEST, self._manifest)

    def _check(self, asker: Asker, oid: Oid) -> None:
        if not self._access.may_read(asker.key, oid):
            raise self._absence(f"manifest of {oid}", None)

    async def _offers(self, asker: Asker, wanted: WantedBlob) -> Held:
        oid, now = Oid(wanted.oid), asyncio.get_running_loop().time
        due_at = now() + BRIEF_HASHING_S
        self._swarms.close_lost(oid)  # the asker would join it, fail, and turn to the origin
        try:
            held = await for_asker(self._held, asker, oid)
        except NotFoundError:
            if not await self._is_new(asker, oid):
                raise
            held = await for_asker(self._held, asker, oid)
        if held.ready_s and await self._hashed(oid, max(0.0, due_at - now())):
            held = await for_asker(self._held, asker, oid)
        if wanted.wants_manifest and held.manifests and held.manifests[0].size <= SHORT_BYTES_MAX:
            with suppress(MegalfsError):  # a request for the manifest reports the error
                first = WantedManifest(oid.raw, ManifestId.parse(held.manifests[0].manifest).raw, 0)
                part = await self._manifest(asker, first)
                held.encoded = part.octets if len(part.octets) == part.size else b""
        return held

    async def _is_new(self, asker: Asker, oid: Oid) -> bool:
        """Whether one of the Hub's clients has just downloaded a blob. False if the disk is slow."""
        if (found := self._found_for(asker.key)) is None:
            return False
        now = asyncio.get_running_loop().time()
        if (task := self._refresh) is None or task.done():
            task = self._refresh = asyncio.create_task(in_daemon_thread(found.refresh))
            self._refresh_due_at = now + REFRESH_S_MAX
        await asyncio.wait({task}, timeout=max(0.0, self._refresh_due_at - now))
        return task.done() and oid in task.result()

    def _held(self, asker: Asker, oid: Oid) -> Held:
        self._check(asker, oid)
        held = self._swarms.offers(oid)
        if held or self._store.holds(
            oid, may_wait=False
        ):  # `/v1/file` serves the whole blob even without a manifest
            readers = self._access.readers_of(oid, receiver=asker.key)
            return Held(held, readers=None if readers is None else [key.raw for key in readers][:READERS_MAX])
        absence = self._absence(f"manifest of {oid}", oid)
        # A mount may hang for hours, so the asker must turn to its other sources.
        if isinstance(absence, TemporaryError) and not isinstance(absence, MountHangError):
            return Held([], HASHING_S)
        raise absence

    async def _manifest(self, asker: Asker, wanted: WantedManifest) -> ManifestPart:
        manifest = await for_asker(self._find, asker, ManifestId(wanted.manifest), Oid(wanted.oid))
        encoded = manifest.encode()
        return ManifestPart(encoded[wanted.offset : wanted.offset + PART_BYTES], len(encoded))

    def _find(self, asker: Asker, manifest_id: ManifestId, oid: Oid) -> Manifest:
        if not self._access.may_describe(asker.key, oid):
            raise self._absence(f"manifest of {oid}", None)
        driver = self._swarms.driver(manifest_id)
        with suppress(NotFoundError):
            manifest = driver.manifest if driver is not None else self._store.manifests.load(manifest_id, oid)
            if manifest.oid == oid:
                return manifest
        raise self._absence(f"manifest of {oid}", None)
