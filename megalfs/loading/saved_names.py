"""Finds the memory of a model that belongs to each tensor of its files.

transformers saves some models under other names and shapes than their `state_dict` has. The experts of a layer are one
tensor in memory, for example, and one each in the file. Its conversion runs here on tensors without data, and each
result is traced back to views of the model's own tensors. So a load needs no memory for a converted copy.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any

import torch
from msgspec import Struct

from megalfs.training.models import as_saved, is_adapted, library_model, of_adapter

_SAME_NUMBERS = {"contiguous", "clone"}
_SAME_ORDER = {"reshape", "view", "flatten", "unflatten", "squeeze", "unsqueeze"}


class Saved(Struct, frozen=True):
    """A tensor as a file has it. Its numbers are those of `views`, row after row; None if no views have them."""

    shape: tuple[int, ...]
    views: Sequence[Any] | None

    @property
    def memory(self) -> Hashable:
        """Equal for tied weights."""
        if self.views is None:
            return id(self)
        return tuple((each.device, each.data_ptr(), each.shape, each.stride()) for each in self.views)


def layouts_of(model: Any, tensors: Mapping[str, Any]) -> Iterator[dict[str, Saved]]:
    """The ways in which files may name a model's tensors, the likeliest first."""
    own = {name: Saved(tuple(each.shape), [each]) for name, each in tensors.items()}
    if (inner := library_model(model)) is not None and is_adapted(inner):
        adapter = of_adapter(inner, dict(tensors)).tensors
        # Some tensors of an adapter are results, such as those of prompt tuning. To write them would change nothing.
        storages = {each.untyped_storage().data_ptr() for each in tensors.values()}
        yield {
            name: Saved(tuple(each.shape), [each] if each.untyped_storage().data_ptr() in storages else None)
            for name, each in adapter.items()
        }
    elif inner is not None:
        yield (saved := _traced(inner, tensors))
        yield {name.removeprefix(f"{inner.base_model_prefix}."): each for name, each in saved.items()}
    yield own
    if not isinstance(model, Mapping):  # `save_file(model.state_dict())` keeps the prefixes of wrappers
        wrapped = (name for name, each in model.state_dict().items() if isinstance(each, torch.Tensor))
        yield dict(zip(wrapped, own.values(), strict=True))


def _traced(model: Any, tensors: Mapping[str, Any]) -> dict[str, Saved]:
    tracing = _Tracing()
    stand_ins = {name: tracing.stand_in(each) for name, each in tensors.items()}
    with tracing:
        converted = as_saved(model, stand_ins)
    return {name: Saved(tuple(each.shape), tracing.views_of(each)) for name, each in converted.items()}


class _Tracing(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Follows the operations that only move numbers."""

    def __init__(self) -> None:
        super().__init__()
        # Each entry also holds the object whose id is its key.
        self._real: dict[int, tuple[Any, Any]] = {}  # by the storage of a stand-in
        self._copies: dict[int, tuple[Any, list[Any]]] = {}  # by a tensor that is a copy of views

    def stand_in(self, real: Any) -> Any:
        """A tensor of the same form without data."""
        made = torch.empty_strided(real.shape, real.stride(), dtype=real.dtype, device="meta")
        storage = made.untyped_storage()
        self._real[id(storage)] = storage, real
        return made

    def views_of(self, tensor: Any) -> list[Any] | None:
        """The views of real tensors that have this tensor's numbers, in their order."""
        if (known := self._real.get(id(tensor.untyped_storage()))) is not None and known[
            1
        ].dtype == tensor.dtype:
            real = known[1]
            return [
                real.as_strided(
                    tensor.shape, tensor.stride(), real.storage_offset() + tensor.storage_offset()
                )
            ]
        return self._copies[id(tensor)][1] if id(tensor) in self._copies else None

    def __torch_function__(
        self, function: Callable[..., Any], _types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = getattr(function, "__name__", ""), kwargs or {}
        if name in _SAME_NUMBERS:
            return args[0]
        if name == "view" and not isinstance(args[1], torch.dtype):
            function = torch.Tensor.reshape  # the copy that made it contiguous was left out
        result = function(*args, **kwargs)
        if name in _SAME_ORDER and result.dtype == args[0].dtype:
            self._note(result, args[:1])
        elif name in {"cat", "stack"} and kwargs.get("dim", args[1] if len(args) > 1 else 0) == 0:
            self._note(result, args[0])
        return result

    def _note(self, result: Any, sources: Sequence[Any]) -> None:
        parts = [views for each in sources if (views := self.views_of(each)) is not None]
        if len(parts) == len(sources):
            self._copies[id(result)] = result, [view for views in parts for view in views]
