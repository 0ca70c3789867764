"""Brings the parts of each tensor to the rank that writes it. They travel as bytes, so every type works."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from itertools import accumulate, pairwise, product
from operator import mul
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch.distributed.tensor import DTensor, Shard

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import Read, StepFile, describe, plain, shard_file
from megalfs.errors import UsageError
from megalfs.training.sharded.dealing import Assignment, Box, Gather, TensorPart, shape_of
from megalfs.training.sharded.ranks import Ranks

_Cut = tuple[Any, int, int]
"""A placement, its number of parts, and the part of this rank."""


def held_of(name: str, value: Any, dtype: str) -> TensorPart:
    """Describes this rank's part of a tensor.

    Raises:
        UsageError: as `describe`, or the parts are no slices of the whole.
    """
    if not isinstance(value, DTensor):
        tensor, shape = describe(name, value, dtype=dtype), tuple(map(int, value.shape))
        return TensorPart(tensor, shape, _box(shape, ()), is_plain=True)
    mesh, local, shape = value.device_mesh, local_part(value), tuple(value.shape)
    tensor, box = describe(name, local, shape, dtype), None
    if not all(each.is_replicate() or hasattr(each, "_split_tensor") for each in value.placements):
        raise UsageError(f"{name!r} has the placements {value.placements}", hint="redistribute it first")
    if (coordinate := mesh.get_coordinate()) is not None:
        cuts = _in_order(tuple(zip(value.placements, mesh.shape, coordinate, strict=True)))
        if cuts is None:
            text = f"the placements {value.placements} of {name!r} do not tell the order of its parts"
            raise UsageError(text, hint="redistribute it first")
        box = _box(shape, cuts)
        if shape_of(box) != tuple(local.shape) and (all(box) or local.numel()):
            raise UsageError(f"the part of {name!r} has the shape {tuple(local.shape)}, not {shape_of(box)}")
    return TensorPart(tensor, shape, box, is_plain=False)


def local_part(value: Any) -> Any:
    """What this rank has of a tensor."""
    return plain(value.to_local()) if isinstance(value, DTensor) else value


def part_of(held: TensorPart, local: Any) -> Tensor:
    """Describes that part, in the type in which the tensor is published."""
    length = held.tensor.length // math.prod(held.shape) * math.prod(local.shape)
    return replace(held.tensor, shape=tuple(local.shape), length=length)


@lru_cache(1024)
def _in_order(cuts: tuple[_Cut, ...]) -> tuple[_Cut, ...] | None:
    """The cuts in the order in which they were made. None if several layouts have these placements.

    FSDP splits what tensor parallelism has split before. It says so with a stride: the number of parts that existed.
    Any other stride is a real one, as in a fused tensor. Beside a second stride it could have come first or last.
    """
    ordered: list[_Cut] = []
    shards = [cut for cut in cuts if not cut[0].is_replicate()]
    for dim in {placement.dim for placement, _, _ in shards}:
        given, made = [cut for cut in shards if cut[0].dim == dim], list[_Cut]()
        for placement, count, own in reversed(given):
            existing = list(accumulate((each[1] for each in made), mul, initial=1))
            if _stride(placement) not in existing:
                if sum(_stride(each[0]) > 1 for each in given) > 1:
                    return None
                made = given
                break
            made.insert(existing.index(_stride(placement)), (Shard(dim), count, own))
        ordered += made
    return tuple(ordered)


def _stride(placement: Any) -> int:
    return getattr(placement, "split_factor", 1)


@lru_cache(1024)
def _box(shape: tuple[int, ...], cuts: tuple[_Cut, ...]) -> Box:
    """Lets each placement split the indices as it has split the tensor. Torch's offsets cannot describe a stride."""
    box: list[tuple[range, ...]] = [((range(size),) if size else ()) for size in shape]
    for placement, count, own in cuts:
        if box[dim := placement.dim]:
            before = torch.cat([torch.arange(run.start, run.stop, device="cpu") for run in box[dim]])
            parts, _ = placement._split_tensor(before.view(*[1] * dim, -1), count, with_padding=False)  # noqa: SLF001
            indices = parts[own].reshape(-1).numpy()
            runs = np.split(indices, np.flatnonzero(np.diff(indices) != 1) + 1)
            box[dim] = tuple(range(run[0], run[-1] + 1) for run in runs if len(run))
    return tuple(box)


