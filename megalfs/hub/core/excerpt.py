"""Selects tensors of a model and lays them out as a new safetensors file.

With pipeline parallelism a node needs only some layers, and with expert parallelism only some experts. The numbers in
tensor names identify both:

    model.layers.12.mlp.experts.3.up_proj.weight        layer 12, expert 3
    transformer.h.12.attn.c_attn.weight                 layer 12
    model.embed_tokens.weight                           in no layer: every node gets it

Models use different words, but the first number always counts blocks. A model may have several stacks of blocks, such
as a vision tower beside a language model. The stack with the most bytes then counts as the layers, and the other stacks
are included whole.

The result is a new, complete file. A sparse file of the original size would open too, but every omitted tensor would
silently read as zeros.

The pull leaves out what `keep` leaves out, safetensors files in folders such as `original`, and those that the
index does not list. Of two indexes, the first counts; `--exclude 'consolidated*'` selects the layout of
transformers.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Self

from msgspec import Struct

from megalfs.engine.formats.layout import Layout, Tensor
from megalfs.engine.formats.safetensors import write_header
from megalfs.errors import UsageError

Extent = tuple[int, int]
"""Offset and length in bytes."""

_LAYER = re.compile(r"(.*?)(?:^|\.)([0-9]{1,6})\.")
_EXPERT = re.compile(r"(?:^|\.)experts\.([0-9]{1,6})\.")
_PART = re.compile(r"([0-9]{1,6})(?:-([0-9]{1,6}))?\Z")


class Numbers(Struct, frozen=True):
    """Layers or experts: `0-39`, `7`, or several of these with commas between them."""

    text: str
    chosen: frozenset[int]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises UsageError."""
        chosen: set[int] = set()
        for part in text.split(","):
            found = _PART.match(part.strip())
            last = int(found[2] or found[1]) if found else -1
            if found is None or last < int(found[1]):
                raise UsageError(f"not a range of numbers: {text[:80]!r}", hint="0-39, or 0,4,8-11")
            chosen.update(range(int(found[1]), last + 1))
        return cls(text, frozenset(chosen))

    def check(self, there: Collection[int], what: str) -> None:
        """Raises UsageError if the model lacks any of these numbers."""
        if not there:
            raise UsageError(f"this model has no {what} in separate tensors: they are stored together")
        if not self.chosen <= set(there):
            raise UsageError(f"--{what} {self.text}: this model has {what} {min(there)}-{max(there)}")


class Share(Struct, frozen=True):
    """The part of a model that one node needs. None means all layers, or all experts."""

    layers: Numbers | None = None
    experts: Numbers | None = None

    def __bool__(self) -> bool:
        """Whether the share selects layers or experts."""
        return self.layers is not None or self.experts is not None

    def chooser(self, tensors: Iterable[Tensor]) -> Callable[[str], bool]:
        """Returns a function that tells from a tensor's name whether it belongs to the share.

        Args:
            tensors: the tensors of all files of the model.

        Raises:
            UsageError: the model does not have these layers or experts.
        """
        rows: defaultdict[str, int] = defaultdict(int)
        names = []
        for tensor in tensors:
            names.append(tensor.name)
            if found := _LAYER.match(tensor.name):
                rows[found[1]] += tensor.length
        row = max(rows, key=lambda each: rows[each], default=None)

        def layer_of(name: str) -> int | None:
            found = _LAYER.match(name)
            return int(found[2]) if found and found[1] == row else None

        def expert_of(name: str) -> int | None:
            found = _EXPERT.search(name)
            return int(found[1]) if found else None

        asked = [
            (numbers, number_of, what)
            for numbers, number_of, what in (
                (self.layers, layer_of, "layers"),
                (self.experts, expert_of, "experts"),
            )
            if numbers is not None
        ]
        for numbers, number_of, what in asked:
            numbers.check({number for name in names if (number := number_of(name)) is not None}, what)
        return lambda name: all(
            (number := number_of(name)) is None or number in numbers.chosen for numbers, number_of, _ in asked
        )


class Excerpt(Struct, frozen=True):
    """A safetensors file made of a new header and ranges of a source file.

    Attributes:
        extents: the ranges of the source file, in order. Adjacent ranges are merged.
    """

    header: bytes
    extents: tuple[Extent, ...]
    tensors: tuple[Tensor, ...]

    @classmethod
    def of(cls, layout: Layout, metadata: dict[str, str], chosen: Sequence[Tensor]) -> Self:
        """Lays out a file with the chosen tensors of `layout`, in their original order.

        Args:
            metadata: the header's metadata.
        """
        assert layout.format == "safetensors"
        extents: list[Extent] = []
        for tensor in chosen:
            offset, length = extents[-1] if extents else (0, 0)
            if extents and offset + length == tensor.offset:
                extents[-1] = (offset, length + tensor.length)
            elif tensor.length:
                extents.append((tensor.offset, tensor.length))
        return cls(write_header(chosen, metadata), tuple(extents), tuple(chosen))

    @property
    def size(self) -> int:
        """The size of the new file, in bytes."""
        return len(self.header) + sum(length for _, length in self.extents)
