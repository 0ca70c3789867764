"""Proves a file's SHA-256 while it arrives, in a thread beside the lanes.

With chaining states, each segment can be checked as soon as its bytes arrive. One core checks many segments at once,
the last ones first; `engine/chunk/proof.py` tracks them. If it falls behind, the free cores join it. Without states,
the file is hashed in order up to its first gap. Reads hit the page cache, since a lane has just written the bytes.
"""

import errno
import hashlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain

import numpy as np

import megalfs_ext
from megalfs.buffers import read_buffer
from megalfs.cpus import Progress, Work, side_by_side
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.chunk.proof import Proof, Segment, SerialProof, open_proof
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES
from megalfs.errors import StoreError

# Segments checked in one call. AVX-512 needs sixteen to fill its lanes. SHA-NI has two, and gains from fewer wake-ups.
BATCH_SEGMENTS = 16
# How long segments may wait for a batch to fill. The first wait is short, so that a false manifest fails early. Then
# it doubles up to the time that a batch takes at 70 Mbit/s. With AVX-512, a full batch costs half as much per byte.
GATHER_S_MIN, GATHER_S_MAX = 0.2, 2.0


class Prover:
    """Runs one proof in a thread, which calls `settled` when the file is proven or condemned, or on an error."""

    def __init__(self, manifest: Manifest, fileno: Callable[[], int], settled: Callable[[], None]) -> None:
        self.proof: Proof | SerialProof = open_proof(manifest)
        self.error: StoreError | None = None
        self._manifest = manifest
        self._fileno = fileno
        self._settled = settled
        self._news: list[tuple[int, int]] = []
        self._news_pieces = 0
        mean_bytes = manifest.size / max(1, manifest.chunk_count)
        self._batch_pieces = BATCH_SEGMENTS * SEGMENT_BYTES / max(1.0, mean_bytes)
        self._gather_s = GATHER_S_MIN
        self._is_urgent = False  # a full batch or the last piece has arrived
        self._wake = threading.Condition()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="megalfs-prover", daemon=True)

    def start(self) -> None:
        """Starts proving."""
        self._thread.start()

    def on_disk(self, first: int, count: int, *, is_last: bool) -> None:
        """Reports pieces that are verified and can be read back. Thread-safe.

        Args:
            is_last: no piece is missing now.
        """
        with self._wake:
            self._news.append((first, count))
            self._news_pieces += count
            self._is_urgent = self._is_urgent or is_last or self._news_pieces >= self._batch_pieces
            if self._is_urgent or len(self._news) == 1:
                self._wake.notify()

    def close(self) -> None:
        """Stops the thread and waits for it: it reads from a descriptor that is about to be closed."""
        with self._wake:
            self._is_stopped = True
            self._wake.notify()
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        try:
            if isinstance(self.proof, SerialProof):
                is_settled = self._hash_all(self.proof)
            else:
                is_settled = self._check_all(self.proof)
            if not is_settled:
                return
        except OSError as error:
            self.error = StoreError(f"cannot read back what was written: {error.strerror or error}")
        self._settled()

    def _gather(self) -> bool:
        """Waits for a full batch, or for any segment after a while. Returns False if the pull has ended."""
        while self._hear():
            if self.proof.ready_count or self.proof.is_all_on_disk:
                self._gather_s = min(2 * self._gather_s, GATHER_S_MAX)
                return True
        return False

    def _hear(self) -> bool:
        """Passes new pieces to the proof, waiting first if no batch is ready. False if the pull has ended."""
        ready_count = self.proof.ready_count
        with self._wake:
            if ready_count < BATCH_SEGMENTS and not self.proof.is_all_on_disk:
                if not ready_count:
                    self._wake.wait_for(lambda: bool(self._news) or self._is_stopped)
                self._wake.wait_for(lambda: self._is_urgent or self._is_stopped, self._gather_s)
            if self._is_stopped:
                return False
            news, self._news = self._news, []
            self._news_pieces, self._is_urgent = 0, False
        if news:
            self.proof.on_disk(news)
        return True

    def _hash_all(self, proof: SerialProof) -> bool:
        """Hashes the file in order. Returns False if the pull ends first."""
        hasher = hashlib.sha256()
        buffer = read_buffer(min(SEGMENT_BYTES, self._manifest.size))
        while not proof.is_all_taken:
            if not self._gather():
                return False
            for segment in proof.take(BATCH_SEGMENTS):
                view = buffer[: segment.length]
                if os.preadv(self._fileno(), [view], segment.offset) != segment.length:
                    raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
                hasher.update(view)
        proof.finish(hasher.digest())
        return True

    def _check_all(self, proof: Proof) -> bool:
        """Checks every segment, in any order of arrival. Returns False if the pull ends first."""
        while not (proof.is_proven or proof.is_condemned):
            if not self._gather():
                return False
            for segment, holds in chain.from_iterable(side_by_side(self._batches(proof))):
                proof.settle(segment, holds=holds)
        return True

    def _batches(self, proof: Proof) -> Iterator[Work[list[tuple[Segment, bool]]]]:
        """Takes the ready segments in batches. A last batch that is not full waits, if more will come."""
        while not self._is_stopped and not proof.is_condemned:
            batch: list[Segment] = []
            before, after = bytearray(), bytearray()
            while group := proof.take(BATCH_SEGMENTS - len(batch)):
                states = proof.states_of(group)
                if group[0].k == len(self._manifest.states):
                    states += self._manifest.oid.raw  # the state after the last segment
                batch += reversed(group)
                before += states[:-32]
                after += states[32:]
            yield len(batch) * SEGMENT_BYTES, partial(self._check_batch, batch, before, after)
            if proof.ready_count < (1 if proof.is_all_on_disk else BATCH_SEGMENTS):
                return

    def _check_batch(
        self, batch: list[Segment], before: bytearray, after: bytearray, _: Progress
    ) -> list[tuple[Segment, bool]]:
        """Checks segments in one call, and returns whether each holds. They need not be adjacent."""
        offsets = np.array([segment.offset for segment in batch], np.uint64)
        bad = megalfs_ext.verify_file_links(self._fileno(), self._manifest.size, offsets, before, after)
        return [(segment, index not in bad) for index, segment in enumerate(batch)]
