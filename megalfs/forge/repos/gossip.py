"""Runs the core's gossip over links: dials, accepts, ticks, and performs the core's effects.

Bootstrap nodes are redialled indefinitely, with back-off. A few nodes learned from gossip are dialled too, so the graph
stays connected when a bootstrap node leaves. Gossip uses QUIC, or TLS where UDP is blocked.

Others ignore a node's gossip about its addresses and copies while its clock is over ten minutes ahead or an hour
behind.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from random import Random
from typing import TYPE_CHECKING, Any, assert_never

from megalfs.config import Settings
from megalfs.engine.net.peer.stream import Stream
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.protocol.endpoints import crowd_of, network_of
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError
from megalfs.forge.repos.core.announcements import (
    PAYLOAD_BYTES_MAX,
    Announcement,
    FileBody,
    NodeBody,
    RepoBody,
    announce,
    announce_state,
)
from megalfs.forge.repos.core.gossip import (
    FUTURE_S_MAX,
    Drop,
    Effect,
    Gossip,
    GossipParams,
    Learned,
    SendFrame,
)
from megalfs.forge.repos.core.repo_state import SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.net.peer.dial import PeerStream

log = logging.getLogger(__name__)

SERVICE = RemoteStream("gossip", Callers.ANYONE)
NEIGHBOURS_WANTED = 4
NEIGHBOURS_MAX = 64
RETRY_S_MIN, RETRY_S_MAX = 0.5, 60.0
SILENCE_INTERVALS, SILENCE_S_MIN = 4, 3.0  # each neighbour compares digests at its own interval
STALE_INTERVALS = 6
NEWS_MAX = 200  # pending disk writes per neighbour; at this limit we stop reading from it
QUEUE_FRAMES_MAX = 50_000
QUEUES_BYTES_MAX = 256 << 20  # for all neighbours; a queue grows when its neighbour does not read
RENEW_S = 1200.0  # a third of how long liveness is remembered
RENEWED_MAX = 200  # per interval
KEEPER_S = 0.5

Listener = Callable[[Learned], Coroutine[Any, Any, None] | None]
"""Called for each new announcement. Returns a coroutine if there is more work to do."""
DescribeSelf = Callable[[bytes], NodeBody]


class _Neighbour:
    """One gossip stream, and the frames that wait for it."""

    def __init__(self, stream: Stream, *, is_dialled: bool) -> None:
        self.stream = stream
        self.is_dialled = is_dialled
        self.queue: asyncio.Queue[bytes] = asyncio.Queue(QUEUE_FRAMES_MAX)
        self.queued_bytes = 0
        self.news = Tasks()
        self.is_dropped = False

    async def send_all(self) -> None:
        """Sends what is queued, until cancelled or the stream breaks."""
        while True:
            frame = await self.queue.get()
            await self.stream.send(frame)
            self.queued_bytes -= len(frame)


class GossipDriver:
    """The gossip of one node over its links."""

    def __init__(
        self,
        key: SigningKey,
        settings: Settings,
        *,
        bootstrap: Iterable[NodeKey],
        dial: Callable[[NodeKey], Awaitable[PeerStream]],
        describe_self: DescribeSelf,
        rng: Random,
    ) -> None:
        """
        Args:
            bootstrap: the nodes through which to join.
            dial: opens a gossip stream to another node; raises MegalfsError.
            describe_self: builds this node's description from the digest of its inventory.
        """
        self.gossip = Gossip(
            key.public,
            GossipParams(
                ttl=settings.gossip_ttl,
                seen_s=settings.gossip_seen_s,
                interval_s=settings.gossip_interval_s,
            ),
        )
        self.interval_s = settings.gossip_interval_s
        self.listeners: list[Listener] = []
        self._key = key
        self._is_curious = settings.discover
        self._bootstrap = tuple(bootstrap)
        self._dial_gossip = dial
        self._describe_self = describe_self
        self._neighbours: dict[NodeKey, _Neighbour] = {}
        self._own: dict[str, tuple[float, RepoBody | FileBody]] = {}
        self._tasks = Tasks()
        self._dialling: dict[NodeKey, asyncio.Task[None]] = {}
        self._failures: dict[NodeKey, tuple[int, float]] = {}
        self._rng = rng
        self._last_time_ms = 0

    # --- lifecycle -------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begins to tick and to dial."""
        self._tasks.keep_running(repeat, self._tick, lambda: self.interval_s)
        self._tasks.keep_running(repeat, self._keep_neighbours, KEEPER_S)

    async def close(self) -> None:
        """Ends every stream."""
        await self._tasks.close()

    # --- announcements ---------------------------------------------------------------------------------------

    def announce(self, body: RepoBody | FileBody) -> None:
        """Publishes an announcement now, and renews it before it expires."""
        self._own[_subject(body)] = (_now(), body)
        self._publish(announce(self._key, self._time_ms(), body))

    def forget_bundles(self, repo: RepoId) -> None:
        """Stops renewing a repository's bundles. Peers keep one entry per blob, so a fork's is announced again."""
        files = {subject: body for subject, (_, body) in self._own.items() if isinstance(body, FileBody)}
        oids = {body.oid for body in files.values() if body.repo == repo}
        for subject, body in files.items():
            if body.repo == repo:
                del self._own[subject]
            elif body.oid in oids:
                self.announce(body)

    def announce_state(self, signed: SignedState) -> None:
        """Gossips our own or a stored state. Peers must request private or oversized states instead."""
        if signed.state.readers:
            return
        announcement = announce_state(signed)
        if len(announcement.payload) <= PAYLOAD_BYTES_MAX:
            self._publish(announcement)

    def _publish(self, announcement: Announcement) -> None:
        self._perform(self.gossip.publish(_now(), announcement))

    def _time_ms(self) -> int:
        """A strictly increasing timestamp, unless the clock goes back so far that peers would refuse it."""
        if self._last_time_ms / 1000 > _now() + FUTURE_S_MAX:
            self._last_time_ms = 0
            self.gossip.clock_set_back()
            # All announcements are due.
            self._own = {subject: (-math.inf, body) for subject, (_, body) in self._own.items()}
        self._last_time_ms = max(int(_now() * 1000), self._last_time_ms + 1)
        return self._last_time_ms

    async def _tick(self) -> None:
        self.tick()

    def tick(self) -> None:
        """Announces that this node is alive, and compares digests with the neighbours."""
        now = _now()
        aged = [subject for subject, (at, _) in self._own.items() if now - at > RENEW_S][:RENEWED_MAX]
        for subject in aged:
            self.announce(self._own[subject][1])
        us = self._describe_self(self.gossip.inventory(self._key.public))
        self._publish(announce(self._key, self._time_ms(), us))
        self._perform(self.gossip.tick(now))

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case SendFrame(peer, frame):
                    self._send(peer, frame)
                case Learned():
                    for work in filter(None, (listener(effect) for listener in self.listeners)):
                        self._neighbours[effect.peer].news.start(work)
                case Drop(peer, reason):
                    log.info("gossip with %s ended: %s", peer, reason)
                    self._drop(peer)
                case _:
                    assert_never(effect)

    def _send(self, peer: NodeKey, frame: bytes) -> None:
        neighbour = self._neighbours.get(peer)
        if neighbour is None:
            return
        try:
            neighbour.queue.put_nowait(frame)
        except asyncio.QueueFull:
            self._drop(peer)
            return
        neighbour.queued_bytes += len(frame)
        queued = {key: each.queued_bytes for key, each in self._neighbours.items() if not each.is_dropped}
        if sum(queued.values()) > QUEUES_BYTES_MAX:
            self._drop(max(queued, key=queued.__getitem__))

    def _drop(self, peer: NodeKey) -> None:
        neighbour = self._neighbours.get(peer)
        if neighbour is not None and not neighbour.is_dropped:
            neighbour.is_dropped = True
            self._tasks.start(neighbour.stream.close())

    # --- neighbours ------------------------------------------------------------------------------------------

    async def handle(self, stream: Stream) -> None:
        """Handles a neighbour that dialled us."""
        known = self._neighbours.get(stream.peer)
        # If two nodes dial each other, both keep the stream that the lower key dialled. A second stream from the same
        # caller means that it restarted and its first stream is dead.
        is_kept = known is not None and known.is_dialled and self._key.public < stream.peer
        if is_kept or stream.peer == self._key.public:
            await stream.refuse(BusyError("already gossiping with this key"))
            return
        if known is not None:
            self._drop(stream.peer)
        if len(self._neighbours) >= NEIGHBOURS_MAX and not self._make_room(stream.host):
            await stream.refuse(BusyError(f"this node has {NEIGHBOURS_MAX} neighbours already"))
            return
        await stream.accept()
        await self._converse(stream, is_dialled=False)

    def _make_room(self, host: str) -> bool:
        """Evicts the oldest neighbour from the busiest network. Neighbours that we dialled stay."""
        hosts = {key: each.stream.host for key, each in self._neighbours.items() if not each.is_dialled}
        crowd = crowd_of(hosts.values(), host) if hosts else None
        oldest = next((key for key, its_host in hosts.items() if network_of(its_host) == crowd), None)
        if oldest is not None:
            self._drop(oldest)
        return oldest is not None

    async def _converse(self, stream: Stream, *, is_dialled: bool) -> None:
        peer = stream.peer
        neighbour = _Neighbour(stream, is_dialled=is_dialled)
        self._neighbours[peer] = neighbour
        sender = asyncio.create_task(neighbour.send_all())
        try:
            self._perform(self.gossip.connected(_now(), peer))
            while True:
                silence_s = max(SILENCE_S_MIN, SILENCE_INTERVALS * self.gossip.interval_of(peer))
                async with asyncio.timeout(silence_s):
                    frame = await stream.receive()
                if not frame or self._neighbours.get(peer) is not neighbour:
                    return
                self._perform(self.gossip.receive(_now(), peer, frame))
                await neighbour.news.until_fewer(NEWS_MAX)
                await asyncio.sleep(0)  # a thousand announcements are checked without holding up the loop
        except (MegalfsError, TimeoutError) as error:
            log.debug("gossip with %s ended: %s", peer, error)
        finally:
            self._tasks.start(neighbour.news.join())  # its announcements stay valid after it leaves
            sender.cancel()
            with contextlib.suppress(asyncio.CancelledError, MegalfsError):
                await sender
            if self._neighbours.get(peer) is neighbour:  # else another stream took its place
                self.gossip.disconnected(peer)
                del self._neighbours[peer]

    async def _keep_neighbours(self) -> None:
        now = asyncio.get_running_loop().time()
        for key in self._wanted():
            _, not_before = self._failures.get(key, (0, 0.0))
            if key not in self._dialling and now >= not_before:
                self._dialling[key] = self._tasks.start(self._dial(key))

    def _wanted(self) -> list[NodeKey]:
        """The nodes to dial: always the bootstrap nodes, and others while there are too few neighbours."""
        wanted = [key for key in self._bootstrap if key not in self._neighbours]
        few = NEIGHBOURS_WANTED - len({*self._neighbours, *self._dialling})  # a dialled neighbour is in both
        others = [each.key for each in self.gossip.known("node") if each.key not in self._neighbours]
        self._rng.shuffle(others)
        wanted += others[: max(0, few)] if self._is_curious else []
        return [key for key in dict.fromkeys(wanted) if key != self._key.public]

    async def _dial(self, key: NodeKey) -> None:
        loop = asyncio.get_running_loop()
        started = loop.time()
        remote: PeerStream | None = None
        try:
            remote = await self._dial_gossip(key)
            if key not in self._neighbours:
                log.info("joined %s", key)
                await self._converse(remote.stream, is_dialled=True)
        except MegalfsError as error:
            # Another key answers at the given address. The user mistyped key or address, or the peer is an impostor.
            is_news = (
                isinstance(error, NotAuthorisedError) and key in self._bootstrap and key not in self._failures
            )
            log.log(logging.WARNING if is_news else logging.DEBUG, "cannot join %s: %s", key.peer_id, error)
        finally:
            if remote is not None:
                await remote.close()
            self._dialling.pop(key, None)
        count = self._failures.get(key, (0, 0.0))[0] + 1 if loop.time() - started < RETRY_S_MAX else 1
        pause = min(RETRY_S_MAX, RETRY_S_MIN * 2.0 ** min(count - 1, 10)) * self._rng.uniform(0.75, 1.25)
        self._failures[key] = (count, loop.time() + pause)


def _subject(body: RepoBody | FileBody) -> str:
    return str(body.repo) if isinstance(body, RepoBody) else f"{body.repo} {body.oid}"


def _now() -> float:
    return time.time()  # noqa: TID251 - announcements carry dates that other hosts read
