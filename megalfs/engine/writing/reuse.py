"""Reuses chunks that are already on this disk: in any blob of the store, or in an older file at the target.

A plan stores the location of every chunk in two numpy columns, so no code loops over single chunks. Chunks are copied
in runs that are consecutive in both files, so an unchanged region takes a few large preads. The plan is only a hint:
every byte is hashed between the read and the write.
"""

import os
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from megalfs.buffers import read_buffer
from megalfs.engine.disk.stamp import ChangedError, open_regular
from megalfs.engine.formats.digests import Digests, SortedDigests, digests_from_bytes
from megalfs.engine.formats.profile import DEFAULT_PROFILE, Profile
from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.publish.cutting import cut_windows, read_file_layout, slot_bytes
from megalfs.engine.store.verify import ChunkReader, split, windows
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from numpy.typing import NDArray

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import ManifestId
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.partial import Partial


class FileChunks(Struct, frozen=True):
    """The chunks of one file on this disk."""

    path: Path
    offsets: NDArray[np.uint64]  # where each chunk starts, in bytes
    lengths: NDArray[np.uint32]
    blake3: NDArray[np.uint8]  # (n, 32)


class ReuseRun(Struct, frozen=True):
    """A run of chunks that is also contiguous in one source file, starting at `offset`."""

    run: Run
    source: int
    offset: int


class ReusePlan(Struct, frozen=True):
    """The source file of each chunk (-1 for none), and the byte offset in that file."""

    manifest: Manifest
    sources: tuple[Path, ...]
    source: NDArray[np.int32]
    offset: NDArray[np.uint64]

    @property
    def chunks(self) -> Bitfield:
        """The chunks that a local file is expected to have."""
        found = Bitfield(len(self.source))
        found.bits[:] = self.source >= 0
        found.count = int(np.count_nonzero(found.bits))
        return found

    def split(self, is_chosen: Callable[[Path], bool]) -> tuple[ReusePlan, ReusePlan]:
        """The plan for the chosen source files, and that for the others."""
        chosen = np.isin(self.source, [number for number, path in enumerate(self.sources) if is_chosen(path)])
        first, second = (np.where(mask, self.source, np.int32(-1)) for mask in (chosen, ~chosen))
        return replace(self, source=first), replace(self, source=second)

    def runs(self) -> Iterator[ReuseRun]:
        """The chunks to copy, in the order of the blob, joined where both files are consecutive."""
        ends = self.offset + self.manifest.lengths
        is_apart = (self.source[1:] >= 0) & (self.offset[1:] != ends[:-1])
        is_break = (self.source[1:] != self.source[:-1]) | is_apart
        edges = [0, *(np.flatnonzero(is_break) + 1).tolist(), len(self.source)]
        for first, end in pairwise(edges):
            if end > first and self.source[first] >= 0:
                yield ReuseRun(Run(first, end - first), int(self.source[first]), int(self.offset[first]))


def plan(
    manifest: Manifest,
    store: Store,
    extra_paths: Iterable[Path] = (),
    *,
    wanted: Bitfield | None = None,
    should_stop: Callable[[], bool] | None = None,
) -> ReusePlan:
    """Finds the chunks of a blob on this disk.

    Args:
        extra_paths: files that may hold an older version; one that the store does not know is chunked first.
        wanted: the chunks to look for; all when None.
    """
    found = _PlanColumns(manifest, wanted)
    store.manifests.known_chunks.catch_up()  # before cutting the target, which is not a known blob
    for path in extra_paths:
        if store.at(path) is None and not found.is_done:
            with suppress(OSError, MegalfsError):
                found.add(chunk_file(path, Profile.parse(manifest.profile), should_stop=should_stop))
    while not (found.is_done or (should_stop is not None and should_stop())):
        if (best := store.manifests.known_chunks.best_for(found.open_ids)) is None:
            break
        count = len(found.open_ids)
        with suppress(NotFoundError, ChangedError):
            found.add(_chunks_of(store, best))
        if len(found.open_ids) == count:  # the file is gone
            store.manifests.known_chunks.forget(best)
    return ReusePlan(manifest, tuple(found.paths), found.source, found.offset)


