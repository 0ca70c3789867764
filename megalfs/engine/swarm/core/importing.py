"""Elects the importer: the one node that reads a growing blob from its origin for the whole swarm.

The importer grants each piece at once, like a seeder. About one copy leaves the origin, and one leaves the importer.
When every node read a different part, the last node took 1.5 times as long. When the importer announced pieces instead
of granting them, it took seven times as long.

Each node decides locally. Rendezvous hashing ranks the nodes that may read the origin, and the first one imports. A
node of rank r waits while pieces arrive, and `import_s` x (1 + r) longer. This replaces an importer that died, hangs or
only says that it reads, whatever the cause. Untrusted nodes are not ranked, so a cluster reads for itself.

While the importer is slow, other nodes try reading *beside* it, one after another. They start at the end of the blob,
so nothing is read twice. A node that is much faster has a better route, and becomes the importer. If only the sum is
much faster, the origin limits each client, and both continue. Otherwise the origin is slow for all, and the importer
continues alone. Beside a seeder no node imports, but each may use an origin that is far faster (`picker.py`).

A node that takes over gets a higher *turn*. An importer with a lower turn stops, even if it only seemed to hang.
"""

import hashlib
import math

from megalfs.engine.protocol.messages import OriginReport, OriginState
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.swarm.core.peer import ALL, GRANTS, NOTHING, Peer
from megalfs.engine.swarm.core.state import SwarmState

SPEAK_S = 0.1  # nodes that start together first learn which others may read the origin
TOLD_S = 1.0  # between two rate reports
PATIENCE_S_MAX = 60.0
SLOW_S = 30.0  # an importer that needs longer for the rest is slow
LOOK_S = 3.0  # time to measure a rate
BESIDE_MAX = 3  # nodes that may read beside the importer in one turn
GAIN = 1.5  # a smaller speed-up is not worth a change
TURN_MAX = (1 << 24) - 1


