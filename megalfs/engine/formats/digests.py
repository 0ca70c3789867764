"""Columns of 32-byte digests, and finding one of them without a Python object per digest."""

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

DIGEST_BYTES = 32
_KEY = f"S{DIGEST_BYTES}"  # compares all 32 bytes as memcmp does, and sorts faster than a void type

type Digests = NDArray[np.uint8]  # (n, 32)


def digests_from_bytes(raw: bytes) -> Digests:
    """A read-only (n, 32) view of concatenated digests."""
    return np.frombuffer(raw, np.uint8).reshape(-1, DIGEST_BYTES)


class SortedDigests(Struct, frozen=True):
    """Sorted digests with their original indexes. The sort is stable."""

    keys: NDArray[np.bytes_]
    order: NDArray[np.int64]

    @classmethod
    def of(cls, digests: Digests) -> SortedDigests:
        """Sorts a column; some 0.2 s for half a million."""
        keys = _keys(digests)
        order = np.argsort(keys, kind="stable")
        return cls(keys[order], order)

    def find(self, wanted: Digests) -> NDArray[np.int64]:
        """The first index of each of (k, 32) digests, or -1."""
        if not len(self.keys):
            return np.full(len(wanted), -1, np.int64)
        keys = _keys(wanted)
        slots = np.minimum(np.searchsorted(self.keys, keys), len(self.keys) - 1)
        return np.where(self.keys[slots] == keys, self.order[slots], -1)


def _keys(digests: Digests) -> NDArray[np.bytes_]:
    return np.ascontiguousarray(digests).reshape(-1).view(_KEY)
