"""Finds the tensors that versions of a model share, so that only their differences need to be sent.

Further training changes every tensor a little, so every chunk changes. But tensors keep their names, types and shapes,
and mostly their order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid

SIZE_MIN = 64 << 10  # a smaller range is not worth its own block on the wire


class Alike(Struct, frozen=True):
    """A range of `size` bytes at `offset` that holds the same tensors as `base` at `base_offset`."""

    offset: int
    size: int
    base: Oid
    base_offset: int

    @property
    def end(self) -> int:
        """The offset after the range."""
        return self.offset + self.size


def alike(manifest: Manifest, bases: Sequence[Manifest]) -> list[Alike]:
    """Returns the ranges that match a base, in file order. Each tensor uses the first base that has it."""
    places: dict[tuple[str, str, tuple[int, ...]], tuple[Oid, int]] = {}
    for base in reversed(bases):
        places |= {
            (each.name, each.dtype, each.shape): (base.oid, each.offset) for each in base.tensors or ()
        }
    found = [
        Alike(each.offset, each.length, *place)
        for each in manifest.tensors or ()
        if (place := places.get((each.name, each.dtype, each.shape))) is not None
    ]
    return [each for each in _joined(found) if each.size >= SIZE_MIN]


def _joined(parts: list[Alike]) -> Iterator[Alike]:
    """Merges neighbouring ranges, also across a few differing bytes, since any bytes can serve as a base."""
    now: Alike | None = None
    for each in parts:
        if now is None:
            now = each
            continue
        is_next = (each.base, each.base_offset - each.offset) == (now.base, now.base_offset - now.offset)
        if is_next and each.offset < now.end + SIZE_MIN:
            now = Alike(now.offset, each.end - now.offset, now.base, now.base_offset)
        else:
            yield now
            now = each
    if now is not None:
        yield now
