"""Reading a file window by window, with the chunks that each window decides and their BLAKE3.

A window is read into a slot behind head-room that holds what the window before left undecided, so bytes are
moved only there (at most one chunk per window) and every call sees one contiguous buffer.
"""

from __future__ import annotations

import os
from array import array
from itertools import pairwise
from typing import TYPE_CHECKING

from msgspec import Struct

import megalfs_ext
from megalfs.core.chunker import RegionChunker, plan_layout
from megalfs.formats.layout import Layout, NeedMore, Plain, regions
from megalfs.formats.profile import DEFAULT_PROFILE, Profile
from megalfs.store.files import pread_into
from megalfs.store.stamp import ChangedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# with its head-room and the slots of the ring it stays in a 32 MiB L3; 4 MiB was 15 % slower
SLOT_BYTES = 2 << 20
PREFIX_BYTES = 256 << 10  # the header of a 1 GB safetensors file has some 50 KB


class Window(Struct, frozen=True):
    """Whole chunks of a file. `view` is valid until its slot is used again."""

    view: memoryview
    ends: array[int]  # bytes from the start of the view
    blake3: bytes
    base: int  # where the view starts in the file
    slot: memoryview

    def lengths(self) -> list[int]:
        """The chunks' lengths in bytes."""
        return [end - start for start, end in pairwise((0, *self.ends))]


def slot_bytes(profile: Profile = DEFAULT_PROFILE, window: int = SLOT_BYTES) -> int:
    """The size of a slot that windows of so many bytes are read into."""
    return max(window, profile.max) + profile.max


def read_file_layout(
    fd: int, size: int, profile: Profile, arrived: Callable[[int], None] = lambda _: None
) -> Layout | Plain:
    """The layout that the header of a file tells; the header is at most 16 MiB.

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
) -> Iterator[Window]:
    """Reads `size` bytes once, in order; windows grow to the slots' size, so that whoever gets them starts soon.

    Args:
        take_slot: a buffer of `slot_bytes`, or of `size` where that is at most `SLOT_BYTES`, that nobody reads any
            more; may wait.
        arrived: of a file that is still being written: returns when so many bytes are there.

    Raises:
        ChangedError: the file is shorter than `size`.
    """
    chunker = RegionChunker(regions(layout, size, profile.avg), profile)
    offset, step = 0, slot_bytes(profile) - profile.max
    head = 0 if size <= SLOT_BYTES else profile.max  # one window leaves nothing undecided
    rest = memoryview(b"")
    while offset < size:
        slot = take_slot()
        start = head - len(rest)
        slot[start:head] = rest
        wanted = min(len(slot) - head, size - offset, step)
        arrived(offset + wanted)
        filled = pread_into(fd, slot[head : head + wanted], offset)
        step *= 2
        base, offset = offset - len(rest), offset + filled
        if not filled or (not head and filled < size):
            raise ChangedError(f"the file shrank to {offset} bytes while it was read")
        window = slot[start : head + filled]
        ends = array("Q", [end - base for end in chunker.push(window, base, is_final=offset == size)])
        decided = chunker.position - base
        rest = window[decided:]
        chunks = window[:decided]
        yield Window(chunks, ends, megalfs_ext.blake3_many(chunks, ends), base, slot)
