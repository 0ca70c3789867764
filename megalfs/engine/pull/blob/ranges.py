"""Reads ranges of a blob from this disk, from peers or from its origin, and stores nothing.

A file's SHA-256 cannot verify a range, so peers are used only with a trusted manifest. A manifest is trusted if a
trusted key signed or offers it, or if it comes from a cluster member or a peer that the user named. Every chunk is then
verified, whichever source sends it. Without a trusted manifest, the origin is read and its bytes are trusted.
"""

import asyncio
import logging
import os
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

import megalfs_ext
from megalfs.engine.net.retries import BRIEF, Retries
from megalfs.engine.net.threads import in_daemon_thread, start_daemon
from megalfs.engine.net.web.reader import Reader, is_passing, is_passing_for_client
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.offers import NotYetError, ask_offers, fetch_manifest, node_url
from megalfs.engine.pull.blob.stream import PlainSource, patience_with, worst
from megalfs.engine.pull.core.ranking import Offer, rank
from megalfs.errors import IntegrityError, MegalfsError, NotFoundError

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.open_blob import OpenBlob
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey
    from megalfs.syntax.sources import Sources

log = logging.getLogger(__name__)

BLOCK_BYTES = 1 << 20
HOLDER_S_MAX = 10.0  # the wait for a peer that is hashing the file
HASHING_S = 0.5  # the pause before a peer that is hashing is asked again


class Holders(NamedTuple):
    """A trusted manifest, and the peers that have the whole blob under it."""

    manifest: Manifest
    peers: Sequence[HostPort]


