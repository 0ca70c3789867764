"""The download side: keeps each peer's request queue full, and gives up on silent peers.

Each run is requested from one peer, so wrong bytes identify their sender. The endgame begins when every missing piece
is requested. An idle peer may then get a second request for an old run. The first copy to arrive cancels the other.
"""

from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.messages import Credit, Expecting
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import RANGE_S, SETTLE_ROUND_TRIPS
from megalfs.engine.swarm.core.effects import Cancel, Fetch, PeerId
from megalfs.engine.swarm.core.peer import GRANTS, NODE, Flight, Peer
from megalfs.engine.swarm.core.picker import (
    depth,
    flights_max,
    import_bytes,
    known_run_bytes,
    origin_run_bytes,
    outruns_nodes,
    pick,
    run_bytes,
    travelling_grants,
    wanted_bytes,
    window_bytes,
)
from megalfs.engine.swarm.core.state import SwarmState

MEAN_WEIGHT = 0.1  # of the newest run in a running mean
COPIES_MAX = 2  # peers asked for one piece at a time, in the endgame
SLOWER_FACTOR = 2
LAGGING_FACTOR = 4  # a connection's delivered bytes lag by a granule, and by a retransmission
UNSOLICITED_WEIGHT = 50  # strikes for unrequested data; four such runs ban the peer


