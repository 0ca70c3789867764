"""Reads a trainer's tensors, of torch or numpy, as the bytes of a safetensors file: row after row, little-endian."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import type_name

if TYPE_CHECKING:
    from megalfs.devices.device import Queue

SLICE_BYTES = 8 << 20  # a copy of this size takes 0.2 ms, ten times its start


class Values:
    """The tensors of one step. Make it in the trainer's thread, whose streams it notes. Any thread may read it."""

    def __init__(self, tensors: Mapping[str, Any]) -> None:
        self._tensors = tensors
        self.queues: dict[object, Queue] = {}
        if devices := {each.device for each in tensors.values() if not _is_of_numpy(each)}:
            from megalfs.devices import device

            self.queues = {each: device.queue_of(each) for each in devices}

    def begin_copy(self, wanted: Tensor, memory: np.ndarray) -> None:
        """Begins to copy a tensor into `memory`, in the wanted type. The queues tell when the copy has ended."""
        value = self._tensors[wanted.name]
        if _is_of_numpy(value):
            memory[:] = _bytes_of_array(value, wanted)
            return
        from megalfs.devices import device

        source, dtype = device.copyable(value, device.type_named(type_name(wanted.dtype)))
        self.queues[value.device].copy(device.tensor_in(memory, dtype, source.shape), source)

    def parts(self, wanted: Tensor) -> Iterator[memoryview]:
        """Yields a tensor's bytes in the wanted type. A part is valid until the next one is asked for."""
        value = self._tensors[wanted.name]
        if _is_of_numpy(value):
            yield _bytes_of_array(value, wanted).data
            return
        from megalfs.devices import device

        queue = self.queues[value.device]
        source, dtype = device.copyable(value, device.type_named(type_name(wanted.dtype)))
        flat = queue.run(lambda: source.resolve_conj().resolve_neg().contiguous().view(-1))
        if not queue.is_remote and flat.dtype == dtype:
            yield device.as_bytes(flat).numpy().data
            return
        buffer = queue.buffer(SLICE_BYTES)
        for numbers in flat.split(SLICE_BYTES // dtype.itemsize):
            memory = buffer[: len(numbers) * dtype.itemsize]
            queue.copy(device.tensor_in(memory, dtype, numbers.shape), numbers)
            queue.mark()()
            yield memory.data

    def wait(self) -> None:
        """Waits for the copies that have begun."""
        for queue in self.queues.values():
            queue.mark()()


def _is_of_numpy(value: Any) -> bool:
    return isinstance(value, np.ndarray | np.generic)


def _bytes_of_array(value: Any, wanted: Tensor) -> np.ndarray:
    if (name := type_name(wanted.dtype)) != value.dtype.name:
        value = _bfloat16_bits(value) if name == "bfloat16" else value.astype(name)
    little_endian = value.dtype.newbyteorder("<") if value.dtype.byteorder == ">" else None
    return np.ascontiguousarray(value, little_endian).reshape(-1).view(np.uint8)


def _bfloat16_bits(value: Any) -> np.ndarray:
    """numpy has no bfloat16. It is the upper half of a float32, rounded to the nearest even number."""
    single = np.asarray(value, np.float32).reshape(-1)
    bits = single.view(np.uint32)
    rounded = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
    return np.where(np.isnan(single), 0x7FC0, rounded).astype(np.uint16)
