"""Verifies files against a manifest. It uses pread into one reused buffer, never mmap.

One C call checks a window of whole chunks with the GIL released, and returns the chunks that do not match. A window is
a few MiB, so memory does not depend on the file's size.

`holds_blob` hashes a user's file again to check that it still holds its blob.
"""

import errno
import hashlib
import os
from contextlib import closing
from functools import partial
from mmap import PAGESIZE
from typing import TYPE_CHECKING

import numpy as np

import megalfs_ext
from megalfs.buffers import read_buffer
from megalfs.cpus import side_by_side
from megalfs.engine.chunk.growing import Growing
from megalfs.engine.disk.files import pread_into
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular, settle
from megalfs.engine.protocol.bitfield import Run
from megalfs.errors import CancelledByUserError, shortage

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.index import Blob

WINDOW_BYTES = 2 << 20  # reads of 256 KiB to 8 MiB are equally fast
SHARE_CHUNKS = 512  # that one thread checks of a file: 150 MiB
SAMPLES = 16  # chunks looked at when only the device number changed


def windows(manifest: Manifest, run: Run) -> Iterator[Run]:
    """Cuts a run into runs of at most `WINDOW_BYTES`, or of one chunk where that is larger."""
    offsets, first = manifest.offsets, run.first
    while first < run.end:
        limit = int(offsets[first]) + WINDOW_BYTES
        last = int(np.searchsorted(offsets[first : run.end + 1], np.uint64(limit), "right")) - 1
        count = max(1, last)
        yield Run(first, count)
        first += count


class ChunkReader:
    """Reads chunks of one file through one buffer and checks them against the manifest."""

    def __init__(self, fd: int, manifest: Manifest) -> None:
        self.has_failed = False  # whether a read has failed
        self._fd, self._manifest = fd, manifest
        largest = int(manifest.lengths.max(initial=1))
        self._buffer = read_buffer(min(max(WINDOW_BYTES, largest), max(manifest.size, 1)))

    def read(self, run: Run, *, offset: int | None = None) -> tuple[memoryview, list[int]]:
        """The bytes of one window, and the indices (from `run.first`) of chunks that do not match.

        The view is overwritten by the next call. Unreadable chunks, and those beyond the end, do not match.

        Args:
            offset: the run's position in the file, if it differs from the manifest's.
        """
        start, length = self._manifest.run_extent(*run)
        view = self._buffer[:length]
        try:
            filled = pread_into(self._fd, view, start if offset is None else offset)
        except OSError as error:
            if error.errno == errno.EBADF or shortage(error):
                raise
            filled, self.has_failed = 0, True
        if filled < length:
            view[filled:] = bytes(length - filled)
        chosen = slice(run.first, run.end)
        lengths, ids = self._manifest.lengths[chosen], self._manifest.blake3[chosen]
        bad = megalfs_ext.verify_chunks(view, lengths.data, ids.data)
        if filled < length:  # the padding could match a chunk of zeros that the file lacks
            ends = self._manifest.offsets[run.first + 1 : run.end + 1] - np.uint64(start)
            bad = sorted({*bad, *np.flatnonzero(ends > filled).tolist()})
        return view, bad

    def check(self, run: Run, *, should_stop: Callable[[], bool] | None = None) -> Iterator[tuple[Run, bool]]:
        """Checks a run of any length; yields sub-runs in order, each all good or all bad.

        Raises:
            CancelledByUserError: `should_stop` answered True.
        """
        for window in windows(self._manifest, run):
            if should_stop is not None and should_stop():
                raise CancelledByUserError("stopped while checking", exit_code=143)
            view, bad = self.read(window)
            if bad and isinstance(self._manifest, Growing):
                intact = self._manifest.intact(window.first, view)
                bad = [index for index in bad if window.first + index not in intact]
            yield from split(window, bad)


def split(window: Run, bad: list[int]) -> Iterator[tuple[Run, bool]]:
    """The sub-runs of a window between its bad chunks, and the bad chunks themselves."""
    start = 0
    for index in bad:
        if index > start:
            yield Run(window.first + start, index - start), True
        yield Run(window.first + index, 1), False
        start = index + 1
    if start < window.count:
        yield Run(window.first + start, window.count - start), True


