"""A real trainer and transformers servers. TORCH_ENV may name an environment of this Python that has both libraries."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from processes import REPOSITORY, Running, ask, free_port, wait_until
from real.parts import TRANSFORMERS, fetch

from megalfs.engine.publish.live import YOUNG_S

STEPS = 30
START_S_MAX = 300.0

TYPES = """
import megalfs, torch
from safetensors.torch import load_file
torch.manual_seed(1)
names = "float64 float32 float16 bfloat16 float8_e4m3fn float8_e5m2 int64 int32 int16 int8 uint8 bool".split()
tensors = {name: (9 * torch.rand(3, 5)).to(getattr(torch, name)).T for name in names}
tensors |= {"scalar": torch.tensor(2.5), "empty": torch.zeros(0, 3), "strided": torch.arange(9.0)[4::7]}
tensors |= {"parameter": torch.nn.Parameter(torch.rand(4)), "tied": tensors["float32"]}
pairs = torch.arange(12, dtype=torch.uint8).reshape(3, 4)
with megalfs.Publisher("policy", reader="all", linger=0) as publisher:
    publisher.push(tensors | {"fp4": pairs.view(torch.float4_e2m1fn_x2)})
    for path in megalfs.follow("policy"):
        read = load_file(path / "model.safetensors")
        break
assert read["fp4"].dtype == torch.float4_e2m1fn_x2 and torch.equal(read.pop("fp4").view(torch.uint8), pairs)
assert read.keys() == tensors.keys()
for name, each in tensors.items():
    assert read[name].dtype == each.dtype and torch.equal(read[name].double(), each.double()), name
"""

SAVES = """
import sys, torch
from transformers import GPT2Config, GPT2LMHeadModel
for number in (1, 2, 3):
    model = GPT2LMHeadModel(GPT2Config(n_layer=number, n_embd=32, n_head=2, vocab_size=256))
    with torch.no_grad():
        for each in model.parameters():
            each.fill_(number)
    model.save_pretrained(f"{sys.argv[1]}/v{number}", max_shard_size="40KB")
"""
SERVES = """
import sys, torch
from transformers import AutoModelForCausalLM
model = AutoModelForCausalLM.from_pretrained(sys.argv[1])
print(model.config.n_layer, *torch.cat([each.flatten() for each in model.parameters()]).unique().tolist(), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def python(new_node):
    """Starts a program with torch, on the root of a node."""
    environment = Path(os.environ.get("TORCH_ENV") or fetch(TRANSFORMERS).parent)
    (libraries,) = environment.glob("lib/python*/site-packages")

    def start(node, *argv, port=0):
        more = {
            "PYTHONPATH": f"{REPOSITORY}:{libraries}", "MEGALFS_ROOT": str(node.root), "OMP_NUM_THREADS": "1",
            "MEGALFS_LISTEN": f"127.0.0.1:{port}", "HF_HUB_OFFLINE": "1",
        }  # fmt: skip
        out, err = (node.directory / f"program-{len(node.started)}.{suffix}" for suffix in ("out", "err"))
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(
                [sys.executable, *argv],
                env=node.environ | more,
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=stderr,
            )
        node.started.append(running := Running(process, out, err))
        started.append(process)
        return running

    started = []
    yield start
    for process in started:
        process.stdin.close()


def last_record(program, is_wanted):
    def is_there():
        assert program.process.poll() is None, program.err
        return bool(program.records) and is_wanted(program.records[-1])

    wait_until(is_there, f"an answer in {program.out_path}", timeout_s=START_S_MAX)
    return program.records[-1]


def test_safetensors_reads_every_type_of_torch_back(megalfs, python):
    done = python(megalfs, "-c", TYPES).wait(timeout_s=START_S_MAX)
    assert done.code == 0, done.err


def test_thirty_steps_with_kills_and_a_late_joiner(new_node, python):
    """One server has a node beside it, which is killed. The late one has its node inside. The trainer is killed too."""
    head, early, late, port = new_node("head"), new_node("early"), new_node("late"), free_port()
    training = REPOSITORY / "bench" / "live_trainer.py", "tiny"
    trainer = python(head, *training, port=port)
    peer, key = f"127.0.0.1:{port}", last_record(trainer, bool)["key"]
    serving = Path(__file__).with_name("live_server.py"), peer, key
    early.environ |= {"MEGALFS_PEERS": peer, "MEGALFS_TRUSTED_KEYS": key}
    node = early.serve("node", "start", "--addr", "127.0.0.1:0")
    servers, pushed = [python(early, *serving)], []

    def wait_for(server):
        served = last_record(server, lambda record: record["sha256"] == pushed[-1])
        answer = json.loads(ask(f"127.0.0.1:{served['port']}", "/hello").body)
        assert (answer["sha256"], len(answer["tokens"])) == (pushed[-1], 4)

    for step in range(1, STEPS + 1):
        os.write(trainer.process.stdin.fileno(), b"%d\n" % step)
        pushed.append(
            last_record(trainer, lambda record: record.get("sha256") not in (None, *pushed))["sha256"]
        )
        if step == 8:
            node.kill()
            early.serve("node", "start", "--addr", "127.0.0.1:0")
        elif step == 13:
            servers.append(python(late, *serving))
        elif step == 21:
            trainer.kill()
            trainer = python(head, *training, port=port)
            last_record(trainer, bool)
        for server in servers if step % 5 == 0 or step == 21 else ():
            wait_for(server)
    for server in servers:
        assert all(each["file"] == each["sha256"] for each in server.records)
        numbers = [pushed.index(each["sha256"]) for each in server.records]
        assert numbers == sorted(set(numbers)), "each is the trainer's, and none goes back"
    assert pushed.index(servers[1].records[0]["sha256"]) >= 12, (
        "the late joiner begins with a current version"
    )
    wait_until(
        lambda: len(list(early.root.glob("models/.versions/policy/*"))) <= 3, "old versions are removed"
    )
    made = [each.stat().st_mtime for each in head.root.glob("live/*/*.json")]
    assert sum(each < max(made) - YOUNG_S for each in made) <= 6


def test_run_restarts_transformers_with_each_of_three_versions(megalfs, python):
    assert python(megalfs, "-c", SAVES, str(megalfs.directory)).wait(timeout_s=START_S_MAX).code == 0
    megalfs.ok("publish", megalfs.directory / "v1", "--name", "m")
    program = (sys.executable, "-c", SERVES, "{}")
    server = python(megalfs, "-m", "megalfs", "run", "--restart", "m", "--", *program)
    for number in (1, 2, 3):
        megalfs.ok("publish", megalfs.directory / f"v{number}", "--name", "m")
        wait_until(lambda at=number: server.out.count("\n") == at, "it has loaded", timeout_s=START_S_MAX)
    assert server.out.splitlines() == ["1 1.0", "2 2.0", "3 3.0"]
    server.stop()
