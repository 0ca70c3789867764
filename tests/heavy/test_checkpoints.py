"""Checkpoints of FSDP2 on gloo ranks. Each machine has its own namespace and root, and some are destroyed."""

import itertools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machines import lan
from processes import REPOSITORY, wait_until
from real.parts import OLDER_TORCH, TRANSFORMERS, fetch

__all__ = ["lan"]
JOB_S_MAX = 400.0
NUMBERS = itertools.count(29500)


class Cluster:
    """The first machine is the tracker."""

    def __init__(self, lan, *names, python=None):
        self.python = python
        if python is None:
            environment = Path(os.environ.get("TORCH_ENV") or fetch(TRANSFORMERS).parent)
            (libraries,) = environment.glob("lib/python*/site-packages")
            self.python = f"PYTHONPATH={REPOSITORY}:{libraries} {sys.executable}"
        self.lan, self.ticket = lan, lan[names[0]].ok("megalfs cluster init").out
        self.add(*names)

    def add(self, *names, has_node=True):
        started = []
        for machine in (self.lan[name] for name in names):
            machine.environ = {"MEGALFS_DISCOVER": "false"}
            assert machine.run("megalfs cluster join -", stdin=self.ticket.encode()).code == 0
            if has_node:
                machine.start("megalfs node start", until="serving")
            variables = "OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0"
            started.append(
                machine.start(f"env {variables} {self.python} {Path(__file__).with_name('ranks.py')}")
            )
        wait_until(
            lambda: all("ready" in each.out for each in started), "torch is imported", timeout_s=JOB_S_MAX
        )

    def begin(self, what, names, *, of_last=None, **options):
        number, outs = next(NUMBERS), []
        for rank, name in enumerate(names):
            own = options | (of_last or {}) if rank == len(names) - 1 else options
            job = {"what": what, "rank": rank, "world": len(names), "options": own}
            path = self.lan[name].home / f"{number}-{rank}.new"
            path.write_text(json.dumps(job | {"master": f"{self.lan[names[0]].address}:{number}"}))
            outs.append(path.rename(path.with_suffix(".job")).with_suffix(".out"))
        return outs

    def results(self, outs):
        wait_until(lambda: all(each.exists() for each in outs), "the job has ended", timeout_s=JOB_S_MAX)
        return [json.loads(each.read_text()) for each in outs]

    def run(self, what, names, **options):
        return self.results(self.begin(what, names, **options))

    def digest(self, what, names, **options):
        results = self.run(what, names, **options)
        assert not any("error" in each for each in results), "\n".join(
            each.get("error", "") for each in results
        )
        self.shares = [each.get("share") for each in results]
        (digest,) = {each["digest"] for each in results}
        return digest

    def destroy(self, name):
        self.lan[name].close()
        shutil.rmtree(self.lan[name].home / ".megalfs")

    def saves(self, names):
        return {
            each.name
            for name in names
            for each in self.lan[name].home.glob(".megalfs/models/.checkpoints/*/[0-9]*")
        }

    def copies(self, name):
        return self.lan[name].ok("megalfs versions run7 --json").records[0]["copies"]


def test_a_job_goes_on_after_machines_are_destroyed(lan):
    cluster = Cluster(lan, *"abcd")
    assert cluster.run("exists", "b", name="run7") == [{"exists": False}]
    cluster.digest("save", "abcd", seed=1)
    second = cluster.digest("save", "abcd", seed=2, how="async")
    assert cluster.run("exists", "b", name="run7") == [{"exists": True}]

    assert cluster.digest("load", "abcd") == second
    assert max(cluster.shares) < 0.1  # the machines have their parts

    cluster.destroy("a")  # the coordinator, and the tracker
    cluster.add("e", has_node=False)
    results = cluster.run("load", "e")
    assert "error" in results[0]  # without a tracker and discovery, it knows no member
    assert cluster.digest("load", "ebcd") == second

    assert cluster.digest("load", "dcb") == second
    third = cluster.digest("save", "dcb", seed=3)
    assert len(cluster.saves("bcde")) == 2

    outs = cluster.begin("save", "bcd", seed=4, of_last={"how": "dying"})
    wait_until((lan["d"].home / "written").exists, "the last rank has written", timeout_s=JOB_S_MAX)
    cluster.destroy("d")
    assert all("error" in each for each in cluster.results(outs[:2]))
    assert cluster.digest("load", "cb") == third
    assert "has not restored" in cluster.run("save", "cb", seed=5, resumes=False)[1]["error"]
    cluster.digest("save", "cb", seed=5, keep=1)
    assert len(cluster.saves("bc")) == 1


