"""Granting: the seeder chooses what it sends, and sends each piece once before it sends any piece twice.

The seeder's uplink limits a broadcast. If leechers chose, several would request the same piece at once; seeders of
other swarms send up to twice the file. So the seeder announces no pieces, and chooses when an upload slot is free. It
takes the next run that no leecher holds. The receiver is the leecher with credit that has waited longest and holds few
unspread runs.

The seeder starts at the beginning of the file, since a client may read it while it arrives. Seeders do not know of each
other, and would all send the same runs. So each one sometimes sends a run from elsewhere. A seeder that hears of pieces
it did not send then works mostly elsewhere.

The pool has the pieces that no leecher is known to hold and that are not in transit. A run returns to the pool when its
leecher leaves, or when it does not arrive in time. A run that arrives and does not spread is requested normally once
the pool is empty. So a leecher that never uploads delays only a few runs, and granting also ends for leechers that
never meet.

Granting ends only when the last runs have arrived. Otherwise every leecher would request those runs from the seeder,
and they are a large part of a short blob.
"""

import math
from collections.abc import Iterable
from random import Random

import numpy as np
import numpy.typing as npt

from megalfs.engine.protocol.bitfield import Bits, Run
from megalfs.engine.swarm.core.availability import Availability
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.core.peer import Peer
from megalfs.engine.swarm.core.pieces import Pieces

MEAN_WEIGHT = 0.1  # of the newest run in the running mean
MEAN_S_INITIAL = 0.5  # a piece takes 0.2 s with 8 leechers at 100 Mbit/s, and 0.8 s with 16 at 50 Mbit/s
# Share of runs sent in file order beside other seeders. Readers progress, and few runs are sent twice.
FIRST_SHARE = 0.125
ELSEWHERE_SHARE = 0.125  # share of runs sent out of order by a seeder that seems alone
SPREAD_COPIES = 2  # leechers that hold a run: its receiver and one more


class Grant:
    """A run given to one leecher, until it has spread."""

    def __init__(self, peer: Peer, run: Run, sent_at: float) -> None:
        self.peer = peer
        self.run = run
        self.sent_at = sent_at


