"""Which tensors a node needs, by the names that published models have, and the file that holds only these."""

from itertools import product

import numpy as np
import pytest
import safetensors.numpy

from megalfs.engine.formats import safetensors as reader
from megalfs.engine.formats.layout import Layout, Tensor
from megalfs.errors import UsageError
from megalfs.hub.core.excerpt import Excerpt, Numbers, Share

LLAMA = ["model.embed_tokens.weight", "model.norm.weight", "lm_head.weight"] + [
    f"model.layers.{layer}.{part}.weight"
    for layer, part in product(range(12), ("self_attn.q_proj", "mlp.up_proj", "input_layernorm"))
]
GPT2 = ["wte.weight", "ln_f.bias"] + [f"h.{layer}.attn.c_attn.weight" for layer in range(12)]
MIXTRAL = [
    f"model.layers.{layer}.block_sparse_moe.{part}.weight"
    for layer in range(4)
    for part in ("gate", *(f"experts.{expert}.w1" for expert in range(8)))
]
DEEPSEEK = ["model.layers.0.mlp.up_proj.weight"] + [
    f"model.layers.{layer}.mlp.{part}.weight"
    for layer in range(1, 5)
    for part in ("gate", "shared_experts.up_proj", *(f"experts.{expert}.up_proj" for expert in range(16)))
]
FUSED = [f"model.layers.{layer}.mlp.experts.gate_up_proj" for layer in range(4)]
SEEING = [f"vision_tower.encoder.layers.{layer}.{part}" for layer in range(24) for part in "abcdefgh"] + [
    f"language_model.model.layers.{layer}.mlp.weight" for layer in range(6)
]


def tensors(names: list[str]) -> list[Tensor]:
    return [Tensor(name, "U8", (8,), 8 * at, 1 if "vision" in name else 64) for at, name in enumerate(names)]


def chosen(names: list[str], *, layers: str = "", experts: str = "") -> list[str]:
    share = Share(
        Numbers.parse(layers) if layers else None,
        Numbers.parse(experts) if experts else None,
    )
    return list(filter(share.chooser(tensors(names)), names))


def test_a_layer_selection_includes_tensors_outside_layers() -> None:
    first = chosen(LLAMA, layers="0-5")
    assert first == LLAMA[: 3 + 6 * 3]
    assert chosen(LLAMA, layers="6-11") == LLAMA[:3] + LLAMA[3 + 6 * 3 :]
    assert chosen(GPT2, layers="0,10-11") == [*GPT2[:3], *GPT2[-2:]]


def test_an_expert_selection_includes_shared_tensors() -> None:
    assert len(chosen(MIXTRAL, experts="0-3")) == 4 * (1 + 4)
    kept = chosen(DEEPSEEK, experts="8-15", layers="0-2")
    assert len(kept) == 1 + 2 * (2 + 8)
    assert "model.layers.1.mlp.shared_experts.up_proj.weight" in kept


def test_layer_numbers_refer_to_the_language_model() -> None:
    kept = chosen(SEEING, layers="0-2")
    assert len(kept) == 24 * 8 + 3


@pytest.mark.parametrize(
    ("names", "layers", "experts", "said"),
    [
        (LLAMA, "0-12", "", "has layers 0-11"),
        (LLAMA, "", "0-3", "no experts in separate tensors"),
        (FUSED, "", "0-3", "no experts in separate tensors"),
        (["weight"], "0", "", "no layers"),
        (LLAMA, "5-3", "", "not a range"),
        (LLAMA, "a", "", "not a range"),
        (LLAMA, "1-", "", "not a range"),
    ],
)
def test_layers_and_experts_that_a_model_lacks_are_refused(
    names: list[str], layers: str, experts: str, said: str
) -> None:
    with pytest.raises(UsageError, match=said):
        chosen(names, layers=layers, experts=experts)


def test_an_excerpt_is_a_valid_safetensors_file() -> None:
    arrays = {f"model.layers.{n}.w": np.arange(n * 7, dtype=np.float32) for n in range(5)}
    arrays["norm"] = np.array([True])
    whole = safetensors.numpy.save(arrays, metadata={"format": "pt", "odd": 'ü"'})
    layout = reader.read(whole, len(whole))
    assert isinstance(layout, Layout)
    keep = Share(layers=Numbers.parse("0,2-3")).chooser(layout.tensors)
    excerpt = Excerpt.of(layout, reader.read_metadata(whole), [t for t in layout.tensors if keep(t.name)])
    made = excerpt.header + b"".join(whole[offset : offset + length] for offset, length in excerpt.extents)
    assert len(made) == excerpt.size < len(whole)
    found = safetensors.numpy.load(made)
    assert found.keys() == {"norm", *(f"model.layers.{n}.w" for n in (0, 2, 3))}
    assert all((found[name] == arrays[name]).all() for name in found)
    assert isinstance(reader.read(made, len(made)), Layout)
    assert reader.read_metadata(made) == {"format": "pt", "odd": 'ü"'}