def test_a_rank_fetches_little_more_than_it_needs(lan):
    cluster = Cluster(lan, *"abcd")
    saved = cluster.digest("save", "abcd", seed=1)
    cluster.add("e", "f")
    assert cluster.digest("load", "efa") == saved
    assert 0.5 < min(cluster.shares[:2]) <= max(cluster.shares) < 1.3

    lan["e"].ok("megalfs pull run7 -o pulled")
    assert cluster.digest("load", "e", directory="pulled") == saved

    for name in "efc":
        cluster.destroy(name)
    wait_until(lambda: cluster.copies("a") >= 2, "the copies are replaced", timeout_s=JOB_S_MAX)
    cluster.destroy("b")
    assert cluster.digest("load", "d") == saved
    cluster.destroy("d")
    for file in lan["a"].home.glob(".megalfs/models/.checkpoints/*/*/1_1.distcp"):
        file.unlink()
    assert all("1_1.distcp" in each["error"] for each in cluster.run("load", "aa", wait=2))


@pytest.mark.parametrize("lan", [1], indirect=True)
def test_a_restore_runs_no_code(lan):
    cluster = Cluster(lan, "a")
    assert "2 copies need 2 machines" in cluster.run("save", "a", seed=1, wait=2)[0]["error"]
    cluster.digest("save", "a", seed=1, copies=1, how="code in the metadata")
    assert "'posix.mkdir', which a restore does not run" in cluster.run("load", "a")[0]["error"]
    (saved,) = cluster.run(
        "save", "a", seed=1, copies=1, how="code in an item", resumes=False, overwrite=True
    )
    assert "a restore refuses 'extra'" in saved["warnings"]
    assert "add_safe_globals" in saved["warnings"]
    assert "a restore refuses 'extra'" in cluster.run("load", "a", extra=True)[0]["error"]
    assert not (lan["a"].home / "boom").exists()


def test_a_current_python_saves_and_restores_what_trainers_have(lan, tmp_path):
    venv = [
        fetch(OLDER_TORCH) / "python",
        "-m",
        "venv",
        "--system-site-packages",
        tmp_path / "venv",
    ]
    subprocess.run(venv, check=True)
    listing = subprocess.check_output(
        ["git", "ls-files", "-co", "--exclude-standard"], cwd=REPOSITORY, text=True
    )
    for name in (each for each in listing.splitlines() if (REPOSITORY / each).is_file()):
        (tmp_path / "source" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, tmp_path / "source" / name)
    install = [python := tmp_path / "venv/bin/python", "-m", "pip", "install", "--quiet", tmp_path / "source"]
    subprocess.run(install, check=True, env=os.environ | {"MEGALFS_PURE": "1"})
    cluster = Cluster(lan, "a", "b", python=python)
    assert cluster.digest("save", "ab", seed=1) == cluster.digest("load", "b")
    assert cluster.run("values", "ab") == [{"warnings": ""}] * 2


def test_a_job_is_one_job_in_threads_and_processes_and_with_cached_plans(lan):
    assert Cluster(lan, "a", "b").run("ways", "ab") == [{"steps": [6, 5, 4, 3, 2, 1]}] * 2
