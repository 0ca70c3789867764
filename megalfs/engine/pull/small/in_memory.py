"""Fetches the small blobs of a data set into memory, for a `Batch`.

An ordinary pull gives each file a partial, threads and index transactions, which double its CPU time. This shortcut
has none of them. After an error or a slow peer, the ordinary pull takes over: it can wait, resume and explain failures.
"""

import asyncio
import hashlib
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.chunk.growing import SIZE_MIN as GROWING_BYTES_MIN
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.bulk import BULK_PATH, BulkConnection
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.node.access import parse_readers
from megalfs.engine.protocol.tally import Fetched, Tally
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.offers import node_url
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.core.ranking import PeerAnswer
from megalfs.engine.pull.small.quick_offers import await_holders, offering
from megalfs.errors import IntegrityError, MegalfsError, TemporaryError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.request import PullRequest
    from megalfs.syntax.hostport import HostPort

log = logging.getLogger(__name__)

FILES_MIN = 100  # with fewer files, the shortcut saves less than a second
FILE_BYTES_MAX = GROWING_BYTES_MIN - 1  # one node reads a larger blob for all
PEERS_S_MAX = 5.0
REST_S = 60.0  # how long the shortcut is off after a failure


class MemoryPull:
    """Fetches blobs of known size with at most one URL. Owned by the event loop. `tally` counts wrong answers."""

    def __init__(self, node: PeerNode) -> None:
        self.tally = Tally()
        self._node = node
        self._rests_until = -math.inf
        self._idle: list[tuple[HostPort, BulkConnection]] = []
        # The peer that sent the last blob, by `is_secret`: the peers of a foreign tracker must learn no secret oid.
        self._last: dict[bool, HostPort] = {}

    async def fetch(self, request: PullRequest) -> Fetched | None:
        """The blob from a peer, or from its URL if no peer has it. None leaves it to the ordinary pull."""
        if self._node.now() < self._rests_until or request.sources.origins:
            return None
        try:
            fetched = await self._fetch(request)
        except (MegalfsError, TimeoutError) as error:
            level = logging.WARNING if isinstance(error, IntegrityError) else logging.INFO
            log.log(level, "%s", str(error) or f"a peer or tracker of {request.oid} is slow")
            self._rests_until = self._node.now() + REST_S
            self._last.clear()
            return None
        if fetched is not None:
            totals = self._node.swarms.totals
            totals.bytes_received += len(fetched.content)
            totals.bytes_origin += len(fetched.content) if fetched.is_origin else 0
        return fetched

    def disconnect(self) -> None:
        """Closes the idle connections to peers."""
        while self._idle:
            self._idle.pop()[1].close()

    async def _fetch(self, request: PullRequest) -> Fetched | None:
        async with asyncio.timeout(PEERS_S_MAX):
            if (peer := self._last.get(request.is_secret)) is not None:
                with suppress(TemporaryError):  # it may have left
                    if (fetched := await self._from_peer(request, peer)) is not None:
                        return fetched
                self._last.pop(request.is_secret, None)
            answers = await self._ask_peers(request)
            if holders := [peer for peer, answer in answers.items() if answer is PeerAnswer.OFFERS]:
                return await self._from_peer(request, holders[0])
        if PeerAnswer.NOT_YET in answers.values() or not request.located.origins:
            return None
        return await self._from_origin(request)

    async def _ask_peers(self, request: PullRequest) -> dict[HostPort, PeerAnswer]:
        """Waits for the first offer, or else for all trackers and peers. With a URL, overdue ones are left out."""
        changed = asyncio.Event()
        sources = BlobSources(self._node, request, changed.set)
        sources.start(opens_sessions=False)

        def patience_s() -> float:
            must_wait = sources.is_asking and not request.located.origins
            return sources.patience_s() or (PEERS_S_MAX if must_wait else 0.0)

        try:
            await await_holders(lambda: offering(sources.offers), changed, patience_s)
            return sources.offers.answers()
        finally:
            await sources.close()

    def _connection_to(self, peer: HostPort) -> BulkConnection:
        for number, (other, _) in enumerate(self._idle):
            if other == peer:
                return self._idle.pop(number)[1]
        if self._idle:  # so there are never more connections than simultaneous requests
            self._idle.pop(0)[1].close()
        return BulkConnection(node_url(peer, BULK_PATH), self._node.key, self._node.limits.all_down)

    async def _from_peer(self, request: PullRequest, peer: HostPort) -> Fetched | None:
        connection = self._connection_to(peer)
        try:
            content = await in_daemon_thread(self._read_peer, connection, request)
        except BaseException as error:
            connection.cut()
            if isinstance(error, IntegrityError):
                self.tally.refused(str(peer))
            raise
        self._idle.append((peer, connection))
        if content is None:
            return None
        self._last[request.is_secret] = peer
        return Fetched(content, str(peer), is_origin=False, readers=parse_readers(tuple(connection.readers)))

    def _read_peer(self, connection: BulkConnection, request: PullRequest) -> bytes | None:
        assert request.size is not None
        return connection.get(request.oid, request.size)

    async def _from_origin(self, request: PullRequest) -> Fetched:
        assert request.size is not None
        [(url, headers)] = request.located.origins.items()
        origin = Origin(url, headers=headers, proxies=self._node.proxies, may_pause=False)
        reader, size = Reader(origin, request.size, self._node.limits.down(Tier.ORIGIN)), request.size

        def read() -> bytes | None:
            content = reader.read(0, size)
            return content if hashlib.sha256(content).digest() == request.oid.raw else None

        try:
            content = await in_daemon_thread(read)
        finally:
            reader.cut()
        if content is None:
            self.tally.refused(reader.name)
            raise IntegrityError(f"the bytes from {reader.name} do not match {request.oid}")
        return Fetched(content, reader.name, is_origin=True)
