"""Copies the state of an `async_save` into a buffer that the run's next save uses again.

Torch tells no storage that a save has failed. So the buffer is lent until the save has written its files, or until
the thread that runs the save has ended.
"""

import copy
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from megalfs.devices.device import tensor_in
from megalfs.devices.staging import StagingBuffer
from megalfs.devices.values import Values
from megalfs.engine.formats.state_dict import describe
from megalfs.errors import UsageError

LOOK_S = 0.05


class Loan:
    """One save's use of the buffer."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._ended = threading.Event()

    def begin(self) -> None:
        """Called in the thread that runs the save."""
        self._thread = threading.current_thread()

    def end(self) -> None:
        """Called when the save has read all its tensors."""
        self._ended.set()

    def wait(self) -> bool:
        """Waits for the end. Returns False if no save has begun, since none may ever begin."""
        if self._thread is None:
            return False
        while self._thread.is_alive() and not self._ended.wait(LOOK_S):
            pass
        return True


class Stager:
    """The buffer of one run."""

    def __init__(self) -> None:
        self._buffer = StagingBuffer()
        self._loan: Loan | None = None
        self._is_left_to_torch = False

    def stage(self, state: Any, by_torch: Callable[[Any], Any]) -> tuple[Any, Loan | None]:
        """Returns a copy of the state. `by_torch` copies what is no plain tensor, and all if the buffer cannot."""
        if self._is_left_to_torch or (self._loan is not None and not self._loan.wait()):
            return by_torch(state), None
        tensors: dict[str, torch.Tensor] = {}
        _mapped(state, lambda each: tensors.setdefault(str(id(each)), each), lambda other: other)
        copies = self._buffer.fill(Values(tensors), [describe(*each) for each in tensors.items()])
        if copies is None:
            return by_torch(state), None
        self._loan = Loan()
        staged = _mapped(
            state, lambda each: tensor_in(copies[str(id(each))], each.dtype, each.shape), by_torch
        )
        return staged, self._loan

    def leave_to_torch(self) -> None:
        """Torch's checkpoint process needs shared memory, so this buffer would be a second copy."""
        self._is_left_to_torch = True
        self._buffer.close()  # the staged tensors keep their memory alive

    def close(self) -> None:
        """Gives the memory back. A save that still runs keeps it until its end."""
        self._buffer.close()
        self._loan = None


@cache
def stager_of(name: str) -> Stager:
    """One object for all saves of a run, since each may have a new `Writer`."""
    return Stager()


def _mapped(state: Any, of_tensor: Callable[[torch.Tensor], Any], of_other: Callable[[Any], Any]) -> Any:
    """A state with the same dicts and lists, and with new leaves."""
    if isinstance(state, dict):
        return {key: _mapped(each, of_tensor, of_other) for key, each in state.items()}
    if isinstance(state, list | tuple):
        leaves = [_mapped(each, of_tensor, of_other) for each in state]
        return tuple(leaves) if isinstance(state, tuple) else leaves
    if type(state) is DTensor and _is_plain(local := state._local_tensor):  # noqa: SLF001 - as torch's stager does
        # `from_local` would move the copy back to the mesh's device.
        return DTensor(of_tensor(local).detach(), copy.copy(state._spec), requires_grad=False)  # noqa: SLF001
    return of_tensor(state) if _is_plain(state) else of_other(state)


def _is_plain(value: Any) -> bool:
    if type(value) not in (torch.Tensor, torch.nn.Parameter) or not value.numel():
        return False
    try:
        describe("", value)
    except UsageError:  # it is sparse or quantized, or has a rare type
        return False
    return True
