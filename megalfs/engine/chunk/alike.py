"""Finds, for each tensor of a blob, the same tensor in another version, so that only the difference is sent.

Further training changes every tensor a little, so every chunk changes. But tensors keep their lengths, the ends of
their names, and mostly their order. These give a few guesses, and a sample of the bytes decides between them. If no
guess resembles the sample, the other tensors of that length are tried.
"""

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, takewhile
from typing import NamedTuple

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.layout import Tensor

SAMPLE_BYTES, SAMPLE_BYTES_MIN = 4096, 512
SAMPLED_BYTES_MIN = 16 << 10  # a shorter tensor takes its first guess
GUESSES_MAX = 24
SEARCHED_MAX = 256  # samples for one tensor, some 10 microseconds each
FAILED_SEARCHES_MAX = 4  # in a row; the blob then has no version among these bases
# The share of differing bytes is about 0.6 after a fine-tune, and 0.9 between unrelated bf16 tensors.
UNRELATED_SHARE = 0.82
BETTER_SHARE = 0.9  # a later guess must be clearly better, since the first is the likeliest
STRETCH_BYTES_MIN, STRETCHES_MAX = 4 << 20, 4096  # the parts of a file whose tensors are unknown
# torch.compile, FSDP, activation checkpoints and PEFT insert these into names.
_WRAPPERS = frozenset({"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "base_layer"})
_NUMBER = re.compile(r"[0-9]+\Z")


class TensorBlob(NamedTuple):
    """A blob and its known tensors, in file order."""

    oid: Oid
    size: int
    tensors: Sequence[Tensor]


class Shift(NamedTuple):
    """The bytes at an offset of the blob resemble those `by` bytes later in the base."""

    base: Oid
    by: int


Differing = Callable[[int, int, Shift], float]
"""The share of `size` bytes at `offset` that differ from the base; 1 or more if they cannot be read."""


def _parts(name: str) -> list[str]:
    return [part for part in name.split(".") if part not in _WRAPPERS]


def key_of(tensor: Tensor) -> int:
    """A hash of a tensor's type, its shape, and its name from the layer's number on. Valid only in this process."""
    parts = _parts(tensor.name)
    first = next((i for i, part in enumerate(parts) if _NUMBER.match(part)), len(parts) - 1)
    return hash((tensor.dtype, tensor.shape, *parts[first:]))


def _common_end(one: str, other: str) -> int:
    pairs = zip(reversed(_parts(one)), reversed(_parts(other)), strict=False)
    return len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))


