"""Counts the connected peers that hold each piece, by tier.

The seeders of a tier share one counter, so a `HaveAll` costs nothing. A tier gets a row of per-piece counts when its
first partial holder joins. A swarm without labels therefore has one row.
"""

import numpy as np
import numpy.typing as npt

from megalfs.engine.protocol.bitfield import Bits
from megalfs.engine.protocol.topology import Tier

Counts = npt.NDArray[np.uint16]

ONE = np.array(1, dtype=np.uint16)
_NEARER = {tier: tuple(other for other in Tier if other < tier) for tier in Tier}


class Availability:
    """Copies of each piece among the peers that can be asked."""

    __slots__ = ("_full", "_granters", "_holders", "_rows", "_size")

    def __init__(self, size: int) -> None:
        self._size = size
        self._rows: dict[Tier, Counts] = {}
        self._holders = dict.fromkeys(Tier, 0)
        self._full = dict.fromkeys(Tier, 0)
        self._granters = dict.fromkeys(Tier, 0)

    def add_full(self, tier: Tier) -> None:
        """Adds a peer that holds every piece."""
        self._full[tier] += 1

    def remove_full(self, tier: Tier) -> None:
        """Removes a peer that holds every piece."""
        self._full[tier] -= 1

    def add_granter(self, tier: Tier) -> None:
        """Adds a granting seeder."""
        self._granters[tier] += 1

    def remove_granter(self, tier: Tier) -> None:
        """Removes a granting seeder."""
        self._granters[tier] -= 1

    def add_holder(self, tier: Tier, bits: Bits) -> None:
        """Adds a peer that holds `bits`."""
        self._row(tier)[:] += bits
        self._holders[tier] += 1

    def remove_holder(self, tier: Tier, bits: Bits) -> None:
        """Removes a peer that holds `bits`."""
        self._row(tier)[:] -= bits
        self._holders[tier] -= 1

    def gain(self, tier: Tier, first: int, new: Bits) -> None:
        """Counts a known peer's new pieces. The mask `new` starts at piece `first`."""
        self._row(tier)[first : first + len(new)] += new

    def gain_all(self, tier: Tier, first: int, count: int) -> None:
        """Counts a run that is entirely new to a known peer."""
        self._row(tier)[first : first + count] += ONE

    def gain_one(self, tier: Tier, index: int) -> None:
        """Counts one new piece of a known peer."""
        self._row(tier)[index] += 1

    def lose(self, tier: Tier, first: int, gone: Bits) -> None:
        """Subtracts a known peer's lost pieces. The mask `gone` starts at piece `first`."""
        self._row(tier)[first : first + len(gone)] -= gone

    @property
    def full(self) -> int:
        """How many nodes hold everything."""
        return sum(self._full.values()) - self._full[Tier.ORIGIN]

    def counts(self, low: int, high: int, *, tier: Tier = Tier.ORIGIN) -> Counts:
        """Copies of the pieces low..high at partial holders in `tier` or nearer. Do not modify the result."""
        rows = [row for other, row in self._rows.items() if self._holders[other] and other <= tier]
        if len(rows) == 1:
            return rows[0][low:high]
        total = np.zeros(high - low, dtype=np.uint16)
        for row in rows:
            total += row[low:high]
        return total

    @property
    def granters(self) -> int:
        """The number of granting seeders."""
        return sum(self._granters.values())

    def is_full_nearer(self, tier: Tier) -> bool:
        """Whether a seeder, granting or not, is nearer than `tier`."""
        return any(self._full[nearer] or self._granters[nearer] for nearer in _NEARER[tier])

    def nearer(self, tier: Tier, low: int, high: int) -> Bits | None:
        """The pieces in low..high that a peer nearer than `tier` holds. None without such a peer."""
        rows = [row for other, row in self._rows.items() if other < tier and self._holders[other]]
        if not rows:
            return None
        held: Bits = rows[0][low:high] > 0
        for row in rows[1:]:
            held |= row[low:high] > 0
        return held

    def _row(self, tier: Tier) -> Counts:
        row = self._rows.get(tier)
        if row is None:
            row = self._rows[tier] = np.zeros(self._size, dtype=np.uint16)
        return row
