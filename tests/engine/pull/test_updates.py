"""The update of a directory is all or nothing, and only a newer version removes files."""

import shutil
import subprocess
from random import Random

import pytest
from processes import REPOSITORY
from stand_in_hub import StandInHub

A, B = (f"model-0000{each}-of-00002.safetensors" for each in (1, 2))
KILLER = """
import os, signal
def replace(source, *args, plain=os.replace, **more):
    plain(source, *args, **more)
    if os.fsdecode(source).endswith(".megalfs-next"):
        os.kill(os.getpid(), signal.SIGKILL)
os.replace = replace
"""


def version(number, *more, size=1_500_000):
    large = {name: Random(f"{name}{number}").randbytes(size) for name in (A, B, *more)}
    return large | {"config.json": b"%d" % number, "sub/same.json": b"{}"}


def write(top, files):
    shutil.rmtree(top, ignore_errors=True)
    for name, content in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(content)
    return top


def files_in(top, *, hidden=False):
    found = {str(each.relative_to(top)): each for each in top.rglob("*") if each.is_file()}
    return {
        name: each.read_bytes() for name, each in found.items() if hidden or not each.name.startswith(".")
    }


class Published:
    """A source whose next version may lack the bytes of B."""

    def __init__(self, ann):
        self.ann, self.node = ann, ann.serve("node", "start")
        self.target = "llama", "--peer", self.node.address

    def put(self, files, *, lacks_b=False):
        top = write(self.ann.directory / "llama", files)
        self.ann.ok("publish", top, "--name", "llama", "--reader", "all")
        if lacks_b:
            (top / B).unlink()


class OfHub:
    target = "hf://acme/llama", "-o", "llama"

    def __init__(self, hub):
        self.hub = hub

    def put(self, files, *, lacks_b=False):
        hub, commit = self.hub, self.hub.add("acme/llama", files).commit
        hub.refuses, hub.refusal, hub.refuses_below = 99 * lacks_b, 404, f"/acme/llama/resolve/{commit}/{B}"


@pytest.fixture(params=["name", "hub"])
def source(request, new_node, megalfs):
    with StandInHub().running() as hub:
        megalfs.environ["HF_ENDPOINT"] = hub.url
        yield Published(new_node("ann")) if request.param == "name" else OfHub(hub)


def test_a_failed_update_leaves_the_old_version_and_resumes(source, megalfs):
    source.put(old := version(1, "dropped.bin"))
    megalfs.ok("pull", *source.target)
    source.put(new := version(2, "added.bin"), lacks_b=True)
    failed = megalfs.run("pull", *source.target, "--wait-peers", "0.2", "--json")
    top = megalfs.directory / "llama"
    assert (failed.code, files_in(top)) == (9, old)
    assert [each["path"] for each in failed.records[-1]["files"]] == [str(top / "sub/same.json")]
    assert "megalfs-next" not in megalfs.ok("ls").out
    source.put(new)
    done = megalfs.ok("pull", *source.target, "--json").records[-1]
    assert (done["bytes_fetched"], done["removed"]) == (len(new[B]), [str(top / "dropped.bin")])
    assert files_in(top, hidden=True) == new
    megalfs.ok("verify", top)
    megalfs.ok("rm", top)
    assert not top.exists()


def test_a_later_version_and_rm_remove_what_a_failed_update_has_left(source, megalfs):
    for number in (1, 2, 3, 4):
        source.put(files := version(number, f"only-{number}.bin", size=100), lacks_b=number % 2 == 0)
        megalfs.run("pull", *source.target, "--wait-peers", "10" if number % 2 else "0.2")
        assert (files_in(megalfs.directory / "llama", hidden=True) == files) == bool(number % 2)
    assert "only the unfinished update" in megalfs.ok("rm", "llama").err
    assert files_in(megalfs.directory / "llama", hidden=True) == version(3, "only-3.bin", size=100)
    megalfs.ok("rm", "llama")
    assert not files_in(megalfs.directory / "llama", hidden=True)


def test_the_next_command_finishes_a_killed_switch(source, megalfs, tmp_path):
    source.put(version(1, "dropped.bin"))
    megalfs.ok("pull", *source.target)
    source.put(new := version(2))
    (tmp_path / "sitecustomize.py").write_text(KILLER)
    plain, megalfs.environ = megalfs.environ, megalfs.environ | {"PYTHONPATH": f"{REPOSITORY}:{tmp_path}"}
    assert megalfs.run("pull", *source.target).code == -9
    megalfs.environ = plain
    megalfs.ok("ls")
    assert files_in(megalfs.directory / "llama", hidden=True) == new
    source.put(newer := version(3))
    megalfs.ok("pull", *source.target)
    assert files_in(megalfs.directory / "llama", hidden=True) == newer, "its files count as pulled"


def test_an_update_without_room_for_both_versions_names_the_other_way(source, megalfs):
    (top := megalfs.directory / "llama").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=14m", "none", top], check=False).returncode:
        pytest.skip("needs the right to mount")
    try:
        shards = [f"{each}.bin" for each in range(5)]
        source.put(old := version(1, *shards, size=1_200_000))
        megalfs.ok("pull", *source.target)
        source.put(new := version(2, *shards, size=1_200_000))
        refused = megalfs.run("pull", *source.target)
        assert (refused.code, "--in-place" in refused.err, files_in(top, hidden=True) == old) == (
            6,
            True,
            True,
        )
        while (done := megalfs.run("pull", *source.target, "--in-place")).code == 9:
            pass
        assert (done.code, files_in(top) == new) == (0, True)
    finally:
        subprocess.run(["umount", "--lazy", top], check=True)


def test_pulls_with_separate_roots_share_one_update(source, megalfs, new_node):
    source.put(version(1))
    megalfs.ok("pull", *source.target)
    source.put(new := version(2))
    tasks = [new_node(f"task{each}") for each in range(3)]
    for task in tasks:
        task.environ = megalfs.environ
    running = [
        task.start("pull", *source.target, "--force", "--wait-peers", 10 + at, cwd=megalfs.directory)
        for at, task in enumerate(tasks)
    ]
    assert [each.wait().code for each in running] == [0, 0, 0], [each.err for each in running]
    assert files_in(megalfs.directory / "llama", hidden=True) == new


def test_the_link_of_another_peer_removes_no_file_unasked(megalfs, new_node):
    def seeded(rank):
        machine = new_node(f"rank{rank}")
        return machine, machine.seed(
            write(machine.directory / "checkpoint", {f"{rank}.distcp": b"%d" % rank})
        )

    (_, first), (machine, second) = seeded(0), seeded(1)
    megalfs.ok("pull", first.link)
    refused = megalfs.run("pull", second.link, "--force")
    assert (refused.code, "--no-delete" in refused.err, "--delete" in refused.err) == (10, True, True)
    megalfs.ok("pull", second.link, "--no-delete")
    top = megalfs.directory / "checkpoint"
    assert set(files_in(top)) == {"0.distcp", "1.distcp"}
    newer = machine.ok("publish", write(machine.directory / "checkpoint", {"1b.distcp": b"1"})).out.strip()
    assert megalfs.run("pull", newer).code == 10
    megalfs.ok("pull", first.link, newer)
    assert set(files_in(top)) == {"0.distcp", "1b.distcp"}
    megalfs.ok("pull", newer, "--delete", "-o", top)
    assert set(files_in(top)) == {"1b.distcp"}
