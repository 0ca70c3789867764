"""The status of a swarm for display: plain values, made on demand."""

from msgspec import Struct

from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.core.peer import PeerKind


class AvailabilitySummary(Struct, frozen=True):
    """Copies of the pieces among connected peers, this node not counted."""

    copies_min: int
    copies_median: float
    rarest: int | None
    """Index of a piece with the fewest copies; None for an empty blob."""


class PeerStatus(Struct, frozen=True):
    """One peer, as `megalfs status` shows it."""

    peer: PeerId
    kind: PeerKind
    tier: Tier
    shows: str
    pieces: int
    """Pieces that the peer announced. It may omit pieces that we already have."""
    rate_in: float
    rate_out: float
    bytes_in: int
    bytes_out: int
    bytes_wasted: int
    outstanding: int
    uploading: int
    is_paused: bool
    rejected: int
    """Corrupt pieces received from the peer."""