class _PlanColumns:
    """The columns of a plan while it is made."""

    def __init__(self, manifest: Manifest, wanted: Bitfield | None) -> None:
        self._manifest = manifest
        self.paths: list[Path] = []
        self.source = np.full(manifest.chunk_count, -1, np.int32)
        self.offset = np.zeros(manifest.chunk_count, np.uint64)
        self._open = np.arange(manifest.chunk_count) if wanted is None else np.flatnonzero(wanted.bits)

    @property
    def is_done(self) -> bool:
        return len(self._open) == 0

    @property
    def open_ids(self) -> Digests:
        """The ids of the chunks that have no source yet."""
        return self._manifest.blake3[self._open]

    def add(self, chunks: FileChunks) -> None:
        """Assigns this file to each chunk that it contains and that has no source yet."""
        places = SortedDigests.of(chunks.blake3).find(self.open_ids)
        hit = places >= 0
        hit[hit] = chunks.lengths[places[hit]] == self._manifest.lengths[self._open[hit]]
        if not hit.any():
            return
        found = self._open[hit]
        self.source[found] = len(self.paths)
        self.offset[found] = chunks.offsets[places[hit]]
        self.paths.append(chunks.path)
        self._open = self._open[~hit]


def _chunks_of(store: Store, manifest_id: ManifestId) -> FileChunks:
    """The chunks of a held blob, as one of its manifests cuts it."""
    known = store.index.manifests.get(manifest_id)
    if known is None:
        raise NotFoundError(f"no manifest {manifest_id} here")
    manifest = store.manifests.load(manifest_id, known.oid)
    with store.open(known.oid, may_wait=False) as opened:
        return FileChunks(opened.path, manifest.offsets[:-1], manifest.lengths, manifest.blake3)


def chunk_file(
    path: Path, profile: Profile = DEFAULT_PROFILE, *, should_stop: Callable[[], bool] | None = None
) -> FileChunks:
    """Cuts a file that the store does not know: CDC and BLAKE3 only, about 2 to 3 GB/s on one core.

    Raises:
        OSError, ChangedError: the file is unreadable, or is not a regular file.
    """
    fd = open_regular(path)
    ends: list[NDArray[np.uint64]] = [np.zeros(1, np.uint64)]
    digests = bytearray()
    try:
        size = os.fstat(fd).st_size
        slot = read_buffer(slot_bytes(size, profile))
        for window in cut_windows(fd, size, read_file_layout(fd, size, profile), profile, lambda: slot):
            ends.append(np.array(window.ends, np.uint64) + np.uint64(window.base))
            digests += window.blake3()
            if should_stop is not None and should_stop():
                break
    finally:
        os.close(fd)
    edges = np.concatenate(ends)
    return FileChunks(path, edges[:-1], np.diff(edges).astype(np.uint32), digests_from_bytes(bytes(digests)))


def copy(
    reuse: ReusePlan,
    partial: Partial,
    on_verified: Callable[[int, int], None],
    on_failed: Callable[[int, int], None],
    should_stop: Callable[[], bool],
) -> int:
    """Copies what the plan found into the partial, hashing all of it; runs in a thread of its own.

    Args:
        on_verified: called with (first, count) after chunks were written. It marks them in the partial.
        on_failed: called with (first, count) of chunks that were not there after all.

    Returns:
        Bytes copied.

    Raises:
        SpaceError: the disk is full.
    """
    descriptors: dict[int, int | None] = {}
    copied = 0
    try:
        for part in reuse.runs():
            if should_stop():
                break
            if part.source not in descriptors:
                descriptors[part.source] = _open_or_none(reuse.sources[part.source])
            fd = descriptors[part.source]
            if fd is None:
                on_failed(*part.run)
            else:
                copied += _copy_run(reuse, part, fd, partial, on_verified, on_failed, should_stop)
    finally:
        for fd in descriptors.values():
            if fd is not None:
                os.close(fd)
    return copied


def _open_or_none(path: Path) -> int | None:
    try:
        return open_regular(path)
    except OSError, ChangedError:
        return None


def _copy_run(
    reuse: ReusePlan,
    part: ReuseRun,
    fd: int,
    partial: Partial,
    on_verified: Callable[[int, int], None],
    on_failed: Callable[[int, int], None],
    should_stop: Callable[[], bool],
) -> int:
    manifest, copied = reuse.manifest, 0
    reader = ChunkReader(fd, manifest)
    base = int(manifest.offsets[part.run.first])
    for window in windows(manifest, part.run):
        if should_stop():
            break
        start, _ = manifest.run_extent(*window)
        view, bad = reader.read(window, offset=part.offset + start - base)
        for run, is_good in split(window, bad):
            if not is_good:
                on_failed(*run)
                continue
            offset, length = manifest.run_extent(*run)
            partial.write(offset, view[offset - start : offset - start + length])
            on_verified(*run)
            copied += length
    return copied
