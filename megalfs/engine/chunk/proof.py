"""Tracks the proof that a file has its oid: which segments can be checked, and which are verified.

Hashing segment k leads from SHA-256 state k to state k + 1, and the last segment leads to the oid. Each such step is a
*link*. When all links hold, the file is proven from the oid alone.

An unbroken chain of links *from the end* proves its bytes at once, since other bytes would be a second preimage of the
compression function. Links from the front prove nothing until all links hold. So the last segment is always requested
first. If a link fails although the bytes match their chunk ids, the manifest is false (*condemned*). The peer that sent
the bytes is never blamed.

This module does no hashing. The driver calls `take`, checks the segments against `states_of`
(`megalfs_ext.verify_file_links`), and calls `settle`. `SerialProof` proves a manifest without states in file order.
"""

import heapq
from collections.abc import Iterator, Sequence

import numpy as np
from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest, segment_count
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES
from megalfs_ext import INITIAL_STATE


class Segment(Struct, frozen=True):
    """Bytes `offset` to `offset + length` of the blob; all but the last are 2**20 long."""

    k: int
    offset: int
    length: int


def segment_of(size: int, k: int) -> Segment:
    """Segment k of a blob of `size` bytes."""
    assert 0 <= k < segment_count(size)
    offset = k * SEGMENT_BYTES
    return Segment(k, offset, min(SEGMENT_BYTES, size - offset))


