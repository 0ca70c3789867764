"""Trainer pushes to the cluster, and transformers loads the result on another machine."""

from hf_clients import hf_client
from private_hub import private_hub

SHOW = "print('sum', sum(each.double().sum().item() for each in model.parameters()))"
TRAIN = f"""
import transformers as t
config = t.GPT2Config(vocab_size=512, n_positions=8, n_embd=64, n_layer=1, n_head=1)
model = t.GPT2LMHeadModel(config)
arguments = t.TrainingArguments(
    "out", max_steps=2, save_steps=1, use_cpu=True, report_to=[], push_to_hub=True, hub_model_id="acme/tuned"
)
trainer = t.Trainer(model, arguments, train_dataset=[dict(input_ids=[1, 2, 3], labels=[1, 2, 3])] * 8)
trainer.train()
trainer.push_to_hub()
model.push_to_hub("acme/sharded", max_shard_size="150KB")
{SHOW}
"""
LOAD = f"""
import transformers
for name in ("acme/tuned", "acme/sharded"):
    model = transformers.AutoModelForCausalLM.from_pretrained(name)
    {SHOW}
"""


def test_a_pushed_model_loads_by_its_id(tmp_path):
    def sums(user, address, program):
        out = hf_client(tmp_path / user, f"http://{address}", "trainers").ok("python", "-c", program)
        return [line for line in out.splitlines() if line.startswith("sum ")]

    with private_hub(tmp_path) as hub:
        [trained] = sums("trainer", hub.at_ann, TRAIN)
        assert sums("server", hub.at_bob, LOAD) == [trained, trained]
