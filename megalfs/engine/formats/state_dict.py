"""Lays out a trainer's tensors as safetensors files. It imports no torch: the caller has done that.

The order depends only on types and names. So each tensor has the same file and offset in every step, and is aligned.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from itertools import chain, takewhile
from typing import Any

import numpy as np
from msgspec import Struct

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.safetensors import write_header
from megalfs.errors import UsageError

ONE_FILE_BYTES_MAX = 5 * 10**9  # of tensors
SHARD_BYTES_MAX = 10**9  # of a larger model; one core hashes a file, so more files use more cores
# What torch.compile, activation checkpointing and FSDP put into the names of the modules that they wrap.
_WRAPPERS = re.compile(r"(?<![^.])(?:_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
_DDP = "module."
# By the name in torch, numpy and ml_dtypes: the name in safetensors, and the bytes of a number.
_TYPES = {
    "float64": ("F64", 8), "int64": ("I64", 8), "uint64": ("U64", 8), "complex64": ("C64", 8),
    "float32": ("F32", 4), "int32": ("I32", 4), "uint32": ("U32", 4),
    "bfloat16": ("BF16", 2), "float16": ("F16", 2), "int16": ("I16", 2), "uint16": ("U16", 2),
    "int8": ("I8", 1), "uint8": ("U8", 1), "bool": ("BOOL", 1),
    "float8_e4m3fn": ("F8_E4M3", 1), "float8_e5m2": ("F8_E5M2", 1), "float8_e8m0fnu": ("F8_E8M0", 1),
    "float8_e4m3fnuz": ("F8_E4M3FNUZ", 1), "float8_e5m2fnuz": ("F8_E5M2FNUZ", 1),
    "float4_e2m1fn_x2": ("F4", 1),  # torch counts pairs, and safetensors numbers
}  # fmt: skip
_FLOATS = ("bfloat16", "float16", "float32", "float64")  # integers and quantized numbers are never cast
CAST_WIDTHS = dict(_TYPES[name] for name in _FLOATS)  # by the name in safetensors
ADAPTER_FILE = "adapter_model.safetensors"  # peft reads no shards
# The scales of quantised weights and activations. The second pattern counts only in a model with such weights.
_SCALE = re.compile(
    r"(^|\.)(weight|input|output|[qkv]|kv|prob|act)_(\w+_)?(scales?|zero_point)(_\w+)?$|_scale_inv$|\.weight\.\w+$"
)
_MAY_BE_SCALE = re.compile(r"scal(e|ing)|a(bs)?max|zero|SCB")
_QUANTISED = re.compile(r"int(4|8|32)|float[48]_")
_NAMES = {dtype: name for name, (dtype, _) in _TYPES.items()}
_WIDTHS = dict(_TYPES.values())

type Read = Callable[[Tensor], Iterable[memoryview]]
"""Yields the bytes of a tensor."""


class StepFile(Struct, frozen=True):
    """One file of a step. `parts` yields its bytes once. A part is valid until the next one is asked for."""

    name: str
    size: int
    parts: Iterable[bytes | memoryview]


def unwrapped(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """The tensors under the names that a loader expects: without those of torch.compile, DDP and other wrappers.

    Raises:
        UsageError: there is no tensor, or a name is unfit.
    """
    if not isinstance(tensors, Mapping) or not tensors:
        raise UsageError(
            "no tensors to publish", hint="pass a model of transformers or peft, or a dict of tensors"
        )
    names = [_WRAPPERS.sub("", _checked_name(name)) for name in tensors]
    while all(name.startswith(_DDP) for name in names):
        names = [name.removeprefix(_DDP) for name in names]
    [(name, count)] = Counter(map(_checked_name, names)).most_common(1)
    if count > 1:
        raise UsageError(f"two tensors are named {name!r} without the prefixes of their wrappers")
    return dict(zip(names, map(plain, tensors.values()), strict=True))


def plain(value: Any) -> Any:
    """The tensor in a wrapper that adds no numbers of its own, as those of float8 training and of collectives do."""
    if hasattr(value, "trigger_wait"):
        return value.trigger_wait()
    if hasattr(value, "__tensor_flatten__") and not hasattr(value, "full_tensor"):
        inner = [getattr(value, each) for each in value.__tensor_flatten__()[0]]
        if [(each.shape, each.dtype) for each in inner] == [(value.shape, value.dtype)]:
            return inner[0]
    return value


def _checked_name(name: object) -> str:
    if not isinstance(name, str) or name == "__metadata__" or name != name.encode(errors="replace").decode():
        raise UsageError(f"{name!r} cannot be the name of a tensor")
    return name


def has_dtensors(tensors: object) -> bool:
    """Whether a state dict is one rank's part of a model."""
    return isinstance(tensors, Mapping) and any(hasattr(each, "full_tensor") for each in tensors.values())


def parse_dtype(dtype: object) -> str:
    """The name of a type of torch or numpy to which weights can be cast; "" for None. Raises UsageError."""
    name = "" if dtype is None else str(getattr(dtype, "__name__", dtype)).removeprefix("torch.")
    if dtype is not None and name not in _FLOATS:
        raise UsageError(f"dtype is one of {', '.join(_FLOATS)}, not {dtype!r:.40}")
    return name


def is_scale(name: str) -> bool:
    """Whether a tensor is the scale of a quantised weight, by its name alone."""
    return _SCALE.search(name) is not None


