"""Decides which rank writes each tensor, and which ranks send it their parts.

The dealing depends only on names, sizes and the number of ranks. So each tensor has the same file and offset in every
step, and is on the same machine as its base. In a **round**, every rank gathers one of its tensors.
"""

import heapq
import math
from collections.abc import Mapping, Sequence

from msgspec import Struct, field

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import StepFile, index_files, shards_of
from megalfs.errors import UsageError

Box = tuple[tuple[range, ...], ...]
"""A part of a tensor: its indices in each dimension. FSDP over tensor parallelism can give several runs."""


class TensorPart(Struct, frozen=True):
    """What one rank has of a tensor.

    Attributes:
        shape: of the whole, as torch counts it.
        box: None if the rank is outside the tensor's mesh.
        is_plain: it is no DTensor, so other ranks may have other values.
    """

    tensor: Tensor
    shape: tuple[int, ...]
    box: Box | None
    is_plain: bool


class Gather(Struct, frozen=True):
    """A tensor that a rank writes, and the rank that has each of its parts."""

    held: TensorPart
    parts: list[tuple[int, Box]]


class Assignment(Struct):
    """The work of one rank.

    Attributes:
        gathers: one for each round, in the order of its files.
        sends: for each round, the writers and the names of their tensors.
        index, all_names: only for rank 0. The names are those of all ranks' files.
    """

    files: dict[str, list[Tensor]] = field(default_factory=dict)
    gathers: list[Gather] = field(default_factory=list)
    sends: dict[int, list[tuple[int, str]]] = field(default_factory=dict)
    index: list[StepFile] = field(default_factory=list)
    all_names: set[str] = field(default_factory=set)

    def needs(self, rank: int) -> list[str]:
        """The tensors of which this rank must read its own part."""
        written = (each.held.tensor.name for each in self.gathers if rank in dict(each.parts))
        sent = (name for some in self.sends.values() for _, name in some)
        return sorted({*written, *sent})


def shape_of(box: Box) -> tuple[int, ...]:
    """The shape of a part."""
    return tuple(sum(map(len, runs)) for runs in box)


def deal(ranks: Sequence[Mapping[str, TensorPart]], *, is_adapter: bool = False) -> list[Assignment]:
    """Gives each rank its share. Ranks may have different names, as the stages of a pipeline do.

    Raises:
        UsageError: the ranks disagree about a tensor, or lack a part of it.
    """
    holders: dict[str, dict[int, TensorPart]] = {}
    for rank, tensors in enumerate(ranks):
        for name, held in tensors.items():
            holders.setdefault(name, {})[rank] = held
    first = {name: next(iter(each.values())) for name, each in holders.items()}
    loads = [(0, rank) for rank in range(len(ranks))]
    dealt: list[list[Tensor]] = [[] for _ in ranks]
    for tensor in sorted(
        (each.tensor for each in first.values()), key=lambda each: (-each.length, each.name)
    ):
        load, writer = loads[0]
        heapq.heapreplace(loads, (load + tensor.length, writer))
        dealt[writer].append(tensor)
    shares = [Assignment(files) for files in shards_of(dealt, is_adapter=is_adapter)]
    files = {name: each for share in shares for name, each in share.files.items()}
    shares[0].index = index_files(files)
    shares[0].all_names = {*files, *(each.name for each in shares[0].index)}
    for writer, share in enumerate(shares):
        for number, tensor in enumerate(
            each for file in share.files.values() for each in file if each.length
        ):
            share.gathers.append(Gather(first[tensor.name], parts := _parts(holders[tensor.name], writer)))
            for sender in {rank for rank, _ in parts} - {writer}:
                shares[sender].sends.setdefault(number, []).append((writer, tensor.name))
    return shares


def _parts(holders: Mapping[int, TensorPart], writer: int) -> list[tuple[int, Box]]:
    """Chooses one sender for each part: the writer itself, or else a replica that differs from writer to writer."""
    (lowest, first), *_ = holders.items()
    name, replicas = first.tensor.name, dict[Box, list[int]]()
    for rank, held in holders.items():
        if (held.tensor, held.is_plain) != (first.tensor, first.is_plain):
            raise UsageError(f"{name!r} has different shapes or types on the ranks {lowest} and {rank}")
        if held.box is not None and all(held.box) and (rank == lowest or not held.is_plain):
            replicas.setdefault(held.box, []).append(rank)
    if sum(math.prod(shape_of(box)) for box in replicas) != math.prod(first.shape):
        raise UsageError(f"the ranks' parts of {name!r} do not add up", hint="pass its part on every rank")
    return [(writer if writer in each else each[writer % len(each)], box) for box, each in replicas.items()]
