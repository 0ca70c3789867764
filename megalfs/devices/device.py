"""The copies to and from one device, by torch's public interface.

All copies go into the stream that was current when their queue was made. So they follow the work that the caller has
queued on a tensor, and precede its later work. One stream fills the bus, also if many threads feed it.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from megalfs.buffers import read_buffer

log = logging.getLogger(__name__)

_PORTABLE = 1  # cudaHostRegisterPortable: the memory counts as pinned for every GPU


class Queue:
    """The copies of the CPU. They end at once.

    Attributes:
        is_remote: the device has memory of its own.
    """

    is_remote = False
    _device = torch.device("cpu")

    def buffer(self, size: int) -> np.ndarray:
        """A small buffer that the device can read and write at full speed."""
        return np.frombuffer(read_buffer(size), np.uint8)

    def pin(self, memory: np.ndarray) -> Callable[[], None]:  # noqa: ARG002 - a GPU needs it
        """As `buffer`, for a large one that exists. Returns the function that undoes it."""
        return lambda: None

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Any:
        """A new tensor on the device."""
        return self.run(partial(torch.empty, shape, dtype=dtype, device=self._device))

    def upload(self, target: Any, at: int, source: np.ndarray) -> None:
        """Begins to copy bytes to an offset in the result of `as_bytes`."""
        target.numpy()[at : at + len(source)] = source  # torch would start threads of its own in each of ours

    def copy(self, target: Any, source: Any) -> None:
        """Begins to copy a tensor into another of its shape, and casts its numbers."""
        with torch.inference_mode():
            target.copy_(source)

    def mark(self) -> Callable[[], None]:
        """Returns a function that waits for the copies that have begun so far."""
        return lambda: None

    def run[T](self, work: Callable[[], T]) -> T:
        """Lets the work of another thread use this queue's stream."""
        return work()


class _StreamQueue(Queue):
    """The copies of a GPU, or of another accelerator."""

    is_remote = True

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.accelerator.current_stream(device)
        self._device = self._stream.device

    def buffer(self, size: int) -> np.ndarray:
        pinned: np.ndarray = self.run(
            partial(torch.empty, size, dtype=torch.uint8, device="cpu", pin_memory=True)
        ).numpy()
        return pinned

    def pin(self, memory: np.ndarray) -> Callable[[], None]:
        # `pin_memory=True` would round the size up to a power of two, and never give the memory back.
        if self._device.type != "cuda":
            return super().pin(memory)
        runtime, address = torch.cuda.cudart(), memory.ctypes.data
        if code := int(self.run(partial(runtime.cudaHostRegister, address, memory.nbytes, _PORTABLE))):
            log.warning("cannot pin %d bytes (CUDA error %d), so copies are slower", memory.nbytes, code)
            with suppress(RuntimeError):  # CUDA reports the error once more, at the next kernel
                torch.ones(1, device=self._device)
            return super().pin(memory)
        return lambda: self.run(partial(runtime.cudaHostUnregister, address))

    def upload(self, target: Any, at: int, source: np.ndarray) -> None:
        self.copy(target[at : at + len(source)], torch.from_numpy(source))

    def copy(self, target: Any, source: Any) -> None:
        with torch.inference_mode():
            self.run(partial(target.copy_, source, non_blocking=True))

    def mark(self) -> Callable[[], None]:
        # In torch 2.14, a thread that frees a `torch.Event` opens a context on its current GPU, which is the first.
        event = torch.get_device_module(self._device).Event()
        self.run(event.record)
        wait: Callable[[], None] = event.synchronize
        return wait

    def run[T](self, work: Callable[[], T]) -> T:
        # `with stream:` notes the earlier stream in the object, where another thread would find it and restore it.
        with torch.accelerator.device_index(self._device.index):
            earlier = torch.accelerator.current_stream()
            torch.accelerator.set_stream(self._stream)
            try:
                return work()
            finally:
                torch.accelerator.set_stream(earlier)


def queue_of(device: Any) -> Queue:
    """A queue in the calling thread's current stream."""
    device = torch.device(device)
    return Queue() if device.type == "cpu" else _StreamQueue(device)


def type_named(name: str) -> Any:
    """A type of torch, such as "bfloat16". None if this torch lacks it."""
    return getattr(torch, name, None)


def tensor_in(memory: np.ndarray, dtype: Any, shape: tuple[int, ...]) -> Any:
    """A tensor whose storage is exactly this memory, which is aligned and not empty."""
    return torch.from_numpy(memory).view(dtype).view(shape)


def as_bytes(tensor: Any) -> Any:
    """The bytes of a contiguous tensor as one row, without a copy."""
    # A tensor of one number counts as contiguous with any stride.
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def copyable(tensor: Any, dtype: Any) -> tuple[Any, Any]:
    """A tensor, and the type into which to copy it. Packed types, such as fp4, can only be copied as bytes."""
    if tensor.dtype == dtype and tensor.element_size() == 1:
        return tensor.detach().view(torch.uint8), torch.uint8
    return tensor.detach(), dtype
