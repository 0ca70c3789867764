"""Prunes an object only after other machines have shown that they have it.

`git lfs prune --verify-remote` sends an agent no requests, and treats a successful start as verification. So the agent
asks the node first, and refuses to start unless each object exists somewhere else (`Elsewhere`).

A peer's copy counts if the peer offers the whole object *and* sends a fresh random sample of chunks that match their
chunk ids. This does not prove that it has the other chunks, and the command says so.

A node keeps the objects that were pushed to it, and the current ones of its copies of repositories. Prunes that run
at the same time do not count each other's copies. `git lfs fetch --prune` verifies too if
`lfs.pruneverifyremotealways` is set, and the fetch then fails with that check.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

from msgspec import Meta, Struct

import megalfs_ext
from megalfs import on_disk
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.pull.blob.offers import ask_offers, node_url
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.forge.repos.shared_objects import reasons_in
from megalfs.git.lfs.client.origins import ask_server
from megalfs.git.lfs.objects import object_path, storage_of
from megalfs.lfs.copies import used_by_copies
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.node.node import PeerNode
    from megalfs.forge.for_lfs import SharedRepos
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.objects import Objects
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes
    from megalfs.syntax.node_key import NodeKey

# The sample size per object. It detects a peer that lacks a quarter of the chunks 99 times in 100.
CHUNKS_SHOWN = 16
OBJECTS_AT_ONCE = 8
QUESTIONS_AT_ONCE = 100  # one batch request to a server
PEERS_ASKED_MAX = 32
OBJECTS_MAX = 100_000


class PruneBody(Struct):
    """The request body that the command line sends."""

    oids: Annotated[list[str], Meta(max_length=OBJECTS_MAX)]
    storage: Annotated[str, Meta(pattern="^/")]
    peers: list[str]
    trackers: tuple[str, ...]
    strangers: frozenset[str]
    min_copies: Annotated[int, Meta(ge=1)]
    dry: bool


class PruneRequest(Struct, frozen=True):
    """A prune request for one work tree. git-lfs itself lists the objects that are not needed locally."""

    oids: tuple[Oid, ...]
    storage: Path
    sources: Sources
    min_copies: int
    is_dry: bool

    @classmethod
    def parse(cls, found: PruneBody) -> PruneRequest:
        """Reads the request; raises UsageError."""
        sources = Sources(
            peers=tuple(map(HostPort.parse, found.peers)),
            trackers=found.trackers,
            strangers=found.strangers,
        )
        return cls(
            tuple(map(Oid.parse, found.oids)), Path(found.storage), sources, found.min_copies, found.dry
        )


class Prune:
    """One prune, on the node."""

    def __init__(self, node: PeerNode, objects: Objects, request: PruneRequest) -> None:
        self._node = node
        self._objects = objects
        self._request = request
        self._slots = asyncio.Semaphore(OBJECTS_AT_ONCE)

    async def run(self, repos: SharedRepos) -> list[dict[str, object]]:
        """For every object: its size, how many copies were proven, and whether it was (or would be) removed.

        Args:
            repos: their copies take over the removed objects that they reference.
        """
        oids, bytes_max = self._request.oids, self._node.settings.sync_lfs_bytes_max
        used = await asyncio.to_thread(used_by_copies, repos, set(oids), bytes_max)
        in_copy = {oid for _, oid in used}
        results = await asyncio.gather(*(self._one(oid, is_in_copy=oid in in_copy) for oid in oids))
        if not self._request.is_dry:
            removed = {each["oid"] for each in results if each["removed"]}
            for repo, oid in used:
                if str(oid) in removed:
                    await asyncio.to_thread(repos.put_large_file, repo, oid)
        return results

    async def _one(self, oid: Oid, *, is_in_copy: bool) -> dict[str, object]:
        path = object_path(self._request.storage, oid)
        async with self._slots:
            size = path.stat().st_size if on_disk.is_file(path) else 0
            is_pushed = await asyncio.to_thread(self._objects.is_pushed, oid)
            holders = await self.holders(oid)
            copies, enough = len(holders), self._request.min_copies
            if copies >= enough and not self._request.is_dry:
                # Count again, since the holders may be pruning too. The first count keeps a last copy on offer.
                with self._node.swarms.leaving(oid):
                    copies = sum(await asyncio.gather(*(self._is_offered(peer, oid) for peer in holders)))
                    if copies >= enough:
                        await asyncio.to_thread(
                            self._objects.remove, oid, self._request.storage, is_in_copy=is_in_copy
                        )
        result = {"oid": str(oid), "size": size, "copies": copies, "removed": copies >= enough}
        if is_in_copy:
            result["in_copy"] = True
        return result | {"pushed_here": True} if is_pushed else result

    async def holders(self, oid: Oid) -> list[HostPort]:
        """The other nodes that have shown that they have an object."""
        path = object_path(self._request.storage, oid)
        manifest = await asyncio.to_thread(self._manifest, oid, path)
        return await self._holders(manifest) if manifest is not None else []

    def _manifest(self, oid: Oid, path: Path) -> Manifest | None:
        """The manifest of an object; None if the local file is damaged. Such an object is not pruned."""
        store = self._node.store
        with suppress(MegalfsError, OSError):
            if known := store.manifests.of(oid):
                with suppress(NotFoundError):  # a tiny object's manifest is lost with its recorded file
                    return store.manifests.load(known[0], oid)
            self._objects.take_in(path, oid, reasons_in(self._request.storage, store, [oid])[oid])
            return store.manifests.load(store.manifests.of(oid)[0], oid)
        return None

    async def _holders(self, manifest: Manifest) -> list[HostPort]:
        sources = self._request.sources
        peers = [*sources.peers, *await self._node.announcer.listed_peers(sources.trackers, [manifest.oid])]
        asked = list(dict.fromkeys(peers))[:PEERS_ASKED_MAX]
        shown = await asyncio.gather(*(self._shown_by(peer, manifest) for peer in asked))
        # One node under two addresses is one copy.
        return list({key: peer for key, peer in zip(shown, asked, strict=True) if key is not None}.values())

    async def _is_offered(self, peer: HostPort, oid: Oid) -> bool:
        with suppress(MegalfsError):
            return any(offer.is_complete for offer in await ask_offers(self._node.calls, peer, oid))
        return False

    async def _shown_by(self, peer: HostPort, manifest: Manifest) -> NodeKey | None:
        """The key of a node that has the object, and is not this one."""
        with suppress(MegalfsError):
            if not await self._is_offered(peer, manifest.oid):
                return None
            key = (await self._node.peers.connect(peer.host, peer.port)).key
            if key == self._node.key.public:
                return None
            return key if await asyncio.to_thread(self._are_shown, peer, manifest) else None
        return None

    def _are_shown(self, peer: HostPort, manifest: Manifest) -> bool:
        chunks = range(manifest.chunk_count)
        drawn = SystemRandom().sample(chunks, min(CHUNKS_SHOWN, len(chunks)))
        return all(self._is_shown(peer, manifest, chunk) for chunk in drawn)

    def _is_shown(self, peer: HostPort, manifest: Manifest, chunk: int) -> bool:
        """Whether a node sends one chunk that fits its chunk id."""
        offset, length = manifest.run_extent(chunk, 1)
        reply = self._node.peer_http.get(
            node_url(peer, f"/v1/file/{manifest.oid}"),
            headers={"Range": f"bytes={offset}-{offset + length - 1}"},
            bytes_max=length,
        )
        chosen = slice(chunk, chunk + 1)
        lengths, ids = manifest.lengths[chosen], manifest.blake3[chosen]
        return len(reply.body) == length and not megalfs_ext.verify_chunks(reply.body, lengths.data, ids.data)


class Elsewhere:
    """Checks that objects of one repository exist outside this machine's node."""

    def __init__(
        self, node: PeerNode, objects: Objects, client: LfsClient, remotes: Remotes, transfer: Transfer
    ) -> None:
        """
        Args:
            transfer: any transfer of the repository.
        """
        self._node = node
        self._objects = objects
        self._client = client
        self._remotes = remotes
        self._transfer = transfer

    async def check(self, oids: Sequence[Oid]) -> None:
        """Checks that each object is at a server, in the remote's directory or at another node.

        Raises:
            NotFoundError: some objects were not found.
        """
        transfer = self._transfer
        remotes = await asyncio.to_thread(transfer.remotes, self._node.settings)
        reported = await self._remotes.holders(transfer.remote_url(is_push=False), oids[0]) if oids else ()
        sources = remotes.sources | Sources(peers=reported)
        nodes = Prune(self._node, self._objects, PruneRequest((), transfer.storage, sources, 1, is_dry=True))
        servers = [*remotes.servers, *transfer.push_servers()]
        servers = [each for each in dict.fromkeys(servers) if remotes.is_server(each)]
        questions, slots = asyncio.Semaphore(QUESTIONS_AT_ONCE), asyncio.Semaphore(OBJECTS_AT_ONCE)
        troubles: set[str] = set()

        async def is_found(oid: Oid) -> bool:
            async with questions:
                size = await asyncio.to_thread(self._size, transfer.storage, oid)
                said: list[str] = []
                found = [await ask_server(self._client, each, oid, size, said.append) for each in servers]
            troubles.update(each.replace(str(oid), "an object") for each in said)
            if any(not self._is_ours(url) for located in found for url in located.origins):
                return True
            remote = transfer.directory(is_push=False)
            if remote is not None and await asyncio.to_thread(self._size, storage_of(remote), oid) == size:
                return True
            async with slots:
                return bool(await nodes.holders(oid))

        lost = (await asyncio.gather(*map(is_found, oids))).count(False)
        if lost:
            asked = "; ".join(
                [*sorted(troubles), f"asked: {remotes.description or 'no source, because none is known'}"]
            )
            raise NotFoundError(f"nothing is pruned: {lost} of {len(oids)} objects are only here; {asked}")

    @staticmethod
    def _size(storage: Path, oid: Oid) -> int:
        """The size of an object in a git-lfs storage; -1 if it is missing."""
        path = object_path(storage, oid)
        return path.stat().st_size if on_disk.is_file(path) else -1

    def _is_ours(self, url: str) -> bool:
        """Whether a download URL points to this node. A server that lacks the object may return such a URL."""
        parts = urlsplit(url)
        own = {each.host for each in self._node.own_addresses()}
        return parts.port == self._node.port and (is_loopback(parts.hostname or "") or parts.hostname in own)
