"""Promises: runs that peers have requested from a far source, and will soon hold (`Expecting`).

A node that is nearer to the peer than to the source waits for the peer. A promise lasts `promise_s`. Promises are
ignored from a peer that broke too many. A node never waits for a piece that it has promised itself: two nodes whose
requests were recalled would wait for each other.

A peer does not announce pieces to a node that holds them. So a promise of pieces that this node holds is moot: it is
neither kept nor broken.
"""

from collections import OrderedDict

import numpy as np

from megalfs.engine.protocol.bitfield import Bitfield, Bits, Run
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.availability import Counts
from megalfs.engine.swarm.core.peer import Peer, Promise

PROMISES_MAX = 64  # per peer; megalfs makes one for each flight
BROKEN_PROMISES_MAX = 16  # after that, the peer's promises are ignored


class Promises:
    """The open promises of all peers, oldest first, and how many cover each piece, by the peer's tier."""

    def __init__(self, size: int, have: Bitfield) -> None:
        self._size = size
        self._have = have
        self._open: OrderedDict[Promise, None] = OrderedDict()
        self._counts: dict[Tier, Counts] = {}
        self._own: Bits | None = None

    @property
    def next_at(self) -> float | None:
        """The time at which the oldest promise expires."""
        return next(iter(self._open)).until if self._open else None

    def add(self, peer: Peer, run: Run, *, until: float) -> None:
        """Records a promise. `until` must not decrease from call to call."""
        if len(peer.promises) >= PROMISES_MAX:
            for moot in [each for each in peer.promises if self._is_moot(each)]:
                self._close(moot)
        if peer.broken_promises >= BROKEN_PROMISES_MAX or len(peer.promises) >= PROMISES_MAX:
            return
        promise = Promise(peer, until, [run])
        peer.promises.append(promise)
        self._open[promise] = None
        if peer.tier not in self._counts:
            self._counts[peer.tier] = np.zeros(self._size, dtype=np.uint16)
        self._counts[peer.tier][run.first : run.end] += 1

    def add_own(self, run: Run) -> None:
        """Records a promise of this node."""
        if self._own is None:
            self._own = np.zeros(self._size, dtype=np.bool_)
        self._own[run.first : run.end] = True

    def keep(self, peer: Peer, run: Run) -> None:
        """The peer holds the run now."""
        for promise in list(peer.promises):
            kept = [part for left in promise.left if (part := left.overlap(run)) is not None]
            for part in kept:
                self._counts[peer.tier][part.first : part.end] -= 1
            promise.left = [rest for left in promise.left for rest in left.minus(run)]
            if not promise.left:
                self._close(promise)
                peer.broken_promises = max(0, peer.broken_promises - 1)

    def expire(self, now: float) -> None:
        """Counts overdue promises against their peers."""
        while self._open and (promise := next(iter(self._open))).until <= now:
            self._close(promise)
            if not self._is_moot(promise):
                promise.peer.broken_promises += 1

    def forget(self, peer: Peer) -> None:
        """Drops the promises of a peer that left."""
        for promise in list(peer.promises):
            self._close(promise)

    def nearer(self, tier: Tier, low: int, high: int) -> Bits | None:
        """The pieces in low..high that peers nearer than `tier` have promised. None without promises."""
        if not self._open:
            return None
        rows = [counts[low:high] for other, counts in self._counts.items() if other < tier]
        if not rows:
            return None
        promised: Bits = rows[0] > 0
        for row in rows[1:]:
            promised |= row > 0
        return promised if self._own is None else promised & ~self._own[low:high]

    def _is_moot(self, promise: Promise) -> bool:
        return all(self._have.has_all(part.first, part.count) for part in promise.left)

    def _close(self, promise: Promise) -> None:
        del self._open[promise]
        promise.peer.promises.remove(promise)
        for part in promise.left:
            self._counts[promise.peer.tier][part.first : part.end] -= 1
