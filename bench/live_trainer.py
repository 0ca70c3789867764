"""Trains a language model with AdamW, and publishes it as `policy`: one step for each line on stdin.

It prints one JSON line when it serves, and one for each step. It needs torch and transformers. `bench_live.py` and
tests/heavy run it.

    python bench/live_trainer.py MODEL      a model of the Hub, or `tiny` for a Llama of 4M random weights
"""

import json
import sys
import tempfile
import time
from hashlib import sha256
from pathlib import Path

import torch
from safetensors.torch import save
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

import megalfs

WARM_STEPS, STEP_TOKENS = 5, 48
TINY = {
    "vocab_size": 256, "hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 4,
    "num_attention_heads": 4, "tie_word_embeddings": True,
}  # fmt: skip


def load(name: str) -> tuple[torch.nn.Module, torch.Tensor]:
    """The model in fp32, and the tokens of DESIGN.md."""
    text = (Path(__file__).parents[1] / "DESIGN.md").read_text(encoding="utf-8")[-12_000:]
    if name == "tiny":
        return AutoModelForCausalLM.from_config(LlamaConfig(**TINY)), torch.tensor([list(text.encode())])
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    with torch.no_grad():  # after a long run, a master weight lies anywhere within its bf16 interval
        for weights in model.parameters():
            interval = torch.exp2(torch.floor(torch.log2(weights.abs() + 1e-30)) - 7)
            weights.add_((torch.rand_like(weights) - 0.5) * interval * 0.999)
    return model, AutoTokenizer.from_pretrained(name)(text, return_tensors="pt").input_ids


def main() -> None:
    """Trains and publishes until stdin ends."""
    torch.manual_seed(1)
    model, tokens = load(sys.argv[1])
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-6, weight_decay=0.0, foreach=False)

    def train(step: int) -> None:
        batch = tokens.roll(-step * STEP_TOKENS, 1)[:, :STEP_TOKENS]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    for step in range(WARM_STEPS):
        train(step)
    with (
        tempfile.TemporaryDirectory() as config,
        megalfs.Publisher("policy", files=config, reader="all") as publisher,
    ):
        model.config.save_pretrained(config)
        print(json.dumps({"key": publisher.key, "address": publisher.address}), flush=True)
        for line in sys.stdin:
            train(WARM_STEPS + int(line))
            rounded = {name: each.detach().to(torch.bfloat16) for name, each in model.named_parameters()}
            digest = sha256(save(rounded, {"format": "pt"})).hexdigest()  # by another writer than megalfs's
            began = time.monotonic()
            oid = publisher.push(rounded).oid
            facts = {"oid": str(oid), "sha256": digest, "began": began, "ended": time.monotonic()}
            print(json.dumps(facts), flush=True)


if __name__ == "__main__":
    main()
