"""The result of `megalfs.safe_open("hf://...")`: tensors that are fetched on demand.

A slice with a step also fetches the skipped rows, and a list of rows the whole tensor. Of a pipeline, the folder
with the most weights is opened. If several files hold a tensor, the one with the shortest name is read. Both cases
warn. `metadata()` returns `{}` where safetensors returns `None`.
"""

import importlib
import logging
import math
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from typing import Any, Self

import numpy as np
from msgspec.structs import replace

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.safetensors import read_metadata, write_header
from megalfs.errors import ConfigError, UsageError
from megalfs.hub.pull.weights import Shard

__all__ = ["TensorSlice", "Tensors", "loader"]

log = logging.getLogger(__name__)

MODULES = {
    "pt": "torch",
    "torch": "torch",
    "pytorch": "torch",
    "np": "numpy",
    "numpy": "numpy",
    "jax": "flax",
    "flax": "flax",
    "tf": "tensorflow",
    "tensorflow": "tensorflow",
    "mlx": "mlx",
    "paddle": "paddle",
}
PACKAGES = {
    "torch": "torch",
    "jax": "jax",
    "tensorflow": "tensorflow",
    "mlx": "mlx",
    "paddle": "paddlepaddle",
}


class Tensors:
    """The tensors of a model, with the interface of `safetensors.safe_open`.

    Any thread may call the methods. Nothing is kept on the disk.
    """

    def __init__(
        self, shards: Iterable[Shard], framework: str, device: str | int | None, opened: ExitStack
    ) -> None:
        """Use `safe_open`."""
        self._framework = framework
        self._device = device
        self._opened = opened
        self._shards = list(shards)
        self._found = _by_name(self._shards)
        self._lock = threading.Lock()
        self._mapped: dict[str, Any] = {}
        self._slices: weakref.WeakSet[TensorSlice] = weakref.WeakSet()

    def keys(self) -> list[str]:
        """The names of all tensors, over all files, sorted."""
        return sorted(self._found)

    def offset_keys(self) -> list[str]:
        """As `keys`, in the order of the files."""
        return list(self._found)

    def metadata(self) -> dict[str, str]:
        """The metadata in the first file's header, such as `{"format": "pt"}`."""
        return read_metadata(self._shards[0].prefix)

    def get_tensor(self, name: str) -> Any:
        """One tensor, in the framework that was chosen.

        Raises:
            KeyError: no tensor has this name.
            MegalfsError: no source delivers it.
        """
        return self._read(name, self._tensor(name))

    def get_tensors(self) -> dict[str, Any]:
        """All tensors by name.

        Raises:
            MegalfsError: no source delivers one of them.
        """
        return {name: self.get_tensor(name) for name in self._found}

    def get_slice(self, name: str) -> TensorSlice:
        """A lazy tensor that fetches only the requested rows.

        Raises:
            KeyError: no tensor has this name.
        """
        found = TensorSlice(self._tensor(name), lambda part: self._read(name, part))
        self._slices.add(found)
        return found

    def _tensor(self, name: str) -> Tensor:
        if name not in self._found:
            more = f" and {len(self._shards) - 1} more files" if len(self._shards) > 1 else ""
            raise KeyError(f"no tensor {name!r} in {self._shards[0].file.path}{more}")
        return self._found[name][1]

    def _read(self, name: str, part: Tensor) -> Any:
        shard, whole = self._found[name]
        with self._lock:
            local = self._local(shard) if part is whole or _has_whole_rows(part) else None
            content = shard.ranges.read(part.offset, part.length) if part.length and local is None else b""
        if local is None:
            found = _decode(write_header([part], {}) + content, name, self._framework)
        elif part is whole:
            found = local.get_tensor(name)
        else:
            first = (part.offset - whole.offset) * part.shape[0] // part.length
            found = local.get_slice(name)[first : first + part.shape[0]]
        return found if self._device in {"cpu", None} else found.to(self._device)

    def _local(self, shard: Shard) -> Any:
        """The shard's cached file in `safetensors`, which maps it instead of copying; or None."""
        if (fd := shard.ranges.local_fd()) is None:
            return None
        if shard.file.path not in self._mapped:
            safetensors, self._mapped[shard.file.path] = importlib.import_module("safetensors"), None
            with suppress(safetensors.SafetensorError):  # it refuses a whole file for one type that it lacks
                self._mapped[shard.file.path] = safetensors.safe_open(f"/proc/self/fd/{fd}", self._framework)
        return self._mapped[shard.file.path]

    def close(self) -> None:
        """Ends the connections. Slices stay usable, as in `safetensors`, so they keep the cached files open."""
        for shard in self._shards:
            if self._slices:
                shard.ranges.disconnect()
                weakref.finalize(self, shard.ranges.close)
            else:
                shard.ranges.close()
        self._mapped.clear()
        self._opened.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()


