"""Chooses the run to request from a peer. This module changes no state.

With other leechers it picks the rarest piece, and breaks ties at random. That keeps every leecher useful to every
other. A lone leecher fetches in file order, which suits disks. So does a node whose client reads the file while it
arrives: rarest-first would starve that client for most of the pull. File order is strict, since a choice within a
window starves the window's first pieces.

A peer gets no request for a piece that a nearer peer offers. An origin gets requests only for pieces that no peer has,
or when the peers are far slower.
"""

import math
from collections.abc import Iterator
from random import Random

import numpy as np

from megalfs.engine.protocol.bitfield import Bits, Run
from megalfs.engine.protocol.pipe import RANGE_S
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.core.peer import Peer, PeerKind
from megalfs.engine.swarm.core.pieces import Pieces
from megalfs.engine.swarm.core.state import SwarmState

WHOLE_MAX = 4096
"""In a blob of up to this many pieces (1 GiB), the picker compares the rarity of all pieces, in 20 us. Comparing
560,000 pieces would cost 2 ms per decision.
"""
SAMPLES = (1024, 16 * 1024)
"""Sample sizes in pieces for larger blobs, where rarity is spread evenly. Each sample starts at a random place. If it
has no candidate, the next size is tried.
"""

COPIES_MAX = np.uint16(0xFFFF)  # marks pieces that may not be requested; no swarm is this large


