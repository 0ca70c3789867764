"""The state of one connected peer in one swarm."""

from collections import deque
from enum import Enum
from typing import Final

from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.protocol.messages import OriginState
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import PeerId

CANCELLED_MAX = 128  # cancelled runs that are remembered; `Peer.late_runs` also counts older ones


class PeerKind(Enum):
    """The kind of source."""

    NODE = "node"
    ORIGIN = "origin"  # an HTTP server: has every piece, gets no messages, costs most


class Shows(Enum):
    """How much of the blob a peer has announced."""

    NOTHING = "nothing yet"
    SOME = "some pieces"
    ALL = "every piece"
    GRANTS = "every piece, but it chooses what to send"


# At 3 GB/s the scheduler reads these hundreds of thousands of times a second. Python 3.11 finds a global in 0.01 us. An
# Enum member goes through a property, and takes 0.17 us.
NODE: Final = PeerKind.NODE
NOTHING: Final = Shows.NOTHING
SOME: Final = Shows.SOME
ALL: Final = Shows.ALL
GRANTS: Final = Shows.GRANTS


class Flight:
    """A run on its way from one peer."""

    def __init__(
        self, run: Run, asked_at: float, *, is_granted: bool, remaining: list[Run], has_begun: bool = False
    ) -> None:
        self.run = run
        self.asked_at = asked_at
        self.is_granted = is_granted
        self.remaining = remaining
        """The parts that are neither verified nor given up."""
        self.has_begun = has_begun
        self.recalled_for: PeerId | None = None
        """The idle peer that gets the run if the recall is confirmed."""
        self.recalled_at = 0.0
        self.given_bytes = 0
        """The bytes at the end of an origin's run that other connections have taken over."""


class Promise:
    """A peer's notice that it will soon hold a run. The notice expires."""

    def __init__(self, peer: Peer, until: float, left: list[Run]) -> None:
        self.peer = peer
        self.until = until
        self.left = left
        """The parts that the peer does not hold yet."""


class Peer:
    """One peer: its pieces, our requests to it, and our grants to it."""

    def __init__(
        self,
        peer_id: PeerId,
        kind: PeerKind,
        tier: Tier,
        instance: bytes,
        *,
        down: Meter,
        up: Meter,
        touched_at: float,
        is_stranger: bool = False,
    ) -> None:
        self.id = peer_id
        self.kind = kind
        self.tier = tier
        self.instance = instance
        self.down = self.link = down  # `link` may count the peer's other blobs too
        self.up = up
        self.pipe = Pipe()
        self.joined_at = self.touched_at = touched_at
        self.shows = NOTHING
        self.is_presumed = False
        """`shows` comes from the peer's offer, and the peer has yet to announce its state."""
        self.holds: Bitfield | None = None
        """Set while `shows` is SOME."""

        self.is_stranger = is_stranger
        """The peer is not trusted to read the origin for us."""
        self.origin = OriginState.CLOSED
        """The peer's reported access to the origin."""
        self.origin_rate = self.origin_turn = 0

        self.promises: list[Promise] = []
        """Runs that the peer has requested from a far source."""
        self.broken_promises = 0

        # -- what we fetch from it
        self.flights: list[Flight] = []
        self.room = 1
        """The target number of flights, as of the last `feed`."""
        self.cancelled: deque[Run] = deque(maxlen=CANCELLED_MAX)
        self.credit_given = 0
        self.late_runs = 0
        """At most this many runs may still arrive for cancelled requests, or on expired credit."""
        self.paused_until: float | None = None
        self.snubs = self.failures = 0
        self.recalls = 0
        """Runs recalled since the peer last sent data. Recalls do not reset its time-out."""
        self.delay_s: float | None = None
        """The shortest time from request to first byte."""
        self.delay_mean_s = 0.0
        self.rate_used = 0.0
        """The peer's capacity: bytes per second during its last run, concurrent runs included."""
        self.longest_run_bytes = 0
        self.link_rate = 0.0  # bytes per second of other blobs from this peer, when it joined
        self.last_end = 0  # of the last requested run; requests to an origin continue there

        # -- what it fetches from us
        self.has_missed_haves = False  # we did not announce some pieces, since the peer held them
        self.credit = 0
        self.granted = 0
        """Bytes granted to the peer; a newcomer starts level with earlier peers. The lowest is served next."""
        self.unspread: dict[int, float] = {}
        """Sending times of granted runs that only this peer has, by grant number, oldest first."""

        # -- accounts
        self.ban_reason: str | None = None
        self.strikes = self.wasted_bytes = self.rejected = 0
        self.unsigned_bytes = 0
        """Bytes reported by `progressed` since the last sign of life."""

    @property
    def is_leecher(self) -> bool:
        """Whether the peer is known to lack a piece."""
        return self.shows is SOME

    @property
    def is_paused(self) -> bool:
        """Whether the peer gets no requests for now, after a snub or a failed fetch."""
        return self.paused_until is not None

    @property
    def can_be_asked(self) -> bool:
        """Whether the peer accepts requests."""
        return self.paused_until is None and (self.shows is SOME or self.shows is ALL)

    def holds_all(self, run: Run) -> bool:
        """Whether the whole run can be requested from the peer."""
        if self.holds is not None:
            return self.holds.has_all(run.first, run.count)
        return self.shows is ALL

    def flight_around(self, run: Run) -> Flight | None:
        """The flight that contains this run."""
        for flight in self.flights:
            if flight.run.covers(run):
                return flight
        return None

    def expect_late(self, run: Run) -> None:
        """Notes that the peer may still answer a request that we no longer wait for."""
        self.cancelled.append(run)
        self.late_runs += 1

    def has_cancelled(self, run: Run) -> bool:
        """Whether we recently cancelled a request for the run."""
        return any(cancelled.covers(run) for cancelled in self.cancelled)

    def end_credit(self) -> None:
        """Ends the peer's credit. Runs that it still sends on that credit count as late, not as unrequested."""
        self.late_runs, self.credit_given = self.late_runs + self.credit_given, 0