class Ranges:
    """One blob and the sources of its ranges. Methods block, and are not thread-safe."""

    def __init__(
        self,
        node: PeerNode,
        oid: Oid | None,
        size: int,
        origins: Mapping[str, Mapping[str, str]],
        *,
        holders: Holders | None = None,
        held: OpenBlob | None = None,
        is_for_client: bool = False,
    ) -> None:
        """
        Args:
            origins: the request headers for each URL.
            held: the local file, if this disk has the blob.
            is_for_client: a client of the node waits. It repeats a failed read itself, but needs also a server that
                ignores Range.
        """
        self.size = size
        self.tally = Tally()
        self._oid = oid
        self._manifest = holders.manifest if holders else None
        self._sources = [
            PlainSource(str(peer), node_url(peer, f"/v1/file/{oid}"), is_origin=False, private=node.key)
            for peer in (holders.peers if holders else ())
        ] + [PlainSource(url, url, is_origin=True, headers=headers) for url, headers in origins.items()]
        self._away: list[PlainSource] = []  # they failed for the moment, so the next read may try them again
        self._readers: dict[str, Reader] = {}
        self._is_for_client = is_for_client
        self._totals = node.swarms.totals
        self._held = held
        self._proxies = node.proxies
        self._limiter = node.limits.down(Tier.ORIGIN)
        self._stop = threading.Event()

    def local_fd(self) -> int | None:
        """The descriptor of the local file, if there is one and it has not changed."""
        if self._held is not None:
            with suppress(MegalfsError):  # `read` then turns to the other sources
                self._held.check()
                return self._held.fileno()
        return None

    def read(self, offset: int, size: int) -> bytes:
        """Reads `size` bytes at `offset`. Raises like `blocks`."""
        return b"".join(self.blocks(offset, size))

    def blocks(self, offset: int, size: int) -> Generator[bytes]:
        """Yields the bytes of a range in order, trying one source after another.

        Raises:
            MegalfsError: no source has the range. The most informative of their errors is raised.
        """
        end, errors = offset + size, dict[str, MegalfsError]()
        self._sources, self._away = self._sources + self._away, []
        retries = Retries(patience_with(self._sources), is_passing=is_passing)
        if self._is_for_client:
            retries = Retries(BRIEF, is_passing=is_passing_for_client)
        while offset < end:
            if not self._sources and self._held is None:
                raise worst(list(errors.values())) if errors else NotFoundError(f"no source has {self._oid}")
            try:
                for block in self._from_disk(offset, end) if self._held else self._from_source(offset, end):
                    yield block
                    offset += len(block)
                    retries.progressed()
            except MegalfsError as error:
                log.info("%s", error)
                if self._stop.is_set():
                    raise
                if self._held is not None:  # the local file has changed, so use the other sources
                    self._held.close()
                    self._held = None
                    continue
                source = self._sources.pop(0)
                errors[source.url] = error
                self._readers.pop(source.url).close()
                if (pause_s := retries.pause_after(error)) is not None:
                    self._sources.append(source)
                    self._stop.wait(pause_s)
                elif error.is_retryable:
                    self._away.append(source)

    async def stream(
        self, offset: int, size: int, *, inspect: Callable[[bytes], None] = lambda _: None
    ) -> AsyncGenerator[bytes]:
        """As `blocks`, on the event loop. It counts the bytes for the node, and closes this object at its end.

        Args:
            inspect: called with each block in a thread.
        """
        blocks, turn = self.blocks(offset, size), threading.Lock()

        def read() -> bytes:
            with turn:
                inspect(block := next(blocks, b""))
                return block

        def close() -> None:
            with turn:  # a read that has timed out may still run
                blocks.close()
                self.close()

        try:
            while size:
                block = await in_daemon_thread(read)
                if self._sources[0].is_origin:
                    self._totals.from_origin(len(block))
                else:
                    self._totals.bytes_received += len(block)
                size -= len(block)
                yield block
        finally:
            self.cut()
            start_daemon(close)

    def cut(self) -> None:
        """Interrupts a read that blocks another thread."""
        self._stop.set()
        for reader in list(self._readers.values()):
            reader.cut()

    def disconnect(self) -> None:
        """Gives up the connections until the next read."""
        for reader in self._readers.values():
            reader.close()

    def close(self) -> None:
        """Closes the file or the connections. No read may be in progress."""
        self.disconnect()
        if self._held is not None:
            self._held.close()
            self._held = None

    def _from_disk(self, offset: int, end: int) -> Iterator[bytes]:
        while offset < end:
            assert self._held is not None
            block = os.pread(self._held.fileno(), min(BLOCK_BYTES, end - offset), offset)
            self._held.check()
            self.tally.bytes_reused += len(block)
            yield block
            offset += len(block)

    def _from_source(self, offset: int, end: int) -> Iterator[bytes]:
        source = self._sources[0]
        if source.url not in self._readers:
            origin = source.origin(self._proxies)
            self._readers[source.url] = Reader(origin, self.size, self._limiter, may_skip=self._is_for_client)
        reader, manifest = self._readers[source.url], self._manifest
        if self._stop.is_set():  # `cut` may have run before this reader existed
            reader.cut()
        if manifest is None:
            for view in reader.blocks(offset, end):
                self.tally.fetched(source.name, len(view), is_origin=source.is_origin)
                yield bytes(view)
            return
        first, count = manifest.chunks_covering(offset, end - offset)
        start, size = manifest.run_extent(first, count)
        reader.seek(start, start + size)
        last = first + count
        while first < last:
            stop = min(_next_chunk(manifest, first), last)
            start, size = manifest.run_extent(first, stop - first)
            block = self._filled(reader, size, source)
            if megalfs_ext.verify_chunks(
                block, manifest.lengths[first:stop].data, manifest.blake3[first:stop].data
            ):
                self.tally.refused(source.name)
                raise IntegrityError(f"the bytes from {source.name} do not match a manifest of {self._oid}")
            yield block[max(0, offset - start) : end - start]
            first = stop

    def _filled(self, reader: Reader, size: int, source: PlainSource) -> bytes:
        """The next bytes of a range."""
        block = bytearray(size)
        reader.fill(memoryview(block))
        self.tally.fetched(source.name, size, is_origin=source.is_origin)
        return bytes(block)