class Alike:
    """The places of one blob's tensors in its bases. Each is chosen when it is first needed. Not thread-safe."""

    def __init__(self, blob: TensorBlob, bases: Sequence[TensorBlob]) -> None:
        """
        Args:
            bases: the likeliest first.
        """
        self._blob = blob
        self._sizes = {base.oid: base.size for base in bases}
        stretch = max(STRETCH_BYTES_MIN, blob.size // STRETCHES_MAX)
        self._tensors = [each for each in blob.tensors if each.length] or [
            Tensor("", "", (), at, min(stretch, blob.size - at)) for at in range(0, blob.size, stretch)
        ]
        # A tensor takes the bytes before it along, such as the header of a zip member.
        self._ends = [*(each.offset + each.length for each in self._tensors[:-1]), blob.size]
        self._ordinals = _ordinals(self._tensors)
        self._by_key: dict[int, list[tuple[Oid, Tensor]]] = defaultdict(list)
        self._by_length: dict[int, dict[Oid, list[int]]] = defaultdict(lambda: defaultdict(list))
        for base in bases:
            for each in base.tensors:
                self._by_length[each.length][base.oid].append(each.offset)
                if each.name:
                    self._by_key[key_of(each)].append((base.oid, each))
        self._chosen: dict[int, Shift | None] = {}
        self._last: Shift | None = None
        self._failed_searches = 0

    def find(self, offset: int, size: int, differing: Differing) -> tuple[int, tuple[Oid, int] | None]:
        """Finds the base for the bytes at `offset`. Only these `size` bytes of the blob are sampled.

        Returns:
            The number of bytes, up to `size`, to which the answer applies; and the base with the offset in it, or None.
        """
        index, end = bisect_right(self._ends, offset), offset + size
        if index == len(self._ends):
            return size, None
        shift = self._choose(index, offset, end, differing)
        while (
            self._ends[index] < min(end, self._blob.size)
            and self._choose(index + 1, offset, end, differing) == shift
        ):
            index += 1
        size = min(size, self._ends[index] - offset)
        if shift is None or (start := offset + shift.by) >= self._sizes[shift.base]:
            return size, None
        if start < 0:
            return min(size, -start), None
        return min(size, self._sizes[shift.base] - start), (shift.base, start)

    def _choose(self, index: int, start: int, end: int, differing: Differing) -> Shift | None:
        if index in self._chosen:
            return self._chosen[index]
        tensor, guesses = self._tensors[index], self._guesses(index)
        best = guesses[0] if guesses else None
        start, end = max(start, tensor.offset), min(end, tensor.offset + tensor.length)
        size = min(SAMPLE_BYTES, end - start)
        if tensor.length >= SAMPLED_BYTES_MIN:
            if size < SAMPLE_BYTES_MIN:
                return best  # a later call has more of this tensor
            best = self._nearest(
                tensor, guesses, lambda each: differing((start + end - size) // 2, size, each)
            )
        self._chosen[index] = best
        self._last = best or self._last
        return best

    def _guesses(self, index: int) -> list[Shift]:
        """The likeliest first. Among the guesses, that is the last choice, since neighbours then share a block."""
        tensor, ordinal = self._tensors[index], self._ordinals[index]
        if tensor.name:
            named = self._by_key.get(key_of(tensor), ())
            ranked = sorted(named, key=lambda each: -_common_end(each[1].name, tensor.name))
            guesses = [Shift(oid, each.offset - tensor.offset) for oid, each in ranked]
        else:
            guesses = []
            for oid, size in islice(self._sizes.items(), GUESSES_MAX):
                places = self._by_length.get(tensor.length, {}).get(oid, [])
                guesses += [Shift(oid, at - tensor.offset) for at in places[ordinal : ordinal + 1]]
                guesses += [Shift(oid, 0), Shift(oid, size - self._blob.size)]
        is_likely = self._last in guesses or not tensor.name
        return list(dict.fromkeys([self._last, *guesses] if self._last and is_likely else guesses))[
            :GUESSES_MAX
        ]

    def _nearest(
        self, tensor: Tensor, guesses: list[Shift], share_of: Callable[[Shift], float]
    ) -> Shift | None:
        best, least = _least(guesses, share_of)
        if least >= UNRELATED_SHARE and self._failed_searches < FAILED_SEARCHES_MAX:
            places = self._by_length.get(tensor.length, {})
            others = (Shift(oid, at - tensor.offset) for oid, offsets in places.items() for at in offsets)
            found, share = _least(islice(others, SEARCHED_MAX), share_of)
            if share < min(UNRELATED_SHARE, least * BETTER_SHARE):
                best, self._failed_searches = found, 0
            elif found is not None:
                self._failed_searches += 1
        return best


def _least(shifts: Iterable[Shift], share_of: Callable[[Shift], float]) -> tuple[Shift | None, float]:
    best, least = None, float("inf")
    for shift in shifts:
        if (share := share_of(shift)) < least * BETTER_SHARE - 4 / SAMPLE_BYTES:  # a few bytes are chance
            best, least = shift, share
    return best, least


def _ordinals(tensors: Iterable[Tensor]) -> list[int]:
    """For each tensor, how many earlier ones have its length."""
    seen: Counter[int] = Counter()
    ordinals = []
    for each in tensors:
        ordinals.append(seen[each.length])
        seen[each.length] += 1
    return ordinals
