"""Restores one rank's part of a checkpoint."""

import io
import math
from typing import Any

import torch
from torch.distributed._shard._utils import narrow_tensor_by_index
from torch.distributed.checkpoint import LoadPlan, LoadPlanner, Metadata, StorageReader
from torch.distributed.checkpoint.planner import LoadItemType, ReadItem

from megalfs.api.arguments import seconds_of
from megalfs.checkpoints.group import InRounds, all_do, hear_coordinator
from megalfs.checkpoints.machine import StrPath
from megalfs.checkpoints.restoring import Restoring, chosen_for
from megalfs.dcp.ranks import METADATA, CallersRanks, for_thread, refuse_id
from megalfs.dcp.values import load_metadata, load_value
from megalfs.engine.protocol.names import parse_name
from megalfs.errors import PolicyError, UsageError
from megalfs.stored.choosing import Chosen, Wish
from megalfs.stored.reading import Span
from megalfs.syntax.urls import parse_s3_url


class Reader(StorageReader):
    """Loads one version of a checkpoint on all ranks, on any world size.

    Attributes:
        version, step: of the version, once a load has chosen it.
    """

    def __init__(
        self,
        name: str,
        *,
        version: str | None = None,
        fallback: bool = False,
        to: str = "",
        wait: float | str = 30.0,
        root: StrPath | None = None,
    ) -> None:
        """The options are those of `megalfs.Checkpoints` and its `restore`."""
        self.version = ""
        self.step: int | None = None
        to = parse_s3_url(to) if to else ""
        self._wish = Wish(
            name=parse_name(name), version=version or "", fallback=fallback, to=to, wait_s=seconds_of(wait)
        )
        self._root = root
        self._restoring: Restoring | None = None
        self._places: dict[Any, Any] = {}

    def exists(self) -> bool:
        """Whether the name has a version, so that a job can tell its first start from a restart. Any rank may ask.

        It is False only if the cluster says so.

        Raises:
            TemporaryError: the version lacks files, or too few machines answer to know that there is none.
            NotFoundError: the wanted `version` is unknown, or freed.
        """
        return isinstance(chosen_for(self._wish, [], self._root), Chosen)

    def reset(self, checkpoint_id: StrPath | None = None) -> None:
        """Called by torch before a load."""
        refuse_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: StrPath) -> bool:
        """No id selects this storage."""
        return False

    def read_metadata(self) -> Metadata:
        """The coordinator chooses the version for all ranks. An error of any rank is raised on all of them."""
        self._restoring = restoring = Restoring(ranks := InRounds(CallersRanks()), self._wish, self._root)
        self.version, self.step = restoring.chosen.commit.oid, restoring.chosen.commit.step
        if (entry := restoring.chosen.entries.get(METADATA)) is None:
            restoring.close()
            raise UsageError(
                f"dcp has not written this version of '{self._wish.name}'",
                hint="megalfs.Checkpoints restores it",
            )

        def read() -> bytes:
            return b"".join(view for _, _, view in restoring.read({METADATA: [(0, entry.size)]}))

        return load_metadata(hear_coordinator(ranks, read))

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        """Called on every rank."""
        self._places = metadata.storage_data

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        """Changes nothing."""
        return plan

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        """Changes nothing."""
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> torch.futures.Future[None]:
        """Fetches and loads what this rank needs."""
        restoring, self._restoring = self._restoring, None
        assert restoring is not None
        items: dict[str, dict[Span, list[ReadItem]]] = {}
        for item in plan.items:
            place = self._places[item.storage_index]
            items.setdefault(place.relative_path, {}).setdefault(_span(place, item), []).append(item)

        def load() -> None:
            for file, span, view in restoring.read({file: list(each) for file, each in items.items()}):
                for item in items[file][span]:
                    _load(item, self._places[item.storage_index], view, planner)

        with restoring:
            all_do(InRounds(CallersRanks()), for_thread(load))
            restoring.succeed()
        done: torch.futures.Future[None] = torch.futures.Future()
        done.set_result(None)
        return done


def _span(place: Any, item: ReadItem) -> Span:
    """The rows of a plain tensor that an item needs, or else the whole item."""
    if (raw := getattr(place, "raw", None)) is None:
        return place.offset, place.offset + place.length
    at, dtype, shape = raw
    row = math.prod(shape[1:]) * dtype.itemsize
    first, count = (item.storage_offsets[0], item.lengths[0]) if shape else (0, 1)
    return at + first * row, at + (first + count) * row


def _load(item: ReadItem, place: Any, view: memoryview, planner: LoadPlanner) -> None:
    offsets = list(item.storage_offsets)
    if (raw := getattr(place, "raw", None)) is None:
        keeps_devices = item.type == LoadItemType.BYTE_IO and torch.cuda.is_available()
        value = load_value(item.storage_index.fqn, view, device=None if keeps_devices else "cpu")
    elif not view:
        return
    else:
        _, dtype, shape = raw
        value, offsets[:1] = (
            torch.frombuffer(view, dtype=dtype).view([-1, *shape[1:]] if shape else []),
            [0][: len(shape)],
        )
    if (
        item.type == LoadItemType.BYTE_IO
    ):  # the planner unpickles without limits, so it gets only what has passed them
        torch.save(value, checked := io.BytesIO())
        checked.seek(0)
        planner.load_bytes(item, checked)
        return
    value, target = (
        narrow_tensor_by_index(value, offsets, item.lengths),
        planner.resolve_tensor(item).detach(),
    )
    if target.size() != value.size():
        raise PolicyError(
            f"{item.storage_index.fqn} is saved as {value.size()}, and wanted as {target.size()}"
        )
    planner.commit_tensor(item, target.copy_(value))
