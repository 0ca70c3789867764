"""Runs the official vLLM with `--load-format megalfs`. Plain torch stands in for the CPU kernels that it lacks."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import megalfs

TOKENS = [5, 17, 3, 44, 9]


def saved(directory, seed):
    """Publishes a small Llama, and returns what transformers generates with it."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(seed)
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 2, "num_attention_heads": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=512, initializer_range=0.3, **sizes))
    model.save_pretrained(directory, max_shard_size="2MB")
    megalfs.publish(directory)
    return model.generate(torch.tensor([TOKENS]), max_new_tokens=6, do_sample=False)[
        0, len(TOKENS) :
    ].tolist()


def main():
    from vllm import LLM, SamplingParams

    first, second, _ = saved("first", 1), saved("second", 2), saved("damaged", 3)
    server = LLM(
        "first", load_format="megalfs", skip_tokenizer_init=True, dtype="float32", enforce_eager=True,
        max_model_len=256, kv_cache_memory_bytes=64 << 20, distributed_executor_backend="uni",
        enable_prefix_caching=False, compilation_config={"mode": 0, "custom_ops": ["none"]},
    )  # fmt: skip

    def generated():
        [answer] = server.generate({"prompt_token_ids": TOKENS}, SamplingParams(temperature=0, max_tokens=6))
        return list(answer.outputs[0].token_ids)

    assert generated() == first
    server.collective_rpc("reload_weights", kwargs={"weights_path": "second"})
    assert generated() == second != first
    shutil.copytree("first", "unknown")
    with pytest.raises(megalfs.UsageError, match="no manifest"):
        server.collective_rpc("reload_weights", kwargs={"weights_path": "unknown"})
    assert generated() == second
    with max(Path("damaged").glob("*.safetensors")).open("r+b") as file:
        os.pwrite(file.fileno(), b"flip", 100_000)
    with pytest.raises(megalfs.IntegrityError):
        server.collective_rpc("reload_weights", kwargs={"weights_path": "damaged"})
    server.collective_rpc("reload_weights", kwargs={"weights_path": "first"})
    assert generated() == first
    check_order()


def check_order():
    """The same tensors as vLLM's own loader yields, in its order, also with a filter of experts."""
    from safetensors.torch import save_file
    from vllm.config.load import LoadConfig
    from vllm.model_executor.model_loader import get_model_loader

    Path("mixed").mkdir()
    for number in (2, 10):
        tensors = {"norm": torch.full((3,), number)}
        for expert in range(3):
            tensors[f"mlp.experts.{expert}.up_proj.weight"] = torch.rand(300, 500).to(torch.float8_e4m3fn)
            tensors[f"mlp.experts.{expert}.up_proj.weight_scale"] = torch.rand(3)
        save_file(tensors, f"mixed/model-{number}.safetensors")
    megalfs.publish("mixed")

    def yielded(load_format):
        loader = get_model_loader(LoadConfig(load_format=load_format))
        loader.local_expert_ids = {0, 2}
        weights = loader.get_all_weights(SimpleNamespace(model="mixed", revision=None), None)
        return [(name, each.float().tolist()) for name, each in weights]

    assert yielded("megalfs") == yielded("auto")


def register():
    """A second plugin. It replaces private names of one release, for a causal decoder without windows."""
    from vllm.platforms import current_platform
    from vllm.v1.attention.backends import cpu_attn

    def store(key, value, key_cache, value_cache, slots, *_, **__):
        size, real = key_cache.shape[2], (slots >= 0).nonzero()[:, 0]
        key_cache[slots[real] // size, :, slots[real] % size] = key[real]
        value_cache[slots[real] // size, :, slots[real] % size] = value[real]

    def attend(*, query, key_cache, value_cache, output, query_start_loc, seq_lens, scale, block_table, **_):
        for at, length in enumerate(seq_lens.tolist()):
            start, end = query_start_loc[at : at + 2].tolist()
            blocks = block_table[at, : -(-length // key_cache.shape[2])].long()
            keys, values = (
                each[blocks].transpose(0, 1).flatten(1, 2)[:, :length] for each in (key_cache, value_cache)
            )
            mask = torch.ones(end - start, length, dtype=torch.bool).tril(length - (end - start))
            output[start:end] = torch.nn.functional.scaled_dot_product_attention(
                query[start:end].transpose(0, 1), keys, values, mask, scale=scale, enable_gqa=True
            ).transpose(0, 1)

    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    cpu_attn.ops.cpu_attn_get_scheduler_metadata = lambda **_: None
    cpu_attn.ops.cpu_attn_reshape_and_cache = store
    cpu_attn.ops.cpu_attention_with_kv_cache = attend
    type(current_platform).uses_standalone_cpu_model_runner = classmethod(
        lambda cls: True
    )  # the one without Triton

    # On x86 the platform insists on Triton, which the standalone runner does not use.
    import vllm.triton_utils as triton_utils

    check = type(current_platform).check_and_update_config

    def check_without_triton(cls, config):
        triton_utils.HAS_TRITON = True
        try:
            check(config)
        finally:
            triton_utils.HAS_TRITON = False

    type(current_platform).check_and_update_config = classmethod(check_without_triton)
    from vllm.model_executor.models import registry

    registry._run_in_subprocess = lambda call: call()  # saves a second import of vLLM
    _stand_in_for_bookkeeping()


def _stand_in_for_bookkeeping():
    """Greedy sampling only, without drafts."""
    from vllm.v1.worker.cpu import block_table, gumbel, input_batch

    def spans(requests, starts):
        return [
            (at, request, int(starts[at]), int(starts[at + 1]))
            for at, request in enumerate(requests.tolist())
        ]

    def gather(tables, out, requests, counts, rows):
        for at, request in enumerate(requests.tolist()):
            out[at, : counts[request]] = tables[request, : counts[request]]

    def slots(tables, out, requests, starts, positions, size, is_enabled, padding):
        out.fill_(padding)
        for _, request, start, end in spans(requests, starts):
            out[start:end] = (
                tables[request, positions[start:end] // size] * size + positions[start:end] % size
            )

    def prefill(tokens, _next, requests, starts, known, prompt_lengths, computed):
        for _, request, start, end in spans(requests, starts):
            if (done := int(computed[request])) < prompt_lengths[request]:
                tokens[start:end] = known[request, done : done + end - start]

    def positions(requests, starts, computed, out, lengths):
        lengths.zero_()
        for at, request, start, end in spans(requests, starts):
            lengths[at] = computed[request] + end - start
            out[start:end] = torch.arange(end - start) + computed[request]

    def combine(tokens, requests, last, starts, lengths, prompt_lengths, *_):
        for at, request, _, end in spans(requests, starts):
            if lengths[at] > prompt_lengths[request]:
                tokens[end - 1] = int(last[request])
        return starts[1 : len(requests) + 1].long() - 1

    def update(requests, computed, last, _counts, sampled, count, _rejected, starts, known, totals):
        for at, request, start, end in spans(requests, starts):
            computed[request] += end - start
            if count[at]:
                last[request] = known[request, totals[request]] = int(sampled[at, 0])
                totals[request] += 1

    block_table.ops.gather_block_table_cpu = gather
    block_table.ops.compute_slot_mapping_cpu = slots
    input_batch.ops.prepare_prefill_inputs_cpu = prefill
    input_batch.ops.prepare_pos_seq_lens_cpu = positions
    input_batch.ops.combine_sampled_and_draft_tokens_cpu = combine
    input_batch.ops.post_update_cpu = update
    gumbel.ops.gumbel_sample_cpu = lambda logits, *_: logits.argmax(-1)


if __name__ == "__main__":
    main()
