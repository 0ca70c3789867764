"""Verifies received pieces and writes them to a pull.

A lane does not deal with disks or the scheduler. It gets a `Sink`, which describes the expected pieces and stores their
bytes. A `Receiver` reads a run in granules, which are batches of whole chunks. For each granule it fills the buffer,
hashes all chunks in one C call with the GIL released, and writes once. A chunk that does not match its id is never
written.
"""

from __future__ import annotations

import logging
import mmap
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec import Struct

import megalfs_ext
from megalfs.core.bitfield import Run
from megalfs.core.chunk_proofs import ChunkProofs
from megalfs.core.growing import CLAIM_BYTES, Growing
from megalfs.core.manifest import Manifest
from megalfs.core.parts import DIGEST_BYTES, Stretch
from megalfs.errors import PolicyError, TemporaryError
from megalfs.formats.ids import ManifestId, Oid

log = logging.getLogger(__name__)

# The size of one receive, hash call and write. Smaller and much larger sizes were slower. A chunk of the default
# profile has at most 1 MiB. A larger chunk is a granule by itself.
GRANULE_BYTES = 1 << 20
# A lane's granules start at this size and then double, so a lane that breaks early still delivers pieces.
GRANULE_BYTES_FIRST = 128 << 10
# Verified pieces are reported at once on slow links and in batches on fast ones. A Have message can wait 5 ms.
REPORT_INTERVAL_S = 0.005
REPORT_BYTES = 4 << 20


Fill = Callable[[memoryview, Callable[[int], None]], None]


class BaseReader(Protocol):
    """Other versions of a blob, which both ends of a link have."""

    def find(self, offset: int, size: int) -> tuple[int, tuple[Oid, int] | None]:
        """Finds a base that resembles the blob at `offset`.

        Returns the number of bytes covered (at most `size`), and the base with the offset in it.
        """

    def read(self, oid: Oid, offset: int, view: memoryview) -> bool:
        """Fills `view` from a base. Returns False if the base is missing or has changed."""


class Sink(Protocol):
    """One pull, as a lane sees it. Methods are called from lane threads."""

    manifest: Manifest
    proofs: ChunkProofs

    def write(self, offset: int, buffer: memoryview) -> None:
        """Writes verified bytes at `offset` of the blob. Raises StoreError, SpaceError."""

    def is_closed(self) -> bool:
        """True when the pull has ended and what still arrives is to be thrown away."""


class LaneReporter(Struct, frozen=True):
    """The callbacks that a lane calls from its thread.

    Attributes:
        verified: consecutive pieces are verified and written.
        corrupt: these pieces arrived with wrong bytes.
        progressed: this many bytes arrived and cannot be verified yet. It shows that a slow link is alive.
        verified_early: replaces `verified` while more of the run follows. Only peers and readers wait for that.
    """

    verified: Callable[[ManifestId, int, int], None]
    corrupt: Callable[[ManifestId, Sequence[int]], None]
    progressed: Callable[[ManifestId, int], None]
    verified_early: Callable[[ManifestId, int, int], None] | None = None


class GranuleBuffer:
    """A thread's reused buffer: anonymous memory, touched once, on huge pages where there are any."""

    def __init__(self) -> None:
        self._open(GRANULE_BYTES)

    def _open(self, size: int) -> None:
        self._memory = mmap.mmap(-1, size)
        if hasattr(mmap, "MADV_HUGEPAGE"):
            self._memory.madvise(mmap.MADV_HUGEPAGE)
        self.view = memoryview(self._memory)

    def part(self, size: int) -> memoryview:
        """The first `size` bytes. The buffer grows for a larger chunk, up to `CHUNK_BYTES_MAX`."""
        if size > len(self.view):
            self.close()
            self._open(size)
        return self.view[:size]

    def close(self) -> None:
        """Frees the memory. If a traceback still holds a view of it, it is freed with that traceback."""
        self.view.release()
        with suppress(BufferError):
            self._memory.close()


def _fits(growing: Growing, piece: int, claim: bytes, digest: bytes) -> bool:
    try:
        return growing.check(piece, claim) == digest
    except PolicyError as error:
        log.info("piece %d: %s", piece, error)
        return False


