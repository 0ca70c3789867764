"""The rule that keeps a link full: how many bytes to request ahead, and over how many connections.

A link holds its rate times its round trip. Requests, connections and files at a time all follow from that product. It
is nearly 0 in a local network, so the rule needs no threshold between near and far.

A rate that was measured with too few requests or connections is too low, and would confirm itself. So the window is a
multiple of the product, and `ConnectionTrials` tests whether more connections add speed.
"""

import math
from typing import Final

KIB: Final = 1 << 10
MIB: Final = 1 << 20

FIRST_RATE: Final = 20e6
"""The bytes per second that a source is assumed to send until TCP has left slow start."""
FIRST_ROUND_TRIPS: Final = 16
"""The time for that. Slow start takes ten round trips to reach 8 MiB, and a meter lags."""
WINDOW_ROUND_TRIPS: Final = 4
"""One is on the link. The others cover the link's queue, a retransmission, and the growth of the rate."""
CONNECTION_BYTES: Final = 3 * MIB // 2
"""What one connection should carry in a round trip. With Linux's default send buffer, it carries 2.5 MB at most."""
FIRST_CONNECTIONS_MAX: Final = 8
"""Each lane costs a thread and its buffers at both ends."""

RANGE_S: Final = 0.5
"""The duration of a range from a near origin. A slow origin then delivers the start of a file first."""
RANGE_BYTES_MIN: Final = 256 * KIB
RANGE_WINDOWS: Final = 4
"""The length of a range from a far origin. A sender that paces its connections does not fill the gaps between them."""

GAIN: Final = 1.15
"""Twice the connections must be this much faster."""
FIRST_GAIN: Final = 1.3
"""Replaces it for the first doubling, until measurements take `MEASURE_S_MAX`. Short ones vary by more than `GAIN`."""
MEASURE_S_MIN: Final = 0.2
MEASURE_S_MAX: Final = 2.0
SETTLE_ROUND_TRIPS: Final = 8
"""A new connection's handshakes and slow start."""
PAUSE_S_MAX: Final = 60.0
REFUSED_S: Final = 10.0
"""The shortest time without a trial after a server has refused a request."""


