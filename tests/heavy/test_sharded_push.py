"""`Publisher.push` of DTensors. Ranks 0 and 1 share a machine, and the others have one each. A node keeps the name."""

import json
import os
import shlex
import sys
from pathlib import Path

import pytest
from machines import lan
from processes import REPOSITORY
from real.parts import TRANSFORMERS, fetch

from megalfs.engine.store.root import Root

__all__ = ["lan"]
JOB_S_MAX = 400.0


def key_of(machine):
    return str(Root.open(machine.home / ".megalfs", create=True).identity.load_or_create_key().public)


def run_job(lan, scenario, *, is_cluster):
    (libraries,) = Path(os.environ.get("TORCH_ENV") or fetch(TRANSFORMERS).parent).glob(
        "lib/python*/site-packages"
    )
    server, *machines = (lan.make(name, environ={"MEGALFS_DISCOVER": "false"}) for name in "sabc")
    server.host.shape(100)  # a busy core would find whole files faster than differences on a faster link
    options = {} if is_cluster else {"reader": key_of(server)}
    if is_cluster:
        ticket = server.ok("megalfs cluster init").out
        for machine in machines:
            assert machine.run("megalfs cluster join -", stdin=ticket.encode()).code == 0
    else:
        peers = ",".join(f"{each.address}:7427" for each in machines)
        server.environ |= {"MEGALFS_PEERS": peers, "MEGALFS_TRUSTED_KEYS": key_of(machines[0])}
    server.environ["MEGALFS_KEEP"] = "policy"
    node = server.start("megalfs node start", until="serving")
    job = {
        "ranks": [(str(machines[at].home), machines[at].host.name) for at in (0, 0, 1, 2)],
        "master": machines[0].address, "options": options,
        "models": str(server.home / ".megalfs" / "models"), "traffic": f"/proc/{node.process.pid}/net/dev",
    }  # fmt: skip
    machines[0].environ |= {
        "PYTHONPATH": f"{REPOSITORY}:{REPOSITORY / 'tests'}:{libraries}", "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "eth0", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1",
        "HF_ENDPOINT": "http://127.0.0.1:9", "HF_HUB_DISABLE_UPDATE_CHECK": "1",
    }  # fmt: skip
    argv = [sys.executable, str(Path(__file__).with_name("pushing_ranks.py")), scenario, json.dumps(job)]
    done = machines[0].start(shlex.join(argv)).wait(timeout_s=JOB_S_MAX)
    assert done.code == 0, done.err + node.err
    print(done.out)


@pytest.mark.parametrize("is_cluster", [True, False])
def test_transformers_loads_equal_bits_and_the_second_step_is_a_difference(lan, is_cluster):
    run_job(lan, "trains", is_cluster=is_cluster)
    if not is_cluster:  # the last step outlasts the job and gc
        lan["s"].close()
        for name in "ab":
            lan[name].ok("megalfs gc")
            lan[name].start("megalfs node start", until="serving")
        lan["c"].ok(f"megalfs pull policy --peer a --peer b --key {key_of(lan['a'])}")
        assert len(list(lan["c"].home.glob("policy/*.safetensors"))) == 4


def test_all_placements_arrive_and_a_failure_of_one_rank_ends_the_push_on_all(lan):
    run_job(lan, "places_and_fails", is_cluster=True)
