"""Watches the lanes while they carry bytes: multiplies them while that adds speed, and rests paths that add none.

`engine/protocol/width.py` has the rules. The counts come from TCP, since the lanes report their pieces only in batches.

A node starts with one or two lanes to a peer. It doubles them while its total rate grows by 15 % or more; a quick
first step must gain 30 %. A step takes about 0.3 s, and a long link gets its first one after some 150 round trips.
Lanes that gain nothing are closed, and all added ones after 10 s without a transfer.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable

from msgspec import Struct

from megalfs.cpus import Load, cores, spare_threads
from megalfs.engine.net.peer.session import LaneState, Session
from megalfs.engine.net.sockets import bytes_moved
from megalfs.engine.protocol.messages import Widen
from megalfs.engine.protocol.width import FLOWS, IDLE_S, LANES_MAX, SAMPLE_S, Width, is_slow_path, wide_lanes
from megalfs.engine.swarm.lanes import Lanes

log = logging.getLogger(__name__)

QUIET_S = 0.5  # the longest time between two looks
GUESSED_LANES_MAX = 16  # for differences; they compute 8 GB/s, and trials go on from there
OWN_SHARE, BUSY_SHARE = (
    0.3,
    0.8,
)  # of the cores, used by this process and by all: further lanes would find none
GRANT_S = 2.0  # a session counts as granted for this long after such a run
COMPARE_S = 0.5  # the paths of a session are compared after this time
SLOW_PATH_REST_S = 60.0
SEARCH_BYTES = 1 << 20  # a session that has moved this much is worth the handshakes on further paths
SEARCH_AGAIN_S = 60.0  # a card may have come up


class _Use(Struct):
    """When a session has last carried runs of each kind, and when its paths were last compared and searched."""

    compared_at: float
    received_at: float = -IDLE_S
    sent_at: float = -IDLE_S
    was_granted_at: float = -IDLE_S
    granted_at: float = -IDLE_S
    searched_at: float = -SEARCH_AGAIN_S


class Widening:
    """The widths of one node. Use it on the event loop."""

    def __init__(self, lanes: Lanes, search: Callable[[Session], None]) -> None:
        """
        Args:
            search: starts a search for further paths.
        """
        self._lanes = lanes
        self._search = search
        self._loop = asyncio.get_running_loop()
        self._receiving, self._granting = Width(), Width()
        self._used: dict[Session, _Use] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._looked_at = 0.0
        self._is_sparing = False  # the latest run was a small difference, so the link is idle
        self._load: Load
        self._lanes_max = spare_threads(LANES_MAX)
        self._cores = min(cores(), GUESSED_LANES_MAX)

    def received(
        self, session: Session, *, is_granted: bool, has_bases: bool, is_sparing: bool = False
    ) -> None:
        """Notes that pieces have come from a peer. Differences are bound by the processor, so each core gets a lane."""
        if use := self._use(session):
            if has_bases:
                self._receiving.guess(self._cores // 2)
            self._is_sparing = is_sparing
            use.received_at = self._loop.time()
            use.was_granted_at = use.received_at if is_granted else use.was_granted_at

    def sent(self, session: Session, *, is_granted: bool, has_bases: bool, is_sparing: bool = False) -> None:
        """As `received`, for a run that goes to a peer."""
        if use := self._use(session):
            if has_bases and is_granted:
                self._granting.guess(self._cores // FLOWS)
            self._is_sparing = is_sparing
            use.sent_at = self._loop.time()
            use.granted_at = use.sent_at if is_granted else use.granted_at

    def heard(self, session: Session, message: Widen) -> None:
        """Follows a peer's new widths at once, since its trial has begun."""
        session.widen_heard = message
        self._lanes.arrange(session)
        self._tell_all(self._loop.time())

    def _use(self, session: Session) -> _Use | None:
        if not session.is_direct:
            return None
        if (use := self._used.get(session)) is None:
            use = self._used[session] = _Use(self._loop.time())
        if self._timer is None:
            self._timer = self._loop.call_later(SAMPLE_S, self._look)
            self._looked_at, self._load = self._loop.time(), Load()
        return use

    def close(self) -> None:
        """Ends the watch."""
        self._used.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        now = self._loop.time()
        span_s, self._looked_at, self._timer = now - self._looked_at, now, None
        sizes_in, sizes_out, round_trip_s = list[int](), list[int](), 0.0
        for session, use in self._used.items():
            lanes = {
                lane: _sample(lane)
                for lane in (*session.receive_lanes.values(), *session.send_lanes.values())
            }
            if now < use.received_at + IDLE_S:
                sizes_in += [lanes[lane] for lane in session.receive_lanes.values()]
            sizes_out += [lanes[lane] for lane in session.send_lanes.values()]
            round_trip_s = max(round_trip_s, session.pipe.round_trip_s)
            if session.is_dialer and session.takes_paths:
                self._tend_paths(session, use, lanes, span_s, now)
        if any(each.widen_sent.lanes and each.lanes_failed_at > now - span_s for each in self._used):
            self._receiving.refused(now)
        uses, pauses_s = self._used.values(), [QUIET_S]
        if not _is_recent((use.received_at for use in uses), now - IDLE_S):
            self._receiving.adopt(1)
        elif not _is_recent((use.was_granted_at for use in uses), now - GRANT_S) and self._may_gain():
            pauses_s.append(
                self._receiving.sampled(sizes_in, span_s=span_s, round_trip_s=round_trip_s, now=now)
            )
        if not _is_recent((use.granted_at for use in uses), now - IDLE_S):
            self._granting.adopt(1)
        elif _is_recent((use.granted_at for use in uses), now - GRANT_S) and not self._is_sparing:
            pauses_s.append(
                self._granting.sampled(sizes_out, span_s=span_s, round_trip_s=round_trip_s, now=now)
            )
        if any(each.is_dialer and len(each.paths) > 1 for each in self._used) and any(sizes_in + sizes_out):
            pauses_s.append(SAMPLE_S)
        self._tell_all(now)
        self._used = {
            session: use
            for session, use in self._used.items()
            if not session.is_closed and now < max(use.received_at, use.sent_at) + IDLE_S
        }
        if self._used:
            self._timer = self._loop.call_later(min(pauses_s), self._look)
        else:
            self._receiving, self._granting = Width(), Width()

    def _may_gain(self) -> bool:
        """False if the link is idle, or the usual lanes already fill the cores. A trial would only cost time then."""
        if self._is_sparing:
            return False
        if self._receiving.value > 1:
            return True
        own, every = self._load.shares()
        return own < OWN_SHARE or every < BUSY_SHARE

    def _tell_all(self, now: float) -> None:
        """Applies the widths to each session whose numbers have changed, and tells its peer."""
        used = self._used.items()
        if granted := [
            each.widen_heard.grant_width for each, use in used if now < use.was_granted_at + GRANT_S
        ]:
            self._receiving.adopt(max(granted))
        sources = sum(now < use.received_at + IDLE_S for _, use in used)
        for session, use in used:
            width = self._receiving.value if now < use.received_at + IDLE_S else 1
            lanes = wide_lanes(session.lanes_wanted, width, sources=sources, most=self._lanes_max)
            lanes = min(lanes, session.hello.lanes_max) if width > 1 else 0
            message = Widen(lanes, width, self._granting.value if now < use.granted_at + IDLE_S else 1)
            if message != session.widen_sent:
                log.debug("peer %s: %s", session.name, message)
                session.widen_sent = message
                session.send(message)
                self._lanes.arrange(session)

    def _tend_paths(
        self, session: Session, use: _Use, sizes: dict[LaneState, int], span_s: float, now: float
    ) -> None:
        totals = session.totals
        if now >= use.searched_at + SEARCH_AGAIN_S and totals.bytes_in + totals.bytes_out >= SEARCH_BYTES:
            use.searched_at = now
            self._search(session)
        if len(session.paths) == 1:
            return
        for path in session.paths:
            if size := sum(size for lane, size in sizes.items() if lane.path is path):
                path.size, path.busy_s, path.failures = path.size + size, path.busy_s + span_s, 0
        if (took_s := now - use.compared_at) < COMPARE_S:
            return
        use.compared_at, best = now, max(path.size for path in session.paths)
        for path in session.paths:
            if is_slow_path(path.size, best=best, busy_share=path.busy_s / took_s):
                path.rests_until = now + SLOW_PATH_REST_S
            path.size, path.busy_s = 0, 0.0
        self._lanes.arrange(session)  # a rest may also have ended


def _sample(lane: LaneState) -> int:
    """The bytes that a lane has moved since the last call, as if none were compressed."""
    before = lane.bytes_moved
    lane.bytes_moved = max(before, bytes_moved(lane.wire.sock) + lane.wire.bytes_saved)
    return lane.bytes_moved - before


def _is_recent(times: Iterable[float], since: float) -> bool:
    return any(time > since for time in times)
