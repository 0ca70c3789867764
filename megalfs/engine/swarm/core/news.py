"""Announces verified pieces to peers, in batches.

A piece that no other leecher holds is announced at once, so that it can spread. Other pieces wait a little, since peers
have already requested them elsewhere. Seeders are notified last, because they only keep statistics.
"""

from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.codec import HAVE_RUNS_MAX
from megalfs.engine.protocol.messages import HaveRuns
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.swarm.core.effects import Send
from megalfs.engine.swarm.core.peer import ALL, SOME, Peer
from megalfs.engine.swarm.core.picker import relay_bytes_max
from megalfs.engine.swarm.core.state import SwarmState

SUPPRESS_RUNS_MAX = 4  # peers rarely hold all of a longer batch, and the check costs 2 us per run and peer


class _Batch:
    """Runs to announce, and their deadline."""

    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.due: float | None = None

    def add(self, runs: list[Run], due: float) -> None:
        """Adds runs. The oldest runs set the deadline."""
        self.runs += runs
        if runs and self.due is None:
            self.due = due

    def is_due(self, now: float) -> bool:
        """Whether the deadline has passed."""
        return self.due is not None and now >= self.due

    def take(self) -> list[Run]:
        """Removes and returns all runs."""
        runs, self.runs, self.due = self.runs, [], None
        return runs


class News:
    """Runs verified since the last announcement."""

    def __init__(self, state: SwarmState) -> None:
        self._state = state
        self._first = _Batch()  # runs that no other leecher holds
        self._further = _Batch()
        self._statistics = _Batch()  # announced to leechers, not yet to seeders

    @property
    def due(self) -> float | None:
        """When `flush` has something to do."""
        earliest: float | None = None
        for batch in (self._first, self._further, self._statistics):
            if batch.due is not None and (earliest is None or batch.due < earliest):
                earliest = batch.due
        return earliest

    def add(self, runs: list[Run], *, rate: Meter, fetch_s: float, now: float) -> None:
        """Queues verified runs for announcement.

        Args:
            rate: the download rate.
            fetch_s: the recent duration of a fetch.
        """
        params = self._state.params
        if not self._state.leechers and all(peer.shows is ALL for peer in self._state.nodes()):
            is_fast = rate.rate(now) * params.have_lazy_s > params.run_bytes_max
            self._statistics.add(runs, now + (params.have_fast_s if is_fast else params.have_lazy_s))
            return
        first: list[Run] = []
        further: list[Run] = []
        for run in runs:
            (first if self._is_first(run) else further).append(run)
        self._first.add(first, now + self._delay_s(rate.rate(now)))
        self._further.add(further, now + min(params.have_further_share * fetch_s, params.have_further_s_max))

    def flush(self, *, now: float, everything: bool = False) -> None:
        """Sends the batches that are due, or all batches."""
        fresh: list[Run] = []
        if everything or self._first.is_due(now) or self._further.is_due(now):
            fresh = self._first.take() + self._further.take()  # one message costs less than two
        if fresh:
            told = _merged(fresh)
            self._tell(told, to_seeders=False)
            self._statistics.add(told, now + self._state.params.have_lazy_s)
        if everything or self._statistics.is_due(now):
            self._tell(_merged(self._statistics.take()), to_seeders=True)

    def drop(self) -> None:
        """Discards pending announcements, because this node starts granting."""
        for batch in (self._first, self._further, self._statistics):
            batch.take()

    def introduce(self, peer: Peer) -> None:
        """Announces all local pieces to a new peer, in as many frames as needed."""
        for message in self._batches(self._state.pieces.have.runs()) or [HaveRuns(self._state.manifest, ())]:
            self._state.send(peer, message)

    def catch_up(self, granter: Peer) -> None:
        """Tells a former leecher of the pieces that it was not told of. It would grant them to us."""
        if granter.has_missed_haves:
            granter.has_missed_haves = False
            self.introduce(granter)

    def _is_first(self, run: Run) -> bool:
        # With several tiers every announcement is urgent: a peer that hears late of a near copy requests a far one.
        # With delays, 32 nodes in two racks fetched 1.7 copies across instead of 1.1.
        if sum(leechers > 0 for leechers in self._state.leechers_at.values()) != 1:
            return True
        if self._state.is_sparing:  # the delay joins the parts of a run, so peers request it whole
            return False
        return not self._state.availability.counts(run.first, run.end).all()

    def _delay_s(self, rate: float) -> float:
        # With many peers, batches are fewer and larger. The delay must stay small compared to one run: with 64 nodes, a
        # delay of 30 ms cost a quarter of a 3 s pull.
        params = self._state.params
        many = params.have_delay_per_peer_s * len(self._state.peers)
        patience = params.have_delay_share * relay_bytes_max(self._state) / rate if rate > 0 else many
        return max(params.have_delay_s, min(many, patience))

    def _tell(self, runs: list[Run], *, to_seeders: bool) -> None:
        if not runs:
            return
        messages, is_short = self._batches(runs), len(runs) <= SUPPRESS_RUNS_MAX
        for peer in self._state.nodes():
            if (peer.shows is ALL) is to_seeders:
                may_know = is_short and peer.shows is SOME
                for message in self._needed(messages[0], peer) if may_know else messages:
                    self._state.effects.append(Send(peer.id, message))

    def _needed(self, message: HaveRuns, peer: Peer) -> list[HaveRuns]:
        # A leecher that holds the pieces itself learns nothing it can use (libtorrent's have suppression).
        useful = tuple(run for run in message.runs if not peer.holds_all(run))
        if len(useful) == len(message.runs):
            return [message]  # shared with other peers, so it is encoded once
        peer.has_missed_haves = True
        return [HaveRuns(message.manifest, useful)] if useful else []

    def _batches(self, runs: list[Run]) -> list[HaveRuns]:
        manifest = self._state.manifest
        return [
            HaveRuns(manifest, tuple(runs[at : at + HAVE_RUNS_MAX]))
            for at in range(0, len(runs), HAVE_RUNS_MAX)
        ]


def _merged(runs: list[Run]) -> list[Run]:
    """The same pieces in ascending runs, neighbours joined."""
    merged: list[Run] = []
    first = end = -1
    for at, count in sorted(runs):
        if at > end:
            merged.append(Run(first, end - first))
            first, end = at, at + count
        else:
            end = max(end, at + count)
    return [*merged[1:], Run(first, end - first)] if runs else []