class Receiver:
    """Reads one run of parts from any byte source into a sink, verifying all of it before it is written."""

    def __init__(self, buffer: GranuleBuffer, progress: LaneReporter) -> None:
        self._buffer = buffer
        self._progress = progress
        self._granule_bytes = GRANULE_BYTES_FIRST
        self._end = 0  # of the current run

    def receive(self, fill: Fill, sink: Sink, first: int, count: int, *, has_proofs: bool = True) -> bool:
        """Receives parts `first` .. `first + count`. Stops reading and returns False if a part is corrupt.

        Args:
            fill: fills the whole view with the next bytes of the run, or raises. On slow links it reports the bytes
                received since its last report.
            has_proofs: the run begins with the proofs of the chunks that it covers only partly.

        Raises:
            TemporaryError: the run has no proofs, and a required proof is unknown.
        """
        self._end = first + count
        if isinstance(sink.manifest, Growing):
            return self._receive_pieces(fill, sink, sink.manifest, Run(first, count), has_claims=has_proofs)
        stretches = list(sink.manifest.parts.stretches(first, count))
        if has_proofs and not self._receive_proofs(fill, sink, stretches):
            return False
        for stretch in stretches:
            receive = self._receive_chunks if stretch.chunks else self._receive_parts
            if not receive(fill, sink, stretch):
                return False
        return True

    def _receive_pieces(
        self, fill: Fill, sink: Sink, growing: Growing, run: Run, *, has_claims: bool
    ) -> bool:
        """Receives pieces of a growing blob. A peer's pieces must match their claims. We sign those from the origin."""
        claims = bytearray(CLAIM_BYTES * run.count if has_claims else 0)
        if has_claims:
            self._fill(fill, sink, memoryview(claims))
        for piece in range(run.first, run.end):
            start, length = growing.run_extent(piece, 1)
            view = self._buffer.part(length)
            self._fill(fill, sink, view)
            digest = megalfs_ext.blake3_many(view, length.to_bytes(8, "little"))
            if has_claims:
                at = CLAIM_BYTES * (piece - run.first)
                claim = bytes(claims[at : at + CLAIM_BYTES])
                if not _fits(growing, piece, claim, digest):
                    self._progress.corrupt(growing.id, [piece])
                    return False
            else:
                claim = growing.sign(piece, digest)
            if not growing.accept(piece, claim):
                raise TemporaryError(f"piece {piece} of {growing.oid} has conflicting claims")
            sink.write(start, view)
            self._report(growing.id, piece, 1)
        return True

    def _receive_proofs(self, fill: Fill, sink: Sink, stretches: list[Stretch]) -> bool:
        for stretch in stretches:
            if not stretch.chunks:
                proof = bytearray(DIGEST_BYTES * sink.manifest.parts.group_count(stretch.chunk))
                self._fill(fill, sink, memoryview(proof))
                if not sink.proofs.put(stretch.chunk, bytes(proof)):
                    self._progress.corrupt(sink.manifest.id, [stretch.first])
                    return False
        return True

    def _receive_parts(self, fill: Fill, sink: Sink, stretch: Stretch) -> bool:
        manifest = sink.manifest
        start, length = manifest.parts.extent(stretch.first, stretch.count)
        view = self._buffer.part(length)
        self._fill(fill, sink, view)
        verifies = sink.proofs.verifies(stretch, view)
        if verifies is None:
            raise TemporaryError(f"parts of chunk {stretch.chunk} arrived without a proof")
        if not verifies:
            self._progress.corrupt(manifest.id, list(range(stretch.first, stretch.first + stretch.count)))
            return False
        sink.write(start, view)
        self._report(manifest.id, stretch.first, stretch.count)
        return True

    def _receive_chunks(self, fill: Fill, sink: Sink, stretch: Stretch) -> bool:
        report = self._report
        manifest = sink.manifest
        offsets, parts = manifest.offsets.data, manifest.parts  # a memoryview indexes faster than numpy
        chunk = reported = stretch.chunk
        end = chunk + stretch.chunks
        reported_at = time.monotonic()
        while chunk < end:
            start = offsets[chunk]
            stop = bisect_right(offsets, start + self._granule_bytes, chunk + 2, end + 1) - 1
            view = self._buffer.part(offsets[stop] - start)
            try:
                self._fill(fill, sink, view)
            except TemporaryError:
                if chunk > reported:
                    report(manifest.id, *parts.of_chunks(reported, chunk - reported))
                raise
            bad = megalfs_ext.verify_chunks(
                view, manifest.lengths[chunk:stop].data, manifest.blake3[chunk:stop].data
            )
            if bad:
                if chunk > reported:
                    report(manifest.id, *parts.of_chunks(reported, chunk - reported))
                wrong = [parts.of_chunks(chunk + index, 1) for index in bad]
                self._progress.corrupt(
                    manifest.id, [first + at for first, count in wrong for at in range(count)]
                )
                return False
            sink.write(start, view)
            chunk = stop
            self._granule_bytes = min(2 * self._granule_bytes, GRANULE_BYTES)
            now = time.monotonic()
            pending = offsets[chunk] - offsets[reported]
            if chunk == end or pending >= REPORT_BYTES or now - reported_at >= REPORT_INTERVAL_S:
                report(manifest.id, *parts.of_chunks(reported, chunk - reported))
                reported, reported_at = chunk, now
        return True

    def _report(self, manifest_id: ManifestId, first: int, count: int) -> None:
        early = self._progress.verified_early if first + count < self._end else None
        (early or self._progress.verified)(manifest_id, first, count)

    def _fill(self, fill: Fill, sink: Sink, view: memoryview) -> None:
        fill(view, lambda size: self._progress.progressed(sink.manifest.id, size))