class Gathering:
    """One rank's rounds. It takes part in all of them after an error too, since other ranks wait for it."""

    def __init__(self, ranks: Ranks, share: Assignment, parts: Mapping[str, Tensor], read: Read) -> None:
        self._ranks = ranks
        self._share = share
        self._parts = parts
        self._read = read
        self._errors: list[Exception] = []
        # Both are allocated before the first round, and take memory only where they are written.
        size = max((each.held.tensor.length for each in share.gathers), default=0)
        self._whole, self._part = np.empty(size, np.uint8), np.empty(size, np.uint8)
        self._rounds = self._run()

    def files(self) -> list[StepFile]:
        """The rank's files. Reading their parts runs the rounds."""
        return [*(shard_file(*each, self._next) for each in self._share.files.items()), *self._share.index]

    def finish(self) -> None:
        """Runs the remaining rounds, and raises the first error of any round."""
        for _ in self._rounds:
            pass
        if self._errors:
            raise self._errors[0]

    def _next(self, _tensor: Tensor) -> list[memoryview]:
        return [next(self._rounds)]

    @contextmanager
    def _going_on(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - `finish` raises it
            self._errors = self._errors or [error]

    def _run(self) -> Iterator[memoryview]:
        gathers, sends = self._share.gathers, self._share.sends
        for number in sorted({*range(len(gathers)), *sends}):
            waits: list[Callable[[], None]] = []
            for writer, name in sends.get(number, ()):
                with self._going_on():
                    waits.append(self._ranks.begin_sending(writer, torch.from_numpy(self._own(name))))
            whole = self._gather(gathers[number]) if number < len(gathers) else None
            while waits:
                with self._going_on():
                    waits.pop()()
            if whole is not None:
                yield whole

    def _own(self, name: str) -> np.ndarray:
        """The bytes of this rank's part. If they cannot be read, others stand in, and the step is not published."""
        part = self._parts[name]
        own, at = np.zeros(part.length, np.uint8), 0  # it takes memory only where it is written
        with self._going_on():
            for piece in self._read(part):
                if len(piece) == part.length and not piece.readonly:  # torch sends no read-only memory
                    return np.frombuffer(piece, np.uint8)
                own[at : at + len(piece)] = piece
                at += len(piece)
        return own

    def _gather(self, gather: Gather) -> memoryview:
        held = gather.held
        width, octets = held.tensor.length // math.prod(held.shape), self._whole[: held.tensor.length]
        whole = octets.reshape(*held.shape, width)
        for rank, box in gather.parts:
            places, shape = list(_places(box)), (*shape_of(box), width)
            with self._going_on():
                if rank == self._ranks.rank:
                    part = self._own(held.tensor.name)
                elif len(places) == 1 and (rows := whole[places[0][0]]).flags.c_contiguous:
                    self._ranks.receive(rank, torch.from_numpy(rows))
                    continue
                else:
                    self._ranks.receive(rank, torch.from_numpy(part := self._part[: math.prod(shape)]))
                for in_whole, in_part in places:
                    whole[in_whole] = part.reshape(shape)[in_part]
        return octets.data


def _places(box: Box) -> Iterator[tuple[tuple[slice, ...], tuple[slice, ...]]]:
    """For each block of a part: where it lies in the whole, and where in the part."""
    in_whole = ([slice(run.start, run.stop) for run in runs] for runs in box)
    in_part = ([slice(*ends) for ends in pairwise(accumulate(map(len, runs), initial=0))] for runs in box)
    return zip(product(*in_whole), product(*in_part), strict=True)
