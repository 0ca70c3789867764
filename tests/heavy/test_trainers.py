"""Trainer, accelerate and Lightning train on two machines with separate roots, and resume after one is destroyed."""

import itertools
import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from machines import lan
from processes import REPOSITORY, wait_until
from real.checkpoints.cluster import start_cluster, start_minio
from real.parts import TRAINERS, fetch

__all__ = ["lan"]
JOB_S_MAX = 600.0
PORTS = itertools.count(29500)


def launch(lan, names, words, **options):
    """Runs a job to its end, with one rank on each machine."""
    (libraries,) = fetch(TRAINERS).parent.glob("lib/python*/site-packages")
    variables = (
        f"PYTHONPATH={REPOSITORY}:{libraries} OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0 HF_HUB_OFFLINE=1 LOCAL_RANK=0"
        f" MASTER_ADDR={lan[names[0]].address} MASTER_PORT={next(PORTS)} WORLD_SIZE=2 LOCAL_WORLD_SIZE=1"
        f" OPTIONS={shlex.quote(json.dumps(options))}"
    )
    program = f"{sys.executable} {Path(__file__).with_name('trainers.py')} {words}"
    ranks = [
        lan[name].start(f"env {variables} RANK={at} NODE_RANK={at} GROUP_RANK={at} {program}")
        for at, name in enumerate(names)
    ]
    wait_until(
        lambda: all(each.process.poll() is not None for each in ranks), "the job ends", timeout_s=JOB_S_MAX
    )
    return ranks


def losses(lan, names, words, **options):
    ranks = launch(lan, names, words, **options)
    assert not any(each.process.returncode for each in ranks), "\n".join(each.err[-3000:] for each in ranks)
    return dict(json.loads(line[5:]) for line in ranks[0].out.splitlines() if line.startswith("LOSS "))


def destroy(machine):
    machine.close()
    shutil.rmtree(machine.home)


@pytest.mark.parametrize("framework", ["trainer", "accelerate", "lightning"])
def test_the_losses_after_a_destroyed_machine_are_those_of_an_unbroken_run(lan, framework):
    start_cluster(lan, "head", "a", "b", "c")
    unbroken = losses(lan, "ab", f"{framework} unbroken 8")
    for name in "ab":
        shutil.rmtree(lan[name].home / "out", ignore_errors=True)
    first = losses(lan, "ab", f"{framework} run7 4")
    destroy(lan["a"])
    if framework != "accelerate":
        for rank in launch(lan, "cb", f"{framework} run7 8 fresh"):
            assert "checkpoints.restore(" in rank.err
            assert "LOSS" not in rank.out
    rest = losses(lan, "cb", f"{framework} run7 8")
    assert min(rest) == 5
    assert first | rest == pytest.approx(unbroken, rel=1e-6)


def test_a_new_cluster_goes_on_from_the_bucket(lan):
    login, options = start_minio(lan), {"every": 4, "to": "s3://runs/run7"}
    start_cluster(lan, "a", "b", **login)
    unbroken = losses(lan, "ab", "accelerate unbroken 8")
    for name in "ab":
        shutil.rmtree(lan[name].home / "out")
    losses(lan, "ab", "accelerate run7 6", **options)
    for name in "ab":
        destroy(lan[name])
    start_cluster(lan, "c", "d", **login)
    assert losses(lan, "cd", "accelerate run7 8", **options) == {step: unbroken[step] for step in range(5, 9)}