def _next_chunk(manifest: Manifest, first: int) -> int:
    """The end of a block of whole chunks."""
    limit = np.uint64(int(manifest.offsets[first]) + BLOCK_BYTES)
    return max(first + 1, int(manifest.offsets.searchsorted(limit, side="right")) - 1)


async def trusted_holders(
    node: PeerNode,
    oid: Oid,
    size: int | None,
    sources: Sources,
    others: Sequence[HostPort],
    *,
    is_secret: bool,
    wait_s: float,
) -> Holders | None:
    """Finds the peers that can supply verified ranges.

    Args:
        sources: the keys to trust, and the peers and trackers to ask.
        others: more peers to ask. Being listed here does not make them trusted.
        is_secret: the blob belongs to a gated or private model.
        wait_s: how long to wait for a trusted peer that is hashing the file. 0 also skips overdue nodes.
    """
    has_origin = not wait_s
    listed = await node.announcer.listed_peers(
        sources.trackers, [oid], is_secret=is_secret, is_optional=has_origin
    )
    asked = {*sources.peers, *others, *listed}
    named = {peer for peer in sources.peers if str(peer) not in sources.strangers}
    until = node.now() + wait_s
    while True:
        answers = await asyncio.gather(
            *(_offers_of(node, peer, oid, has_origin=has_origin) for peer in asked)
        )
        believed = named | {peer for peer, key, _ in answers if key in sources.keys or node.cluster.has(key)}
        offers = [offer for _, _, found in answers for offer in found or () if offer.is_complete]
        holders = await _best(node, oid, size, offers, sources, believed)
        asked = {peer for peer, _, found in answers if found is None and peer in believed}
        if holders or not asked or node.now() >= until:
            return holders
        await asyncio.sleep(HASHING_S)


async def range_of_peers(node: PeerNode, oid: Oid, size: int, offset: int, length: int) -> bytes:
    """One verified range of a blob that is recorded here, from the node's peers. Raises MegalfsError."""
    is_secret = not await asyncio.to_thread(node.store.access.is_public, oid)
    sources = node.settings.sources
    holders = await trusted_holders(node, oid, size, sources, (), is_secret=is_secret, wait_s=HOLDER_S_MAX)
    if holders is None:
        raise NotFoundError("no other machine that has the file answers")
    with closing(Ranges(node, oid, size, {}, holders=holders)) as ranges:
        return await in_daemon_thread(lambda: ranges.read(offset, length))


async def _best(
    node: PeerNode,
    oid: Oid,
    size: int | None,
    offers: Sequence[Offer],
    sources: Sources,
    believed: set[HostPort],
) -> Holders | None:
    for candidate in rank(offers, refuted=(), named=None, trusted_keys=sources.keys, size=size):
        if candidate.trusted_by is None and not believed.intersection(candidate.peers):
            continue
        for peer in candidate.peers:
            try:
                manifest = await fetch_manifest(node.calls, peer, oid, candidate.manifest_id, size_max=size)
            except MegalfsError as error:
                log.info("peer %s: %s", peer, error)
            else:
                return Holders(manifest, list(candidate.peers))
    return None


async def _offers_of(
    node: PeerNode, peer: HostPort, oid: Oid, *, has_origin: bool
) -> tuple[HostPort, NodeKey | None, list[Offer] | None]:
    """The key that a peer has proven, and its offers. They are None while it hashes the file."""
    offers = None
    try:
        with suppress(NotYetError):
            asking = ask_offers(node.calls, peer, oid)
            offers = await (node.peers.dialler.unless_overdue(peer, asking) if has_origin else asking)
        return peer, (await node.peers.connect(peer.host, peer.port)).key, offers
    except MegalfsError as error:
        log.info("peer %s: %s", peer, error)
        return peer, None, []
