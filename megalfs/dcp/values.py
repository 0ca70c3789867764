"""Unpickles what a checkpoint has beside its tensors. Any member can write one, so nothing in it runs as code.

A save loads each such value once, so that it can warn of one that a restore would refuse.
"""

import io
import pickle
import threading
from functools import cache
from typing import Any

import numpy as np
import torch
from torch.distributed.checkpoint import Metadata, metadata

from megalfs.errors import PolicyError

REMEDY = (
    "save plain values in its place, or pass its classes to torch.serialization.add_safe_globals in every job"
)
_METADATA_CLASSES = {
    *((metadata.__name__, name) for name in (*metadata.__all__, "_MEM_FORMAT_ENCODING")),
    ("torch.distributed.checkpoint.filesystem", "_StorageInfo"),
    ("torch.serialization", "_get_layout"),
    ("torch", "Size"),
    ("collections", "OrderedDict"),
}
_allowing = threading.Lock()  # torch has one list of allowed classes for the process


def load_value(key: str, content: memoryview, *, device: str | None = "cpu") -> Any:
    """What `torch.save` has written. With no device, tensors keep theirs. Raises PolicyError for a forbidden class."""
    with _allowing:
        taken = _allowed_by_user()
        with torch.serialization.safe_globals([each for each in _allowed() if each[1] not in taken]):
            try:
                return torch.load(io.BytesIO(content), map_location=device, weights_only=True)
            except (pickle.UnpicklingError, RuntimeError, TypeError) as error:
                why = str(error).partition("WeightsUnpickler error:")[2].strip() or str(error)
                raise PolicyError(
                    f"a restore refuses '{key}': {why.splitlines()[0].split('. ')[0]}", hint=REMEDY
                ) from error


def load_metadata(content: bytes) -> Metadata:
    """Raises PolicyError for a class that is not allowed."""
    return _MetadataUnpickler(io.BytesIO(content)).load()


def _path(each: Any) -> str:
    return f"{each.__module__}.{each.__qualname__}"


def _allowed_by_user() -> dict[str, Any]:
    pairs = (
        each if isinstance(each, tuple) else (each, _path(each))
        for each in torch.serialization.get_safe_globals()
    )
    return {path: each for each, path in pairs}


@cache
def _allowed() -> list[tuple[Any, str]]:
    """numpy's arrays, numbers and generators, and `BytesIO`, each with the path by which a pickle names it.

    An array of objects could be made of any bytes, which numpy would take for pointers. So a pickle gets no such type,
    and cannot call `ndarray`. torch sets the state only of listed classes, so those get a path that no pickle has.
    """

    def plain_type(*args: Any) -> Any:
        if (made := np.dtype(*args)).hasobject:
            raise pickle.UnpicklingError("it has an array of Python objects")
        return made

    def empty_array(*_args: object) -> Any:
        return np.empty(0, np.int8)

    random = np.random
    kinds = [random.MT19937, random.PCG64, random.PCG64DXSM, random.Philox, random.SFC64]
    states = [random.RandomState(0), random.default_rng(0), random.PCG64(0), random.SeedSequence(0)]
    called = {io.BytesIO, bytes, *kinds, *map(type, states), *(each.__reduce__()[0] for each in states)}
    built = {np.ndarray, *(type(np.dtype(code)) for code in np.typecodes["All"] if code != "O")}
    return [
        *((each, _path(each)) for each in called),
        *((each, f"\n{_path(each)}") for each in built),
        (plain_type, "numpy.dtype"),
        (empty_array, "numpy.ndarray"),
        *((empty_array, f"numpy.{core}.multiarray._reconstruct") for core in ("core", "_core")),
        *((np.float64().__reduce__()[0], f"numpy.{core}.multiarray.scalar") for core in ("core", "_core")),
    ]


class _MetadataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):  # an enum's member, in what Python 3.11 saved
            return lambda _, member: metadata._MEM_FORMAT_ENCODING[member]  # noqa: SLF001
        if (module, name) in _METADATA_CLASSES or (
            module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        ):
            return super().find_class(module, name)
        with _allowing:
            if (allowed := _allowed_by_user().get(path := f"{module}.{name}")) is not None:
                return allowed
        raise PolicyError(
            f"the checkpoint's metadata names {path[:200]!r}, which a restore does not run", hint=REMEDY
        )
