"""Writes one rank's part of a checkpoint in torch's own format. Each file is copied while others are written."""

import collections
import dataclasses
import io
import os
import pickle
import struct
import threading
import warnings
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import torch
from torch.distributed.checkpoint import Metadata, SavePlan, SavePlanner, StorageWriter
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.planner import WriteItem, WriteItemType
from torch.distributed.checkpoint.staging import BlockingAsyncStager
from torch.distributed.checkpoint.storage import WriteResult

from megalfs.checkpoints.group import InRounds
from megalfs.checkpoints.machine import StrPath
from megalfs.checkpoints.memory import next_turn
from megalfs.checkpoints.saving import Saving, about, terms_of
from megalfs.checkpoints.uploads import MilestoneUploads
from megalfs.cpus import Work, side_by_side
from megalfs.dcp.ranks import METADATA, CallersRanks, for_thread, refuse_id
from megalfs.dcp.staging import Loan, stager_of
from megalfs.dcp.values import load_metadata, load_value
from megalfs.devices.device import Queue, queue_of
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import PolicyError, UsageError
from megalfs.stored.core.lineage import Turn
from megalfs.stored.messages import FILES_MAX

FIRST_FILE_BYTES = 8 << 20  # the first files are short, so that the link has work early
FILE_BYTES = 256 << 20
_ZIP_HEADER = struct.Struct("<26xHH")  # the lengths of a member's name and extra field (APPNOTE.TXT, 4.3.7)


class _Running(threading.local):
    """The save of each thread. Torch tells no storage that a save has failed, so it ends with the thread's next one."""

    saving: Saving | None = None
    loan: Loan | None = None

    def end(self) -> None:
        if self.saving is not None:
            self.saving.close()
        self.saving = self.loan = None


_running = _Running()


class _Staged(NamedTuple):
    """A save that `stage` has begun, in this process and thread."""

    by: tuple[int, int] | None
    turn: Turn
    loan: Loan | None = None


class Writer(StorageWriter, BlockingAsyncStager):
    """Saves the files of each rank on its own machine and on others, and makes one version of all of them.

    Attributes:
        version: the oid of the last saved version; only on the coordinator.
    """

    def __init__(
        self,
        name: str,
        *,
        step: int | None = None,
        message: str = "",
        best: bool = False,
        copies: int = 2,
        keep: int = 2,
        every: int | None = None,
        to: str = "",
        overwrite: bool = False,
        wait: float | str = 60.0,
        root: StrPath | None = None,
    ) -> None:
        """The options are those of `megalfs.Checkpoints` and its `save`."""
        BlockingAsyncStager.__init__(self)
        self.version = ""
        self._terms = terms_of(
            name, copies=copies, keep=keep, every=every, to=to, overwrite=overwrite, wait=wait
        )
        self._about, self._root = about(self._terms, step=step, message=message, is_best=best), root
        self._staged = collections.deque[_Staged]()
        next_turn(self._terms.name)  # a process that is forked from now on belongs to this job

    def stage(self, state_dict: Any) -> Any:
        """`async_save` calls it in the trainer's thread. That is when its save begins."""
        _running.end()
        turn = next_turn(self._terms.name)
        copy, loan = stager_of(self._terms.name).stage(state_dict, super().stage)
        self._staged.append(_Staged((os.getpid(), threading.get_ident()), turn, loan))
        return copy

    def _take_save(self) -> _Staged:
        if self._staged and self._staged[0].by != (os.getpid(), threading.get_ident()):
            return self._staged.popleft()
        return _Staged(None, next_turn(self._terms.name))

    def __getstate__(self) -> dict[str, Any]:
        """Torch sends a copy to its checkpoint process for each save. The copy takes this job's turn along."""
        save = self._take_save()
        if save.loan is not None:
            stager_of(self._terms.name).leave_to_torch()
        return vars(self) | {"_staged": collections.deque([_Staged(None, save.turn)])}

    def close(self) -> None:
        """Frees the buffer of `async_save`. With `to=`, the first rank waits for the bucket, and raises a failure."""
        stager_of(self._terms.name).close()
        if self._terms.to and not (torch.distributed.is_initialized() and torch.distributed.get_rank()):
            MilestoneUploads(self._terms, self._root).finish()

    def reset(self, checkpoint_id: StrPath | None = None) -> None:
        """Called by torch before a save."""
        refuse_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: StrPath) -> bool:
        """No id selects this storage."""
        return False

    def storage_meta(self) -> None:
        """Begins the save. Torch calls it first on every rank; the plans, which it may cache, carry nothing of ours."""
        _running.end()
        save = self._take_save()
        _running.loan = save.loan
        if save.loan is not None:
            save.loan.begin()
        _running.saving = Saving(InRounds(CallersRanks()), self._terms, save.turn, self._about, self._root)

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Called on every rank."""
        if not kwargs.get("use_collectives", True):
            raise UsageError("one version of all ranks needs use_collectives=True")

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        """Changes nothing."""
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        """Refuses too many files before any is written."""
        count = sum(len(list(_files(each.items, len(plans)))) for each in plans)
        if count + 1 >= FILES_MAX:
            raise UsageError(
                f"{len(plans):,} ranks would write {count:,} files, and a checkpoint has fewer than {FILES_MAX:,}"
            )
        return plans

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> torch.futures.Future[list[WriteResult]]:
        """Writes and publishes this rank's files. It waits for their copies here, where no time-out of torch runs."""
        saving, loan, ranks = _running.saving, _running.loan, CallersRanks()
        assert saving is not None
        dealt = {
            f"{saving.rank}_{at}.distcp": items for at, items in enumerate(_files(plan.items, ranks.count))
        }
        written: list[WriteResult] = []

        def write() -> list[TreeEntry]:
            added = []
            with saving.files() as files:
                works = (_work(files.place_of(path), items, planner) for path, items in dealt.items())
                with closing(side_by_side(works)) as writing:
                    for path, results in zip(dealt, writing, strict=True):
                        added.append((results, files.add(path, True)))
                if loan is not None:
                    loan.end()
                for results, adding in added:
                    entry = adding.result()
                    written.extend(
                        dataclasses.replace(each, storage_data=(each.storage_data, entry)) for each in results
                    )
            return [adding.result() for _, adding in added]

        def await_copies(entries: list[list[TreeEntry]]) -> list[None]:
            saving.await_copies(chain.from_iterable(entries))
            return [None] * len(entries)

        InRounds(ranks).agree(for_thread(write), await_copies)
        done: torch.futures.Future[list[WriteResult]] = torch.futures.Future()
        done.set_result(written)
        return done

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """Writes the metadata, waits for the copies, and moves the name."""
        saving, written = _running.saving, [each for some in results for each in some]
        assert saving is not None
        metadata.storage_data = {each.index: each.storage_data[0] for each in written}
        with saving:
            _warn_unless_loaded(partial(load_metadata, content := pickle.dumps(metadata)))
            with saving.files() as files:
                with map_os_errors(f"cannot write {str(path := files.place_of(METADATA))!r}"):
                    write_atomic(path, content, durable=True)
                own = files.add(METADATA, True).result()
            self.version = saving.commit({own, *(each.storage_data[1] for each in written)}).oid