class Grants:
    """The pool and the runs that have not spread yet."""

    def __init__(self, pieces: Pieces, availability: Availability, rng: Random) -> None:
        self._pieces = pieces
        self._availability = availability
        self._rng = rng
        self._pool: Bits = np.zeros(pieces.count, dtype=np.bool_)
        self._left = 0
        self._open: dict[int, Grant] = {}
        self._travelling: dict[int, Grant] = {}  # open grants in transit, in sending order
        self.mean_s = MEAN_S_INITIAL
        """The recent mean time from sending a run to its announcement."""
        self.mean_count = 1.0
        """The recent mean number of pieces in a run."""
        self._number = 0
        self._grant_of: npt.NDArray[np.int32] = np.zeros(pieces.count, dtype=np.int32)
        self._is_alone = True
        self._front = 0  # the position of out-of-order runs

    @property
    def has_pool(self) -> bool:
        """Whether the pool has a piece."""
        return self._left > 0

    @property
    def given_count(self) -> int:
        """The number of local pieces that leechers hold, or that are in transit."""
        return self._pieces.have.count - self._left

    def refill(self) -> None:
        """Rebuilds the pool: local pieces that no leecher holds and that are not in transit."""
        if self._availability.full:
            self._pool[:] = False
        else:
            unheld = self._availability.counts(0, self._pieces.count) == 0
            self._pool[:] = unheld & (self._grant_of == 0) & self._pieces.have.bits
        self._left = int(np.count_nonzero(self._pool))

    def leave_out(self, runs: Iterable[Run]) -> None:
        """Takes runs out of the pool, because a leecher has requested them."""
        for run in runs:
            self._drain(run)

    def offer(self, run: Run) -> None:
        """Adds newly arrived pieces to the pool, unless a peer holds them."""
        if self._availability.full:
            return
        part = self._pool[run.first : run.end]
        fresh = (self._availability.counts(run.first, run.end) == 0) & ~part
        self._left += int(np.count_nonzero(fresh))
        part |= fresh

    def has_for(self, peer: Peer) -> bool:
        """Whether the pool has a piece that this leecher lacks. The pool may contain the leecher's unspread runs."""
        return bool(self._open_to(peer).any())

    def take(self, peer: Peer, size: int, now: float) -> Run:
        """Grants this leecher the next run of about `size` bytes. Requires `has_for`."""
        pool = self._open_to(peer)
        is_first = self._rng.random() < (1 - ELSEWHERE_SHARE if self._is_alone else FIRST_SHARE)
        at = int(pool.argmax()) if is_first else self._elsewhere(pool)
        fits = pool[at : at + self._pieces.fit(at, size)]
        stop = int(fits.argmin())
        run = Run(at, stop if not fits[stop] else len(fits))
        if not is_first:
            self._front = run.end
        self._drain(run)
        self.mean_count += MEAN_WEIGHT * (run.count - self.mean_count)
        self._number += 1
        self._open[self._number] = self._travelling[self._number] = Grant(peer, run, now)
        self._grant_of[run.first : run.end] = self._number
        peer.unspread[self._number] = now
        return run

    def announced(self, peer: Peer, run: Run, now: float) -> None:
        """A leecher holds the run now."""
        if self._drain(run):
            self._is_alone = False
        for number in self._numbers(run):
            grant = self._open.get(number)
            if grant is None:
                continue
            if number in self._travelling and grant.peer is not peer:
                self._is_alone = False  # our own receiver would have announced it first
            elif number in self._travelling and peer.holds_all(grant.run):
                del self._travelling[number]
                self.mean_s += MEAN_WEIGHT * (now - grant.sent_at - self.mean_s)
            if self._copies(grant.run) >= SPREAD_COPIES:
                self._close(number)

    def travelling(self, since: float) -> list[PeerId]:
        """The receivers of unannounced runs that were sent after `since`."""
        # Data in a socket buffer may still be seconds from its leecher, so only the leecher's announcement counts.
        # Otherwise the choice is made too early, which costs 3 % at N = 16.
        return [grant.peer.id for grant in self._travelling.values() if grant.sent_at > since]

    def left(self, peer: Peer) -> None:
        """Returns the unspread runs of a departed leecher to the pool."""
        for number in list(peer.unspread):
            self._return(self._close(number))

    def failed(self, peer: Peer, run: Run) -> bool:
        """Returns a failed run to the pool. False if the run was not granted to this leecher."""
        is_ours = False
        for number in self._numbers(run):
            grant = self._open.get(number)
            if grant is not None and grant.peer is peer:
                is_ours = True
                self._return(self._close(number))
        return is_ours

    def expire(self, now: float, patience_s: float) -> None:
        """Returns overdue runs to the pool."""
        for number, grant in list(self._travelling.items()):
            if grant.sent_at + patience_s > now:
                break
            self._return(self._close(number))

    def oldest_at(self) -> float | None:
        """The sending time of the oldest run in transit."""
        return next(iter(self._travelling.values())).sent_at if self._travelling else None

    def newest_at(self) -> float:
        """The sending time of the newest run in transit; minus infinity if there is none."""
        return max([grant.sent_at for grant in self._travelling.values()], default=-math.inf)

    def _numbers(self, run: Run) -> list[int]:
        """The grants of a run's pieces. `np.unique` takes ten times as long for a short run, and imports `numpy.ma`."""
        return sorted(set(self._grant_of[run.first : run.end].tolist()))

    def _elsewhere(self, pool: Bits) -> int:
        """Continues at the last position, or at a random one.

        It avoids simply taking the next open piece, since another seeder may be sending that piece now.
        """
        if 0 < self._front < self._pieces.count and pool[self._front]:
            return self._front
        open_ = np.flatnonzero(pool)
        return int(open_[self._rng.randrange(len(open_))])

    def _open_to(self, peer: Peer) -> Bits:
        return self._pool if peer.holds is None else self._pool & ~peer.holds.bits

    def _copies(self, run: Run) -> int:
        return int(self._availability.counts(run.first, run.end).min()) + self._availability.full

    def _close(self, number: int) -> Run:
        grant = self._open.pop(number)
        self._travelling.pop(number, None)
        del grant.peer.unspread[number]
        mine = self._grant_of[grant.run.first : grant.run.end]
        mine[mine == number] = 0
        return grant.run

    def _return(self, run: Run) -> None:
        if self._availability.full:
            return
        part = self._pool[run.first : run.end]
        back = self._availability.counts(run.first, run.end) < SPREAD_COPIES
        self._left += int(np.count_nonzero(back & ~part))
        part |= back

    def _drain(self, run: Run) -> int:
        """Takes the run out of the pool; returns how many pieces of it were in."""
        part = self._pool[run.first : run.end]
        count = int(np.count_nonzero(part))
        self._left -= count
        part[:] = False
        return count
