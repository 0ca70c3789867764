"""The upload side: answers requests, and grants while this node is the only seeder of several leechers.

The importer of a growing blob grants too, since it acts as the seeder.
"""

import math
from collections import deque

from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.messages import Granting, HaveAll, Reject, RejectReason
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.swarm.core.effects import PeerId, Serve
from megalfs.engine.swarm.core.grants import Grants
from megalfs.engine.swarm.core.peer import NODE, NOTHING, Peer
from megalfs.engine.swarm.core.picker import bytes_at, relay_bytes_max, travelling_grants
from megalfs.engine.swarm.core.state import SwarmState
from megalfs.engine.swarm.core.uploads import Uploads

IMPORT_TICK_S = 0.1
BEHIND_FACTOR = (
    1.4  # measured: at most 1.1 with equal links; 1.5 after a second with a fifth of the upload bandwidth
)
GRANT_LEECHERS_MIN = 2  # a single leecher does best with its own requests


class Serving:
    """Decides which run goes to which peer, and when."""

    def __init__(self, state: SwarmState, now: float) -> None:
        self._state = state
        self._uploads = Uploads(state.params)
        self._grants: Grants | None = None  # set for every complete node, also a former leecher
        self.completed()
        self._granted = 0
        self._requested: dict[PeerId, deque[Run]] = {}  # each peer's last requests
        self._progress_at: dict[PeerId, float] = {}  # each peer's last announcement
        self.is_granting = False
        self.rate = Meter(now)
        self.due: float | None = None
        """When `check` has something to do."""

    def active_for(self, peer_id: PeerId) -> int:
        """Runs being sent to a peer now."""
        return self._uploads.active_for(peer_id)

    @property
    def can_grant(self) -> bool:
        """Whether this node may turn to granting."""
        return self._grants is not None and self._state.pieces.is_complete

    def completed(self) -> None:
        """Lets a complete node grant. Otherwise new leechers would all ask it for the same pieces."""
        state = self._state
        if self._grants is None and state.pieces.is_complete and state.pieces.count:
            self._grants = Grants(state.pieces, state.availability, state.rng)

    def begin_import(self) -> None:
        """Starts granting: each imported piece is sent once, without a request."""
        if self._grants is None:
            self._grants = Grants(self._state.pieces, self._state.availability, self._state.rng)
        self._grants.refill()
        self.is_granting = True
        for peer in self._state.nodes():  # also peers that have announced nothing: they got our haves
            self.reveal(peer)

    def imported(self, run: Run) -> None:
        """Adds an arrived run to the pool. The caller then calls `go_on`."""
        assert self._grants is not None
        self._grants.offer(run)

    # -- what happened

    def introduced(self, now: float, *, newcomer: Peer | None = None) -> None:
        """Starts or stops granting after a peer joined, left or announced its state. Answers a new peer."""
        grants = self._grants
        if newcomer is not None:
            self._progress_at[newcomer.id] = now
        if grants is not None and self._state.pieces.is_complete:
            wanted = self._state.leechers >= GRANT_LEECHERS_MIN
            if wanted and not self.is_granting:
                grants.refill()
                # A leecher that was alone has not announced its last runs yet.
                for runs in self._requested.values():
                    grants.leave_out(runs)
            if (wanted and (grants.has_pool or now < self._arrived_at())) != self.is_granting:
                self._turn_granting()
            elif newcomer is not None:
                self.reveal(newcomer)
        elif grants is not None and self.is_granting:
            grants.refill()  # a departed peer may have held the only copy of a piece
        self.go_on(now)

    def reveal(self, peer: Peer) -> None:
        """Tells a peer whether to send requests or wait for grants."""
        manifest = self._state.manifest
        peer.credit = 0
        self._state.send(peer, Granting(manifest) if self.is_granting else HaveAll(manifest))

    def stop_granting(self) -> None:
        """Stops acting as a seeder. The caller announces the pieces that this node has."""
        self.is_granting = False

    def announced(self, peer: Peer, run: Run, now: float) -> None:
        """A leecher holds a run now."""
        self._progress_at[peer.id] = now
        if self._grants is not None:
            self._grants.announced(peer, run, now)

    def requested(self, peer: Peer, run: Run, now: float) -> None:
        """A peer asks for a run."""
        if not self._state.pieces.have.has_all(run.first, run.count):
            self._reject(peer, run, RejectReason.NOT_HELD)
        elif not self._uploads.request(peer.id, run):
            self._reject(peer, run, RejectReason.BUSY)
        else:
            if peer.id not in self._requested:
                self._requested[peer.id] = deque(maxlen=self._state.params.flights_max)
            self._requested[peer.id].append(run)
            self.go_on(now)

    def cancelled(self, peer: Peer, run: Run) -> None:
        """Cancels a peer's request. Confirms the parts that had not started, so the peer can ask elsewhere."""
        for part in self._uploads.cancel(peer.id, run):
            self._state.send(peer, Reject(self._state.manifest, *part, RejectReason.RECALLED))

    def credited(self, peer: Peer, count: int, now: float) -> None:
        """Adds a leecher's credit for more grants."""
        peer.credit = min(peer.credit + count, self._state.params.credits_max)
        self.go_on(now)

    def ended(self, peer: Peer | None, peer_id: PeerId, run: Run, *, ok: bool, now: float) -> None:
        """Sending a run has ended."""
        known = self._uploads.end(peer_id, run, now=now, ok=ok)
        if peer is not None and known:
            if ok:
                size = self._state.pieces.bytes_of(run)
                peer.up.add(size, now)
                self.rate.add(size, now)
            elif self._grants is not None and self._grants.failed(peer, run):
                peer.credit += 1
        self.go_on(now)

    def dropped(self, peer: Peer) -> None:
        """The peer is gone."""
        self._uploads.forget(peer.id)
        self._requested.pop(peer.id, None)
        self._progress_at.pop(peer.id, None)
        if self._grants is not None:
            self._grants.left(peer)

    def check(self, now: float) -> None:
        """Runs that have not arrived return to the pool; a slot may have stopped counting."""
        if self._grants is not None:
            self._grants.expire(now, self._patience_s())
        self.go_on(now)

    def go_on(self, now: float) -> None:
        """Fills free slots with requested runs first, then with grants."""
        while self._uploads.has_room(now):
            chosen = self._uploads.next(per_peer=self._requests_of) or self._grant(now)
            if chosen is None:
                break
            peer_id, run = chosen
            self._uploads.start(peer_id, run, now=now, width=self._state.peers[peer_id].pipe.width_out)
            self._state.effects.append(Serve(peer_id, run.first, run.count))
        self.due = self._next_due(now)

    # -- inside

    def _next_due(self, now: float) -> float | None:
        slow_at = self._uploads.next_slow_at(now)
        is_importing = self.is_granting and not self._state.pieces.is_complete
        if is_importing and self._state.leechers and self._grants and self._grants.has_pool:
            # The peers that may get a run change over time without any event. Peers cannot request runs during an
            # import.
            slow_at = min(slow_at or math.inf, now + IMPORT_TICK_S)
        if self._grants is not None and not self._grants.has_pool and now < self._arrived_at():
            slow_at = min(slow_at or math.inf, self._arrived_at())
        oldest = self._grants.oldest_at() if self._grants is not None else None
        if oldest is None:
            return slow_at
        expires_at = max(now, oldest + self._patience_s())
        return expires_at if slow_at is None else min(slow_at, expires_at)

    def _turn_granting(self) -> None:
        self.is_granting = not self.is_granting
        for peer in self._state.nodes():
            if peer.shows is not NOTHING:  # new peers get their answer after their first announcement
                self.reveal(peer)

    def _per_peer(self) -> int:
        """Concurrent runs per peer: all slots for a lone leecher, and one each for many leechers."""
        params = self._state.params
        shared = -(-params.upload_slots // max(1, self._state.leechers))
        return max(1, min(shared, 2 * params.lanes))

    def _requests_of(self, peer_id: PeerId) -> int:
        """Concurrent requested runs of one peer. A far peer keeps all its lanes busy."""
        peer = self._state.peers.get(peer_id)
        lanes = 0 if peer is None else peer.pipe.connections_out
        is_wide = peer is not None and peer.pipe.width_out > 1
        return max(self._per_peer(), lanes + 1 if is_wide or lanes > self._state.params.lanes else 0)

    def _grant(self, now: float) -> tuple[PeerId, Run] | None:
        grants = self._grants
        if grants is None or not self.is_granting:
            return None
        if not grants.has_pool:
            # Once every piece has reached a leecher, peers send requests.
            if self._state.pieces.is_complete and now >= self._arrived_at():
                self._turn_granting()
            return None
        since = now - self._slow_s()
        leechers = [peer for peer in self._state.peers.values() if peer.is_leecher]
        # No active leecher passes its runs on: their uplinks are slow, or they never met.
        active = [one for one in leechers if one.credit or one.unspread]
        all_stuck = all(_is_stuck(one, since) for one in active) or self._fall_behind(grants, active)
        # A late choice then gains nothing, so a run counts as done once the socket has taken it.
        receivers = self._uploads.receivers() if all_stuck else grants.travelling(since)
        grantee = self._grantee(grants, leechers, receivers, now, all_stuck=all_stuck)
        if grantee is None:
            return None
        run = grants.take(grantee, self._grant_bytes(grantee, now, all_stuck=all_stuck), now)
        grantee.credit -= 1
        # Turns count bytes, not runs: a 1 MiB chunk takes as long to relay as four others, and a leecher with nothing
        # to relay wastes its uplink. Start tags (Goyal et al., SFQ, 1996) keep peers from saving up turns.
        self._granted = max(self._granted, grantee.granted)
        grantee.granted = self._granted + self._state.pieces.bytes_of(run)
        return grantee.id, run

    def _fall_behind(self, grants: Grants, leechers: list[Peer]) -> bool:
        """Whether leechers pass each run on once, but lack the bandwidth for further copies.

        Rarest-first lets a new run spread soon even then. The sign is a growing number of sent pieces that even the
        best leecher lacks. With enough bandwidth, that number stays near the number of unspread pieces.
        """
        if any(len(one.unspread) < self._unspread_max(one) - one.pipe.parallel_out() for one in leechers):
            return False
        best = max([one.holds.count for one in leechers if one.holds is not None], default=0)
        unspread_max = sum([self._unspread_max(one) for one in leechers])
        return grants.given_count - best > BEHIND_FACTOR * unspread_max * grants.mean_count

    def _unspread_max(self, peer: Peer) -> int:
        return self._state.params.unspread_max * peer.pipe.parallel_out()

    def _grantee(
        self, grants: Grants, leechers: list[Peer], receivers: list[PeerId], now: float, *, all_stuck: bool
    ) -> Peer | None:
        """The nearest leecher that has credit, is not busy, passes runs on, and was granted least.

        Args:
            receivers: the receiver of each run in transit.
        """
        params, per_peer = self._state.params, self._per_peer()
        newcomers = sum(receivers.count(peer.id) for peer in leechers if _is_new(peer))
        ready: list[Peer] = []
        spreading: list[Peer] = []
        for peer in leechers:
            if peer.credit <= 0:
                continue
            far = travelling_grants(self._state, peer, peer.up.rate(now), now)
            if far and self._uploads.active_for(peer.id) >= self._requests_of(peer.id):
                continue
            parallel = peer.pipe.parallel_out()
            if receivers.count(peer.id) >= far + (parallel if _is_new(peer) else per_peer + parallel - 1):
                continue
            if far or not (_is_new(peer) and newcomers >= params.newcomers_max * peer.pipe.width_out):
                ready.append(peer)
                if len(peer.unspread) < self._unspread_max(peer) + far:
                    spreading.append(peer)
        if not spreading and (all_stuck or not receivers):
            spreading = ready  # better than an idle uplink
        return next(filter(grants.has_for, sorted(spreading, key=_turn)), None)

    def _grant_bytes(self, peer: Peer, now: float, *, all_stuck: bool) -> int:
        params = self._state.params
        rate = peer.up.rate(now) / peer.pipe.parallel_out()
        size = bytes_at(params, rate) if rate > 0 else float(params.run_bytes_initial)
        if all_stuck or self._state.is_sparing:
            size = float(params.run_bytes_max)
        return int(max(1.0, min(size, params.run_bytes_max, relay_bytes_max(self._state))))

    def _arrived_at(self) -> float:
        """When a granting node stops waiting for the runs in transit, and a sparing one for its slowest leecher."""
        assert self._grants is not None
        if not self.is_granting:
            return -math.inf
        arrived_at = self._grants.newest_at() + self._slow_s()
        if not self._state.is_sparing:
            return arrived_at
        leechers = [peer.id for peer in self._state.peers.values() if peer.is_leecher]
        stalled_at = min([self._progress_at.get(each, -math.inf) for each in leechers], default=-math.inf)
        return max(arrived_at, stalled_at + self._state.params.sparing_s)

    def _slow_s(self) -> float:
        params = self._state.params
        assert self._grants is not None
        return max(params.slow_slot_s_min, params.slow_slot_factor * self._grants.mean_s)

    def _patience_s(self) -> float:
        params = self._state.params
        return max(params.arrive_s_min, 2 * self._state.leechers * self._uploads.mean_s)

    def _reject(self, peer: Peer, run: Run, reason: RejectReason, *, weight: int = 1) -> None:
        if peer.kind is NODE:
            self._state.send(peer, Reject(self._state.manifest, run.first, run.count, reason))
            self._state.strike(peer, weight, "sends too many rejected requests")


def _turn(peer: Peer) -> tuple[int, int, PeerId]:
    return peer.tier, peer.granted, peer.id


def _is_stuck(peer: Peer, since: float) -> bool:
    """Whether the peer is still the only holder of a run sent before `since`."""
    return bool(peer.unspread) and next(iter(peer.unspread.values())) < since


def _is_new(peer: Peer) -> bool:
    """Whether the peer has no piece to relay yet."""
    return peer.holds is not None and peer.holds.count == 0
