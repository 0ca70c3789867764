"""The width of a node: the factor by which it multiplies its lanes, where one TCP flow cannot fill a link.

`ConnectionTrials` finds the width from the node's total rate. The rate from one peer would mislead, since further lanes
take bandwidth from other peers. The end that chooses the runs makes the trials. That is the receiver, unless a seeder
grants. A seeder that assigns the pieces measures how many connections help. Its receivers use that result.

Experiments that gained nothing (bench/NOTES.md has the method):

- Half as many lanes between leechers as from the seeder (simulated): 0.73 instead of 0.90, with 1.3 copies.
- Runs of 0.4 s on each of 32 lanes (simulated): trials end before the runs do, and settle at the wrong width.
- A gain of 15 % in the first trial of 0.2 s: noise passes for it; eight receivers without caps get 1.32 instead of
  1.42.
- A trial every other second, 80 ms away: 1.18 times the time, since new lanes lose packets.
- Runs of 256 MiB instead of 128: the same CPU time of the event loop, and a pull of 1.12 times the time in one run.
- One C call for a whole run: halves the time under the lock, but is a second data path with its own libcrypto.
"""

import math
from collections.abc import Sequence
from typing import Final

from megalfs.engine.protocol.pipe import GAIN, ConnectionTrials

LANES_MAX: Final = 64
"""In one direction of a session. At 5 Gbit/s a flow, they carry 320 Gbit/s."""
WIDTH_MAX: Final = LANES_MAX // 2
FLOWS: Final = 8
"""The lanes that a node of width 1 keeps busy in a swarm: one for each upload slot."""
SAMPLE_S: Final = 0.04
"""The shortest time between two looks. The first sample after a change is skipped, while the lanes connect."""
REST_ROUND_TRIPS: Final = 160
"""Between trials on a long link. It has many lanes already, and the slow start of as many more costs lost packets."""
IDLE_S: Final = 10.0
"""After this time without bytes, the width is 1 again."""


class Width:
    """The trials of one node in one direction."""

    def __init__(self) -> None:
        self._has_guessed = False
        self.adopt(1)

    @property
    def value(self) -> int:
        """The factor to use now."""
        return self._trials.count

    def sampled(self, sizes: Sequence[int], *, span_s: float, round_trip_s: float, now: float) -> float:
        """Counts the bytes that each lane has moved in the last `span_s` seconds. Returns the time to the next look."""
        moving = sum(size > 0 for size in sizes)
        is_used = 2 * moving > min(len(sizes), FLOWS * self.value)
        busy = self.value if is_used else 0
        if moving:
            self._trials.arrived(
                sum(sizes), busy=busy, round_trip_s=round_trip_s, now=now, span_s=span_s, parts=moving
            )
        return max(SAMPLE_S, self._trials.due_at(round_trip_s) - now) if moving else math.inf

    def refused(self, now: float) -> None:
        """Narrows for a while, since lanes have failed. A firewall may limit connections."""
        self._trials.refused(busy=0, asked_at=now, now=now)

    def guess(self, value: int) -> None:
        """Skips the trials up to a width, once. Later trials still halve it if it gains nothing."""
        if not self._has_guessed and value > self.value:
            self.adopt(min(value, WIDTH_MAX))
        self._has_guessed = True

    def adopt(self, value: int) -> None:
        """Starts afresh from a width."""
        self._trials = ConnectionTrials(fewest=1, most=WIDTH_MAX, rest_round_trips=REST_ROUND_TRIPS)
        self._trials.count = value
        self._has_guessed = self._has_guessed and value > 1


def wide_lanes(usual: int, width: int, *, sources: int, most: int = LANES_MAX) -> int:
    """The lanes on each path from one of `sources` peers, which has `usual` lanes at width 1.

    Many peers fill a link with one lane each. Only their upload slots must follow the width then.

    Args:
        most: the limit for all those peers together.
    """
    widened = max(usual, 2) * width if width > 1 else usual
    needed = most if sources <= 1 else math.ceil(min(FLOWS * width, most) / sources)
    return max(usual, min(widened, needed))


def is_slow_path(size: int, *, best: int, busy_share: float) -> bool:
    """Whether a path adds too little to the best one, although its lanes were busy. The runs on it only come late."""
    return busy_share > 0.5 and best + size < GAIN * best