def sample_runs(manifest: Manifest) -> list[Run]:
    """A few chunks spread evenly over the blob, first and last included."""
    chosen = np.unique(np.linspace(0, manifest.chunk_count - 1, SAMPLES).astype(np.int64))
    return [Run(index, 1) for index in chosen.tolist()] if manifest.chunk_count else []


def sha256_of_fd(fd: int, *, progress: Callable[[int], None] | None = None) -> tuple[bytes, int]:
    """SHA-256 and size of everything in a file, serially: for blobs without a manifest."""
    hasher = hashlib.sha256()
    size = hash_fd(fd, hasher.update, progress)
    return hasher.digest(), size


def hash_fd(fd: int, update: Callable[[memoryview], None], progress: Callable[[int], None] | None) -> int:
    """Passes a whole file to the `update` of a hash. Returns its size."""
    offset = 0
    buffer = read_buffer(min(WINDOW_BYTES, max(os.fstat(fd).st_size, PAGESIZE)))
    while filled := pread_into(fd, buffer, offset):
        update(buffer[:filled])
        offset += filled
        if progress is not None:
            progress(filled)
    return offset


def stamp_holding(
    path: Path, oid: Oid, *, size: int | None = None, progress: Callable[[int], None] | None = None
) -> Stamp | None:
    """The stamp of a file that holds a blob. None for other content, or for a symlink or special file.

    Args:
        size: the blob's size, if known. A file of another size is not read.
        progress: called with bytes hashed; it may raise to stop the hashing.
    """
    try:
        fd = open_regular(path)
    except OSError, ChangedError:
        return None
    try:
        before = Stamp.of_fd(fd)
        if size not in {None, before.size}:
            return None
        digest, _ = sha256_of_fd(fd, progress=progress)
        return before if digest == oid.raw and before.again(fd) == before else None
    finally:
        os.close(fd)


def has_bytes(path: Path, oid: Oid, *, progress: Callable[[int], None] | None = None) -> bool:
    """As `stamp_holding`, for a file that nobody edits. It may gain or lose hard links while it is read."""
    try:
        with os.fdopen(open_regular(path), "rb") as file:
            return sha256_of_fd(file.fileno(), progress=progress)[0] == oid.raw
    except ChangedError:
        return False
    except OSError as error:
        if (lack := shortage(error)) is not None:
            raise lack from error
        return False


def holds_blob(
    path: Path, blob: Blob, manifest: Manifest | None, progress: Callable[[int], None] | None = None
) -> tuple[Stamp, bool] | None:
    """Hashes a file. Returns its stamp at that time, and whether it holds the whole blob.

    Args:
        manifest: used to check each chunk. With None, the whole file's SHA-256 is checked.

    Returns:
        None if the result is unknown: the file cannot be opened, or was written to meanwhile. After a read error,
        the stamp is that of `Stamp.unread`.
    """
    try:
        fd = open_regular(path)
    except OSError, ChangedError:
        return None
    try:
        settle(os.fstat(fd))
        before = Stamp.of_fd(fd)
        is_right = before.size == blob.size and _reads_right(fd, blob, manifest, progress)
        if is_right is None:
            return before.unread(), False
        return (before, is_right) if before.is_untouched(before.again(fd)) else None
    finally:
        os.close(fd)


def _reads_right(
    fd: int, blob: Blob, manifest: Manifest | None, progress: Callable[[int], None] | None
) -> bool | None:
    """None after a read error."""
    try:
        if manifest is not None:
            return _fits(fd, manifest, progress)
        return sha256_of_fd(fd, progress=progress)[0] == blob.oid.raw
    except OSError:
        return None


def _fits(fd: int, manifest: Manifest, progress: Callable[[int], None] | None) -> bool | None:
    count = manifest.chunk_count
    shares = [Run(first, min(SHARE_CHUNKS, count - first)) for first in range(0, count, SHARE_CHUNKS)]
    works = ((manifest.run_extent(*run)[1], partial(_share_fits, fd, manifest, run)) for run in shares)
    with closing(side_by_side(works, progress)) as results:
        return next((fits for fits in results if not fits), True)


def _share_fits(fd: int, manifest: Manifest, share: Run, progress: Callable[[int], None]) -> bool | None:
    reader = ChunkReader(fd, manifest)
    for run, is_good in reader.check(share):
        if not is_good:
            return None if reader.has_failed else False
        progress(manifest.run_extent(*run)[1])
    return True
