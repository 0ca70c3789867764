"""The distance to a peer, as a tier that is computed from the configured labels of both nodes.

Only the order of tiers matters. A piece that a cheaper tier offers is not requested from a more expensive tier, so each
piece crosses a slow link about once.
"""

from enum import IntEnum

from msgspec import Struct


class Tier(IntEnum):
    """The distance to a source, cheapest first."""

    HOST = 0
    RACK = 1
    ZONE = 2
    FAR = 3
    ORIGIN = 4


class Labels(Struct, frozen=True):
    """A node's location, as the operator labels it. An empty label is unknown."""

    host: str = ""
    rack: str = ""
    zone: str = ""


def tier_between(ours: Labels, theirs: Labels) -> Tier:
    """The tier of a node that has `theirs`.

    Unlabelled nodes count as one zone: without labels every peer is equally near, and nothing is held back.
    A rack of the same name in another zone is another rack.
    """
    if ours.zone and theirs.zone and ours.zone != theirs.zone:
        return Tier.FAR
    if ours.host and ours.host == theirs.host:
        return Tier.HOST
    if ours.rack and ours.rack == theirs.rack:
        return Tier.RACK
    return Tier.ZONE
