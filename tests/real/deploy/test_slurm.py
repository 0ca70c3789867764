"""A real Slurm runs the scripts of deploy/."""

import re

from kept_models import configure
from machines import CONFIGURATION, Lan, Machine, commands_path, lan
from processes import REPOSITORY, wait_until
from real.slurm import start_slurm

__all__ = ["lan"]

DEPLOY = REPOSITORY / "deploy"


def start_site(gpu: Machine) -> None:
    """Slurm with the unchanged scripts. megalfs is outside the default search path."""
    defaults = CONFIGURATION / gpu.host.name / "default"
    defaults.mkdir()
    (defaults / "megalfs").write_text(
        f"PATH={commands_path()}\nMEGALFS_ROOT={gpu.home}/.megalfs\nMEGALFS_JOBS={gpu.home}/jobs\n"
    )
    scripts = {"Prolog": "prolog.sh", "TaskProlog": "task-prolog.sh", "Epilog": "epilog.sh"}
    lines = [f"{key}={DEPLOY / name}" for key, name in scripts.items()]
    start_slurm(gpu, "PrologFlags=Alloc", "PrologEpilogTimeout=30", *lines)
    (gpu.home / "job.sh").write_text('#!/bin/sh\necho started\ncat "${MEGALFS_MODEL:-/dev/null}"\n')


def submit(gpu: Machine, options: str) -> str:
    return gpu.ok(f"sbatch --parsable -o %A-%a.out {options} job.sh").out.strip()


def outputs(gpu: Machine, job: str) -> list[str]:
    return [path.read_text() for path in gpu.home.glob(f"{job}-*.out")]


def ended(gpu: Machine, job: str) -> list[str]:
    """Waits for a job, and returns the final state of each of its tasks."""

    def states() -> list[str]:
        return re.findall(r"JobState=(\w+)", gpu.ok(f"scontrol show job {job}").out)

    wait_until(lambda: set(states()) <= {"COMPLETED", "FAILED", "CANCELLED"}, f"job {job} ends")
    return states()


def test_a_real_slurm_runs_prolog_and_epilog(lan: Lan) -> None:
    """Jobs, arrays and srun have their models at their first line. No failure takes the machine out of service."""
    gpu = lan["gpu"]
    for name in "mn":
        (gpu.home / name).write_text(f"model {name}")
        gpu.ok(f"megalfs publish {name} --name {name}")
    node = gpu.start("megalfs node start", until="ctrl-c stops")
    start_site(gpu)
    array = submit(gpu, "--array=1-3 --comment='project=x;models=m'")
    mistyped = submit(gpu, "--array=1-2 --comment=models=m,no-such")
    assert ended(gpu, array) == ["COMPLETED"] * 3
    assert [each.endswith("started\nmodel m") for each in outputs(gpu, array)] == [True] * 3
    assert ended(gpu, mistyped) == ["FAILED"] * 2
    assert [("no-such" in each, "started" in each) for each in outputs(gpu, mistyped)] == [(True, False)] * 2
    both = gpu.ok("""srun --comment=models=n,m sh -c 'IFS=:; cat $MEGALFS_MODELS'""")
    assert both.out.endswith("model nmodel m")
    wait_until(
        lambda: not (gpu.home / ".megalfs/models/.versions/m").exists(), "the model is removed after its jobs"
    )

    node.stop()
    needing, plain = submit(gpu, "--comment=models=m"), submit(gpu, "")
    assert (ended(gpu, needing), ended(gpu, plain)) == (["FAILED"], ["COMPLETED"])
    assert "no node runs" in outputs(gpu, needing)[0]
    wait_until(lambda: "idle" in gpu.run("sinfo -h -o %T").out, "the machine takes more jobs")


def test_a_job_waits_for_its_model_without_blocking_the_machine(lan: Lan) -> None:
    gpu, store = lan["gpu"], lan["store"]
    (store.home / "m").write_text("late model")
    store.ok("megalfs publish m --name m --reader all")
    configure(gpu, peers=["store:7427"], trusted_keys=[store.ok("megalfs auth show -q").out.strip()])
    gpu.start("megalfs node start", until="ctrl-c stops")
    start_site(gpu)
    patient, cancelled = (submit(gpu, "--comment=models=m") for _ in range(2))
    hasty = submit(gpu, "--comment=models=m --export=ALL,MEGALFS_JOB_WAIT=1s")
    assert ended(gpu, hasty) == ["FAILED"]
    assert "store:7427" in outputs(gpu, hasty)[0]
    wait_until(lambda: "waiting up to 30m" in "".join(outputs(gpu, patient)), "the job reports that it waits")
    gpu.ok(f"scancel {cancelled}")
    assert ended(gpu, cancelled) == ["CANCELLED"]
    assert ended(gpu, submit(gpu, "")) == ["COMPLETED"]
    store.start("megalfs node start")
    assert ended(gpu, patient) == ["COMPLETED"]
    assert outputs(gpu, patient)[0].endswith("started\nlate model")
