"""The state of each piece of one blob on this node: present, requested or wanted.

This module only keeps the books; `picker` decides. A piece is *wanted* when it is missing, not requested, and not
reserved for a local source. Every change is one slice of numpy arrays, whatever the length of the run.
"""

import numpy as np
import numpy.typing as npt

from megalfs.engine.protocol.bitfield import Bitfield, Bits, Run

Lengths = npt.NDArray[np.uint32] | npt.NDArray[np.uint64]

ONE = np.array(1, dtype=np.uint8)  # numpy converts a Python int at every call, which costs more than the sum
# Runs of at least this many pieces consist of whole chunks, which need no proofs.
LONG = 8


class Pieces:
    """State of every piece, by index."""

    __slots__ = (
        "_asked",
        "_asked_bytes",
        "_chunk_starts",
        "_offset_at",
        "_offsets",
        "_reserved",
        "_wanted",
        "bytes_total",
        "count",
        "have",
        "missing_bytes",
        "wanted",
    )

    def __init__(
        self, lengths: Lengths, have: Bitfield, chunk_starts: npt.NDArray[np.int64] | None = None
    ) -> None:
        assert have.size == len(lengths)
        self.count = have.size
        """How many pieces the blob has."""
        self._offsets = np.zeros(len(lengths) + 1, dtype=np.int64)
        np.cumsum(lengths, out=self._offsets[1:])
        # Indexing the memoryview gives a Python int, five times as fast as numpy.
        self._offset_at = self._offsets.data
        self._chunk_starts = chunk_starts
        self.bytes_total = self._offset_at[-1]
        self.have = have
        self._asked_bytes = bytearray(len(lengths))
        self._asked = np.frombuffer(self._asked_bytes, dtype=np.uint8)
        self._reserved = Bitfield(have.size)
        self._wanted = Bitfield(have.size)
        self._wanted.bits[:] = ~have.bits
        self._wanted.count = have.size - have.count
        self.wanted: Bits = self._wanted.bits
        self.missing_bytes = self.bytes_total - sum(self.bytes_of(run) for run in have.runs())

    @property
    def unasked(self) -> int:
        """The number of wanted pieces."""
        return self._wanted.count

    @property
    def unasked_bytes(self) -> int:
        """The estimated size of the wanted pieces."""
        return self.unasked * self.bytes_total // max(1, self.count)

    @property
    def is_complete(self) -> bool:
        """Whether every piece is here."""
        return self.have.is_full

    def bytes_of(self, run: Run) -> int:
        """Size of a run."""
        first, count = run
        return self._offset_at[first + count] - self._offset_at[first]

    def fit(self, first: int, size: int) -> int:
        """How many pieces from `first` on fit into `size` bytes, at least one; long runs end with a chunk."""
        limit = self._offset_at[first] + size
        count = max(1, int(self._offsets.searchsorted(limit, side="right")) - 1 - first)
        if self._is_of_chunks(count):
            chunk = self._chunk_at(first + count - 1)
            if chunk.end != first + count and chunk.first > first:
                return chunk.first - first
        return count

    def fit_before(self, end: int, size: int) -> int:
        """How many pieces just before `end` fit into `size` bytes, at least one; long runs begin with a chunk."""
        limit = self._offset_at[end] - size
        count = max(1, end - int(self._offsets.searchsorted(limit, side="left")))
        if self._is_of_chunks(count):
            chunk = self._chunk_at(end - count)
            if chunk.first != end - count and chunk.end < end:
                return end - chunk.end
        return count

    def grid(self, piece: int, size: int) -> int:
        """The start of the run that contains this piece, on a grid of runs of `size` bytes."""
        count = self.fit(piece, size)
        start = piece - piece % count
        return self._chunk_at(start).first if self._is_of_chunks(count) else start

    def _is_of_chunks(self, count: int) -> bool:
        return count >= LONG and self._chunk_starts is not None

    def provable(self, bits: Bits) -> Bits:
        """The wanted pieces that a source without proofs may send.

        Their chunk is either wanted as a whole, or a part of it is here and brought the proof.
        """
        starts = self._chunk_starts
        if starts is None:
            return bits
        known = np.logical_and.reduceat(bits, starts) | np.logical_or.reduceat(self.have.bits, starts)
        sizes = np.diff(starts, append=self.count)
        provable: Bits = bits & np.repeat(known, sizes)
        return provable

    def provable_run(self, run: Run) -> Run:
        """Aligns a run of `provable` pieces to the boundaries of chunks that are missing entirely."""
        starts = self._chunk_starts
        if starts is None:
            return run
        first, end = run.first, run.end
        chunk = self._chunk_at(first)
        if not self.have.has_any(*chunk):
            first = chunk.first
        chunk = self._chunk_at(end - 1)
        if chunk.end != end and not self.have.has_any(*chunk):
            end = chunk.first if chunk.first > first else chunk.end
        return Run(first, end - first)

    def _chunk_at(self, piece: int) -> Run:
        """The pieces of the chunk that this piece belongs to."""
        starts = self._chunk_starts
        assert starts is not None
        number = int(starts.searchsorted(piece, side="right"))
        first = int(starts[number - 1])
        return Run(first, (int(starts[number]) if number < len(starts) else self.count) - first)

    def wants(self, run: Run) -> bool:
        """Whether a piece of the run is wanted."""
        return self._wanted.has_any(*run)

    def ask(self, run: Run) -> None:
        """Counts one more request for the run."""
        first, count = run
        self._asked[first : first + count] += ONE
        self._wanted.remove(first, count)

    def unask(self, run: Run) -> None:
        """Removes one request for the run. Missing pieces without a request are wanted again."""
        first, count = run
        self._asked[first : first + count] -= ONE
        if not self.have.has_all(first, count):
            self._reconsider(run)

    def settle(self, run: Run) -> bool:
        """Removes the only request for an arrived run. Returns False, and changes nothing, unless there is exactly one.

        This is the fast path of `unask`: it creates no numpy array and recomputes nothing.
        """
        first, count = run
        if not self._asked_bytes.startswith(b"\1" * count, first):
            return False
        self._asked_bytes[first : first + count] = bytes(count)
        return True

    def asked(self, run: Run) -> int:
        """The highest number of requests for any piece of the run."""
        first, count = run
        if self._asked_bytes.startswith(bytes(count), first):  # the usual case after an arrival
            return 0
        return int(self._asked[first : first + count].max())

    def add(self, run: Run) -> int:
        """The run is verified and here; returns how many bytes of it are new."""
        first, count = run
        if not self.have.has_any(first, count):
            size = self.bytes_of(run)
            self.have.fill(first, count)
        else:
            lengths = np.diff(self._offsets[first : first + count + 1])
            size = int(lengths[~self.have.bits[first : first + count]].sum())
            self.have.add(first, count)
        self.missing_bytes -= size
        if self._reserved.count:
            self._reserved.remove(first, count)
        self._wanted.remove(first, count)
        return size

    def reserve(self, run: Run) -> None:
        """Reserves the run for a local source, so that it is not requested from peers."""
        self._reserved.add(*run)
        self._wanted.remove(*run)

    def release(self, run: Run) -> None:
        """The local source gave up on the run."""
        self._reserved.remove(*run)
        self._reconsider(run)

    def _reconsider(self, run: Run) -> None:
        span = slice(run.first, run.end)
        before = int(np.count_nonzero(self.wanted[span]))
        now = ~(self.have.bits[span] | self._reserved.bits[span] | (self._asked[span] > 0))
        self.wanted[span] = now
        self._wanted.count += int(np.count_nonzero(now)) - before
