"""Reads a file in windows, and cuts each window into chunks.

A window is read into a slot, after some headroom. The headroom takes the uncut rest of the previous window, so every
call sees one contiguous buffer. The rest waits in its own buffer, since another file may take the slot meanwhile.
"""

import os
from array import array
from collections.abc import Callable, Iterator
from itertools import pairwise

from msgspec import Struct

import megalfs_ext
from megalfs.buffers import read_buffer
from megalfs.engine.chunk.chunker import RegionChunker, plan_layout
from megalfs.engine.disk.files import pread_into
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.formats.layout import Layout, NeedMore, Plain, regions
from megalfs.engine.formats.profile import Profile

# The uncut rest of each window is copied, which takes 3 % of the time at 2 MiB. Larger windows gain nothing.
SLOT_BYTES = 4 << 20
PREFIX_BYTES = 256 << 10  # the header of a 1 GB safetensors file has some 50 KB


class Window(Struct, frozen=True):
    """Whole chunks of a file. `view` is valid until its slot is used again."""

    view: memoryview
    ends: array[int]  # bytes from the start of the view
    base: int  # where the view starts in the file
    slot: memoryview
    sha256: bytes = b""  # the chunks' digests, if a hasher has cut them

    def lengths(self) -> list[int]:
        """The chunks' lengths in bytes."""
        return [end - start for start, end in pairwise((0, *self.ends))]

    def blake3(self) -> bytes:
        """Computes the chunk ids."""
        return megalfs_ext.blake3_many(self.view, self.ends)


def slot_bytes(size: int, profile: Profile, window_bytes: int = SLOT_BYTES) -> int:
    """The size of a slot for a file of `size` bytes. A single window leaves no uncut rest, so it needs no headroom."""
    return size if size <= SLOT_BYTES else max(window_bytes, profile.max) + profile.max


def read_file_layout(
    fd: int, size: int, profile: Profile, arrived: Callable[[int], None] = lambda _: None
) -> Layout | Plain:
    """Reads a file's layout from its header, which has at most 16 MiB.

    Args:
        arrived: as for `cut_windows`.

    Raises:
        ChangedError: the file shrank meanwhile.
    """
    arrived(min(PREFIX_BYTES, size))
    prefix = os.pread(fd, min(PREFIX_BYTES, size), 0)
    while True:
        reading = plan_layout(prefix, size, profile)
        if not isinstance(reading, NeedMore):
            return reading
        buffer = bytearray(reading.prefix_bytes)
        arrived(len(buffer))
        if pread_into(fd, buffer, 0) < len(buffer):
            raise ChangedError("the file shrank while it was read")
        prefix = bytes(buffer)


def cut_windows(
    fd: int,
    size: int,
    layout: Layout | Plain,
    profile: Profile,
    take_slot: Callable[[], memoryview],
    arrived: Callable[[int], None] = lambda _: None,
    hasher: Callable[[], megalfs_ext.ChainHasher | None] = lambda: None,
    window_bytes: int = SLOT_BYTES,
) -> Iterator[Window]:
    """Reads `size` bytes once, in order. Windows grow up to `window_bytes`, so the consumer starts early.

    Args:
        take_slot: returns a free buffer of at least `slot_bytes`, and may block.
        arrived: for a file that is still being written; blocks until it has the given number of bytes.
        hasher: called for each window. It may return a hasher, which then hashes the window while cutting it.

    Raises:
        ChangedError: the file is shorter than `size`.
    """
    chunker = RegionChunker(regions(layout, size, profile.avg), profile)
    offset, step = 0, max(SLOT_BYTES, profile.max)
    head = 0 if size <= SLOT_BYTES else profile.max
    room = slot_bytes(size, profile, window_bytes) - head
    carry, rest = read_buffer(head), memoryview(b"")
    while offset < size:
        wanted = min(room, size - offset, step)
        arrived(offset + wanted)
        slot = take_slot()
        start = head - len(rest)
        slot[start:head] = rest
        filled = pread_into(fd, slot[head : head + wanted], offset)
        step *= 2
        base, offset = offset - len(rest), offset + filled
        if not filled or (not head and filled < size):
            raise ChangedError(f"the file shrank to {offset} bytes while it was read")
        window = slot[start : head + filled]
        cuts = chunker.push(window, base, is_final=offset == size, hasher=hasher())
        ends = array("Q", [end - base for end in cuts])
        decided = chunker.position - base
        rest = carry[: len(window) - decided]
        rest[:] = window[decided:]
        yield Window(window[:decided], ends, base, slot, b"".join(chunker.sha256))
