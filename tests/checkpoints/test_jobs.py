"""Jobs of one process, without torch, save through `Checkpoints` on one of three nodes and restore on another."""

import subprocess
import sys

import pytest
from processes import Megalfs, free_port
from real.checkpoints.cluster import JOB


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """The first one is the tracker."""
    top, address = tmp_path_factory.mktemp("cluster"), f"127.0.0.1:{free_port()}"
    machines = [Megalfs(top / name, environ={"MEGALFS_HOST": name}) for name in ("head", "one", "two")]
    ticket = machines[0].ok("cluster", "init", "--address", address).out
    try:
        machines[0].serve("node", "start", listen=address)
        for each in machines[1:]:
            assert each.run("cluster", "join", "-", stdin=ticket.encode()).code == 0
            each.serve("node", "start")
        yield machines
    finally:
        for each in machines:
            each.close()


def job(machine, code, *, exit_code=0):
    environ = machine.environ | {"MEGALFS_ROOT": str(machine.root)}
    argv = [sys.executable, "-c", JOB + code]
    done = subprocess.run(
        argv, env=environ, cwd=machine.directory, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == exit_code, done.stderr
    return done


def steps(machine, name):
    return sorted(
        each["step"] for each in machine.ok("versions", name, "--json").records if each.get("copies")
    )


def test_a_killed_job_resumes_elsewhere_with_its_best_checkpoint(machines):
    head, one, two = machines
    killed = """
c = run("killed", keep=1); save(c, 1, best=True); save(c, 2); save(c, 3)
megalfs.stored.committing.commit = lambda *_: os.kill(os.getpid(), 9)
save(c, 4)
"""
    job(one, killed, exit_code=-9)
    resumed = """
c = run("killed", keep=1); assert restore(c, "resumed") == 3
assert sorted(os.listdir("resumed")) == ["checkpoint-1", "checkpoint-3"]
assert open("resumed/checkpoint-1/Step.txt").read() == "1"
try:
    save(c, 2)
except megalfs.PolicyError as error:
    print(error)
save(c, 4, wait=False)  # and no close
"""
    assert "has probably not loaded what was restored" in job(two, resumed).stdout
    assert steps(head, "killed") == [1, 4]


def test_the_best_checkpoint_at_the_path_of_the_newest_gets_a_suffix(machines):
    _, one, two = machines
    saves = """
c = run("same"); os.mkdir("last"); os.symlink("gone", "last/link")
for step in (1, 2):
    pathlib.Path("last/weights").write_text(str(step)); c.save("last", step=step, best=step == 1)
"""
    assert "last/link is a broken symlink" in job(one, saves).stderr
    job(two, "assert run('same').restore('same') == 'same/last'")
    found = {
        str(each.relative_to(two.directory)): each.read_text() for each in two.directory.glob("same/*/*")
    }
    assert found == {"same/last/weights": "2", "same/last.best/weights": "1"}


def test_a_failed_save_that_nobody_awaits_is_the_exit_code(machines):
    code = """
import atexit, pickle
atexit.register(print, "handlers run"); unclosed = open("log", "w"); unclosed.write("kept")
c = run("failing", copies=9, wait=0); save(c, 1, wait=False); pickle.loads(pickle.dumps(c))
"""
    done = job(machines[1], code, exit_code=1)
    assert "a checkpoint of failing is not saved" in done.stderr
    assert done.stdout == "handlers run\n"
    assert (machines[1].directory / "log").read_text() == "kept"
