"""Which files of a model are copies of its weights. The layouts imitate published models; `-` marks a file to skip."""

import pytest

from megalfs.errors import UsageError
from megalfs.hub.core.model_files import indexed, main_weights, named, other_parts, without_copies
from megalfs.hub.core.values import HfFile

LAYOUTS = {
    "frameworks": "config.json model.safetensors -pytorch_model.bin -tf_model.h5 -flax_model.msgpack -rust_model.ot",
    "exports": "model.safetensors -onnx/decoder.onnx -onnx/decoder.onnx_data -coreml/a/weight.bin -small-Q4.gguf",
    "shards": "model-00001-of-00002.safetensors -pytorch_model-00001-of-00003.bin -pytorch_model.bin.index.json",
    "original": "model-00001-of-00004.safetensors -original/consolidated.00.pth original/tokenizer.model",
    "consolidated": "model-00001-of-00019.safetensors -consolidated.00.pt -consolidated.07.pt",
    "projection": "model.safetensors -pytorch_model.bin 2_Dense/pytorch_model.bin sparse_linear.pt",
    "only the projection is converted": "pytorch_model.bin 2_Dense/model.safetensors -2_Dense/pytorch_model.bin",
    "video": "diffusion_pytorch_model.safetensors Wan2.1_VAE.pth models_t5_umt5-xxl-enc-bf16.pth",
    "speech": "ve.safetensors -ve.pt s3gen.safetensors conds.pt voices/ann.pt campplus.onnx",
    "pipeline": "unet/diffusion_pytorch_model.safetensors -unet/diffusion_flax_model.msgpack -unet/model.onnx",
    "variant": "model.fp16.safetensors -pytorch_model.fp16.bin pytorch_model.bin",
    "adapter": "adapter_model.safetensors -adapter_model.bin pytorch_model.bin non_lora_trainables.bin",
    "quantised with a part": "video-Q4_K_M.gguf vae.safetensors",
    "training": "model.safetensors -optimizer.pt -rng_state_3.pth -checkpoint-500/optimizer.pt -global_step9/a.pt",
    "no safetensors": "pytorch_model.bin tf_model.h5 onnx/model.onnx optimizer.pt",
}


def files_of(layout):
    """Later files are larger."""
    return [HfFile(path.lstrip("-"), 10**at, "") for at, path in enumerate(layout.split())]


def paths(files):
    return [file.path for file in files]


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_only_copies_are_left_out(layout):
    assert paths(without_copies(files_of(layout))) == [path for path in layout.split() if path[0] != "-"]


@pytest.mark.parametrize(
    ("layout", "main", "others"),
    [
        ("model.safetensors original/model.safetensors", "model.safetensors", ""),
        ("model.safetensors checkpoint-5/model.safetensors", "model.safetensors", ""),
        ("config.json original/model.safetensors", "original/model.safetensors", "config.json"),
        ("vae/a.safetensors t5.pth dit/a.safetensors", "dit/a.safetensors", "vae/a.safetensors t5.pth"),
        ("a.safetensors a.safetensors.index.json b.safetensors.index.json", "a.safetensors", ""),
    ],
)
def test_the_main_weights_and_the_other_parts(layout, main, others):
    _, weights = main_weights(files := files_of(layout))
    assert paths(weights) == main.split()
    assert paths(other_parts(files, weights)) == others.split()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_index_names_files_relative_to_its_folder(encoding):
    index, *files = files_of("llm/index llm/a llm/more/b a")
    content = '{"weight_map": {"x": "./a", "y": "more/b", "z": "gone"}}\r\n'.encode(encoding)
    assert paths(indexed(index, content, files)) == ["llm/a", "llm/more/b"]


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b"{}", b'{"weight_map": 1}', b'{"weight_map": {"a": 1}}']
)
def test_an_invalid_index_is_named(content):
    with pytest.raises(UsageError, match="'index' is not JSON with a weight_map"):
        indexed(HfFile("index", 0, ""), content, [])


def test_a_message_names_the_largest_files():
    assert named(files_of("a b c d e")) == "'e', 'd', 'c' and 2 more"
