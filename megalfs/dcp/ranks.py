"""The ranks of the running `dcp.save` or `dcp.load`. Torch passes them to no method of a storage."""

import inspect
from collections.abc import Callable, Sequence

from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.utils import _DistWrapper

from megalfs.checkpoints.machine import StrPath
from megalfs.errors import UsageError

METADATA = ".metadata"  # torch's name


class CallersRanks:
    """Implements `Group`. The default group would not do: a load on only some of its ranks would hang."""

    def __init__(self) -> None:
        self._ranks = _of_caller() or _DistWrapper(None, use_dist=False, coordinator_rank=0)

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Raises the error of the first rank that has one."""
        try:
            told: Told = self._ranks.reduce_scatter("megalfs", work, decide)
        except CheckpointException as error:
            raise error.failures[min(error.failures)][0] from None
        return told


def _of_caller() -> _DistWrapper | None:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torch.distributed.checkpoint"):
            for value in frame.f_locals.values():
                if isinstance(value, _DistWrapper):
                    return value
        frame = frame.f_back
    return None


def refuse_id(checkpoint_id: StrPath | None) -> None:
    """An id that is ignored would restore another step than the caller means."""
    if checkpoint_id is not None:
        raise UsageError("megalfs takes no checkpoint_id", hint="Reader(name, version=...) chooses a version")
