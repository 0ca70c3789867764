"""Compares a step with the model that its training began from. Servers load it with that model's settings.

A loader fills a missing tensor with random numbers, and skips one that it does not know. So both are refused here.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats import safetensors
from megalfs.engine.formats.layout import Layout, NeedMore, Refused, Tensor
from megalfs.engine.formats.state_dict import ADAPTER_FILE, CAST_WIDTHS, is_scale
from megalfs.engine.publish.torch_file import SavedTensor, saved_tensors
from megalfs.errors import UsageError

ADAPTER_CONFIG, CONFIG = "adapter_config.json", "config.json"
REMEDY = "pass the model itself to push, or check=False"
MAIN_SHARE_MIN = 0.1  # of a model's numbers. A narrower type with fewer is an exception, not the model's type
# Buffers that transformers now computes, and the layers for speculative decoding, which it does not build.
_IGNORED = re.compile(
    r"(^|\.)(rotary_emb\.inv_freq|position_ids|(attn|attention)\.(masked_)?bias)$|(^|\.)mtp[._]"
)
_LAYER = re.compile(r"model\.(?:language_model\.)?layers\.(\d+)\.")
_TIED = re.compile(
    r"(^|\.)((lm_head|embed_out|proj_out|output|output_projection|embed_tokens|embed_in|wte|word_embeddings|shared"
    r"|tok_embeddings)\.weight|(predictions|lm_head)(\.decoder)?\.(weight|bias))$"
)
_OF_SAVED_LORA = re.compile(r"(^|\.)(lora_[AB]\.(weight|bias)|lora_embedding_[AB])$")
# While a model trains, peft puts the adapter's name into those of its tensors.
_OF_LIVE_PEFT = re.compile(
    r"(^|\.)(lora_[AB]\.[^.]+\.|lora_embedding_[AB]\.|modules_to_save\.|original_module\.)"
)
_OF_PEFT = re.compile(r"^base_model\.model\.|\.base_layer\.|(^|\.)lora_(embedding_)?[AB]($|\.)")
_PEFT_PREFIX = "base_model.model."

type Stored = Tensor | SavedTensor | None


class StartModel(Struct, frozen=True):
    """The weights in a directory.

    Attributes:
        tensors: by name. It is None for one that only the index lists.
        config: that of its language model.
    """

    directory: Path
    tensors: Mapping[str, Stored]
    config: Mapping[str, Any]
    is_adapter: bool

    def wide_names(self) -> set[str]:
        """The tensors that it keeps in a wider type than its others, such as the bias of a router."""
        floats = {name: each for name, each in self.tensors.items() if each and each.dtype in CAST_WIDTHS}
        counts = Counter[int]()
        for name, each in floats.items():
            if not is_scale(name):
                counts[CAST_WIDTHS[each.dtype]] += math.prod(each.shape)
        main = min((width for width in counts if counts[width] >= MAIN_SHARE_MIN * counts.total()), default=8)
        return {name for name, each in floats.items() if CAST_WIDTHS[each.dtype] > main}

    def difference(self, step: Mapping[str, Tensor], twins: Iterable[Set[str]] = ()) -> str:
        """Why a step is not this model; "" if it is. `twins` are the names of step tensors with one memory."""
        shared = {name for names in twins if not names.isdisjoint(self.tensors) for name in names}
        ties = self.config.get("tie_word_embeddings")
        places = {
            each.place
            for name, each in self.tensors.items()
            if name in step and isinstance(each, SavedTensor)
        }
        missing = [
            name
            for name, tensor in self.tensors.items()
            if name not in step and not self._is_ignored(name) and not (ties and _has_tie(name, tensor, step))
            if not (isinstance(tensor, SavedTensor) and tensor.place in places)
        ]
        others = [
            name
            for name, tensor in step.items()
            if name not in self.tensors and name not in shared and not self._is_ignored(name)
            if ties is False or not _has_tie(name, tensor, self.tensors)
        ]
        faults = []
        if missing:
            faults.append(
                f"lacks {len(missing)} of its {len(self.tensors)} tensors, such as {min(missing)!r}"
            )
        if others:
            faults.append(f"has {len(others)} that it lacks, such as {min(others)!r}")
        for name in sorted(step):
            if (known := self.tensors.get(name)) and known.shape != step[name].shape:
                faults.append(f"has {name!r} in the shape {step[name].shape}, not {known.shape}")
                break
        return " and ".join(faults)

    def _is_ignored(self, name: str) -> bool:
        count, layer = self.config.get("num_hidden_layers"), _LAYER.match(name)
        predicts = self.config.get("num_nextn_predict_layers") and isinstance(count, int)
        return bool(_IGNORED.search(name) or (predicts and layer and count and int(layer[1]) >= count))


def _has_tie(name: str, tensor: Stored, others: Mapping[str, Stored]) -> bool:
    """Whether a tensor is an embedding or a head, and one of some others can stand in for it."""
    return bool(_TIED.search(name)) and any(
        _TIED.search(each) and (tensor is None or other is None or other.shape == tensor.shape)
        for each, other in others.items()
    )


def is_adapter(names: Set[str], starts: Sequence[StartModel]) -> bool:
    """Whether a dict's names are those of an adapter, as peft saves it."""
    if any(each.is_adapter and each.tensors.keys() == names for each in starts):
        return True
    lora = set(filter(_OF_SAVED_LORA.search, names))
    return bool(lora) and all(name in lora or name.startswith(_PEFT_PREFIX) for name in names)