class Importing:
    """Decides when this node imports. `Swarm` acts on the decision."""

    def __init__(self, state: SwarmState, instance: bytes, now: float) -> None:
        self._state = state
        self._weight = self._weight_of(instance)
        self._told = OriginState.CLOSED, 0
        self._told_at = now
        self.origin: Peer | None = None
        """The origin, if this node may read it. It reads one at a time, so that wrong bytes have one sender."""
        self._origins: list[Peer] = []
        self._opened_at = now
        self.is_on = False
        """This node is the importer."""
        self._turn = 0  # the last turn in which this node read the origin
        self._look_at: float | None = None  # when to evaluate reading beside the importer
        self._rate_before = 0  # the importer's rate before this node joined in
        self._changed_at = now  # when another node last started or stopped reading the origin
        self.progress_at = now
        """When a piece last came from anywhere."""
        self._rate = Meter(now)  # of the origin
        self._early_bytes = 0  # bytes counted before their piece was complete

    def found(self, origin: Peer, now: float) -> None:
        """This node may read an origin."""
        self._origins.append(origin)
        if self.origin is None:
            self.origin, self._opened_at = origin, now

    def lost(self, origin: Peer) -> None:
        """An origin has failed for good."""
        self._origins.remove(origin)
        if self.origin is origin:
            self.origin = None

    def next_origin(self) -> Peer | None:
        """Another origin that should replace a lost or paused one."""
        if self.origin is not None and not self.origin.is_paused:
            return None
        for origin in self._origins:
            if not origin.is_paused:
                return origin
        return self._origins[0] if self._origins and self.origin is None else None

    def heard(self, peer: Peer, word: OriginReport, now: float) -> None:
        """Records a peer's `OriginReport` message."""
        if (peer.origin, peer.origin_turn) != (word.state, word.turn):
            self._changed_at = now
        peer.origin, peer.origin_rate, peer.origin_turn = word.state, word.rate, word.turn

    def is_our_turn(self, now: float) -> bool:
        """Whether this node should start or continue as the importer."""
        if self.origin is None or self.origin.is_paused or self._state.pieces.is_complete:
            return False
        if self.is_on:
            return not any(map(self._relieves, self._state.nodes()))
        if self._look_at is not None and now >= self._look_at:
            return self._rate.rate(now) > GAIN * self._rate_of_reader()
        return now >= self._due_at()

    def go_beside(self, now: float) -> bool:
        """Decides whether this node should start or continue reading beside the importer."""
        is_free = self.origin is not None and not self.origin.is_paused and not self.is_on
        if not is_free or self._state.pieces.is_complete or not self._is_worth_it(now):
            self._look_at = None
        elif self._look_at is None or now >= self._look_at:
            self._look_at = now + LOOK_S
        return self._look_at is not None

    def is_spare(self, now: float) -> bool:
        """Whether a seeder supplies the blob, and has had its time to show its speed."""
        return now >= self._spare_at()

    def due(self) -> float | None:
        """The time at which `is_our_turn`, `go_beside` or `is_spare` may change without an event."""
        if self.origin is None or self._state.pieces.is_complete or self.origin.is_paused:
            return None
        if self.is_on:
            return self._told_at + TOLD_S
        beside_at = self._beside_at() if self._look_at is None else self._look_at
        return min(self._due_at(), beside_at, math.inf if self._state.is_spare else self._spare_at())

    def begin(self, now: float) -> None:
        """Makes this node the importer, and stops relying on granting peers."""
        self._turn = min(TURN_MAX, 1 + max((peer.origin_turn for peer in self._ours()), default=0))
        self.is_on, self.progress_at, self._look_at = True, now, None
        for peer in self._state.nodes():
            if peer.shows is GRANTS:
                peer.end_credit()
                self._state.show(peer, NOTHING)
                peer.origin = OriginState.CLOSED

    def progressed(self, size: int, now: float) -> None:
        """Counts bytes of an incomplete piece from the origin."""
        self._early_bytes += size
        self._rate.add(size, now)

    def delivered(self, size: int, now: float) -> None:
        """Counts complete pieces from the origin."""
        self._rate.add(max(0, size - self._early_bytes), now)
        self._early_bytes = max(0, self._early_bytes - size)

    def word(self, now: float) -> OriginReport | None:
        """The `OriginReport` message to broadcast, or None if peers are up to date."""
        state, origin = OriginState.CLOSED, self.origin
        if self.is_on:
            state = OriginState.READS
        elif origin is not None and not origin.is_paused and not self._state.pieces.is_complete:
            state = OriginState.OPEN
        is_old = self.is_on and now >= self._told_at + TOLD_S
        if (state, self._turn) == self._told and not is_old:
            return None
        self._told, self._told_at = (state, self._turn), now
        return self.latest(now)

    def latest(self, now: float) -> OriginReport:
        """The last broadcast state, for a new peer."""
        rate = int(self._rate.rate(now)) if self.is_on else 0
        return OriginReport(self._state.manifest, self._told[0], rate, self._told[1])

    def _ours(self) -> list[Peer]:
        """The trusted nodes."""
        return [peer for peer in self._state.nodes() if not peer.is_stranger]

    def _readers(self) -> list[Peer]:
        return [peer for peer in self._ours() if peer.origin is OriginState.READS]

    def _turn_of_reader(self) -> int:
        return max((peer.origin_turn for peer in self._readers()), default=0)

    def _rate_of_reader(self) -> int:
        return max((peer.origin_rate for peer in self._readers()), default=0)

    def _relieves(self, peer: Peer) -> bool:
        """Whether the peer has the blob or replaces us as importer. Two nodes may start before they meet."""
        if peer.origin is not OriginState.READS:
            return peer.shows in (ALL, GRANTS) and not peer.is_paused
        is_later = peer.origin_turn > self._turn or (peer.origin_turn == self._turn and self._is_above(peer))
        return is_later and not peer.is_stranger

    def _has_holder(self) -> bool:
        """Whether a peer has the blob or is importing it."""
        return any(
            peer.shows in (ALL, GRANTS) and not peer.is_paused
            for peer in self._state.nodes()
            if not (peer.is_stranger and peer.origin is OriginState.READS)
        )

    def _due_at(self) -> float:
        """The time at which this node takes over, unless a piece arrives first."""
        nodes, params = self._state.nodes(), self._state.params
        if not nodes:
            return self._opened_at
        rank = sum(peer.origin is not OriginState.CLOSED and self._is_above(peer) for peer in nodes)
        if not rank and not self._has_holder():
            return self._opened_at + SPEAK_S
        rate = max([peer.origin_rate for peer in nodes if peer.origin is OriginState.READS], default=0)
        pieces = self._state.pieces
        piece_s = pieces.bytes_total / max(1, pieces.count) / rate if rate else 0.0
        return self.progress_at + min(PATIENCE_S_MAX, (params.import_s + 2 * piece_s) * (1 + rank))

    def _spare_at(self) -> float:
        """The time from which the origin may be tried. Never after a peer's import: such a swarm takes one copy."""
        if self.origin is None or self.is_on or self._state.is_beside:
            return math.inf
        if any(peer.origin_turn for peer in self._ours()) or not self._has_holder():
            return math.inf
        return self._opened_at + self._state.params.spare_origin_s

    def _beside_at(self) -> float:
        """The time at which this node starts reading beside a slow importer."""
        turn = self._turn_of_reader()
        if turn <= self._turn or self._state.pieces.missing_bytes < SLOW_S * self._rate_of_reader():
            return math.inf
        others = [peer for peer in self._ours() if peer.origin is not OriginState.CLOSED]
        if sum(peer.origin_turn >= turn for peer in others) > BESIDE_MAX:
            return math.inf
        rank = sum(peer.origin_turn < turn and self._is_above(peer) for peer in others)
        return self._changed_at + (LOOK_S + TOLD_S) * (1 + rank)

    def _is_worth_it(self, now: float) -> bool:
        """Whether to start or continue reading beside the importer."""
        if self._look_at is None:
            if now < self._beside_at():
                return False
            self._turn, self._rate_before = self._turn_of_reader(), self._rate_of_reader()
            return True
        if self._turn_of_reader() > self._turn:
            return False
        together = self._rate.rate(now) + self._rate_of_reader()
        return now < self._look_at or together > GAIN * self._rate_before

    def _is_above(self, peer: Peer) -> bool:
        return not peer.is_stranger and self._weight_of(peer.instance) < self._weight

    def _weight_of(self, instance: bytes) -> bytes:
        return hashlib.blake2b(self._state.manifest.raw + instance, digest_size=8).digest()
