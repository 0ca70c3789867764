"""Each row of the table in docs/reference/checkpoints.md, on two machines and across a resume on a third."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from processes import REPOSITORY, free_port
from real.parts import TRAINERS, fetch


@pytest.mark.parametrize("framework", ["trainer", "lightning", "spawn", "accelerate"])
def test_each_way_of_a_trainer_works_or_is_refused(new_node, framework):
    (libraries,) = fetch(TRAINERS).parent.glob("lib/python*/site-packages")
    machines, address = {name: new_node(name) for name in "abc"}, f"127.0.0.1:{free_port()}"
    ticket = machines["a"].ok("cluster", "init", "--address", address).out
    for name, each in machines.items():
        each.environ |= {"MEGALFS_HOST": name, "MEGALFS_ROOT": str(each.root)}
        assert name == "a" or each.run("cluster", "join", "-", stdin=ticket.encode()).code == 0
        each.serve("node", "start", listen=address if name == "a" else "127.0.0.1:0")
    environ = machines["a"].environ | {"PYTHONPATH": f"{REPOSITORY}:{libraries}", "OMP_NUM_THREADS": "1"}
    environ |= {
        "MACHINES": json.dumps({name: each.environ for name, each in machines.items()}),
        "HF_HUB_OFFLINE": "1",
    }
    argv = [sys.executable, Path(__file__).with_name("trainer_ways.py"), framework]
    done = subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{done.stdout[-500:]}\n{done.stderr[-8000:]}"