class Pipe:
    """The way to one source. All blobs from that source share it. Its owner updates it, and the scheduler reads it."""

    def __init__(self, *, round_trip_s: float = 0.0, connections: int = 1) -> None:
        self.round_trip_s = round_trip_s
        """The shortest one so far; 0 if none was measured."""
        self.connections = connections
        """The connections that carry bytes to us."""
        self.connections_out = 1
        self.width = self.width_out = 1
        """Above 1 if one flow cannot fill the link, or lanes use several paths (`engine/protocol/width.py`)."""
        self.path_count = 1
        self.path_added_at = -math.inf
        """When the lanes towards us last took a further path, which may prove far slower."""
        self.heard_at = -math.inf
        """When bytes of any blob last arrived."""

    def parallel(self) -> int:
        """The runs that must travel to us side by side, where one would do at width 1."""
        return self.connections if self.width > 1 else 1

    def parallel_out(self) -> int:
        """As `parallel`, for the runs that we send."""
        return self.connections_out if self.width_out > 1 else 1

    def measured(self, round_trip_s: float) -> None:
        """Records one round trip. Queues only lengthen it, so the shortest counts."""
        if round_trip_s > 0:
            self.round_trip_s = min(self.round_trip_s or round_trip_s, round_trip_s)

    def window_bytes(self, rate: float) -> float:
        """The bytes that must be requested and not yet received, to sustain a rate and let it grow."""
        return WINDOW_ROUND_TRIPS * rate * self.round_trip_s

    def expected_rate(self, rate: float, *, age_s: float, sharers: int = 1) -> float:
        """The measured rate, or a guess while the transfer is young. `sharers` transfers share that guess."""
        is_young = age_s < FIRST_ROUND_TRIPS * self.round_trip_s
        return max(rate, FIRST_RATE / max(1, sharers)) if is_young else rate

    def first_connections(self) -> int:
        """The connections to start with. After a loss, each takes the longer to recover, the longer the link is."""
        return min(round(self.window_bytes(FIRST_RATE) / MIB), FIRST_CONNECTIONS_MAX)

    def connections_for(self, rate: float) -> int:
        """The connections whose buffers hold what the link holds."""
        return math.ceil(rate * self.round_trip_s / CONNECTION_BYTES)

    def lanes(self, rate: float, *, sources: int) -> int:
        """The lanes from a peer that sends `rate`, and is one of a blob's `sources`."""
        fewest = 2 if sources <= 1 else 1  # two threads fill two cores, and more only add overhead
        return max(fewest, self.first_connections() // max(1, sources), self.connections_for(rate))

    def range_bytes(self, rate: float, *, left: int, size_max: int) -> int:
        """The length of the next range from an origin that sends `rate` over all connections.

        Each range idles its connection for a round trip, so it must last several. Ranges shrink with the bytes that are
        `left` to receive, so that all connections end together.
        """
        each = rate / self.connections
        ahead = self.window_bytes(max(rate, FIRST_RATE)) / self.connections
        size = min(each * RANGE_S, left / (2 * self.connections))
        shortest = max(min(left / self.connections, RANGE_WINDOWS * ahead), ahead / 4, RANGE_BYTES_MIN)
        return int(min(max(size, shortest), size_max))


class ConnectionTrials:
    """Finds the number of connections to one source: it doubles them while that adds speed.

    After a trial without gain it pauses, each time twice as long. Every third trial then halves the connections, since
    noise may have faked a gain.
    """

    def __init__(self, *, fewest: int, most: int, rest_round_trips: int = 0) -> None:
        """
        Args:
            fewest: the count at the start. Only refusals take the count below it.
            rest_round_trips: on a long link, they pass before the first trial and after a failed one.
        """
        self._rest_round_trips, self._rest_s = rest_round_trips, 0.0
        self.count = self._fewest = fewest
        self._most = most
        self._before: tuple[int, float] | None = None  # the count and the rate, during a trial
        self._earlier = 0, 0.0  # the same, before the last trial
        self._failures = 0  # trials in a row without gain
        self._changed_at = self._resumes_at = self._arrived_at = self._refused_at = -math.inf
        self._began_at = 0.0  # of the measurement
        self._bytes = self._arrivals = self._busy = 0

    def start_for(self, pipe: Pipe) -> None:
        """Raises the count at the start, once the round trip is known. Twice the lanes, since ranges leave gaps."""
        self.start_with(2 * pipe.first_connections())

    def start_with(self, count: int) -> None:
        """Raises the count at the start."""
        if self._fewest < count <= self._most and self._refused_at == -math.inf:
            self._fewest, self.count = count, max(count, self.count)

    def arrived(
        self, size: int, *, busy: int, round_trip_s: float, now: float, span_s: float = 0.0, parts: int = 1
    ) -> None:
        """Counts bytes that have arrived while `busy` connections had a request.

        Args:
            span_s, parts: for a sum of several arrivals, the time that it covers and their number.
        """
        settle_s = SETTLE_ROUND_TRIPS * round_trip_s
        self._rest_s = self._rest_round_trips * round_trip_s - MEASURE_S_MAX
        if self._arrived_at == -math.inf:
            self._resumes_at = max(self._resumes_at, now + self._rest_s)
        if now - self._arrived_at > MEASURE_S_MAX + settle_s:  # a pause says nothing about the connections
            self._change(self.count if self._before is None else self._before[0], now)
        self._arrived_at = now
        settled_at = max(self._changed_at + settle_s, self._resumes_at)
        if now - span_s <= settled_at:
            return
        if not self._arrivals:
            self._began_at = now - span_s if span_s else settled_at
        took_s = now - self._began_at
        self._bytes += size
        self._arrivals += parts
        self._busy = max(self._busy, busy)
        if took_s >= max(self._measure_s(), settle_s / 2) and self._arrivals >= 2 * self.count:
            self._judge(self._bytes / took_s, now)

    def due_at(self, round_trip_s: float) -> float:
        """When the next sum of arrivals should end: at the start of a measurement, or at its end."""
        settle_s = SETTLE_ROUND_TRIPS * round_trip_s
        if self._arrived_at <= (settled_at := max(self._changed_at + settle_s, self._resumes_at)):
            return settled_at
        return (self._began_at if self._arrivals else self._arrived_at) + max(self._measure_s(), settle_s / 2)

    def refused(self, *, busy: int, asked_at: float, now: float) -> None:
        """Lowers the count after a 429 or 503. Requests that were under way together count as one refusal."""
        if asked_at >= self._refused_at:
            self._refused_at = now
            self._change(max(1, self.count // 2, min(3 * self.count // 4, busy - 1)), now)
            self._pause(now)
            self._resumes_at = max(self._resumes_at, now + REFUSED_S)

    def _judge(self, rate: float, now: float) -> None:
        count = self.count
        if self._before is not None:
            before, rate_before = self._before
            gain = FIRST_GAIN if before == self._fewest and self._measure_s() < MEASURE_S_MAX else GAIN
            if not (rate > gain * rate_before if count > before else GAIN * rate >= rate_before):
                self._failures += before == self._fewest and not self._failures  # most links have no cap
                self._change(before, now)
                self._pause(now)
                return
            if count > before:
                self._failures = 0
        goes_down = self._failures % 3 == 2 and count > self._fewest
        other = max(count // 2, self._fewest) if goes_down else min(2 * count, self._most)
        is_used = 2 * self._busy > count
        self._change(other if is_used else count, now)
        if self.count != count:
            # The rate dips while the connections of a failed trial close.
            self._before = count, max(rate, self._earlier[1]) if self._earlier[0] == count else rate
            self._earlier = count, rate
        elif is_used:
            self._pause(now)

    def _change(self, count: int, now: float) -> None:
        self.count, self._before, self._changed_at = count, None, now
        self._bytes = self._arrivals = self._busy = 0

    def _pause(self, now: float) -> None:
        self._failures += 1
        pause_s = max(MEASURE_S_MIN, self._rest_s) * 4.0 ** min(self._failures - 1, 8)
        self._resumes_at = now + min(pause_s, PAUSE_S_MAX)

    def _measure_s(self) -> float:
        return min(MEASURE_S_MIN * 2.0 ** min(self._failures, 8), MEASURE_S_MAX)
