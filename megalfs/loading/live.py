"""Fills a model in place. All names and shapes are checked before the first byte is written."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from msgspec import Struct

from megalfs.devices.device import Queue, queue_of
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import describe, has_dtensors, unwrapped
from megalfs.errors import MegalfsError, UsageError
from megalfs.loading.files import ProvenFile
from megalfs.loading.places import LiveTensor, torch_form, with_short_rows
from megalfs.loading.ring import moved
from megalfs.loading.saved_names import Saved, layouts_of

SHOWN_MAX = 3
UNFIT = "the files do not fit the model, which is unchanged"
MIXED = "the model now mixes old and new weights, so load it again before you use it"


class _Optional(Struct, frozen=True):
    """Patterns of the names that a model's own loader lets files lack, and lets them have in addition."""

    lacking: Sequence[str]
    surplus: Sequence[str]


def fill(
    model: Any, chosen: Sequence[tuple[ProvenFile, Sequence[Tensor]]], is_wanted: Callable[[str], bool]
) -> None:
    """Raises UsageError if the model does not fit, and leaves it unchanged then."""
    given = {each.name: each for _, some in chosen for each in some}
    tensors, optional, faults = _live_tensors(model), _optional(model), []
    # With `include=`, a wrong layout may fit too, since it takes all the chosen tensors for a surplus.
    for layout in sorted(layouts_of(model, tensors), key=lambda each: len(given.keys() - each.keys())):
        wanted = {name: each for name, each in layout.items() if is_wanted(name)}
        if not (found := list(_faults(wanted, given, optional))):
            written = _once_each(wanted, chosen)
            # Autograd notices no write through numpy, and would compute an older pass's gradients with new weights.
            torch.autograd.graph.increment_version(
                view for each in written.values() for view in each.views or ()
            )
            _write(_places(chosen, written))
            return
        faults.append(found)
    fewest = min(faults, key=len)
    more = f", and {len(fewest) - SHOWN_MAX} more" if len(fewest) > SHOWN_MAX else ""
    text = f"{UNFIT}: {'; '.join(fewest[:SHOWN_MAX])}{more}"
    raise UsageError(text, hint="include= loads a part")


def _live_tensors(model: Any) -> dict[str, Any]:
    """The model's own memory, under the names that `push` gives it."""
    if not isinstance(model, Mapping | torch.nn.Module):
        raise UsageError(f"into= takes a module of torch or a dict of tensors, not {type(model).__name__}")
    state = model if isinstance(model, Mapping) else model.state_dict()
    if has_dtensors(state):
        raise UsageError(
            "into= cannot fill DTensors", hint="take each from megalfs.tensors, and distribute it"
        )
    tensors = unwrapped({name: each for name, each in state.items() if isinstance(each, torch.Tensor)})
    for name, each in tensors.items():
        if torch.nn.parameter.is_lazy(each):
            raise UsageError(f"{name!r} is lazy, and has no shape yet", hint="run the model once")
        if each.is_meta:
            hint = "make the model on a real device; to_empty leaves garbage in buffers that files lack"
            raise UsageError(f"{name!r} is on the meta device", hint=hint)
        describe(name, each)
    if not isinstance(model, Mapping):
        own = {each.untyped_storage().data_ptr() for each in (*model.parameters(), *model.buffers())}
        for name, each in tensors.items():
            if each.numel() and each.untyped_storage().data_ptr() not in own:
                text = f"the model's state_dict has only a copy of {name!r}"
                raise UsageError(text, hint="use model.load_state_dict(megalfs.load(...))")
    return {name: each.detach() for name, each in tensors.items()}


def _optional(model: Any) -> _Optional:
    if isinstance(model, Mapping):
        return _Optional((), ())

    def patterns(*attributes: str) -> list[str]:
        return [
            each for part in model.modules() for name in attributes for each in vars(part).get(name) or ()
        ]

    buffers = dict(model.named_buffers())
    # Older checkpoints have buffers that a model now computes, such as `position_ids`.
    computed = [f"^{re.escape(name)}$" for name in unwrapped(buffers)] if buffers else []
    return _Optional(
        lacking=patterns("_keys_to_ignore_on_load_missing", "_keys_to_ignore_on_save"),
        surplus=[*patterns("_keys_to_ignore_on_load_unexpected"), *computed, r"rotary_emb\.inv_freq$"],
    )


def _faults(wanted: Mapping[str, Saved], given: Mapping[str, Tensor], optional: _Optional) -> Iterable[str]:
    def is_among(name: str, patterns: Sequence[str]) -> bool:
        return any(re.search(each, name) for each in patterns)

    filled = {each.memory for name, each in wanted.items() if name in given}
    for name, saved in wanted.items():
        if name not in given:
            if saved.memory not in filled and not is_among(name, optional.lacking):
                yield f"they lack {name!r}"
            continue
        dtype, shape = torch_form(given[name])
        if shape != saved.shape:
            yield f"{name!r} has the shape {shape} there, and {saved.shape} in the model"
        elif saved.views is None:
            yield f"the model computes {name!r} from its weights, so only from_pretrained can load it"
        elif any(not _can_cast(dtype, each.dtype) for each in saved.views):
            yield f"{name!r} is {dtype} there, and {saved.views[0].dtype} in the model"
    for name in given:
        if name not in wanted and not is_among(name, optional.surplus):
            yield f"the model has no {name!r}"


def _can_cast(source: Any, target: Any) -> bool:
    return source == target or "float4" not in f"{source} {target}"


def _once_each(
    wanted: Mapping[str, Saved], chosen: Sequence[tuple[ProvenFile, Sequence[Tensor]]]
) -> dict[str, Saved]:
    """Of tied weights, only the last is copied, as `load_state_dict` leaves it. Raises UsageError if they differ."""
    given = {each.name: (file, each) for file, some in chosen for each in some}
    last = {each.memory: name for name, each in wanted.items() if name in given}
    for name, (file, tensor) in given.items():
        if name in wanted and (twin := last[wanted[name].memory]) != name:
            other, theirs = given[twin]
            if tensor.dtype != theirs.dtype or not file.is_equal(tensor, other, theirs):
                text = f"{UNFIT}: it ties {name!r} to {twin!r}, and they differ in the files"
                raise UsageError(text, hint="untie them, as tie_word_embeddings=False does")
    return {name: wanted[name] for name in last.values()}


def _places(
    chosen: Sequence[tuple[ProvenFile, Sequence[Tensor]]], wanted: Mapping[str, Saved]
) -> list[tuple[ProvenFile, list[LiveTensor]]]:
    queues: dict[object, Queue] = {}

    def places_of(tensor: Tensor) -> Iterable[LiveTensor]:
        offset, (dtype, _) = tensor.offset, torch_form(tensor)
        for view in with_short_rows(wanted[tensor.name].views or ()):
            if view.device not in queues:
                queues[view.device] = queue_of(view.device)
            if view.numel():
                yield LiveTensor(view, dtype, offset, queues[view.device])
            offset += view.numel() * dtype.itemsize

    return [
        (file, [place for tensor in some if tensor.name in wanted for place in places_of(tensor)])
        for file, some in chosen
    ]


def _write(files: Sequence[tuple[ProvenFile, Sequence[LiveTensor]]]) -> None:
    try:
        for _ in moved(files):
            pass
    except MegalfsError as error:
        error.args = (f"{error}; {MIXED}",)
        raise
    except BaseException as error:
        error.add_note(MIXED)
        raise
