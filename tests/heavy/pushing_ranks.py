"""Four gloo ranks that push. It imports torch once and forks. Each rank checks its own results, and exits with 0.

Arguments: the scenario, and JSON with each rank's home and network namespace, and the options of its `Publisher`.
"""

import ctypes
import json
import os
import resource
import signal
import sys
import traceback
import warnings
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from processes import ask, wait_until
from safetensors.torch import load_file
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

import megalfs
import megalfs.training.sharded

JOB = json.loads(sys.argv[2])
WAIT_S = 120.0


def publisher(**more):
    listen = "0.0.0.0:7427"  # also for the two ranks of one machine
    return megalfs.Publisher("policy", listen=listen, **JOB["options"] | {"linger": 0} | more)


def served(pushed):
    """The server's directory, once it has the version."""
    link = Path(JOB["models"], "policy")
    wait_until(lambda: link.resolve().name == str(pushed.oid)[:12], "the server has it", timeout_s=WAIT_S)
    return link.resolve()


def received():
    """The bytes that the server's machine has received."""
    return int(Path(JOB["traffic"]).read_text().partition("eth0:")[2].split()[0])


def check_bits(found, state):
    assert found.keys() == state.keys()
    for name, value in state.items():
        whole = value.full_tensor() if isinstance(value, DTensor) else torch.as_tensor(value)
        assert (found[name].dtype, found[name].shape) == (whole.dtype, whole.shape), name
        assert torch.equal(found[name].reshape(-1).view(torch.uint8), whole.reshape(-1).view(torch.uint8)), (
            name
        )


def read(path):
    return {name: each for file in path.glob("*.safetensors") for name, each in load_file(file).items()}


def snapshots():
    return sorted(Path.home().glob(".megalfs/live/*/[0-9]*/next"))


def trains():
    """FSDP2 with tied weights, whose rows do not divide evenly among the ranks."""
    warnings.filterwarnings("error", "the last step|no other machine")
    torch.manual_seed(1)
    config = LlamaConfig(
        vocab_size=4099, hidden_size=256, intermediate_size=1021, num_hidden_layers=4, num_attention_heads=4,
        tie_word_embeddings=True,
    )  # fmt: skip
    model, mesh = LlamaForCausalLM(config).bfloat16(), init_device_mesh("cpu", (4,))
    for each in (*model.model.layers, model):
        fully_shard(each, mesh=mesh)
    if dist.get_rank() == 0:
        config.save_pretrained("start")
    optimizer, costs = torch.optim.AdamW(model.parameters(), lr=3e-6), []
    with publisher(files="start", linger=WAIT_S) as pushing:
        for _ in range(2):
            before = received()
            dist.barrier()
            pushed = pushing.push(model.state_dict())
            path = served(pushed)
            costs.append((received() - before) / pushed.bytes_total)
            check_bits(
                AutoModelForCausalLM.from_pretrained(path, dtype="auto").state_dict(), model.state_dict()
            )
            tokens = torch.randint(4099, (1, 4))
            model(tokens, labels=tokens).loss.backward()
            optimizer.step()
        assert len(list(path.glob("model-0000[1-4]-of-00004.safetensors"))) == 4
        assert 0 < costs[1] < costs[0] / 3, costs
        own = list(snapshots()[-1].glob("*.safetensors"))
        assert len(own) == (2 if dist.get_rank() < 2 else 1)
        dist.all_gather_object(
            shards := [None] * 4, (pushing.address, sha256(own[0].read_bytes()).hexdigest())
        )
        address, oid = shards[dist.get_rank() - 2]
        assert ask(address, f"/v1/file/{oid}").status == 404, "a stranger gets no shard"
        last = pushing.push(model.state_dict(), wait=False)
    if dist.get_rank() != 1:  # the lowest rank of each root has waited for the server
        assert len(read(Path(JOB["models"], ".versions/policy", str(last.result(0).oid)[:12]))) == 39
    if dist.get_rank() == 0:
        print(json.dumps({"costs": costs}), flush=True)