def _warn_unless_loaded(load: Callable[[], object]) -> None:
    try:
        load()
    except PolicyError as error:
        warnings.warn(f"the checkpoint is saved, but {error.line}", stacklevel=1)


def _size(item: WriteItem) -> int:
    return item.tensor_storage_size() or 0


def _files(items: Sequence[WriteItem], rank_count: int) -> Iterator[list[WriteItem]]:
    """Deals items to files. Every rank of a restore reads the items that are no shards, so these lie apart."""
    bytes_min = sum(map(_size, items)) * rank_count // (FILES_MAX // 2)  # a large job needs larger files
    limit = max(FIRST_FILE_BYTES, bytes_min)
    for is_shard in (True, False):
        file, size = [], 0
        for item in sorted(
            (each for each in items if (each.type == WriteItemType.SHARD) == is_shard), key=_size
        ):
            file.append(item)
            if (size := size + _size(item)) >= limit:
                yield file
                file, size, limit = [], 0, max(min(2 * limit, FILE_BYTES), bytes_min)
        if file:
            yield file


def _work(path: Path, items: Sequence[WriteItem], planner: SavePlanner) -> Work[list[WriteResult]]:
    """Asks the planner in the caller's thread. Any thread may then write the file."""
    resolved = [(item, planner.resolve_data(item)) for item in items]
    queues = {data.device: queue_of(data.device) for _, data in resolved if not isinstance(data, io.BytesIO)}
    return sum(map(_size, items)), lambda _: _write(path, resolved, queues)


def _write(
    path: Path, resolved: Sequence[tuple[WriteItem, Any]], queues: dict[Any, Queue]
) -> list[WriteResult]:
    results = []
    with map_os_errors(f"cannot write {str(path)!r}"), path.open("xb+") as file:
        for item, data in resolved:
            start, raw = file.tell(), None
            if isinstance(data, io.BytesIO):
                file.write(data.getbuffer())
            else:
                raw = _write_tensor(file, queues[data.device].run(data.detach().cpu))
            if raw is None:
                file.seek(start)
                _warn_unless_loaded(partial(load_value, item.index.fqn, memoryview(file.read())))
            info = _StorageInfo(path.name, start, file.tell() - start)
            info.raw = raw  # torch's reader ignores it
            results.append(WriteResult(item.index, info.length, info))
        file.flush()
        os.fsync(file.fileno())
    return results


def _write_tensor(file: BinaryIO, tensor: torch.Tensor) -> tuple[int, torch.dtype, tuple[int, ...]] | None:
    """For a plain tensor, returns where its numbers begin, their type and its shape. A restore then reads rows."""
    is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    if is_plain:
        tensor = tensor.resolve_conj().resolve_neg().contiguous()
        if tensor.untyped_storage().nbytes() != tensor.nbytes:  # torch would write all that it is a view of
            tensor = tensor.clone()
    start = file.tell()
    torch.save(tensor, file)
    if not (is_plain and tensor.numel()):
        return None
    end = file.tell()
    with zipfile.ZipFile(_Tail(file, start)) as archive:
        numbers = next(each for each in archive.infolist() if each.filename.endswith("/data/0"))
    header = start + numbers.header_offset
    file.seek(header)
    at = header + _ZIP_HEADER.size + sum(_ZIP_HEADER.unpack(file.read(_ZIP_HEADER.size)))
    file.seek(end)
    return at, tensor.dtype, tuple(tensor.shape)


class _Tail:
    """A file from `start` to its end. zipfile counts an archive's offsets from the start of what it is given."""

    def __init__(self, file: BinaryIO, start: int) -> None:
        self._file, self._start = file, start

    def read(self, size: int = -1, /) -> bytes:
        return self._file.read(size)

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return (
            self._file.seek(offset + self._start if whence == os.SEEK_SET else offset, whence) - self._start
        )

    def tell(self) -> int:
        return self._file.tell() - self._start
