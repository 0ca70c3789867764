"""The two kinds of places for the ring: a new tensor, and a part of a tensor that exists."""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from megalfs.devices import device
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import type_name
from megalfs.errors import UsageError
from megalfs.loading.blocks import Span

ROW_BYTES_MAX = 1 << 20


def torch_form(tensor: Tensor) -> tuple[Any, tuple[int, ...]]:
    """The type and the shape that a tensor of a file has in torch. Raises UsageError."""
    dtype = device.type_named(type_name(tensor.dtype))
    if dtype is None:
        raise UsageError(f"torch has no type for {tensor.name!r}, which is {tensor.dtype}")
    if tensor.dtype != "F4":
        return dtype, tensor.shape
    if not tensor.shape or tensor.shape[-1] % 2:
        raise UsageError(f"torch keeps fp4 in pairs, and the rows of {tensor.name!r} have an odd length")
    return dtype, (*tensor.shape[:-1], tensor.shape[-1] // 2)


class NewTensor:
    """A tensor that is made only when its first block is due."""

    def __init__(self, tensor: Tensor, queue: device.Queue) -> None:
        self.name, self.span, self.queue = tensor.name, Span(tensor.offset, tensor.length), queue
        self._dtype, self._shape = torch_form(tensor)
        self._tensor = self._bytes = None

    def prepare(self) -> None:
        """Makes the tensor."""
        self._tensor = self.queue.empty(self._shape, self._dtype)
        self._bytes = device.as_bytes(self._tensor)

    def put(self, at: int, content: np.ndarray) -> None:
        """Begins to copy bytes."""
        self.queue.upload(self._bytes, at, content)

    def take(self) -> Any:
        """Returns the tensor, and forgets it, so that the caller decides how long it lives."""
        tensor, self._tensor, self._bytes = self._tensor, None, None
        return tensor


def with_short_rows(views: Iterable[Any]) -> Iterator[Any]:
    """Takes views with long rows apart. Every buffer of the ring would need room for one, such as a whole expert."""
    for view in views:
        if view.is_contiguous() or view.nbytes <= ROW_BYTES_MAX * len(view):
            yield view
        else:
            yield from with_short_rows(view.unbind())


class LiveTensor:
    """A view of a model's tensor. It may have another type than the file's numbers, and any strides."""

    def __init__(self, view: Any, dtype: Any, offset: int, queue: device.Queue) -> None:
        self.queue, self._dtype = queue, dtype
        length = view.numel() * dtype.itemsize
        self._is_raw = view.dtype == dtype and view.is_contiguous() and not (view.is_conj() or view.is_neg())
        if self._is_raw:
            self._rows, self.span = device.as_bytes(view), Span(offset, length)
        else:
            self._rows = view.view(-1) if view.is_contiguous() else view
            self.span = Span(offset, length, unit=length // len(self._rows))

    def prepare(self) -> None:
        """The tensor exists."""

    def put(self, at: int, content: np.ndarray) -> None:
        """Begins to copy bytes, or whole rows."""
        if self._is_raw:
            self.queue.upload(self._rows, at, content)
            return
        rows = self._rows[at // self.span.unit : (at + len(content)) // self.span.unit]
        if content.ctypes.data % self._dtype.itemsize:  # a file without padding after its header
            content = content.copy()
        self.queue.copy(rows, device.tensor_in(content, self._dtype, rows.shape))