class _Coverage:
    """Tracks which segments are completely on disk as runs of chunks arrive."""

    __slots__ = ("_has", "_missing", "_offsets", "chunks_left")

    def __init__(self, manifest: Manifest) -> None:
        self._offsets = manifest.offsets
        self._has = bytearray(manifest.chunk_count)
        self.chunks_left = manifest.chunk_count
        full = segment_count(manifest.size) - 1
        # The missing bytes of each segment.
        self._missing = [SEGMENT_BYTES] * full + [manifest.size - full * SEGMENT_BYTES]

    def add(self, runs: Sequence[tuple[int, int]]) -> list[int]:
        """Records runs of chunks, known ones included; returns the segments that became complete."""
        complete: list[int] = []
        for first, count in runs:
            stop, end = first, first + count
            assert 0 <= first <= end <= len(self._has)
            while (start := self._has.find(0, stop, end)) >= 0:
                known = self._has.find(1, start, end)
                stop = end if known < 0 else known
                self._has[start:stop] = b"\1" * (stop - start)
                self.chunks_left -= stop - start
                complete += self._cover(self._offsets.item(start), self._offsets.item(stop))
        return complete

    def _cover(self, start: int, end: int) -> Iterator[int]:
        """Records a range of new bytes; yields the segments that it completes."""
        for k in range(start // SEGMENT_BYTES, -(-end // SEGMENT_BYTES)):
            self._missing[k] -= min(end, (k + 1) * SEGMENT_BYTES) - max(start, k * SEGMENT_BYTES)
            if not self._missing[k]:
                yield k


class Proof:
    """The proof of a manifest with states. `take` returns work; `on_disk` and `settle` record progress."""

    __slots__ = ("_coverage", "_holds", "_manifest", "_proven_from", "_ready", "condemned_by")

    def __init__(self, manifest: Manifest) -> None:
        assert manifest.has_states
        self._manifest = manifest
        self._coverage = _Coverage(manifest)
        self._holds = np.zeros(segment_count(manifest.size), np.bool_)
        self._proven_from = len(self._holds)  # the lowest segment of the suffix that holds without a gap
        self._ready: list[int] = [] if manifest.size else [0]  # max-heap: negated numbers
        self.condemned_by: Segment | None = None

    @property
    def is_proven(self) -> bool:
        """Every link holds: the file has its oid."""
        return self._proven_from == 0

    @property
    def is_condemned(self) -> bool:
        """A link failed: the manifest is false, whatever else it says."""
        return self.condemned_by is not None

    @property
    def proven_from(self) -> int:
        """Bytes from this offset to the end are proven, even when the manifest was condemned since."""
        return min(self._proven_from * SEGMENT_BYTES, self._manifest.size)

    def on_disk(self, runs: Sequence[tuple[int, int]]) -> None:
        """Records runs of chunks that match their chunk ids and can be read back. Repeats are harmless."""
        for k in self._coverage.add(runs):
            heapq.heappush(self._ready, -k)

    @property
    def ready_count(self) -> int:
        """Segments that can be checked now."""
        return len(self._ready)

    @property
    def is_all_on_disk(self) -> bool:
        """No segment will become ready any more."""
        return self._coverage.chunks_left == 0

    def take(self, limit: int = 1) -> tuple[Segment, ...]:
        """Returns up to `limit` segments to check now: the highest ready segment, then those just below it.

        They are adjacent, so `states_of` needs each state once. A taken segment must be settled or put back.
        """
        taken: list[Segment] = []
        while self._ready and len(taken) < limit and not self.is_condemned:
            k = -self._ready[0]
            if taken and k != taken[-1].k - 1:
                break
            heapq.heappop(self._ready)
            taken.append(segment_of(self._manifest.size, k))
        return tuple(taken)

    def states_of(self, segments: tuple[Segment, ...]) -> bytes:
        """Returns the state before each segment, ascending, and then the state after the highest segment.

        The blob's last segment has no state after it, since it leads to the oid.
        """
        low, high = segments[-1].k, segments[0].k
        inner = self._manifest.states[max(low - 1, 0) : high + 1].tobytes()  # states[i] is state i + 1
        return INITIAL_STATE + inner if low == 0 else inner

    def settle(self, segment: Segment, *, holds: bool) -> None:
        """Records the result of checking a segment's link. The bytes must match their chunk ids."""
        if not holds:
            self.condemned_by = self.condemned_by or segment
            return
        self._holds[segment.k] = True
        while self._proven_from and self._holds[self._proven_from - 1]:
            self._proven_from -= 1


class SerialProof:
    """The proof of a manifest without states: one SHA-256 pass, which proves nothing until it ends."""

    __slots__ = ("_coverage", "_manifest", "_ready", "_taken", "condemned_by", "is_proven")

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._coverage = _Coverage(manifest)
        self._ready: set[int] = set() if manifest.size else {0}
        self._taken = 0  # segments given out
        self.is_proven = False
        self.condemned_by: Segment | None = None

    @property
    def is_condemned(self) -> bool:
        """Whether the digest differed from the oid. The wrong bytes cannot be located."""
        return self.condemned_by is not None

    @property
    def proven_from(self) -> int:
        """0 once the blob is proven; until then, its size."""
        return 0 if self.is_proven else self._manifest.size

    def on_disk(self, runs: Sequence[tuple[int, int]]) -> None:
        """As `Proof.on_disk`."""
        self._ready.update(self._coverage.add(runs))

    @property
    def ready_count(self) -> int:
        """Segments that can be hashed now, in order."""
        k = self._taken
        while k in self._ready:
            k += 1
        return k - self._taken

    @property
    def is_all_on_disk(self) -> bool:
        """No segment will become ready any more."""
        return self._coverage.chunks_left == 0

    def take(self, limit: int = 1) -> tuple[Segment, ...]:
        """Up to `limit` segments to hash next, ascending; they follow those taken before."""
        taken: list[Segment] = []
        while self._taken in self._ready and len(taken) < limit and not self.is_condemned:
            self._ready.remove(self._taken)
            taken.append(segment_of(self._manifest.size, self._taken))
            self._taken += 1
        return tuple(taken)

    @property
    def is_all_taken(self) -> bool:
        """Every segment was given out: hash them, then `finish`."""
        return self._taken == segment_count(self._manifest.size)

    def finish(self, digest: bytes) -> None:
        """Compares the SHA-256 of the whole file with the oid."""
        assert self.is_all_taken
        self.is_proven = digest == self._manifest.oid.raw
        if not self.is_proven:
            self.condemned_by = segment_of(self._manifest.size, 0)


def open_proof(manifest: Manifest) -> Proof | SerialProof:
    """The proof that this manifest allows."""
    return Proof(manifest) if manifest.has_states else SerialProof(manifest)