def check_step(
    step: Mapping[str, Tensor], twins: Iterable[Set[str]], starts: Sequence[StartModel], *, is_adapter: bool
) -> None:
    """Raises UsageError if a server would not load a dict's tensors."""
    known = {name for each in starts for name in each.tensors}
    unmerged = [
        name
        for name in step
        if name not in known and (_OF_LIVE_PEFT.search(name) or (not is_adapter and _OF_PEFT.search(name)))
    ]
    if unmerged:
        raise UsageError(
            f"{min(unmerged)!r} is a name of peft, which no server loads in this form",
            hint=f"merge the adapter first, {REMEDY}",
        )
    for start in [each for each in starts if each.is_adapter == is_adapter] or starts:
        if difference := start.difference(step, twins):
            raise UsageError(
                f"the step is not the model in {str(start.directory)!r}: it {difference}", hint=REMEDY
            )


def start_models(directory: Path) -> list[StartModel]:
    """The whole model and the adapter that a directory has."""
    with map_os_errors(f"cannot read {str(directory)!r}"):
        config, found = _json_in(directory / CONFIG), []
        if isinstance(text_config := config.get("text_config"), dict):
            config = text_config | config
        if tensors := _whole_model(directory):
            found.append(StartModel(directory, tensors, config, is_adapter=False))
        if tensors := _first_of(directory, ADAPTER_FILE, "adapter_model.bin"):
            found.append(StartModel(directory, tensors, {}, is_adapter=True))
    return found


def _whole_model(directory: Path) -> dict[str, Stored]:
    """Looks where transformers does, in its order. Other programs take any safetensors file."""
    if tensors := _first_of(directory, "model.safetensors", "pytorch_model.bin"):
        return tensors
    others = (each for each in on_disk.glob(directory, "*.safetensors") if each.name != ADAPTER_FILE)
    return _tensors_in(others) or _tensors_in(on_disk.glob(directory, "*pytorch_model*.bin"))


def _first_of(directory: Path, *names: str) -> dict[str, Stored]:
    """The tensors of the first file that is there, whole or as shards with an index."""
    for file in names:
        if tensors := _tensors_in([directory / file]):
            return tensors
        if (files := _json_in(directory / f"{file}.index.json").get("weight_map")) and isinstance(
            files, dict
        ):
            tensors = _tensors_in(directory / name for name in set(map(str, files.values())))
            return {name: tensors.get(name) for name in files}
    return {}


def _json_in(path: Path) -> dict[str, Any]:
    """A file that is absent or malformed says nothing."""
    try:
        found = json.loads(path.read_bytes())
    except FileNotFoundError, ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def _tensors_in(paths: Iterable[Path]) -> dict[str, Stored]:
    found: dict[str, Stored] = {}
    for path in filter(on_disk.is_file, paths):
        status = path.stat()
        found |= _listed(path.absolute(), status.st_size, status.st_ctime_ns)
    return found


@lru_cache(1024)
def _listed(path: Path, size: int, _changed_ns: int) -> Mapping[str, Stored]:
    if path.suffix == ".bin":
        return saved_tensors(path)
    with path.open("rb") as file:
        prefix = b""
        try:
            while isinstance(found := safetensors.read(prefix, size, is_for_chunks=False), NeedMore):
                if not (more := file.read(found.prefix_bytes - len(prefix))):
                    break
                prefix += more
        except Refused:  # it is no safetensors file, such as a pointer of git-lfs
            return {}
    return {each.name: each for each in found.tensors} if isinstance(found, Layout) else {}
