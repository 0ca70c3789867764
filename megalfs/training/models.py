"""Takes a model of transformers or peft apart as its `save_pretrained` does. It imports none of them."""
# ruff: noqa: SLF001 - `save_pretrained` reads these attributes too

import copy
import re
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from megalfs.engine.formats.state_dict import has_dtensors, unwrapped
from megalfs.errors import UsageError

# By torch.compile, DDP or DeepSpeed, and FSDP.
_WRAPPED = ({"_orig_mod"}, {"module"}, {"_fsdp_wrapped_module"})
_LAYER = re.compile(r".*?\.\d+\.|")


class StepWeights(Struct, frozen=True):
    """The tensors of a step, under the names that its files get.

    Attributes:
        is_adapter, write_config: None for a dict. The latter takes a directory, and the type of the step or "".
        wide: the names that a model keeps in float32.
    """

    tensors: dict[str, Any]
    is_adapter: bool | None = None
    write_config: Callable[[Path, str], None] | None = None
    wide: frozenset[str] = frozenset()


def is_sharded(source: Any) -> bool:
    """Whether a model or a state dict is one rank's part."""
    return has_dtensors(dict(source.named_parameters()) if hasattr(source, "named_parameters") else source)


def weights_of(source: Any) -> StepWeights:
    """Raises UsageError unless it gets a model or a dict of tensors."""
    model = library_model(source)
    if model is None:
        return StepWeights(unwrapped(source))
    tensors = unwrapped(source.state_dict())
    if is_adapted(model):
        return of_adapter(model, tensors)
    if (quantizer := getattr(model, "hf_quantizer", None)) is not None:
        own, metadata = quantizer.get_state_dict_and_metadata(model)
        if metadata or not quantizer.is_serializable():
            hint = "write it with save_pretrained, and publish that directory with --live"
            raise UsageError(f"the weights of {type(quantizer).__name__} cannot be pushed", hint=hint)
        tensors = unwrapped(own or tensors)
    tensors = as_saved(model, _without_unsaved(model, tensors))
    marks = getattr(model, "_keep_in_fp32_modules_strict", None) or ()
    wide = frozenset(name for name in tensors if any(re.search(each, name) for each in marks))
    return StepWeights(tensors, False, partial(_write_config, model), wide)


def library_model(source: Any) -> Any:
    """The model of transformers or peft that this is or wraps; None for anything else."""
    model = source
    while hasattr(model, "named_children") and not _is_saved_by_itself(model):
        children = dict(model.named_children())
        model = next(iter(children.values())) if children.keys() in _WRAPPED else None
    return model if _is_saved_by_itself(model) else None


def is_adapted(model: Any) -> bool:
    """Whether such a model saves only its adapter."""
    return _is_of("peft", "PeftModel", model) or getattr(model, "_hf_peft_config_loaded", False)


def _is_of(library: str, kind: str, model: object) -> bool:
    return library in sys.modules and isinstance(model, getattr(sys.modules[library], kind))


def _is_saved_by_itself(model: object) -> bool:
    return _is_of("transformers.modeling_utils", "PreTrainedModel", model) or _is_of(
        "peft", "PeftModel", model
    )


def of_adapter(model: Any, tensors: dict[str, Any]) -> StepWeights:
    """Either peft has wrapped the model, or transformers has put an adapter into it."""
    is_wrapped = _is_of("peft", "PeftModel", model)
    active = model.active_adapters if is_wrapped else model.active_adapters()
    if len(active) != 1:
        raise UsageError(
            f"a step is one adapter, but {len(active)} are active", hint="call set_adapter first"
        )
    saved = sys.modules["peft"].get_peft_model_state_dict(model, tensors, active[0])
    prefix = "" if is_wrapped else "base_model.model."

    def write_config(folder: Path, _dtype: str) -> None:
        config = copy.deepcopy(model.peft_config[active[0]])
        config.inference_mode = True
        config.save_pretrained(folder)

    return StepWeights({prefix + name: each for name, each in saved.items()}, True, write_config)


def _without_unsaved(model: Any, tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out the second name of a tied weight, and what the model says that it does not save."""
    parameters = unwrapped(dict(model.named_parameters(remove_duplicate=False)))
    unsaved = set(model._keys_to_ignore_on_save or ())
    for name, source in getattr(model, "all_tied_weights_keys", {}).items():
        if name in parameters and parameters[name] is parameters.get(source):
            unsaved.add(name)
    return {name: each for name, each in tensors.items() if name not in unsaved}


def as_saved(model: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """The tensors as files have them. The experts of a layer are one tensor in memory, for example."""
    loading = sys.modules.get("transformers.core_model_loading")
    if loading is None:  # before version 5, transformers saves the state_dict as it is
        return tensors
    convert = partial(loading.revert_weight_conversion, model)
    if not has_dtensors(tensors):
        return dict(convert(tensors))
    layers: dict[str, dict[str, Any]] = {}
    for name, tensor in tensors.items():
        layers.setdefault(_LAYER.findall(name)[0], {})[name] = tensor
    return {
        name: each for layer in layers.values() for name, each in _converted_shards(convert, layer).items()
    }


def _converted_shards(convert: Callable[[Any], dict[str, Any]], tensors: dict[str, Any]) -> dict[str, Any]:
    """Gathers only the tensors that need more than a new name, and shards their results again."""
    import torch
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

    stand_ins = {
        name: torch.empty(each.shape, dtype=each.dtype, device="meta") for name, each in tensors.items()
    }
    names = {id(each): name for name, each in stand_ins.items()}
    renamed = {new: names[id(each)] for new, each in convert(dict(stand_ins)).items() if id(each) in names}
    others = {name: tensors[name] for name in tensors if name not in renamed.values()}
    mesh = next((each.device_mesh for each in others.values() if isinstance(each, DTensor)), None)
    whole = {name: each.full_tensor() if isinstance(each, DTensor) else each for name, each in others.items()}
    converted = convert(whole)
    if mesh is not None:
        for name, each in converted.items():
            placements = [Shard(0) if each.ndim else Replicate()] * mesh.ndim
            converted[name] = distribute_tensor(each, mesh, placements, src_data_rank=None)
    return {new: tensors[old] for new, old in renamed.items()} | converted


def _write_config(model: Any, folder: Path, dtype: str) -> None:
    config = copy.deepcopy(model.config)
    config.dtype = dtype or str(model.dtype).removeprefix("torch.")
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    config.save_pretrained(folder)
    if model.can_generate():
        model.generation_config.to_json_file(folder / "generation_config.json")
