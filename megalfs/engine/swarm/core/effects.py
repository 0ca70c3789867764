"""The scheduler's effects, as values. The driver matches on their union and performs them."""

from typing import NewType

from msgspec import Struct

from megalfs.engine.protocol.messages import SwarmMessage

PeerId = NewType("PeerId", int)
"""A number the driver gives to one session, web seed or local source; never used twice."""


class Send(Struct, frozen=True, gc=False):
    """Send this control message. Peers share one object for equal messages, so encode it once."""

    peer: PeerId
    message: SwarmMessage


class Fetch(Struct, frozen=True, gc=False):
    """Ask this peer for this run: a `Request` to a node, a Range request to an origin."""

    peer: PeerId
    first: int
    count: int


class Cancel(Struct, frozen=True, gc=False):
    """Stop fetching this run, or this part of one: `CancelRequest` to a node, or drop the Range request.

    Bytes already on their way may still be reported as verified.
    """

    peer: PeerId
    first: int
    count: int


class Serve(Struct, frozen=True, gc=False):
    """Send these pieces now, and report with `served` when done or failed."""

    peer: PeerId
    first: int
    count: int


class Ban(Struct, frozen=True, gc=False):
    """Disconnect and ban this peer. The swarm has already removed it."""

    peer: PeerId
    reason: str


class Completed(Struct, frozen=True, gc=False):
    """Every piece is verified and here."""


Effect = Send | Fetch | Cancel | Serve | Ban | Completed
