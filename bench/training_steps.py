"""Trains SmolLM2-135M-Instruct with AdamW at 3e-6, and writes four consecutive steps in bf16 as DIRECTORY/v0 to v3.

It needs torch and transformers, which `make` does not install. TEXT has at least 12,000 characters.

    python bench/training_steps.py TEXT DIRECTORY
"""

import argparse
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WARM_STEPS, WRITTEN_STEPS, STEP_TOKENS = 5, 4, 48


def main() -> None:
    """Trains and writes."""
    parser = argparse.ArgumentParser()
    parser.add_argument("text", type=Path)
    parser.add_argument("directory", type=Path)
    args = parser.parse_args()
    torch.manual_seed(1)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    with torch.no_grad():  # after a long run, a master weight lies anywhere within its bf16 interval
        for weights in model.parameters():
            interval = torch.exp2(torch.floor(torch.log2(weights.abs() + 1e-30)) - 7)
            weights.add_((torch.rand_like(weights) - 0.5) * interval * 0.999)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-6, weight_decay=0.0, foreach=False)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer(args.text.read_text()[:12_000], return_tensors="pt").input_ids
    for step in range(WARM_STEPS + WRITTEN_STEPS):
        batch = tokens[:, step * STEP_TOKENS : (step + 1) * STEP_TOKENS]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= WARM_STEPS:
            (version := args.directory / f"v{step - WARM_STEPS}").mkdir(parents=True, exist_ok=True)
            rounded = {name: each.detach().to(torch.bfloat16) for name, each in model.named_parameters()}
            save_file(rounded, version / "model.safetensors", {"format": "pt"})


if __name__ == "__main__":
    main()
