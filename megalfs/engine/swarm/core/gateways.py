"""Assigns far pieces to the members of a rack, so that each piece crosses a slow link about once.

A far peer's haves reach all members at once. All would request a piece before the first `Expecting` arrives: 32 members
fetched each far piece eight times. Rendezvous hashing (Thaler and Ravishankar 1998) therefore ranks the members for
each block of pieces. Each member computes the same order from the instance ids of its peers.

The first member is the block's gateway, and requests at once. The member of rank r waits `gateway_s` x log2(1 + r). A
gateway that is dead, busy or knows no holder thus only causes a delay. The more members fail to request a piece, the
more are admitted at a time.
"""

import hashlib

import numpy as np
import numpy.typing as npt

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.protocol.bitfield import Bits
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.pieces import Pieces

BLOCKS_MIN = 1024  # enough to divide evenly among dozens of members; fewer if the blob has fewer pieces

Weights = npt.NDArray[np.uint64]
Seconds = npt.NDArray[np.float64]


class Gateways:
    """This node's rank among its peers for each block, and the time at which each far piece appeared."""

    def __init__(
        self, manifest: ManifestId, instance: bytes, pieces: Pieces, *, block_bytes_max: int, delay_s: float
    ) -> None:
        self._manifest = manifest
        self._instance = instance
        self._size = pieces.count
        # The block size depends only on the manifest, because all members must agree on it.
        mean = max(1, pieces.bytes_total // max(1, pieces.count))
        self._block = max(1, min(block_bytes_max // mean, pieces.count // BLOCKS_MIN))
        self._delay_s = delay_s
        self._members: dict[Tier, list[bytes]] = {tier: [] for tier in Tier}
        self._above: dict[bytes, Bits] = {}  # computed when first needed: most swarms have no racks
        self._waits: dict[Tier, Seconds | None] = {}
        self._seen: dict[Tier, Seconds] = {}
        self.opens_at: float | None = None
        """The earliest time at which a delayed piece may be requested. `open_to` lowers it; the caller resets it."""

    def joined(self, tier: Tier, instance: bytes) -> None:
        """Adds a peer. It counts as a member of our rack for all sources farther than its tier."""
        self._members[tier].append(instance)
        self._waits.clear()

    def left(self, tier: Tier, instance: bytes) -> None:
        """Removes a peer."""
        self._members[tier].remove(instance)
        self._above.pop(instance, None)
        self._waits.clear()

    def open_to(self, tier: Tier, low: int, bits: Bits, hidden: Bits | None, now: float) -> Bits:
        """The pieces in `bits` that may now be requested from this tier. `bits` starts at piece `low`.

        Args:
            hidden: pieces that a nearer peer holds or has promised. Their delay restarts when that ends.
        """
        wait = self._wait(tier)
        if wait is None:
            return bits
        span = slice(low, low + len(bits))
        seen = self._seen_from(tier)[span]
        if hidden is not None:
            seen[hidden] = np.inf
        np.minimum(seen, now, out=seen, where=bits)
        at = seen + wait[span]
        is_open: Bits = bits & (at <= now)
        closed = bits & ~is_open
        if closed.any():
            opens_at = float(at[closed].min())
            self.opens_at = opens_at if self.opens_at is None else min(self.opens_at, opens_at)
        return is_open

    def _wait(self, tier: Tier) -> Seconds | None:
        """How long each piece is left to the members ranked above us; None when there are none."""
        if tier not in self._waits:
            members = [one for other in Tier if other < tier for one in self._members[other]]
            self._waits[tier] = self._waits_behind(members) if members else None
        return self._waits[tier]

    def _waits_behind(self, members: list[bytes]) -> Seconds:
        rank = np.add.reduce([self._is_above(member) for member in members], dtype=np.int32)
        waits: Seconds = np.repeat(self._delay_s * np.log2(1 + rank), self._block)[: self._size]
        return waits

    def _is_above(self, member: bytes) -> Bits:
        if member not in self._above:
            self._above[member] = self._weights(member) > self._weights(self._instance)
        return self._above[member]

    def _seen_from(self, tier: Tier) -> Seconds:
        if tier not in self._seen:
            self._seen[tier] = np.full(self._size, np.inf)
        return self._seen[tier]

    def _weights(self, instance: bytes) -> Weights:
        """One pseudo-random number per block: splitmix64 of a hash of manifest and member."""
        digest = hashlib.blake2b(self._manifest.raw + instance, digest_size=8).digest()
        blocks = np.arange(1, -(-self._size // self._block) + 1, dtype=np.uint64)
        x: Weights = blocks * np.uint64(0x9E3779B97F4A7C15) + np.uint64(int.from_bytes(digest, "big"))
        x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return x ^ (x >> np.uint64(31))