class Fetching:
    """Decides which runs to request from which peer, and when to stop waiting."""

    def __init__(self, state: SwarmState, now: float) -> None:
        self._state = state
        self._mean_s: float | None = None
        self._last_s: dict[PeerId, float] = {}  # the duration of each peer's last run
        self._fastest: dict[PeerId, float] = {}  # the rate of each origin's fastest run
        self._due: float | None = None
        self._unbegun: dict[Flight, Peer] = {}  # requests queued at nodes, oldest first
        self.rate = Meter(now)

    @property
    def due(self) -> float | None:
        """When `check` has something to do."""
        return self._due

    # -- asking

    def feed(self, peer: Peer, now: float) -> None:
        """Fills the peer's request queue."""
        if peer.can_be_asked:
            self._fill(peer, now)
            if not self._state.pieces.unasked and not self._state.leechers and len(self._state.peers) > 1:
                self._relieve(peer, now)
            if not self._state.pieces.unasked and peer.kind is not NODE:
                self._split(peer, now)
            if not peer.flights and not self._state.pieces.is_complete:
                self._use_idle(peer, now)
            self._watch(peer, now)

    def feed_if_idle(self, peer: Peer, now: float) -> None:
        """Like `feed`, for events that leave the queue unchanged. The queue is usually full, so the call is cheap."""
        if len(peer.flights) < peer.room:
            self.feed(peer, now)

    def take_over_if_idle(self, peer: Peer, now: float) -> None:
        """Lets an idle peer without new pieces take over runs from other peers' queues."""
        if not peer.flights and peer.can_be_asked:
            self._use_idle(peer, now)
            self._watch(peer, now)

    def feed_all(self, now: float) -> None:
        """Fills all queues, the shortest first."""
        peers = [peer for peer in self._state.peers.values() if peer.can_be_asked]
        self._state.rng.shuffle(peers)
        for peer in sorted(peers, key=_tier_and_load):
            self.feed(peer, now)

    def share_origins(self, now: float) -> None:
        """Moves on to a random place of each origin, since the first other leecher has appeared.

        Leechers that start together all begin at the first byte. Their first ranges may be long guesses.
        """
        state = self._state
        small = 2 * state.params.lanes * state.params.run_bytes_initial
        for peer in [] if state.is_growing else list(state.peers.values()):
            if peer.kind is not NODE:
                peer.last_end = 0
                if self._outstanding(peer) > max(2 * small, peer.down.total):
                    self.give_back(peer)
                    self.feed(peer, now)

    def give_credit(self, peer: Peer) -> None:
        """Lets a granting seeder send more runs."""
        state = self._state
        if peer.shows is not GRANTS or state.pieces.is_complete:
            return
        granted = sum(flight.is_granted for flight in peer.flights)
        now = peer.touched_at
        credits_ = max(state.params.credits, 2 * peer.pipe.parallel())
        credits_ += travelling_grants(state, peer, peer.down.rate(now), now)
        if (count := credits_ - peer.credit_given - granted) > 0:
            peer.credit_given += count
            state.send(peer, Credit(state.manifest, count))

    # -- what happened

    def begun(self, peer: Peer, run: Run, now: float) -> bool:
        """Records that a run starts to arrive. Returns whether it is wanted."""
        peer.touched_at = now
        peer.recalls = 0
        flight = peer.flight_around(run)
        if flight is not None:
            self._note_begin(peer, flight, now)
            return True
        is_granted = not peer.has_cancelled(run)
        if is_granted and not self._use_credit(peer, run):
            self._state.strike(peer, UNSOLICITED_WEIGHT, "sends unrequested data")
            return False
        if self._state.pieces.have.has_all(run.first, run.count):
            self.give_credit(peer)
            return False
        self._state.pieces.ask(run)
        peer.flights.append(Flight(run, now, is_granted=is_granted, remaining=[run], has_begun=True))
        self._promise(peer, run)
        self._watch(peer, now)
        return True

    def delivered(self, peer: Peer, run: Run, *, size: int, new: int, now: float) -> bool:
        """Records a verified run, or part of one, from this peer. `new` is the number of bytes that were missing.

        The caller feeds the peer after announcing the run. Returns True if no other peer has a request for the run.
        """
        peer.touched_at = now
        peer.failures = 0
        if peer.snubs:
            peer.snubs -= 1
        peer.down.add(size, now)
        self.rate.add(size, now)
        peer.wasted_bytes += size - new
        return self._land(peer, run, now)

    def settle(self, runs: list[Run], now: float) -> None:
        """Cancels the remaining requests for runs that have arrived."""
        late: dict[PeerId, Peer] = {}
        for run in runs:
            late |= self._cancel_all(run)
        for peer in late.values():  # only after all stale requests are gone
            self.feed(peer, now)

    def failed(self, peer: Peer, run: Run, now: float) -> None:
        """Releases the rest of a failed run, and pauses the peer."""
        params = self._state.params
        peer.failures += 1
        self._give_up(peer, run)
        self._back_off(peer, params.retry_s_min * 2.0 ** (peer.failures - 1), now)

    def interrupted(self, peer: Peer, now: float) -> None:
        """Repeats this peer's requests without a penalty, since they may be lost."""
        for flight in list(peer.flights):
            self._cancel(peer, flight.run)
        self.feed(peer, now)

    def recalled(self, peer: Peer, run: Run, now: float) -> None:
        """The peer confirms a recall. The run goes to the idle peer for which it was recalled."""
        for flight in list(peer.flights):
            if flight.recalled_for is None:
                continue  # a cancel, not a recall
            parts = self._take_out(peer, flight, run)
            peer.recalls += bool(parts)
            taker = self._state.peers.get(flight.recalled_for)
            if taker is not None:
                self._take_over(taker, parts, now)
        self.feed(peer, now)

    def dropped(self, peer: Peer) -> None:
        """Releases all requests of a peer that left."""
        for flight in list(peer.flights):
            self._release(peer, flight)
        self._last_s.pop(peer.id, None)
        self._fastest.pop(peer.id, None)

    def give_back(self, peer: Peer) -> None:
        """Cancels all requests to this peer. Their pieces are wanted again."""
        for flight in list(peer.flights):
            self._cancel(peer, flight.run)

    def progressed(self, peer: Peer, size: int, now: float) -> None:
        """Counts bytes that cannot be verified yet. Enough of them show that the peer is alive."""
        peer.unsigned_bytes += size
        if peer.unsigned_bytes >= self._state.params.progress_bytes_min:
            peer.unsigned_bytes = 0
            peer.touched_at = now

    def finish(self) -> None:
        """Cancels all requests and timers of a complete blob."""
        for peer in self._state.peers.values():
            for flight in list(peer.flights):
                self._cancel(peer, flight.run)
        self._due = None

    # -- patience

    def check(self, now: float) -> None:
        """Resumes peers whose pause is over, snubs silent ones, and hedges in the endgame."""
        self._due = None
        self._state.promises.expire(now)
        peers = list(self._state.peers.values())
        for peer in peers:
            if peer.paused_until is not None and now >= peer.paused_until:
                self._state.resume(peer)
                self.give_credit(peer)
            if peer.flights and now >= self._silent_at(peer):
                self._snub(peer, now)
            self._renew_credit(peer, now)
        self.feed_all(now)
        for peer in peers:
            self._watch(peer, now)

    def expected_s(self) -> float:
        """The mean time from request to arrival, or an initial guess."""
        return self._mean_s if self._mean_s is not None else self._first_guess_s()

    # -- inside

    def _use_credit(self, peer: Peer, run: Run) -> bool:
        params = self._state.params
        size_max = params.lone_run_bytes_max if peer.late_runs else params.run_bytes_max
        if run.count > 1 and self._state.pieces.bytes_of(run) > size_max:
            return False
        if peer.credit_given:
            peer.credit_given -= 1
        elif peer.late_runs:
            peer.late_runs -= 1
        else:
            return False
        return True

    def _renew_credit(self, peer: Peer, now: float) -> None:
        if peer.credit_given and now >= peer.touched_at + self._state.params.credit_stale_s:
            peer.end_credit()
            peer.touched_at = now
            self.give_credit(peer)

    def _ask(self, peer: Peer, run: Run, now: float) -> None:
        if not peer.flights and not peer.recalls:
            peer.touched_at = now
        self._state.pieces.ask(run)
        flight = Flight(run, now, is_granted=False, remaining=[run])
        peer.flights.append(flight)
        if peer.kind is NODE:  # an origin has no queue and cannot confirm a recall
            self._unbegun[flight] = peer
        peer.last_end = run.end
        self._promise(peer, run)
        self._state.effects.append(Fetch(peer.id, run.first, run.count))

    def _promise(self, source: Peer, run: Run) -> None:
        """Tells leechers that are nearer than the source that they need not request this run from the source."""
        state = self._state
        if (state.needs_importer and not state.is_beside) or not state.has_leecher_nearer(source.tier):
            return
        state.promises.add_own(run)
        message = Expecting(self._state.manifest, (run,))
        for peer in self._state.nodes():
            if peer.tier < source.tier and peer.is_leecher and not peer.holds_all(run):
                self._state.send(peer, message)

    def _await_others(self) -> None:
        """Schedules a check, in case a promise is broken or a gateway does not fetch its pieces."""
        gateways = self._state.gateways
        for time in (self._state.promises.next_at, gateways.opens_at):
            if time is not None:
                self._look_again(time)
        gateways.opens_at = None

    def _look_again(self, time: float) -> None:
        self._due = time if self._due is None else min(self._due, time)

    def _note_begin(self, peer: Peer, flight: Flight, now: float) -> None:
        if flight.has_begun:
            return
        flight.has_begun = True
        self._unbegun.pop(flight, None)
        delay = now - flight.asked_at
        peer.delay_s = delay if peer.delay_s is None else min(peer.delay_s, delay)
        peer.delay_mean_s += MEAN_WEIGHT * (delay - peer.delay_mean_s)

    def _land(self, peer: Peer, run: Run, now: float) -> bool:
        """Removes an arrived run from this peer's flights. Returns True if no other peer has it in flight."""
        first, count = run
        for flight in peer.flights:
            head = flight.remaining[0]
            if head.first == first and head.count >= count and self._state.pieces.settle(run):
                # Fast path: in-order data from the only peer asked. It runs 3,000 times a second at 3 GB/s.
                if head.count > count:
                    flight.remaining[0] = Run(first + count, head.count - count)
                    return True
                del flight.remaining[0]
                if not flight.remaining:
                    self._forget(peer, flight)
                    self._note_end(peer, flight, now)
                return True
        for flight in [one for one in peer.flights if one.run.overlap(run)]:
            if self._take_out(peer, flight, run) and not flight.remaining:
                self._note_end(peer, flight, now)
        return self._state.pieces.asked(run) == 0

    def _take_out(self, peer: Peer, flight: Flight, run: Run) -> list[Run]:
        """Removes the run from this flight, and returns the removed parts."""
        parts = [part for each in flight.remaining if (part := each.overlap(run)) is not None]
        for part in parts:
            self._state.pieces.unask(part)
        flight.remaining = [left for each in flight.remaining for left in each.minus(run)]
        if not flight.remaining:
            self._forget(peer, flight)
        return parts

    def _note_end(self, peer: Peer, flight: Flight, now: float) -> None:
        if not flight.has_begun:  # a run of an earlier pull had these pieces, and the answer is still to come
            peer.expect_late(flight.run)
        self._last_s[peer.id] = took_s = now - flight.asked_at
        if flight.given_bytes:
            self._state.effects.append(Cancel(peer.id, *flight.run))
        if took_s > 0:
            size = self._state.pieces.bytes_of(flight.run) - flight.given_bytes
            if peer.kind is not NODE:
                self._fastest[peer.id] = max(self._fastest.get(peer.id, 0.0), size / took_s)
            peer.rate_used = size * (1 + len(peer.flights)) / took_s
            peer.longest_run_bytes = max(peer.longest_run_bytes, size)
        if not flight.is_granted:
            mean = took_s if self._mean_s is None else self._mean_s
            self._mean_s = mean + MEAN_WEIGHT * (took_s - mean)
        self.give_credit(peer)

    def _release(self, peer: Peer, flight: Flight) -> None:
        for part in flight.remaining:
            self._state.pieces.unask(part)
        flight.remaining = []
        self._forget(peer, flight)

    def _forget(self, peer: Peer, flight: Flight) -> None:
        peer.flights.remove(flight)
        self._unbegun.pop(flight, None)

    def _give_up(self, peer: Peer, run: Run) -> None:
        for flight in list(peer.flights):
            if flight.run.overlap(run):
                self._release(peer, flight)
        self.give_credit(peer)

    def _cancel_all(self, run: Run) -> dict[PeerId, Peer]:
        late = {
            peer.id: peer
            for peer in self._state.peers.values()
            if any(part.overlap(run) for flight in peer.flights for part in flight.remaining)
        }
        for peer in late.values():
            self._cancel(peer, run)
        return late

    def _cancel(self, peer: Peer, run: Run) -> None:
        """Stops waiting for `run` from this peer, and tells it so."""
        for flight in list(peer.flights):
            parts = self._take_out(peer, flight, run)
            for _ in parts:
                peer.expect_late(flight.run)
            if peer.kind is not NODE:  # an origin's request continues while any part of it is wanted
                parts = [flight.run] if parts and not flight.remaining else []
            self._state.effects += [Cancel(peer.id, part.first, part.count) for part in parts]
        self.give_credit(peer)

    def _back_off(self, peer: Peer, pause_s: float, now: float) -> None:
        params, is_awaited = self._state.params, self._state.is_read and peer.kind is not NODE
        pause_s_max = params.read_origin_pause_s_max if is_awaited else params.snub_s_max
        self._pause(peer, now + min(pause_s, pause_s_max))

    def _pause(self, peer: Peer, until: float) -> None:
        self._state.pause(peer, until)
        self._look_again(until)

    def _timeout_s(self) -> float:
        params = self._state.params
        if self._mean_s is None:
            return params.timeout_s_initial
        return max(params.timeout_s_min, params.timeout_factor * self._mean_s)

    def _silent_at(self, peer: Peer) -> float:
        # A node's lanes serve all blobs in turn, so its runs of this blob may wait behind others.
        return max(peer.touched_at, peer.pipe.heard_at) + self._timeout_s()

    def _snub(self, peer: Peer, now: float) -> None:
        params = self._state.params
        peer.recalls = 0
        for flight in list(peer.flights):
            if peer.kind is NODE:
                self._cancel(peer, flight.run)
            else:  # an origin may be slow to start, so its late data is accepted
                peer.expect_late(flight.run)
                self._release(peer, flight)
        self._back_off(peer, params.snub_s_min * 2.0**peer.snubs, now)
        peer.snubs += 1

    def _hedge_s(self, idle: Peer | None = None) -> float:
        """The age of a run that is late. Slow peers raise the mean, so an idle seeder goes by its own last run."""
        params, expected_s = self._state.params, self.expected_s()
        if idle is not None and idle.kind is NODE and not idle.is_leecher:
            expected_s = min(expected_s, max(self._last_s.get(idle.id, 0.0), self._first_guess_s()))
        return max(params.hedge_s_min, params.hedge_factor * expected_s)

    def _first_guess_s(self) -> float:
        return self._state.params.timeout_s_initial / 8

    def _fill(self, peer: Peer, now: float) -> None:
        state = self._state
        if not state.pieces.unasked:
            return
        rate = peer.down.rate(now)
        shortest = (
            known_run_bytes(state, peer) if peer.kind is NODE else origin_run_bytes(state, peer, rate, now)
        )
        size = max(self._run_bytes(peer, rate, now), shortest)
        params, rate_total = state.params, self.rate.rate(now)
        wanted = wanted_bytes(params, peer, rate=rate, rate_total=rate_total, size=size)
        flights, bytes_of = peer.flights, state.pieces.bytes_of
        outstanding = self._outstanding(peer)
        runs = depth(params, peer, rate=rate, size=size, is_alone=not state.leechers)
        if peer.is_presumed:
            size, runs, wanted = params.run_bytes_initial, 1, 0.0
        elif peer.kind is NODE:
            window = window_bytes(state, peer, rate=rate, rate_total=rate_total, now=now)
            wanted = max(wanted, window)
            if not state.leechers:
                size = max(size, min(int(window / params.window_runs), params.run_bytes_max))
        elif state.needs_importer:
            size, runs, wanted = import_bytes(state, peer, rate), peer.pipe.connections, 0.0
        most = flights_max(params, peer)
        peer.room = max(runs, most)
        while len(flights) < runs or (outstanding < wanted and len(flights) < most):
            run = pick(state, peer, size, now)
            if run is None:
                self._await_others()
                if peer.kind is not NODE:  # it takes time to see that nodes are slow
                    self._look_again(now + params.slow_nodes_s)
                return
            self._ask(peer, run, now)
            outstanding += bytes_of(run)
        peer.room = len(flights)

    def _relieve(self, peer: Peer, now: float) -> None:
        """Fills a far seeder's window with the newest runs of far slower nodes.

        A guessed rate may have given those nodes many runs. Recalls would move them one at a time, each in two round
        trips, and only after this link has run dry.
        """
        state, bytes_of, rate = self._state, self._state.pieces.bytes_of, peer.down.rate(now)
        window = peer.pipe.window_bytes(rate)
        if peer.kind is not NODE or window < state.params.run_bytes_initial:
            return
        room = window - self._outstanding(peer)
        for other in state.nodes():
            other_rate = other.down.rate(now)
            if SLOWER_FACTOR * other_rate >= rate:
                continue
            excess = self._outstanding(other) - peer.pipe.window_bytes(other_rate)
            before = now - SETTLE_ROUND_TRIPS * other.pipe.round_trip_s
            for run in [run for one in other.flights[::-1] if one.asked_at < before for run in one.remaining]:
                if min(room, excess) <= 0 or len(peer.flights) >= state.params.flights_max:
                    break
                if state.pieces.asked(run) == 1 and peer.holds_all(run):
                    self._cancel(other, run)
                    self._ask(peer, run, now)
                    room, excess = room - bytes_of(run), excess - bytes_of(run)

    def _split(self, origin: Peer, now: float) -> None:
        """Gives the second half of a lagging range to a free connection, as often as that helps.

        After a burst of losses, one connection can stay ten times as slow as the others.
        """
        pieces, pipe = self._state.pieces, origin.pipe
        worth_s, fastest = RANGE_S + SETTLE_ROUND_TRIPS * pipe.round_trip_s, self._fastest.get(origin.id, 0.0)
        for flight in list(origin.flights):
            age_s, left = now - flight.asked_at, sum([pieces.bytes_of(run) for run in flight.remaining])
            if age_s < worth_s:
                continue
            rate = (pieces.bytes_of(flight.run) - flight.given_bytes - left) / age_s
            while 0 < LAGGING_FACTOR * rate < fastest and len(origin.flights) < pipe.connections:
                last = flight.remaining[-1]
                if last.count < 2 or pieces.bytes_of(last) < rate * worth_s:
                    break
                half = pieces.provable_run(Run(last.end - last.count // 2, last.count // 2))
                if half.first <= last.first or half.end != last.end:
                    break
                self._take_out(origin, flight, half)
                flight.given_bytes += pieces.bytes_of(half)
                self._ask(origin, half, now)
        if 0 < len(origin.flights) < pipe.connections and fastest:
            self._look_again(now + RANGE_S)

    def _outstanding(self, peer: Peer) -> int:
        bytes_of = self._state.pieces.bytes_of
        return sum([bytes_of(part) for flight in peer.flights for part in flight.remaining])

    def _use_idle(self, peer: Peer, now: float) -> None:
        """Lets a peer without new pieces take over runs that are queued elsewhere."""
        if not self._recall(peer, now) and not self._state.pieces.unasked:
            self._hedge(peer, now)
        if not peer.flights and (hedge_s := self._hedge_s(peer)) < self._hedge_s():
            self._look_again(now + hedge_s)

    def _recall(self, peer: Peer, now: float) -> bool:
        """Recalls the oldest run that still waits in another peer's queue. Returns True while a recall is open.

        This peer gets the request only after the other one confirms. Requesting at once fetched 6 % of all bytes twice
        at N = 16. A run that is already in the other peer's socket is never confirmed, so a recall expires.
        """
        before = now - self._state.params.recall_factor * self.expected_s()
        oldest: Flight | None = None
        for flight, other in self._unbegun.items():
            if flight.recalled_for == peer.id and now < flight.recalled_at + self._hedge_s(peer):
                return True
            if oldest is None and flight.recalled_for is None and flight.asked_at <= before:
                oldest = flight if other.tier >= peer.tier and peer.holds_all(flight.run) else None
        if oldest is None:
            return False
        oldest.recalled_for, oldest.recalled_at = peer.id, now
        self._state.effects.append(Cancel(self._unbegun[oldest].id, *oldest.run))
        return True

    def _take_over(self, peer: Peer, parts: list[Run], now: float) -> None:
        """Requests recalled runs from a peer, if it is still idle and they are still missing."""
        for run in parts:
            is_wanted = bool(self._state.pieces.wanted[run.first : run.end].all())
            if is_wanted and peer.can_be_asked and not peer.flights and peer.holds_all(run):
                self._ask(peer, run, now)
        self.feed(peer, now)

    def _hedge(self, peer: Peer, now: float) -> None:
        """Asks an idle peer for the oldest run that has waited too long elsewhere."""
        is_faster = peer.kind is not NODE and outruns_nodes(self._state, peer, now)
        hedge_s = self._state.params.hedge_s_min if is_faster else self._hedge_s(peer)
        flights = [flight for other in self._state.peers.values() for flight in other.flights]
        late = sorted((flight for flight in flights if flight.asked_at + hedge_s <= now), key=_asked_at)
        run = self._hedge_run(peer, late, now)
        if run is not None:
            self._ask(peer, run, now)

    def _hedge_run(self, peer: Peer, late: list[Flight], now: float) -> Run | None:
        pieces = self._state.pieces
        size = self._run_bytes(peer, peer.down.rate(now), now)
        for flight in late:
            last = flight.remaining[-1]  # the first peer works on the beginning
            count = min(last.count, pieces.fit_before(last.end, size))
            run = Run(last.end - count, count)
            if peer.kind is not NODE:
                run = pieces.provable_run(run)
            if pieces.asked(run) < COPIES_MAX and peer.holds_all(run) and self._may_hedge(peer, run, now):
                return run
        return None

    def _run_bytes(self, peer: Peer, rate: float, now: float) -> int:
        return run_bytes(self._state, peer, rate=rate, rate_total=self.rate.rate(now), now=now)

    def _may_hedge(self, peer: Peer, run: Run, now: float) -> bool:
        # Origins are the last resort in the endgame too. They get only runs that no node can send soon.
        if peer.kind is NODE or outruns_nodes(self._state, peer, now):
            return True
        peers = self._state.peers.values()
        return not any(one is not peer and one.can_be_asked and one.holds_all(run) for one in peers)

    def _watch(self, peer: Peer, now: float) -> None:
        """Schedules the next check for this peer's earliest deadline."""
        times = []
        if peer.paused_until is not None:
            times.append(peer.paused_until)
        if peer.flights:
            times.append(self._silent_at(peer))
            if not self._state.pieces.unasked:
                hedge_at = peer.flights[0].asked_at + self._hedge_s()
                times.append(hedge_at if hedge_at > now else now + self._hedge_s())
        elif peer.credit_given:
            times.append(peer.touched_at + self._state.params.credit_stale_s)
        for time in times:
            self._look_again(time)


def _asked_at(flight: Flight) -> float:
    return flight.asked_at


def _tier_and_load(peer: Peer) -> tuple[int, int]:
    return peer.tier, len(peer.flights)
