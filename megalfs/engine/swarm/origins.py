"""The plain HTTP servers of one swarm. The scheduler treats each as a peer that has the whole blob."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from msgspec import Struct

from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.sinks import LaneReporter, Sink
from megalfs.engine.net.web.http import shown_url
from megalfs.engine.net.web.origin_runs import WebSeed, WebSeedReports
from megalfs.engine.net.web.webseed import NoRangeError, OriginLimitError
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.core.peer import PeerKind
from megalfs.engine.swarm.core.swarm import Swarm
from megalfs.engine.swarm.members import Members
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import MegalfsError

log = logging.getLogger(__name__)


class OriginEvents(Struct, frozen=True):
    """What the swarm's driver is told on the event loop. The first four get the origin's id first."""

    arriving: Callable[[PeerId, int, int], None]
    progressed: Callable[[PeerId, int], None]
    verified: Callable[[PeerId, int, int], None]
    corrupt: Callable[[PeerId, list[int]], None]
    lost: Callable[[], None]
    step: Callable[[], None]


class Origins:
    """The web seeds of one swarm. Use it on the event loop.

    Attributes:
        names: the shown URLs of all origins that were added.
        is_failing: whether the latest request failed. A swarm of several nodes sits out a rate limit.
    """

    def __init__(self, peers: Peers, swarm: Swarm, members: Members, events: OriginEvents) -> None:
        self.seeds: dict[PeerId, WebSeed] = {}
        self.names: set[str] = set()
        self.is_failing = self.lacks_ranges = False
        self.failures = 0
        self._peers = peers
        self._swarm = swarm
        self._members = members
        self._events = events
        self._now = asyncio.get_running_loop().time
        self._has_warned = False  # since the last piece from an origin
        self._is_closed = False

    def add(
        self,
        peer: PeerId,
        url: str,
        sink: Sink,
        *,
        proxies: Mapping[str, str],
        limiter: Limiter,
        headers: Mapping[str, str],
    ) -> None:
        """Makes a server a peer of the scheduler."""
        self.names.add(shown_url(url))
        self.seeds[peer] = seed = WebSeed(
            url,
            proxies=proxies,
            headers=headers,
            sink=sink,
            reports=self._reports_of(peer),
            limiter=limiter,
            is_beside_peers=bool(self._members.sessions),
        )
        self._swarm.connected(peer, kind=PeerKind.ORIGIN, tier=Tier.ORIGIN, now=self._now(), pipe=seed.pipe)
        self._events.step()

    def delivered(self) -> None:
        """Notes that an origin has sent a good piece."""
        self.is_failing = self._has_warned = False

    def drop(self, peer: PeerId) -> None:
        """Ends one web seed."""
        if (seed := self.seeds.pop(peer, None)) is not None:
            seed.close()
            self._swarm.disconnected(peer, now=self._now())
            self._events.lost()

    def drop_all(self) -> None:
        """Ends the web seeds of a complete swarm. Each holds several threads, buffers and connections."""
        for peer in list(self.seeds):
            self.drop(peer)
        self._events.step()

    def close(self) -> None:
        """Ends the web seeds of a swarm that has ended."""
        self._is_closed = True
        for seed in self.seeds.values():
            seed.close()
        self.seeds.clear()

    def _reports_of(self, peer: PeerId) -> WebSeedReports:
        """The calls by which a web seed's threads reach the event loop."""
        events = self._events

        def report(call: Callable[..., None], *arguments: object, may_wait: bool = False) -> None:
            if not self._is_closed:
                self._peers.lanes.report(call, peer, *arguments, may_wait=may_wait)

        def is_alone() -> bool:
            return not self._swarm.leechers

        progress = LaneReporter(
            verified=lambda _, *run: report(events.verified, *run),
            corrupt=lambda _, pieces: report(events.corrupt, pieces),
            progressed=lambda _, size: report(events.progressed, size, may_wait=True),
            verified_early=lambda _, *run: report(events.verified, *run, may_wait=is_alone()),
            is_alone=is_alone,
        )
        return WebSeedReports(
            progress,
            arriving=lambda *run: report(events.arriving, *run, may_wait=is_alone()),
            failed=partial(report, self._failed),
            widened=partial(report, self._widened),
        )

    def _widened(self, peer: PeerId) -> None:
        if not self._is_closed:
            self._swarm.widened(peer, now=self._now())
            self._events.step()

    def _failed(self, peer: PeerId, first: int, count: int, error: MegalfsError) -> None:
        if peer not in self.seeds:
            return
        log.log(logging.INFO if self._has_warned else logging.WARNING, "origin: %s", error)
        is_pause = isinstance(error, OriginLimitError) and error.is_retryable
        self.is_failing = not (is_pause and self._members.sessions)
        self.lacks_ranges |= isinstance(error, NoRangeError)
        self._has_warned = True
        self.failures += 1
        self._swarm.failed(peer, first, count, now=self._now())
        if not error.is_retryable:
            self.drop(peer)
        self._events.step()
