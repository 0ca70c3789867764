"""The cases of test_pushed_models.py. They share one import of torch."""

import multiprocessing
import os
from contextlib import closing
from pathlib import Path

import peft
import pytest
import torch
import torch.distributed as dist
import transformers as tf
from safetensors.torch import load_file
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh

import megalfs

SIZES = {
    "vocab_size": 64, "hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2,
    "num_key_value_heads": 2,
}  # fmt: skip
TOKENS = torch.arange(8)[None]


def llama(**more):
    torch.manual_seed(0)
    return tf.LlamaForCausalLM(tf.LlamaConfig(**SIZES | more)).eval()


def experts():
    torch.manual_seed(0)
    return tf.MixtralForCausalLM(
        tf.MixtralConfig(**SIZES, num_local_experts=3, tie_word_embeddings=True)
    ).eval()


def adapter(model):
    torch.manual_seed(1)
    return peft.get_peft_model(
        model, peft.LoraConfig(init_lora_weights=False, modules_to_save=["lm_head"])
    ).eval()


def pushed(source, files=(), **options):
    with megalfs.Publisher("policy", files=files, reader="all", linger=0) as publisher:
        pushing = publisher.push(source, **options)
        if options.get("wait") is False:
            pushing.result()
        if dist.is_initialized() and dist.get_rank():
            return None
        with closing(megalfs.follow("policy")) as versions:
            return Path(next(versions))


def tensors_in(path, stem="model"):
    return {
        name: each
        for file in Path(path).glob(f"{stem}*.safetensors")
        for name, each in load_file(file).items()
    }


def assert_saved_like(path, model, stem="model"):
    model.save_pretrained(saved := f"saved-{id(model)}")
    assert tensors_in(path, stem)
    torch.testing.assert_close(tensors_in(path, stem), tensors_in(saved, stem), rtol=0, atol=0)


def assert_same(loaded, model):
    torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits)


def whole_models():
    for model in (llama(tie_word_embeddings=True), experts()):
        assert_saved_like(path := pushed(torch.compile(model)), model)
        assert_same(tf.AutoModelForCausalLM.from_pretrained(path), model)
    with pytest.raises(megalfs.UsageError, match="no tensors"):
        pushed(torch.nn.ModuleDict({"policy": model}))
    model.save_pretrained("experts")
    with pytest.raises(megalfs.UsageError, match="block_sparse_moe"):
        pushed(model.state_dict(), "experts")
    (model := llama(tie_word_embeddings=True)).save_pretrained("start")
    assert_same(tf.AutoModelForCausalLM.from_pretrained(pushed(model.state_dict(), "start")), model)
    model.resize_token_embeddings(72)
    assert_same(tf.AutoModelForCausalLM.from_pretrained(pushed(model, "start", wait=False)), model)
    assert tf.AutoModelForCausalLM.from_pretrained(pushed(model, dtype="bfloat16")).dtype == torch.bfloat16


def pickled_start_models():
    """Both formats of `torch.save`. The config is silent on ties, as those of older models are."""
    whole = llama(tie_word_embeddings=True).bfloat16().state_dict()
    whole["model.norm.weight"] = torch.nn.Parameter(torch.ones(16))
    whole["model.cache"] = torch.ones(2).to(torch.float8_e4m3fn)
    for is_archive in (True, False):
        (start := Path(f"pickled-{is_archive}")).mkdir()
        torch.save(whole, start / "pytorch_model.bin", _use_new_zipfile_serialization=is_archive)
        with pytest.raises(megalfs.UsageError, match="lacks 9 of its"):
            pushed({name: each for name, each in whole.items() if "layers.1" not in name}, start)
        with pytest.raises(megalfs.UsageError, match="in the shape"):
            pushed(whole | {"model.norm.weight": torch.ones(4)}, start)
        step = {name: each for name, each in whole.items() if name != "lm_head.weight"}
        assert tensors_in(pushed(step, start, dtype="float16"))["model.norm.weight"].dtype == torch.float32


def adapters():
    llama().save_pretrained("base")
    (model := adapter(llama())).save_pretrained("adapter")
    for source, files in ((model, "base"), (peft.get_peft_model_state_dict(model), ["adapter", "base"])):
        assert_saved_like(path := pushed(source, files), model, "adapter_model")
        assert_same(peft.PeftModel.from_pretrained(llama(), path), model)
    (inside := llama()).add_adapter(peft.LoraConfig(init_lora_weights=False))
    assert_saved_like(pushed(inside), inside, "adapter_model")
    for names in ("", "lora_"):
        with pytest.raises(megalfs.UsageError, match="is a name of peft"):
            pushed({name: each for name, each in model.state_dict().items() if names in name})
    merged = model.merge_and_unload()
    assert_same(tf.AutoModelForCausalLM.from_pretrained(pushed(merged, "adapter")), merged)


def sharded(rank):
    dist.init_process_group("gloo", f"file://{Path('store').absolute()}", rank=rank, world_size=2)
    for make, stem in ((experts, "model"), (lambda: adapter(llama()), "adapter_model")):
        path = pushed(fully_shard(make(), mesh=init_device_mesh("cpu", (2,))))
        if path is not None:
            assert tensors_in(path, stem).keys() == tensors_in(f"plain-{stem}", stem).keys()
            torch.testing.assert_close(
                tensors_in(path, stem), tensors_in(f"plain-{stem}", stem), rtol=0, atol=0
            )
        dist.barrier()
    with pytest.raises(megalfs.UsageError, match="is not the model in"):
        pushed(fully_shard(experts(), mesh=init_device_mesh("cpu", (2,))).state_dict(), "plain-model")


if __name__ == "__main__":
    experts().save_pretrained("plain-model")
    adapter(llama()).save_pretrained("plain-adapter_model")
    ranks = [multiprocessing.get_context("fork").Process(target=sharded, args=[rank]) for rank in range(2)]
    for each in ranks:
        each.start()
    for each in ranks:
        each.join()
    assert [each.exitcode for each in ranks] == [0, 0]
    os.environ["MEGALFS_ROOT"] = str(Path("alone").absolute())
    whole_models()
    pickled_start_models()
    adapters()