def pick(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    """The run of about `size` bytes to ask of this peer now, or None if it has nothing for us."""
    pieces, availability = state.pieces, state.availability
    if not pieces.unasked:
        return None
    is_origin = peer.kind is PeerKind.ORIGIN
    has_better = availability.is_full_nearer(peer.tier) or (is_origin and state.is_spare)
    if has_better and not (is_origin and (state.is_beside or outruns_nodes(state, peer, now))):
        return None
    if is_origin and not state.needs_importer:
        return _stretch(state, peer, size, now)
    if state.is_read or is_origin:
        return _next(state, peer, size, now)
    if state.leechers:
        return _rarest(state, peer, size, now)
    return _in_order(state, peer, size, now)


def outruns_nodes(state: SwarmState, origin: Peer, now: float) -> bool:
    """Whether to use an origin beside seeders: they are slow, and the origin is far faster or untried.

    Several leechers each read a different part of the origin, and exchange their pieces.
    """
    if state.needs_importer:
        return False
    params, nodes, link_rate = state.params, state.nodes(), _link_rate(state, now)
    trial_bytes = _trial_bytes(state, link_rate)
    # Runs end at pieces that are requested elsewhere, so they may never reach the size of a trial.
    is_tried = max(2 * origin.longest_run_bytes, origin.down.total // 2) > trial_bytes
    is_frugal = state.is_read or state.is_spare
    if is_frugal and not is_tried and not trial_bytes:
        return False
    rate = sum(peer.down.rate(now) for peer in nodes)
    waited_s = max((now - peer.flights[0].asked_at for peer in nodes if peer.flights), default=0.0)
    left_s = state.pieces.missing_bytes / rate if rate > 0 else waited_s
    is_patient = (state.leechers > 0 or is_frugal) and not is_tried
    if left_s < (params.slow_swarm_s if is_patient else params.slow_nodes_s):
        return False
    if is_tried:
        return origin.rate_used > params.origin_factor * link_rate
    has_begun = not state.leechers or now - origin.touched_at >= params.slow_nodes_s
    return has_begun and not origin.flights  # one run shows how fast it is


def _link_rate(state: SwarmState, now: float) -> float:
    """What the nodes send of all blobs. Blobs that share a link are each slow, but an origin would gain nothing."""
    return sum([peer.link.rate(now) for peer in state.nodes()], 0.0)


def _trial_bytes(state: SwarmState, link_rate: float) -> float:
    """The run that shows whether an origin outruns the nodes. A short one would measure only its latency.

    It is 0 beside fast nodes, and beside other leechers, which all try the origin too. A pull under a manifest then
    tries a short run, which detects a near origin. Other pulls leave the origin alone.
    """
    params = state.params
    size = params.origin_factor * link_rate * params.slow_nodes_s
    if state.leechers or size > params.run_bytes_max:
        return 0.0
    return min(size, params.trial_share * state.pieces.bytes_total)


def origin_run_bytes(state: SwarmState, origin: Peer, rate: float, now: float) -> int:
    """The shortest run for an origin that sends `rate`. Each run costs a round trip, which may exceed `run_s`."""
    params = state.params
    if not state.nodes() and origin.down.total:  # other leechers mostly appear before the first answer
        return origin.pipe.range_bytes(rate, left=state.pieces.missing_bytes, size_max=params.run_bytes_max)
    size = rate * RANGE_S / max(params.lanes, origin.pipe.connections // 2)
    size = max(size, _trial_bytes(state, _link_rate(state, now)))
    return int(min(size, params.run_bytes_max, relay_bytes_max(state)))


def run_bytes(state: SwarmState, peer: Peer, *, rate: float, rate_total: float, now: float) -> int:
    """How large a run should be for a peer that sends `rate`, while all together send `rate_total`."""
    params, parallel = state.params, peer.pipe.parallel()
    if state.is_sparing and state.leechers:
        return int(max(1.0, min(params.run_bytes_max, relay_bytes_max(state))))
    lanes = max(params.lanes, parallel)
    size = float(params.run_bytes_initial)
    if rate > 0:
        size = (
            bytes_at(params, rate / parallel)
            if state.leechers
            else rate * params.run_s * params.lanes / lanes
        )
        size = max(size, rate_total / params.runs_per_s)
    # Towards the end runs shrink, so that all sources finish together (guided self-scheduling).
    rest = state.pieces.unasked_bytes / (2 * max(1, len(state.peers)) * lanes)
    is_lone = not (state.leechers or state.is_read) and peer.kind is PeerKind.NODE
    if is_lone and now > peer.pipe.path_added_at + params.new_path_s:
        if size * lanes >= params.known_run_bytes_max:  # early runs stay short, since other leechers may join
            size = max(size, min(size * params.lone_run_factor * params.lanes, peer.link.total) / lanes)
        rest = max(rest, rate * params.last_run_s / lanes)
        return int(max(1.0, min(size, rest, params.lone_run_bytes_max)))
    return int(max(1.0, min(size, rest, params.run_bytes_max, relay_bytes_max(state))))


def known_run_bytes(state: SwarmState, peer: Peer) -> int:
    """The shortest run for the only peer, given its speed with other blobs.

    Without it, a file of a few MB would consist of short first and last runs, and need several round trips.
    """
    if state.leechers or len(state.peers) > 1:
        return 0
    return int(min(peer.link_rate * state.params.run_s, state.params.known_run_bytes_max))


def bytes_at(params: SwarmParams, rate: float) -> float:
    """The size of a relayed run that travels at `rate`, before any limit."""
    return max(rate * params.run_s, min(rate * params.short_run_s, params.short_run_bytes))


def import_bytes(state: SwarmState, origin: Peer, rate: float) -> int:
    """The range length for the origin of a growing blob, which sends `rate` over all connections."""
    params = state.params
    if not state.leechers and state.pieces.bytes_total <= params.run_bytes_max:
        # Each further range would cost a round trip, and perhaps a connection.
        return state.pieces.bytes_total
    size_max = params.import_bytes_max
    if not state.leechers and state.pieces.unasked_bytes > params.import_tail_bytes:
        size_max = params.run_bytes_max
    if state.leechers:  # another node may take over, so ranges are not sized by a guess
        each = max(rate * RANGE_S, 2 * origin.pipe.window_bytes(rate)) / origin.pipe.connections
        size_max = min(size_max, max(int(each), params.run_bytes_initial))
    return origin.pipe.range_bytes(rate, left=state.pieces.missing_bytes, size_max=size_max)


def relay_bytes_max(state: SwarmState) -> float:
    """The largest run that still spreads well. Relayed runs must be small compared to the file."""
    if not state.leechers:
        return math.inf
    hops = math.ceil(math.log2(state.leechers + 2))  # N counts this node too
    parts = state.params.sparing_parts if state.is_sparing else state.params.relay_parts
    return state.pieces.bytes_total / (parts * hops)


def depth(params: SwarmParams, peer: Peer, *, rate: float, size: int, is_alone: bool) -> int:
    """How many runs of `size` may be outstanding at a peer, however short they are.

    With other leechers and slow links the depth is one, since a deep queue forces early choices. A lone leecher keeps
    each lane busy, with one run queued behind it.
    """
    run_s = size / rate if rate > 0 else params.run_s
    queue_s = max(params.queue_s, peer.delay_s or 0.0)
    runs = 1 + int(queue_s / run_s + 0.5)
    runs = min(max(runs, 2 * params.lanes) if is_alone else runs, params.depth_max)
    if is_alone and peer.pipe.connections > params.lanes and (peer.kind is PeerKind.NODE or peer.down.total):
        each = 2 if peer.kind is PeerKind.NODE else 1
        runs = max(runs, min(each * peer.pipe.connections, flights_max(params, peer)))
    return max(runs, peer.pipe.parallel())


def flights_max(params: SwarmParams, peer: Peer) -> int:
    """The most runs that may be outstanding at a peer."""
    return max(params.flights_max, 2 * peer.pipe.parallel())


def window_bytes(state: SwarmState, peer: Peer, *, rate: float, rate_total: float, now: float) -> float:
    """The outstanding bytes that the link to a peer needs. It is 0 without a round trip.

    Beside other leechers the rate is not guessed, since all of them would request the same pieces. Beside other
    sources, a peer gets no more than its share of the missing bytes, so that all sources end together.
    """
    pipe = peer.pipe
    if state.leechers:
        return pipe.window_bytes(rate) / 2
    sources = len(state.peers)
    expected = pipe.expected_rate(rate, age_s=now - peer.joined_at, sharers=sources)
    share = rate / rate_total if rate > 0 and rate_total > 0 else 1 / sources
    return min(pipe.window_bytes(expected), share * state.pieces.missing_bytes)


def travelling_grants(state: SwarmState, peer: Peer, rate: float, now: float) -> int:
    """The granted runs that the link between a seeder and one of its leechers holds. Both ends allow that many more."""
    params = state.params
    rate = peer.pipe.expected_rate(rate, age_s=now - peer.joined_at, sharers=state.leechers)
    size = max(params.run_bytes_initial, min(bytes_at(params, rate), relay_bytes_max(state)))
    return min(int(peer.pipe.window_bytes(rate) / size), params.flights_max - params.credits)


def wanted_bytes(params: SwarmParams, peer: Peer, *, rate: float, rate_total: float, size: int) -> float:
    """The outstanding bytes below which a peer gets another request. The peer sends `rate`, in runs of `size`.

    The unit is bytes, since a run ends early at an unwanted piece. Outstanding requests make up for the time to the
    first byte. That time is the larger of two values: the round trip, and the mean latency times the peer's share of
    all traffic. With one main sender, latency comes from the network's queues. With many senders it comes from the
    senders' own queues.
    """
    share = rate / rate_total if rate_total > 0 else 0.0
    usual_s = min(share * peer.delay_mean_s, params.delay_s_max)
    return size / 2 + rate * max(params.queue_s, peer.delay_s or 0.0, usual_s)


def _candidates(state: SwarmState, peer: Peer, low: int, high: int, now: float) -> Bits:
    """The wanted pieces that may be requested from the peer.

    The peer must hold them, and no nearer peer may hold or expect them. Pieces that are still left to a gateway in our
    rack are excluded.
    """
    bits = state.pieces.wanted[low:high]
    if peer.holds is not None:
        bits = bits & peer.holds.bits[low:high]
    hidden = state.availability.nearer(peer.tier, low, high)
    promised = state.promises.nearer(peer.tier, low, high)
    if promised is not None:
        hidden = promised if hidden is None else hidden | promised
    if hidden is not None:
        bits = bits & ~hidden
    if peer.kind is PeerKind.ORIGIN:
        return state.pieces.provable(bits)
    return state.gateways.open_to(peer.tier, low, bits, hidden, now)


def _rarest(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    pieces, availability, rng = state.pieces, state.availability, state.rng
    for low, high in _windows(pieces.count, rng):
        bits = _candidates(state, peer, low, high, now)
        # numpy's `where` would take twice as long.
        copies = availability.counts(low, high, tier=peer.tier) | ~bits * COPIES_MAX
        fewest = copies[copies.argmin()]
        if fewest != COPIES_MAX:
            break
    else:
        return None
    rarest = (copies == fewest).nonzero()[0]
    at = int(rarest[_draw(rng, len(rarest), from_end=state.params.from_end)])
    return _forward(pieces, bits, _aligned(pieces, bits, at, low, size), low, size)


def _windows(count: int, rng: Random) -> Iterator[tuple[int, int]]:
    """Yields the ranges to search: samples of growing size, then the whole blob."""
    for size in SAMPLES if count > WHOLE_MAX else ():
        if size < count:
            low = rng.randrange(count - size + 1)
            yield low, low + size
    yield 0, count


def _aligned(pieces: Pieces, bits: Bits, at: int, low: int, size: int) -> int:
    """Moves a start back to the first true bit of its stretch. In a long stretch, moves it to a grid instead.

    Random starts would fragment the remaining pieces.
    """
    earliest = max(0, at + 1 - pieces.fit_before(low + at + 1, size))
    if earliest == at:
        return at
    backwards = bits[max(0, earliest - 1) : at][::-1]
    back = int(backwards.argmin())
    return max(earliest, pieces.grid(low + at, size) - low) if backwards[back] else at - back


def _draw(rng: Random, count: int, *, from_end: bool) -> int:
    # The higher of two draws favours the end, and peers still choose differently.
    at = int(rng.random() * count)
    return max(at, int(rng.random() * count)) if from_end else at


def _next(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    """The first run in file order that the peer can send. It is nearly always near the first wanted piece."""
    if state.is_beside and peer.kind is PeerKind.ORIGIN:
        return _last(state, peer, size, now)
    pieces = state.pieces
    low = int(pieces.wanted.argmax())
    for window in (*SAMPLES, pieces.count):
        high = min(low + window, pieces.count)
        bits = _candidates(state, peer, low, high, now)
        first = int(bits.argmax())
        if bits[first]:
            return _forward(pieces, bits, first, low, size)
        if high == pieces.count:
            break
    return None


def _in_order(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    if state.params.from_end:
        return _last(state, peer, size, now)
    pieces = state.pieces
    bits = _candidates(state, peer, 0, pieces.count, now)
    first = int(bits.argmax())
    return _forward(pieces, bits, first, 0, size) if bits[first] else None


def _last(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    pieces = state.pieces
    bits = _candidates(state, peer, 0, pieces.count, now)
    end = pieces.count - int(bits[::-1].argmax())
    return _backward(pieces, bits, end, size) if bits[end - 1] else None


def _stretch(state: SwarmState, peer: Peer, size: int, now: float) -> Run | None:
    """Continues after the origin's last run, or at a random place, so that leechers read different parts."""
    pieces = state.pieces
    bits = _candidates(state, peer, 0, pieces.count, now)
    at = peer.last_end
    if not (0 < at < pieces.count and bits[at]):
        open_ = np.flatnonzero(bits)
        if not len(open_):
            return None
        # A lone leecher starts at 0, which also works with a server without Range.
        at = int(open_[state.rng.randrange(len(open_)) if state.leechers else 0])
    return pieces.provable_run(_forward(pieces, bits, at, 0, size))


def _forward(pieces: Pieces, bits: Bits, at: int, low: int, size: int) -> Run:
    """The run of true bits from `at` on that fits `size`; `bits` begins at piece `low`."""
    fits = bits[at : at + pieces.fit(low + at, size)]
    stop = int(fits.argmin())
    return Run(low + at, stop if not fits[stop] else len(fits))


def _backward(pieces: Pieces, bits: Bits, end: int, size: int) -> Run:
    """The run of true bits that ends before `end` and fits `size`."""
    fits = bits[end - pieces.fit_before(end, size) : end][::-1]
    stop = int(fits.argmin())
    count = stop if not fits[stop] else len(fits)
    return Run(end - count, count)
