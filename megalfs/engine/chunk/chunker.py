"""Cuts a blob into chunks: first into tensor regions, then each region with FastCDC v2020.

FastCDC treats each region as a separate blob, so no chunk crosses the end of a region. A window of a file is cut region
by region. A chunk is *decided* once no later byte can move its end: either its region ends inside the window, or the
window has room for a chunk of maximum size from its start. The caller keeps the undecided bytes and passes them again.
"""

from array import array
from collections.abc import Sequence
from typing import TYPE_CHECKING

import megalfs_ext
from megalfs.engine.formats.header import read_layout
from megalfs.engine.formats.layout import Layout, NeedMore, Plain, Reading, regions
from megalfs.engine.formats.profile import DEFAULT_PROFILE, Profile

if TYPE_CHECKING:
    import numpy as np
    from _typeshed import ReadableBuffer
    from numpy.typing import NDArray

    from megalfs_ext import ChainHasher


def plan_layout(prefix: bytes | memoryview, size: int, profile: Profile) -> Reading:
    """Decides from a blob's `prefix` whether to cut it by tensors or plainly, or asks for a longer prefix.

    A blob of at most `profile.min` bytes is always one chunk (`Plain("small")`).
    """
    return Plain("small") if size <= profile.min else read_layout(prefix, size)


class RegionChunker:
    """Reads a blob window by window and returns the ends of its chunks.

    `position` is the first undecided byte; the next window starts there. A window always decides a chunk if it has at
    least `profile.max` bytes or reaches the end of the blob.

    This class avoids numpy, because hashing starts before numpy is imported. A window has only tens of chunks.
    """

    __slots__ = ("_profile", "_region", "_region_ends", "position", "sha256")

    def __init__(self, region_ends: Sequence[int], profile: Profile) -> None:
        """
        Args:
            region_ends: from `regions`; the last one is the size of the blob.
        """
        self._region_ends = region_ends
        self._profile = profile
        self._region = 0  # the first region that does not end before `position`
        self.position = 0
        self.sha256: list[bytes] = []

    @property
    def size(self) -> int:
        """Bytes of the blob."""
        return self._region_ends[-1] if len(self._region_ends) else 0

    def push(
        self, window: ReadableBuffer, base_offset: int, *, is_final: bool, hasher: ChainHasher | None = None
    ) -> array[int]:
        """Ends of the chunks that `window` decides, in bytes from the start of the blob, ascending.

        Args:
            base_offset: where in the blob the window starts: always `position`.
            is_final: the window reaches the end of the blob, so every chunk in it is decided.
            hasher: hashes the chunks while they are cut. `sha256` then has their digests, until the next call.
        """
        view = memoryview(window).cast("B")
        limit, start = base_offset + view.nbytes, base_offset
        assert base_offset == self.position
        assert is_final == (limit == self.size)
        ends, self.sha256 = array("Q"), []
        while self._region < len(self._region_ends) and (end := self._region_ends[self._region]) <= limit:
            if end - start <= self._profile.min and hasher is None:
                ends.append(end)  # one chunk needs no scan; a file may have 200,000 tiny tensors
            else:
                self._scan(view[start - base_offset : end - base_offset], start, ends, hasher, is_final=True)
            self._region, start = self._region + 1, end
        if start < limit:
            self._scan(view[start - base_offset :], start, ends, hasher, is_final=False)
        self.position = ends[-1] if ends else base_offset
        return ends

    def _scan(
        self, piece: memoryview, offset: int, ends: array[int], hasher: ChainHasher | None, *, is_final: bool
    ) -> None:
        profile = self._profile
        sizes, normalization = (profile.min, profile.avg, profile.max), profile.normalization
        if hasher is None:
            raw = megalfs_ext.scan(piece, *sizes, normalization=normalization, is_final=is_final)
        else:
            raw, digests = hasher.scan(piece, *sizes, normalization=normalization, is_final=is_final)
            self.sha256.append(digests)
        for start in range(0, len(raw), 8):
            ends.append(offset + int.from_bytes(raw[start : start + 8], "little"))


def chunk_buffer(
    buffer: ReadableBuffer, profile: Profile = DEFAULT_PROFILE
) -> tuple[NDArray[np.uint64], Layout | Plain]:
    """Chunk ends of a blob that is in memory, and the layout they follow."""
    import numpy as np

    view = memoryview(buffer).cast("B")
    layout = plan_layout(view, view.nbytes, profile)
    assert not isinstance(layout, NeedMore)
    chunker = RegionChunker(regions(layout, view.nbytes, profile.avg), profile)
    return np.array(chunker.push(view, 0, is_final=True), np.uint64), layout
