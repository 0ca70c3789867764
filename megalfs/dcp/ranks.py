"""The ranks of the running `dcp.save` or `dcp.load`. Torch passes them to no method of a storage."""

import inspect
from collections.abc import Callable, Sequence
from typing import cast

import torch
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.utils import _DistWrapper

from megalfs.checkpoints.machine import StrPath
from megalfs.errors import UsageError

METADATA = ".metadata"  # torch's name


class CallersRanks:
    """Implements `RankGroup`. The default group would not do: a load on only some of its ranks would hang."""

    def __init__(self) -> None:
        self._ranks = _of_caller() or _DistWrapper(None, use_dist=False, coordinator_rank=0)
        self.count: int = self._ranks.get_world_size()

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Raises the error of the first rank that has one."""
        common: Told | None = None

        def scattered(results: list[Own]) -> list[tuple[bool, Told | None]]:
            """A scatter copies each rank's answer to the coordinator's device. So one for all is broadcast."""
            nonlocal common
            answers = decide(results)
            if answers[0] is not None and all(each is answers[0] for each in answers):
                common = answers[0]
                return [(True, None)] * len(answers)
            return [(False, each) for each in answers]

        try:
            is_common, told = self._ranks.reduce_scatter("megalfs", work, scattered)
        except CheckpointException as error:
            raise error.failures[min(error.failures)][0] from None
        return cast("Told", self._ranks.broadcast_object(common) if is_common else told)


def _of_caller() -> _DistWrapper | None:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torch.distributed.checkpoint"):
            for value in frame.f_locals.values():
                if isinstance(value, _DistWrapper):
                    return value
        frame = frame.f_back
    return None


def for_thread[Result](work: Callable[[], Result]) -> Callable[[], Result]:
    """Lets work in another thread use this one's mode, device and stream."""
    is_inference = torch.is_inference_mode_enabled()
    stream = torch.cuda.current_stream() if torch.cuda.is_initialized() else None

    def run() -> Result:
        with torch.inference_mode(is_inference):
            if stream is not None:
                torch.cuda.set_device(stream.device)
                torch.cuda.set_stream(stream)
            return work()

    return run


def refuse_id(checkpoint_id: StrPath | None) -> None:
    """An id that is ignored would restore another step than the caller means."""
    if checkpoint_id is not None:
        raise UsageError("megalfs takes no checkpoint_id", hint="Reader(name, version=...) chooses a version")