def of_all_placements():
    torch.manual_seed(1)
    line, square = init_device_mesh("cpu", (4,)), init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    both = torch.nn.Sequential(torch.nn.Linear(10, 14), torch.nn.Linear(14, 7))
    parallelize_module(both, square["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    uneven = parallelize_module(torch.nn.Linear(3, 5), square["tp"], ColwiseParallel())
    hybrid = torch.nn.Linear(9, 5)
    state = {f"both.{name}": each for name, each in fully_shard(both, mesh=square["dp"]).state_dict().items()}
    state |= {f"hybrid.{name}": each for name, each in fully_shard(hybrid, mesh=square).state_dict().items()}
    state |= {
        f"uneven.{name}": each for name, each in fully_shard(uneven, mesh=square["dp"]).state_dict().items()
    }
    for name, shape, mesh, placements in [
        ("columns", (3, 9, 2), line, [Shard(1)]), ("one row", (1, 5), line, [Shard(0)]),
        ("blocks", (5, 7), square, [Shard(1), Shard(0)]), ("twice", (7, 3), square, [Shard(0), Shard(0)]),
        ("of a part of the mesh", (4, 5), square["tp"], [Shard(1)]), ("scalar", (), line, [Replicate()]),
        ("empty", (0, 3), line, [Shard(1)]),
    ]:  # fmt: skip
        state[name] = distribute_tensor(torch.rand(shape), mesh, placements)
    return state | {
        "plain": torch.rand(3, 2).T.bfloat16(),
        "numpy": np.arange(5),
        "flags": torch.rand(3) < 0.5,
    }


def places_and_fails():
    rank, state = dist.get_rank(), of_all_placements()
    line = state["columns"].device_mesh
    megalfs.engine.publish.live.YOUNG_S = 0.0
    with publisher() as pushing:
        stage = {f"stage {rank}": torch.full((2,), rank)}
        good = pushing.push(state | stage | {"counter": torch.tensor(rank)})
        stages = {f"stage {each}": torch.full((2,), each) for each in range(4)}
        check_bits(read(served(good)), state | stages | {"counter": torch.tensor(0)})

        cast = {name: each for name, each in state.items() if name.startswith(("both", "uneven"))}
        halves = {name: each.full_tensor().bfloat16() for name, each in cast.items()}
        check_bits(read(served(pushing.push(cast, dtype=torch.bfloat16, step=7))), halves)

        square, twice = state["blocks"].device_mesh, [_StridedShard(0, split_factor=2)] * 2
        strided = DTensor.from_local(torch.ones(4), square, twice, shape=(16,), stride=(1,))
        partial = DTensor.from_local(torch.ones(2), line, [Partial()])
        for bad, text in [
            ({"bad": [1]} if rank == 2 else {}, "'bad' is no tensor"),
            ({"bad": torch.ones(rank + 1)}, "different shapes"),
            ({"bad": state["columns"]} if rank else {}, "do not add up"),
            ({"bad": partial}, "placements"),
            ({"bad": strided}, "do not tell the order"),
        ]:
            with pytest.raises(megalfs.UsageError, match=text):
                pushing.push(state | bad)

        large = {f"w{at}": distribute_tensor(torch.rand(1000, 600), line, [Shard(0)]) for at in range(8)}
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        if rank == 1:  # as on a full disk
            resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, -1))
        with pytest.raises(megalfs.MegalfsError, match="cannot write the step"):
            pushing.push(large)
        resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))

        before = snapshots()
        with pytest.MonkeyPatch.context() as patch:
            if rank == 3:
                patch.setattr("megalfs.training.sharded.step.publish_path", None)
            assert "not callable" in str(pushing.push(large, wait=False).exception())
        dist.barrier()
        assert snapshots() == before

        for number in range(8):
            state["columns"] += number + 1
            pushed = pushing.push(state | {f"n{each}": torch.full((999,), number) for each in range(4)})
        assert 3 <= len(snapshots()) <= 6
        assert torch.equal(read(served(pushed))["columns"], state["columns"].full_tensor())

        dist.barrier()
        if rank == 2:
            megalfs.training.sharded.Ranks.receive = lambda *_: os._exit(0)
        with pytest.raises(megalfs.TemporaryError, match="rank 2 has left"):
            pushing.push(large)


def run(rank):
    os.environ["HOME"], namespace = JOB["ranks"][rank]
    with Path("/run/netns", namespace).open() as opened:
        assert ctypes.CDLL(None).setns(opened.fileno(), 0) == 0
    dist.init_process_group("gloo", f"tcp://{JOB['master']}:29500", rank=rank, world_size=4)
    {"trains": trains, "places_and_fails": places_and_fails}[sys.argv[1]]()


if __name__ == "__main__":
    torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))]).step()  # it imports much at its first use
    children = []
    for number in range(4):
        if (pid := os.fork()) == 0:
            try:
                run(number)
            except BaseException:  # noqa: BLE001 - pytest's failures are no Exceptions
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        children.append(pid)
    sys.exit(any([os.waitpid(each, 0)[1] for each in children]))  # noqa: C419 - it waits for all
