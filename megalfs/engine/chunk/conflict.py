"""Decides between two different manifests of one oid. At least one is false, or their profiles differ.

The caller fetches the last differing segment by byte range and checks which manifest it matches. Both may be true if
only the chunk boundaries differ. Chunks that both manifests list are kept, whichever manifest is dropped.
"""

import numpy as np
from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest, segment_count
from megalfs.engine.chunk.proof import Segment, segment_of
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES


class Conflict(Struct, frozen=True):
    """The last segment where manifests a and b differ, and the byte range that decides between them.

    The range covers that segment and the overlapping chunks of both manifests, so that the proof's link and the chunk
    ids can be checked. If the sizes differ, so do the last segments `of_a` and `of_b`. The range then extends past the
    end of the smaller blob.
    """

    of_a: Segment
    of_b: Segment
    fetch_offset: int
    fetch_length: int


def first_conflict(a: Manifest, b: Manifest) -> Conflict | None:
    """Returns the conflict between two manifests of one oid; None if they agree on every byte."""
    assert a.oid == b.oid
    if a.size != b.size:
        return _conflict(a, b, segment_count(a.size) - 1, segment_count(b.size) - 1)
    k = max(_last_other_state(a, b), _last_other_chunk(a, b))
    return None if k < 0 else _conflict(a, b, k, k)


def _conflict(a: Manifest, b: Manifest, k_a: int, k_b: int) -> Conflict:
    of_a, of_b = segment_of(a.size, k_a), segment_of(b.size, k_b)
    extents = [_chunks_around(manifest, segment) for manifest, segment in ((a, of_a), (b, of_b))]
    start = min(offset for offset, _ in extents)
    return Conflict(of_a, of_b, start, max(end for _, end in extents) - start)


def _chunks_around(manifest: Manifest, segment: Segment) -> tuple[int, int]:
    """Start and end of the chunks that overlap a segment."""
    offset, length = manifest.run_extent(*manifest.chunks_covering(segment.offset, segment.length))
    return offset, offset + length


def _last_other_state(a: Manifest, b: Manifest) -> int:
    """Returns the segment that starts with the last differing state, or -1. Both agree on its end state.

    A manifest without states has no differing state.
    """
    if len(a.states) != len(b.states):
        return -1
    others = np.flatnonzero((a.states != b.states).any(axis=1))
    return int(others[-1]) + 1 if len(others) else -1  # states[i] is state i + 1


def _last_other_chunk(a: Manifest, b: Manifest) -> int:
    """Returns the segment of the last byte whose chunk is not in the other manifest, or -1."""
    last_byte = max(_last_byte_without_equal(a, b), _last_byte_without_equal(b, a))
    return last_byte // SEGMENT_BYTES if last_byte >= 0 else -1


def _last_byte_without_equal(a: Manifest, b: Manifest) -> int:
    if not a.chunk_count:
        return -1
    slots = np.minimum(np.searchsorted(b.offsets[:-1], a.offsets[:-1]), b.chunk_count - 1)
    has_equal = (b.offsets[slots] == a.offsets[:-1]) & (b.lengths[slots] == a.lengths)
    has_equal &= (a.blake3 == b.blake3[slots]).all(axis=1) & (a.sha256 == b.sha256[slots]).all(axis=1)
    lonely = np.flatnonzero(~has_equal)
    return int(a.offsets[lonely[-1] + 1]) - 1 if len(lonely) else -1
