"""Verifies received pieces and writes them to a pull.

A lane does not deal with disks or the scheduler. It gets a `Sink`, which describes the expected pieces and stores their
bytes. A `Receiver` reads a run in granules, which are batches of whole chunks. For each granule it fills the buffer,
hashes all chunks in one C call with the GIL released, and writes once. A chunk that does not match its id is never
written.
"""

import logging
import mmap
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec import Struct

import megalfs_ext
from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.growing import CLAIM_BYTES, Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.chunk.parts import DIGEST_BYTES, Stretch
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.bitfield import Run
from megalfs.errors import PolicyError, TemporaryError

log = logging.getLogger(__name__)

# The size of one receive, hash call and write. Smaller and much larger sizes were slower. A chunk of the default
# profile has at most 1 MiB. A larger chunk is a granule by itself.
GRANULE_BYTES = 1 << 20
# An encrypted lane's limit in a long run. Such runs occur only on fast links, where the interpreter's lock is scarce.
LONG_GRANULE_BYTES = 4 << 20
# A lane's granules start at this size and then double, so a lane that breaks early still delivers pieces.
GRANULE_BYTES_FIRST = 128 << 10
# Peers and clients wait for the pieces of a growing blob, so its granules shrink if one takes longer than this.
GRANULE_S = 0.04
# The limits for a growing blob that no peer waits for. Each granule wakes several threads, whose caches are cold.
LONE_GRANULE_BYTES, LONE_GRANULE_S = 2 << 20, 0.2
# All lanes of such blobs share this much memory. Each still gets at least a quarter of LONE_GRANULE_BYTES.
LONE_BYTES_MAX = 4 * LONE_GRANULE_BYTES
# The verified pieces of a long run are reported in batches. A Have message can wait 5 ms.
REPORT_INTERVAL_S = 0.005
REPORT_BYTES = 4 << 20
# A run of up to one granule is reported whole, unless it takes longer than this. Peers then request it whole.
SHORT_RUN_S = 0.5


Fill = Callable[[memoryview, Callable[[int], None]], None]


