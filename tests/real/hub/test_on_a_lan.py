"""Models from the Hub on machines with default settings. They name no tracker and no peer."""

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from adversaries import MIB, model_bytes
from hf_clients import hf_client
from hub_nodes import fill_cache
from machines import Lan, Machine, commands_path, lan
from real.isolated import inside
from safetensors.numpy import load as load_tensors
from stand_in_hub import StandInHub, example

from megalfs.engine.net.limiter import RateLimiter

__all__ = ["lan"]

FILES = example()
NODE = "HF_ENDPOINT=http://127.0.0.1:7427"


PYTHON = f"{sys.executable} -c"
SNAPSHOT = shlex.quote("import megalfs; print(megalfs.snapshot_download('acme/minilm'))")
TENSORS = shlex.quote(
    "import megalfs; from safetensors.numpy import save_file; "
    "save_file(megalfs.safe_open('hf://acme/minilm', 'np').get_tensors(), 'got')"
)
# Each way of loading leaves the weights in `got`.
LOADS = {
    "pull": "megalfs pull hf://acme/minilm && cp .cache/huggingface/hub/*/snapshots/*/model.safetensors got",
    "pull --layers": "megalfs pull hf://acme/minilm --layers 0-3 && cp minilm/model.safetensors got",
    "snapshot_download": f"cp $({PYTHON} {SNAPSHOT})/model.safetensors got",
    "safe_open": f"{PYTHON} {TENSORS}",
    "keep": "cp $(megalfs keep hf://acme/minilm)/model.safetensors got",
    "hf download": f"cp $({NODE} hf download acme/minilm --quiet)/model.safetensors got",
    "curl": "curl -sSfL -o got http://127.0.0.1:7427/acme/minilm/resolve/main/model.safetensors",
}
NEED_A_NODE = {"keep", "hf download", "curl"}


@pytest.fixture
def hub(lan: Lan) -> Iterator[StandInHub]:
    """A Hub on a machine of the LAN. It runs in this process, so that tests can count its bytes."""
    address = lan["hub"].address
    with ExitStack() as stack:
        running = StandInHub(host=address, cdn=address, port=80).running()
        stand_in = inside(lan["hub"], lambda: stack.enter_context(running))
        stand_in.add("acme/minilm", FILES)
        yield stand_in


def machines(lan: Lan, hub: StandInHub, *names: str, is_cluster: bool = True) -> list[Machine]:
    secret = lan["hub"].home / "secret"
    lan["hub"].ok(f"megalfs auth new-cluster {secret}")
    environ = {
        "HF_ENDPOINT": hub.url,
        "MEGALFS_HUB_UPSTREAM": hub.url,
        "HF_HUB_DISABLE_XET": "1",  # the stand-in has no such store
        "HF_HUB_DISABLE_UPDATE_CHECK": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "PATH": os.pathsep.join([commands_path(), str(hf_client(lan["hub"].home, "").bin)]),
        **({"MEGALFS_CLUSTER_SECRET": str(secret)} if is_cluster else {}),
    }
    return [lan.make(name, environ=environ) for name in names]


def load(machine: Machine, way: str, hub: StandInHub) -> None:
    """Loads the model, mostly from a neighbour. The Hub is slow, since a busy neighbour may answer late."""
    before, hub.limiter = hub.bytes_sent, RateLimiter(MIB / 2)
    if way in NEED_A_NODE:
        machine.start("megalfs node start", until="serving")
    machine.ok(LOADS[way])
    assert tensors_of((machine.home / "got").read_bytes()) == tensors_of(FILES["model.safetensors"])
    assert hub.bytes_sent - before < len(FILES["model.safetensors"]) / 2


def tensors_of(content: bytes) -> dict[str, bytes]:
    return {name: tensor.tobytes() for name, tensor in load_tensors(content).items()}


@pytest.mark.parametrize("way", LOADS)
@pytest.mark.parametrize("is_away", [False, True], ids=["beside the Hub", "the Hub is away"])
def test_a_neighbours_model_loads(lan: Lan, hub: StandInHub, way: str, *, is_away: bool) -> None:
    ann, bob = machines(lan, hub, "ann", "bob")
    ann.ok("megalfs pull hf://acme/minilm --no-discover")
    ann.start("megalfs node start", until="serving")
    if is_away:
        chain = "add chain ip t c { type filter hook input priority 0; }"
        lan["hub"].ok(f"nft 'add table ip t; {chain}; add rule ip t c tcp dport 80 reject with tcp reset'")
    load(bob, way, hub)


@pytest.mark.parametrize("way", ["pull", "keep", "curl"])
def test_a_neighbours_old_cache_is_used(lan: Lan, hub: StandInHub, way: str) -> None:
    ann, bob = machines(lan, hub, "ann", "bob")
    fill_cache(ann.home / ".cache/huggingface/hub", "acme/minilm", hub.repositories["models/acme/minilm"])
    ann.ok("megalfs config set hub_caches $HOME/.cache/huggingface/hub")
    ann.start("megalfs node start", until="serving")
    load(bob, way, hub)


@pytest.mark.parametrize("has_node", [False, True], ids=["pull", "a new node"])
@pytest.mark.parametrize("is_cluster", [False, True])
def test_machines_that_start_together_take_one_copy(
    lan: Lan, hub: StandInHub, *, is_cluster: bool, has_node: bool
) -> None:
    weights = model_bytes(24 * MIB)
    hub.add("acme/big", {"config.json": b"{}", "model.safetensors": weights})
    hub.limiter = RateLimiter(8 * MIB)
    made = machines(lan, hub, "ann", "bob", "cy", is_cluster=is_cluster)
    line = "megalfs pull hf://acme/big -o ."
    if has_node:
        url = "http://127.0.0.1:7427/acme/big/resolve/main/model.safetensors"
        line = f"sh -c 'megalfs node start & until curl -sfLO {url}; do sleep 0.05; done'"
    for machine, running in [(each, each.start(line)) for each in made]:
        assert running.wait().code == 0, running.err
        assert (machine.home / "model.safetensors").read_bytes() == weights
    assert hub.bytes_sent <= 1.5 * len(weights)