def _has_whole_rows(part: Tensor) -> bool:
    """Whether `safetensors` can slice this part: it is not empty, and no two numbers share a byte."""
    return part.length >= math.prod(part.shape) > 0


def _decode(content: bytes, name: str, framework: str) -> Any:
    """A tensor from the bytes of a file. `safetensors` knows newer types, such as `F4`, only in files on a disk."""
    with suppress(KeyError):
        return loader(framework)(content)[name]
    with tempfile.NamedTemporaryFile(suffix=".safetensors") as file:
        file.write(content)
        file.flush()
        with importlib.import_module("safetensors").safe_open(file.name, framework) as opened:
            return opened.get_tensor(name)


def _by_name(shards: Iterable[Shard]) -> dict[str, tuple[Shard, Tensor]]:
    """Each tensor with its file. Among variants, such as `model.fp16.safetensors`, the shortest name wins."""
    found: dict[str, tuple[Shard, Tensor]] = {}
    ignored: set[str] = set()
    for shard in shards:
        for tensor in shard.layout.tensors:
            earlier = found.setdefault(tensor.name, (shard, tensor))[0]
            if earlier is shard:
                continue
            if len(shard.file.path) <= len(earlier.file.path):
                found[tensor.name] = shard, tensor
                ignored.add(earlier.file.path)
            else:
                ignored.add(shard.file.path)
    if ignored:
        names = ", ".join(map(repr, sorted(ignored)))
        log.warning("repeated tensors in %s are ignored; open one file to read them", names)
    return found


class TensorSlice:
    """One tensor that is read in parts, as in `safetensors`: `part[:1024]`, `part[:, 512:]`."""

    def __init__(self, tensor: Tensor, read: Callable[[Tensor], Any]) -> None:
        """
        Args:
            read: gives some rows, described as a tensor of their own.
        """
        self._tensor = tensor
        self._read = read

    def get_shape(self) -> list[int]:
        """Its dimensions, the outermost first."""
        return list(self._tensor.shape)

    def get_dtype(self) -> str:
        """The type of its numbers, such as `BF16`."""
        return self._tensor.dtype

    def __getitem__(self, index: Any) -> Any:
        """Slices the tensor as its framework does. Only slicing the outermost dimension saves network traffic."""
        found = self._select(index)
        # As in `safetensors`, whose `save` needs a contiguous array. A view would also keep all rows in memory.
        return np.asarray(found, order="C") if isinstance(found, np.ndarray | np.generic) else found

    def _select(self, index: Any) -> Any:
        tensor, chosen = self._tensor, index if isinstance(index, tuple) else (index,)
        first: Any = chosen[0] if chosen else None
        if getattr(first, "ndim", None) == 0 and hasattr(first, "item"):  # a scalar of numpy or torch
            first = first.item()
        if not tensor.shape or type(first) not in {slice, int}:
            return self._read(tensor)[index]
        rows = tensor.shape[0]
        if isinstance(first, int):
            if not -rows <= first < rows:
                raise IndexError(f"index {first} is out of range for {tensor.name}, which has {rows} rows")
            start, stop, step = first % rows, first % rows + 1, 1
        else:
            start, stop, step = first.indices(rows)
        if step < 0:
            return self._read(tensor)[index]
        count = max(0, stop - start)
        row_bytes = tensor.length // rows if math.prod(tensor.shape) else 0
        part = replace(
            tensor,
            shape=(count, *tensor.shape[1:]),
            offset=tensor.offset + start * row_bytes,
            length=count * row_bytes,
        )
        own = 0 if isinstance(first, int) else slice(None, None, step)
        return self._read(part)[(own, *chosen[1:])]


def loader(framework: str) -> Callable[[bytes], dict[str, Any]]:
    """The framework's function that turns the bytes of a safetensors file into tensors.

    Raises:
        UsageError: there is no such framework.
        ConfigError: it is not installed.
    """
    if framework not in MODULES:
        raise UsageError(f"no framework {framework!r}", hint=f"one of {', '.join(MODULES)}")
    try:
        load: Callable[[bytes], dict[str, Any]] = importlib.import_module(
            f"safetensors.{MODULES[framework]}"
        ).load
    except ImportError as error:
        package = PACKAGES.get(error.name or "", "safetensors")
        raise ConfigError(f"{error}", hint=f"pip install {package}") from error
    return load