def cast_types(tensors: Mapping[str, Any], dtype: str, wide: Set[str]) -> dict[str, str]:
    """For each tensor, `dtype` or else "". Scales stay as they are, and so do the names in `wide`."""
    if not dtype:
        return dict.fromkeys(tensors, "")
    quantised = {
        name.rpartition(".")[0]
        for name, each in tensors.items()
        if _QUANTISED.search(str(getattr(each, "dtype", "")))
    }

    def stays(name: str) -> bool:
        module, _, last = name.rpartition(".")
        if name in wide or is_scale(name):
            return True
        if last == "scale":  # also the name of a norm's weight
            return module in quantised
        return bool(quantised and _MAY_BE_SCALE.search(last))

    return {name: "" if stays(name) else dtype for name in tensors}


def step_files(described: Sequence[Tensor], read: Read, *, is_adapter: bool = False) -> list[StepFile]:
    """`model.safetensors`, or shards with an index for more than `ONE_FILE_BYTES_MAX`.

    Raises:
        UsageError: a tensor is only a placeholder.
    """
    [shards] = shards_of([described], is_adapter=is_adapter)
    return [shard_file(*each, read) for each in shards.items()] + index_files(shards)


def shards_of(
    writers: Sequence[Sequence[Tensor]], *, is_adapter: bool = False
) -> list[dict[str, list[Tensor]]]:
    """For each writer, its files and their tensors. The files are named as transformers names them.

    An adapter is one file, of the first writer.

    Raises:
        UsageError: a tensor is only a placeholder.
    """
    ordered = [sorted(some, key=lambda each: (-_WIDTHS[each.dtype], each.name)) for some in writers]
    _check_gathered([*chain(*ordered)])
    if is_adapter:
        return [{ADAPTER_FILE: list(chain(*ordered))}, *({} for _ in ordered[1:])]
    is_large = sum(tensor.length for tensor in chain(*ordered)) > ONE_FILE_BYTES_MAX
    groups = [_dealt(some, SHARD_BYTES_MAX if is_large else math.inf) if some else [] for some in ordered]
    total = sum(map(len, groups))
    names = (f"model-{at:05}-of-{total:05}.safetensors" for at in range(1, total + 1))
    return [{next(names) if total > 1 else "model.safetensors": each for each in some} for some in groups]


def index_files(shards: Mapping[str, Sequence[Tensor]]) -> list[StepFile]:
    """The index, unless there is only one file."""
    index = {
        "metadata": {"total_size": sum(tensor.length for group in shards.values() for tensor in group)},
        "weight_map": {tensor.name: name for name, group in shards.items() for tensor in group},
    }
    encoded = json.dumps(index, indent=2).encode()
    return [StepFile("model.safetensors.index.json", len(encoded), [encoded])] if len(shards) > 1 else []


def _check_gathered(described: list[Tensor]) -> None:
    """Under ZeRO-3, a parameter that is not gathered has the shape (0,). Small ones may be whole beside it."""
    has_numbers = any(tensor.length for tensor in described)
    for tensor in described:
        if not has_numbers or (tensor.shape == (0,) and tensor.name.endswith(("weight", "bias"))):
            raise UsageError(
                f"{tensor.name!r} has no numbers, like a placeholder of ZeRO-3",
                hint="gather a full state dict first",
            )


def _dealt(described: list[Tensor], size_max: float) -> list[list[Tensor]]:
    """Fills one shard after another. A tensor above the limit has its own."""
    groups: list[list[Tensor]] = [[]]
    size = 0
    for tensor in described:
        if size and tensor.length and size + tensor.length > size_max:
            groups.append([])
            size = 0
        groups[-1].append(tensor)
        size += tensor.length
    return groups


def shard_file(name: str, group: Sequence[Tensor], read: Read) -> StepFile:
    """A safetensors file. `read` is called with each tensor that has numbers, when its turn comes."""
    header = write_header(group, {"format": "pt"})
    contents = (part for tensor in group if tensor.length for part in read(tensor))
    return StepFile(name, len(header) + sum(tensor.length for tensor in group), chain([header], contents))


def describe(name: str, value: Any, whole_shape: Sequence[int] | None = None, dtype: str = "") -> Tensor:
    """A tensor as a header lists it. With `whole_shape`, the value is a part of it. Raises UsageError."""
    if isinstance(value, np.ndarray | np.generic):
        kind = value.dtype.name
    elif not (kind := str(getattr(value, "dtype", ""))).startswith("torch."):
        raise UsageError(f"{name!r} is no tensor of torch or numpy, but {type(value).__name__}")
    elif hasattr(value, "local_shards") or value.is_meta or str(value.layout) != "torch.strided":
        raise UsageError(f"{name!r} is sharded, sparse or has no data", hint="gather a full state dict first")
    elif value.is_nested or any("__torch_dispatch__" in vars(each) for each in _subclasses(value)):
        raise UsageError(
            f"{name!r} is a {type(value).__name__}, whose numbers safetensors cannot hold",
            hint="pass a plain tensor in its place, such as its dequantize()",
        )
    if dtype and kind.removeprefix("torch.") in _FLOATS:
        kind = dtype
    if (known := _TYPES.get(kind.removeprefix("torch."))) is None:
        raise UsageError(f"safetensors has no type for {name!r}, which is {kind}")
    shape = tuple(map(int, value.shape if whole_shape is None else whole_shape))
    length = known[1] * math.prod(shape)
    if known[0] == "F4":
        shape = (*shape[:-1], 2 * math.prod(shape[-1:]))
    return Tensor(name, known[0], shape, 0, length)


def _subclasses(tensor: Any) -> Iterable[type]:
    """A tensor's classes below torch's own."""
    return takewhile(lambda each: each.__module__ != "torch", type(tensor).__mro__)


def type_name(dtype: str) -> str:
    """The name in torch and numpy of a type of safetensors; "" for one that they lack."""
    return _NAMES.get(dtype, "")