class BaseReader(Protocol):
    """Other versions of a blob, which both ends of a link have."""

    is_public: bool

    def find(self, fd: int, offset: int, size: int) -> tuple[int, tuple[Oid, int] | None]:
        """Finds a base that resembles the blob's file at `offset`.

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

    def write_pieces(self, run: Run, buffer: memoryview, claims: Sequence[bytes] | None) -> None:
        """As `write`, for a growing blob. Raises TemporaryError if a piece has arrived before with other bytes.

        Args:
            claims: None for pieces that we read from the origin, and have not hashed.
        """

    def is_closed(self) -> bool:
        """True when the pull has ended and what still arrives is to be thrown away."""


class LaneReporter(Struct, frozen=True):
    """The callbacks that a lane calls from its thread.

    Attributes:
        verified: consecutive pieces are verified and written.
        corrupt: these pieces arrived with wrong bytes.
        progressed: this many bytes arrived and cannot be verified yet. It shows that a slow link is alive.
        verified_early: replaces `verified` while more of the run follows. The scheduler needs these pieces only
            to announce them.
        is_alone: whether no peer waits for pieces.
    """

    verified: Callable[[ManifestId, int, int], None]
    corrupt: Callable[[ManifestId, Sequence[int]], None]
    progressed: Callable[[ManifestId, int], None]
    verified_early: Callable[[ManifestId, int, int], None] | None = None
    is_alone: Callable[[], bool] = lambda: False


_lone_buffers: set[GranuleBuffer] = set()  # in this process


class GranuleBuffer:
    """A thread's reused buffer: anonymous memory, touched once."""

    def __init__(self) -> None:
        self._open(GRANULE_BYTES)

    def _open(self, size: int) -> None:
        self._memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        self.view = memoryview(self._memory)

    def part(self, size: int) -> memoryview:
        """The first `size` bytes. The buffer grows for a larger chunk, up to `CHUNK_BYTES_MAX`."""
        if size > len(self.view):
            self._free()
            self._open(max(size, LONG_GRANULE_BYTES))
        return self.view[:size]

    def lone_share(self) -> int:
        """Returns this buffer's share of `LONE_BYTES_MAX`. The buffer keeps a share until it is closed."""
        _lone_buffers.add(self)
        return min(max(LONE_BYTES_MAX // len(_lone_buffers), LONE_GRANULE_BYTES // 4), LONE_GRANULE_BYTES)

    def close(self) -> None:
        """Frees the memory. If a traceback still holds a view of it, it is freed with that traceback."""
        _lone_buffers.discard(self)
        self._free()

    def _free(self) -> None:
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
        self.is_long = False  # whether the next run may have long granules
        # The current run, and its verified pieces that are not reported yet.
        self._manifest_id: ManifestId
        self._end = self._batch_first = self._batch_count = self._batch_bytes = 0
        self._reported_at = self._interval_s = 0.0

    def receive(self, fill: Fill, sink: Sink, first: int, count: int, *, has_proofs: bool = True) -> bool:
        """Receives parts `first` .. `first + count`. Stops reading and returns False if a part is corrupt.

        Args:
            fill: fills the whole view with the next bytes of the run, or raises. On slow links it reports the bytes
                received since its last report.
            has_proofs: the run begins with the proofs of the chunks that it covers only partly.

        Raises:
            TemporaryError: the run has no proofs, and a required proof is unknown.
        """
        manifest = sink.manifest
        is_short = manifest.parts.extent(first, count)[1] <= GRANULE_BYTES
        self._interval_s = SHORT_RUN_S if is_short else REPORT_INTERVAL_S
        self._manifest_id, self._batch_first, self._end = manifest.id, first, first + count
        self._reported_at = time.monotonic()
        if self._granule_bytes > LONE_GRANULE_BYTES and not self.is_long:
            self._granule_bytes = GRANULE_BYTES
        try:
            if isinstance(manifest, Growing):
                return self._receive_pieces(fill, sink, manifest, Run(first, count), has_claims=has_proofs)
            stretches = list(manifest.parts.stretches(first, count))
            if has_proofs and not self._receive_proofs(fill, sink, stretches):
                return False
            for stretch in stretches:
                receive = self._receive_chunks if stretch.chunks else self._receive_parts
                if not receive(fill, sink, stretch):
                    return False
            return True
        finally:
            self._report(is_last=True)

    def _receive_pieces(
        self, fill: Fill, sink: Sink, growing: Growing, run: Run, *, has_claims: bool
    ) -> bool:
        """Receives pieces of a growing blob. A peer's pieces must match their claims. We claim the origin's."""
        sent = memoryview(bytearray(CLAIM_BYTES * run.count if has_claims else 0))
        if has_claims:
            fill(sent, self._progressed)
        theirs = [bytes(sent[at : at + CLAIM_BYTES]) for at in range(0, len(sent), CLAIM_BYTES)]
        offsets, piece = growing.offsets.data, run.first
        while piece < run.end:
            granule = Run(piece, self._granule_end(offsets, piece, run.end) - piece)
            view, began_at = self._buffer.part(offsets[granule.end] - offsets[piece]), time.monotonic()
            fill(view, self._progressed)
            is_alone = self._progress.is_alone()
            self._resize(time.monotonic() - began_at, is_alone=is_alone)
            claims = None
            if has_claims:
                claims = theirs[piece - run.first : granule.end - run.first]
                for index, digest in enumerate(growing.digests_of(granule, view)):
                    if not _fits(growing, piece + index, claims[index], digest):
                        return self._corrupt([piece + index])
            elif not is_alone:
                claims = list(map(growing.own_claim, growing.digests_of(granule, view)))
            sink.write_pieces(granule, view, claims)
            self._verified(granule.count, len(view))
            piece = granule.end
        return True

    def _granule_end(self, offsets: memoryview, first: int, end: int) -> int:
        """The chunk after the next granule, which has at least one chunk."""
        return bisect_right(offsets, offsets[first] + self._granule_bytes, first + 2, end + 1) - 1

    def _resize(self, took_s: float = 0.0, *, is_alone: bool = False) -> None:
        bytes_max, took_s_max = (
            (self._buffer.lone_share(), LONE_GRANULE_S) if is_alone else (GRANULE_BYTES, GRANULE_S)
        )
        bytes_max = LONG_GRANULE_BYTES if self.is_long and not is_alone else bytes_max
        size = self._granule_bytes // 2 if took_s > took_s_max else 2 * self._granule_bytes
        self._granule_bytes = min(max(size, GRANULE_BYTES_FIRST), bytes_max)

    def _receive_proofs(self, fill: Fill, sink: Sink, stretches: list[Stretch]) -> bool:
        for stretch in stretches:
            if not stretch.chunks:
                proof = bytearray(DIGEST_BYTES * sink.manifest.parts.group_count(stretch.chunk))
                fill(memoryview(proof), self._progressed)
                if not sink.proofs.put(stretch.chunk, bytes(proof)):
                    return self._corrupt([stretch.first])
        return True

    def _receive_parts(self, fill: Fill, sink: Sink, stretch: Stretch) -> bool:
        start, length = sink.manifest.parts.extent(stretch.first, stretch.count)
        view = self._buffer.part(length)
        fill(view, self._progressed)
        verifies = sink.proofs.verifies(stretch, view)
        if verifies is None:
            raise TemporaryError(f"parts of chunk {stretch.chunk} arrived without a proof")
        if not verifies:
            return self._corrupt(list(range(stretch.first, stretch.first + stretch.count)))
        sink.write(start, view)
        self._verified(stretch.count, length)
        return True

    def _receive_chunks(self, fill: Fill, sink: Sink, stretch: Stretch) -> bool:
        manifest = sink.manifest
        offsets, parts = manifest.offsets.data, manifest.parts  # a memoryview indexes faster than numpy
        chunk, end = stretch.chunk, stretch.chunk + stretch.chunks
        while chunk < end:
            start = offsets[chunk]
            stop = self._granule_end(offsets, chunk, end)
            view = self._buffer.part(offsets[stop] - start)
            fill(view, self._progressed)
            bad = megalfs_ext.verify_chunks(
                view, manifest.lengths.data[chunk:stop], manifest.blake3.data[chunk:stop]
            )
            if bad:
                wrong = [parts.of_chunks(chunk + index, 1) for index in bad]
                return self._corrupt([first + at for first, count in wrong for at in range(count)])
            sink.write(start, view)
            self._verified(parts.of_chunks(chunk, stop - chunk).count, len(view))
            chunk = stop
            self._resize()
        return True

    def _verified(self, count: int, size: int) -> None:
        """Adds the next pieces of the run to the batch, and reports the batch if it is due."""
        self._batch_count += count
        self._batch_bytes += size
        if self._batch_bytes >= REPORT_BYTES or time.monotonic() - self._reported_at >= self._interval_s:
            self._report()

    def _report(self, *, is_last: bool = False) -> None:
        first, count = self._batch_first, self._batch_count
        if count:
            self._batch_first, self._batch_count, self._batch_bytes = first + count, 0, 0
            self._reported_at = time.monotonic()
            early = None if is_last or first + count == self._end else self._progress.verified_early
            (early or self._progress.verified)(self._manifest_id, first, count)

    def _progressed(self, size: int) -> None:
        self._report()
        if size:
            self._progress.progressed(self._manifest_id, size)

    def _corrupt(self, pieces: Sequence[int]) -> bool:
        self._report()
        self._progress.corrupt(self._manifest_id, pieces)
        return False
