"""Real git and git-lfs, whose objects come from and go to the swarm."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, NoReturn

import pytest
from adversaries import FORGERIES, adopt, flip, manifest_of
from helpers_lfs import (
    Person,
    content,
    new_person,
    objects_in,
    oid_of,
    received,
    requires_git_lfs,
    until_announced,
    until_served,
)
from msgspec.structs import replace
from processes import wait_until
from proxy import proxy
from real.keep import test_keep_faults

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.signing import SigningKey, sign_manifest
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import NotFoundError
from megalfs.git.lfs.setup import stub_path
from megalfs.git.lfs.transfer import Transfer
from megalfs.lfs.service import LfsService
from megalfs.lfs.transfers.downloads import LATE_BYTES_MIN, WAIT_AGAIN_S, WAIT_PEERS_S, Downloads
from megalfs.syntax.hostport import HostPort

__all__ = ["new_person"]

pytestmark = requires_git_lfs
NewPerson = Callable[..., Person]


@pytest.mark.parametrize("concurrent", ["true", "false"])
def test_twelve_objects_pushed_wiped_and_fetched(new_person: NewPerson, concurrent: str) -> None:
    """As git-lfs's own test of standalone agents does it: t/t-custom-transfers.sh."""
    ann = new_person("ann").install()
    ann.git("config", "--global", "lfs.customtransfer.megalfs.concurrent", concurrent)
    work = ann.new_repository()
    for commit in range(4):
        files = {
            f"{commit}-{index}.bin": content(3 * commit + index, 40_000 + 9_000 * commit)
            for index in range(3)
        }
        ann.commit(work, files)
    expected = objects_in(work / ".git")
    assert len(expected) == 12
    pushed = ann.git("push", "origin", "main", cwd=work)
    assert "Uploading LFS objects: 100% (12/12)" in pushed

    shutil.rmtree(work / ".git" / "lfs" / "objects")
    ann.git("lfs", "fetch", "--all", cwd=work)
    assert objects_in(work / ".git") == expected
    ann.git("lfs", "fsck", cwd=work)
    assert not list((work / ".git" / "lfs" / "megalfs").iterdir())


def test_a_fresh_clone_needs_nothing_but_the_install(new_person: NewPerson) -> None:
    """The publisher's clone is deleted first. The node has its own links to the objects."""
    tracker = new_person("tracker").serve("tracker")
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository(tracker=f"http://{tracker.address}")
    files = {"a.bin": content(1, 3_000_000), "dir/b with space.bin": content(2, 70_000), "empty.bin": b""}
    ann.commit(work, files)
    ann.git("push", "origin", "main", cwd=work)
    own = ann.root / "lfs" / oid_of(files["a.bin"])
    stored = work / ".git" / "lfs" / "objects" / own.name[:2] / own.name[2:4] / own.name
    assert own.stat().st_blocks * 512 >= 3_000_000
    assert own.stat().st_ino == stored.stat().st_ino or own.stat().st_dev != stored.stat().st_dev
    shutil.rmtree(work)
    until_announced(tracker, files["a.bin"])
    until_announced(tracker, files["dir/b with space.bin"])

    said = bob.git("clone", ann.directory / "work.git", "clone")
    assert "warning" not in said.lower()
    clone = bob.directory / "clone"
    for name, data in files.items():
        assert (clone / name).read_bytes() == data
    assert bob.git("status", "--porcelain", cwd=clone) == ""
    # A linked work tree has its objects in the common directory. A new version comes from any peer with it.
    bob.commit(clone, {"a.bin": content(1, 3_000_000) + b"more"})
    bob.git("push", "origin", "main", cwd=clone)
    bob.git("worktree", "add", "-q", "--detach", "../tree", "HEAD~1", cwd=clone)
    assert (bob.directory / "tree" / "a.bin").read_bytes() == files["a.bin"]


def test_a_submodule_and_a_work_tree_of_its_own(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    inner = ann.new_repository("inner")
    data = content(3, 200_000)
    ann.commit(inner, {"model.bin": data})
    ann.git("push", "origin", "main", cwd=inner)
    outer = ann.new_repository("outer")
    ann.git("submodule", "add", "-q", ann.directory / "inner.git", "deps/inner", cwd=outer)
    ann.git("commit", "-qm", "submodule", cwd=outer)
    ann.git("push", "origin", "main", cwd=outer)

    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", "--recurse-submodules", ann.directory / "outer.git", "outer")
    assert (bob.directory / "outer/deps/inner/model.bin").read_bytes() == data
    assert objects_in(bob.directory / "outer/.git/modules/deps/inner") == {oid_of(data)}
    # In a linked work tree, wiped: fetched again through the work tree, into the common directory.
    shutil.rmtree(bob.directory / "outer/.git/modules/deps/inner/lfs/objects")
    bob.git("worktree", "add", "-q", "--detach", "../../../tree", cwd=bob.directory / "outer/deps/inner")
    assert (bob.directory / "tree/model.bin").read_bytes() == data


def test_storage_on_another_file_system(new_person: NewPerson, tmp_path: Path) -> None:
    shm = Path("/dev/shm")
    if not os.access(shm, os.W_OK) or shm.stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("/dev/shm is not a separate file system that this user can write to")
    storage = shm / f"megalfs-test-{os.getpid()}"
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    data = content(4, 2_000_000)
    ann.commit(work, {"a.bin": data, "b.bin": data[:50_000]})
    ann.git("push", "origin", "main", cwd=work)
    bob.environ["MEGALFS_PEERS"] = ann.address
    try:
        bob.git("clone", "-q", "-c", f"lfs.storage={storage}", ann.directory / "work.git", "clone")
        assert (bob.directory / "clone/a.bin").read_bytes() == data
        assert len(list(storage.glob("objects/??/??/*"))) == 2
        bob.git("lfs", "fsck", cwd=bob.directory / "clone")
    finally:
        shutil.rmtree(storage, ignore_errors=True)


def test_many_small_files(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    files = {f"d{index % 10}/{index}.bin": content(index, 1 + 37 * index) for index in range(250)}
    ann.commit(work, files | {"zero.bin": b""})
    pushed = ann.git("push", "origin", "main", cwd=work)
    assert "(250/250)" in pushed
    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert all((bob.directory / "clone" / name).read_bytes() == data for name, data in files.items())
    assert (bob.directory / "clone/zero.bin").read_bytes() == b""


def test_an_unavailable_object_is_reported_and_the_others_arrive(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    files = {f"{index}.bin": content(index, 100_000 + index) for index in range(6)}
    ann.commit(work, files)
    ann.git("push", "origin", "main", cwd=work)
    lost = oid_of(files["3.bin"])
    (ann.root / "lfs" / lost).unlink()
    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    done = bob.try_git("lfs", "pull", cwd=clone)
    assert done.code != 0
    assert objects_in(clone / ".git") == {oid_of(data) for data in files.values()} - {lost}
    message = next(line for line in done.err.splitlines() if "megalfs: " in line)
    assert f"3.bin ({lost})" in message
    assert ann.address in message
    assert "git lfs push --all" in message
    assert "EOF" not in done.err
    # Once a peer has the object, the same command completes.
    ann.ok("publish", work / "3.bin")
    bob.git("lfs", "pull", cwd=clone)
    assert (clone / "3.bin").read_bytes() == files["3.bin"]


def test_a_run_waits_for_peers_once_for_all_unavailable_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """git-lfs requests a few objects at a time. Only the first ones of a run wait for peers to appear."""
    waits: list[float] = []

    class FailingPull(Pull):
        async def run(self) -> NoReturn:
            waits.append(self.request.wait_peers_s)
            raise NotFoundError("no peer has it")

    async def fetch(downloads: Downloads, session: str, seeds: range) -> None:
        for seed in seeds:
            oid = Oid.parse(oid_of(content(seed, 10)))
            found = Transfer.from_peers(oid, BULK_BYTES_MAX + 1, tmp_path, [HostPort("127.0.0.1", 1)])
            with pytest.raises(NotFoundError):
                async for _ in downloads.run(replace(found, session=session)):
                    pass

    async def fetch_all() -> None:
        service = LfsService(PeerNode(store, Settings(discover=False), SigningKey(bytes(32))))
        await fetch(service.downloads, "one run", range(4))
        await fetch(service.downloads, "another", range(4, 5))
        await service.downloads.ended("one run")
        await fetch(service.downloads, "one run", range(5, 6))
        await service.close()

    monkeypatch.setattr("megalfs.lfs.transfers.downloads.Pull", FailingPull)
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        asyncio.run(fetch_all())
    assert waits == [WAIT_PEERS_S, *[WAIT_AGAIN_S] * 3, WAIT_PEERS_S, WAIT_PEERS_S]
    assert WAIT_AGAIN_S < WAIT_PEERS_S


def test_a_peer_that_sends_wrong_bytes(new_person: NewPerson) -> None:
    liar, honest, bob = (new_person(name).install() for name in ("liar", "honest", "bob"))
    data = content(5, 3_000_000)
    work = liar.new_repository()
    liar.commit(work, {"a.bin": data})
    liar.git("push", "origin", "main", cwd=work)
    honest.environ["MEGALFS_PEERS"] = liar.address
    honest.git("clone", "-q", liar.directory / "work.git", "clone")
    honest.kill_node(signal.SIGTERM)
    path = liar.root / "lfs" / oid_of(data)
    manifest = manifest_of(path)
    # A chunk of one part, which needs no proof: the liar would notice while it makes one.
    rotten = next(n for n in range(manifest.chunk_count) if manifest.parts.of_chunks(n, 1)[1] == 1)
    liar.kill_node(signal.SIGTERM)
    flip(path, manifest.run_extent(rotten, 1)[0])
    adopt(liar.root, path, manifest)  # a bad disk changes no times, which the liar would notice
    lying = liar.serve("node", "start").address

    bob.environ["MEGALFS_PEERS"] = lying
    bob.git("clone", "-q", liar.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    done = bob.try_git("lfs", "pull", cwd=clone)
    assert done.code != 0
    assert lying in done.err
    assert "wrong bytes" in done.err
    assert not objects_in(clone / ".git")
    bob.git("config", "megalfs.peer", honest.serve("node", "start").address, cwd=clone)
    bob.git("lfs", "pull", cwd=clone)
    assert (clone / "a.bin").read_bytes() == data


def fetched_bytes(log: Path) -> int:
    """The progress in bytes that a running git-lfs reports."""
    try:
        return max((int(line.split()[2].split("/")[0]) for line in log.read_text().splitlines()), default=0)
    except OSError, IndexError, ValueError:
        return 0


def test_a_peer_killed_in_the_middle(new_person: NewPerson) -> None:
    ann, eve = new_person("ann", MEGALFS_LIMIT_UP="6M").install(), new_person("eve").install()
    data = content(6, 12_000_000)
    work = ann.new_repository()
    ann.commit(work, {"a.bin": data})
    ann.git("push", "origin", "main", cwd=work)
    bob = new_person("bob").install()
    seeder = eve.directory / "a.bin"
    seeder.write_bytes(data)
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone, log = bob.directory / "clone", bob.directory / "progress"
    other = eve.serve("node", "start")
    bob.environ["MEGALFS_PEERS"] = f"{ann.address},{other.address}"
    with bob.git_running("lfs", "pull", cwd=clone, environ={"GIT_LFS_PROGRESS": str(log)}) as git:
        wait_until(lambda: fetched_bytes(log) > 1_000_000, "some of the file")
        ann.kill_node()
        assert git.poll() is None
        eve.ok("publish", seeder)  # the remaining peer has the file from now on
        assert git.wait(60) == 0
    assert (clone / "a.bin").read_bytes() == data


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_git_lfs_stopped_in_the_middle_and_run_again(new_person: NewPerson, number: signal.Signals) -> None:
    """`kill -9` and Ctrl-C, which the terminal sends to git, git-lfs and all agents; the node runs on."""
    ann, bob = new_person("ann", MEGALFS_LIMIT_UP="6M").install(), new_person("bob").install()
    data = content(7, 12_000_000)
    work = ann.new_repository()
    ann.commit(work, {"a.bin": data})
    ann.git("push", "origin", "main", cwd=work)
    with proxy(ann.address, stall_after=9_000_000) as held:  # the pull cannot end before the signal
        bob.environ["MEGALFS_PEERS"] = held.address
        bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
        clone, log = bob.directory / "clone", bob.directory / "progress"
        with bob.git_running("lfs", "pull", cwd=clone, environ={"GIT_LFS_PROGRESS": str(log)}) as git:
            wait_until(lambda: fetched_bytes(log) > 4_000_000, "a third of the file")
            os.killpg(git.pid, number)
            assert git.wait(60) != 0
        assert objects_in(clone / ".git") == set()
        node, held.stall_after = bob.node, None
        bob.git("lfs", "pull", cwd=clone)
    assert bob.node == node
    assert (clone / "a.bin").read_bytes() == data
    assert received(bob) < 1.25 * len(data)
    assert not list((bob.root / "lfs").glob(".*"))


def until_complete(out: IO[bytes]) -> Iterator[dict[str, Any]]:
    """An agent's messages for one transfer."""
    for line in out:
        message = json.loads(line)
        yield message
        if message["event"] == "complete":
            return


def test_progress_is_reported_during_a_download(new_person: NewPerson) -> None:
    """Drives the agent as git-lfs does. Progress starts at once, continues, never falls, and ends at the size."""
    ann, bob = new_person("ann", MEGALFS_LIMIT_UP="4M").install(), new_person("bob").install()
    work, data = ann.new_repository(), content(15, 8_000_000)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    asked = {"event": "download", "oid": oid_of(data), "size": len(data), "action": None}
    with subprocess.Popen(
        [sys.executable, "-I", "-S", stub_path()],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=bob.directory / "clone",
        env=bob.environ,
    ) as agent:
        assert agent.stdin is not None
        assert agent.stdout is not None
        for line in ({"event": "init", "operation": "download"}, asked):
            agent.stdin.write(json.dumps(line).encode() + b"\n")
        agent.stdin.flush()
        assert json.loads(agent.stdout.readline()) == {}
        *progress, complete = until_complete(agent.stdout)
        agent.stdin.close()
    assert Path(complete["path"]).read_bytes() == data
    counts = [each["bytesSoFar"] for each in progress]
    assert (counts[0], counts[-1]) == (1, len(data))
    assert counts == sorted(set(counts))
    assert len(counts) > 6  # the sender's rate limit makes the transfer last at least a second
    assert sum(each["bytesSinceLast"] for each in progress) == len(data)


def test_a_push_reports_objects_that_no_other_machine_has(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    files = {"a.bin": content(8, 90_000), "b.bin": content(9, 10_000)}
    ann.commit(work, files)
    said = ann.git("push", "origin", "main", cwd=work)
    assert "megalfs: no other machine has 2 of 2 objects (100000 bytes)" in said
    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    for data in files.values():
        until_served(bob, data)
    ann.environ["MEGALFS_PEERS"] = bob.address
    ann.kill_node(signal.SIGTERM)
    ann.git("init", "-q", "--bare", ann.directory / "second.git")
    said = ann.git("push", ann.directory / "second.git", "main", cwd=work)
    assert "no other machine" not in said


def test_a_second_version_transfers_only_its_changes(new_person: NewPerson) -> None:
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work, data = ann.new_repository(), content(10, 8_000_000)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "origin", "main", cwd=work)
    bob.environ["MEGALFS_PEERS"] = ann.address
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    before = received(bob)
    changed = data[:4_000_000] + b"a small edit" + data[4_000_000:]
    ann.commit(work, {"a.bin": changed})
    ann.git("push", "origin", "main", cwd=work)
    bob.git("pull", "-q", cwd=bob.directory / "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == changed
    after = received(bob)
    assert after - before < 2_200_000


def test_a_large_object_is_synced_after_git_lfs_has_it(new_person: NewPerson) -> None:
    """Until then the object is listed as unsynced. A node killed meanwhile hashes it again, and serves it."""
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work, data = ann.new_repository(), content(16, LATE_BYTES_MIN + 1)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.environ["MEGALFS_PEERS"] = ann.address
    unsynced = bob.root / "lfs" / "unsynced.json"
    listed = {oid_of(data): str(bob.root / "lfs" / oid_of(data))}
    with bob.git_running(
        "clone", "-q", ann.directory / "work.git", "clone", cwd=bob.directory, environ={}
    ) as git:
        wait_until(lambda: objects_in(bob.directory / "clone/.git"), "git-lfs has the object", timeout_s=60)
        assert json.loads(unsynced.read_bytes()) == listed  # the checkout may outlast the delay of the sync
        assert git.wait(120) == 0
    bob.kill_node(signal.SIGTERM)
    assert json.loads(unsynced.read_bytes()) == {}
    unsynced.write_text(json.dumps(listed))
    shutil.rmtree(bob.directory / "clone")
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data
    wait_until(lambda: json.loads(unsynced.read_bytes()) == {}, "the hash")


def test_a_trusted_signature_skips_the_proof(new_person: NewPerson) -> None:
    """As in `pull`, the proof is skipped: git-lfs hashes every object again anyway.

    A manifest with a wrong chaining state shows whether the proof ran, since only the proof detects it.
    """
    ann = new_person("ann").install()
    key = ann.ok("auth", "init").out.strip()
    work, data = ann.new_repository(), content(14, 4_000_000)
    ann.commit(work, {"a.bin": data})
    source = ann.directory / "forged"
    source.write_bytes(data)
    false = FORGERIES["state"](manifest_of(source), data).manifest
    adopt(ann.root, source, false)
    private = Root.open(ann.root, create=False).identity.load_key()
    assert private is not None
    with Store(Root.open(ann.root, create=False)) as store:
        store.manifests.add(false, [sign_manifest(private, false.id)])
    peer = ann.serve("node", "start").address
    for name, settings, is_taken in (
        ("trusting", {"megalfs.key": key}, True),
        ("asking", {}, False),
        ("proving", {"megalfs.key": key}, False),
    ):
        bob = new_person(name, **({"MEGALFS_PROOF": "always"} if name == "proving" else {})).install()
        bob.git("init", "-q", "clone")
        clone = bob.directory / "clone"
        for each, value in {**settings, "megalfs.peer": peer}.items():
            bob.git("config", each, value, cwd=clone)
        bob.git("pull", "-q", ann.directory / "work", "main", cwd=clone)
        assert (clone / "a.bin").read_bytes() == data
        with urllib.request.urlopen(
            f"http://{bob.address}/v1/file/{oid_of(data)}/manifests", timeout=60
        ) as reply:
            held = [each["manifest"] for each in json.load(reply)["manifests"]]
        assert (held == [str(false.id)]) is is_taken, name


def test_the_lan_is_asked_if_no_source_is_configured(new_person: NewPerson) -> None:
    ann, bob = (new_person(name, MEGALFS_DISCOVER="true").install() for name in ("ann", "bob"))
    work, data = ann.new_repository(), content(12, 300_000)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data


def test_git_never_waits_for_the_node(new_person: NewPerson) -> None:
    """The node that an agent starts has none of git's descriptors: the push ends while it runs on."""
    ann = new_person("ann").install()
    work = ann.new_repository()
    ann.commit(work, {"a.bin": content(11, 50_000)})
    started = time.monotonic()
    ann.git("push", "origin", "main", cwd=work)
    assert time.monotonic() - started < 25  # git waits 30 s for a stderr that is held open
    assert ann.node is not None
    pid = ann.node["owner"]["pid"]  # type: ignore[index]
    held = [entry.readlink() for entry in Path(f"/proc/{pid}/fd").iterdir() if entry.name in {"0", "1", "2"}]
    assert sorted(each.name for each in held) == ["node.log", "node.log", "null"]
    assert os.getsid(pid) != os.getsid(0)


def test_objects_have_the_modes_that_git_gives_its_own(new_person: NewPerson) -> None:
    """The mode follows the user's umask, or the repository's sharing setting."""
    ann, bob = new_person("ann").install(), new_person("bob").install()
    work = ann.new_repository()
    ann.commit(work, {"a.bin": content(1, 10_000), "b.bin": content(2, 2_000_000)})
    ann.git("push", "-q", "origin", "main", cwd=work)
    bob.environ["MEGALFS_PEERS"] = ann.address
    for mask, shared, mode in ((0o077, "umask", 0o600), (0o022, "umask", 0o644), (0o077, "group", 0o660)):
        clone, before = bob.directory / f"{mask}{shared}", os.umask(mask)
        try:
            bob.git("clone", "-q", "-c", f"core.sharedRepository={shared}", ann.directory / "work.git", clone)
        finally:
            os.umask(before)
        objects = [path for path in (clone / ".git/lfs/objects").rglob("*") if path.is_file()]
        assert [path.stat().st_mode & 0o666 for path in objects] == [mode, mode]


# A fetch on a full disk names that disk and the remedy.


disk = test_keep_faults.disk


def test_a_fetch_with_a_full_root(disk, new_person):
    ann, bob = new_person("ann").install(), new_person("bob", MEGALFS_ROOT=f"{disk}/root")
    bob.root = disk / "root"
    ann.commit(work := ann.new_repository(), {"a.bin": content(1, 300_000)})
    ann.git("push", "origin", "main", cwd=work)
    bob.install().serve("node", "start", "--addr", "127.0.0.1:0")
    bob.git("clone", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    bob.git("config", "--global", "megalfs.peer", ann.address)
    (disk / "fill").write_bytes(bytes(shutil.disk_usage(disk).free))
    done = bob.try_git("lfs", "fetch", cwd=bob.directory / "clone")
    assert "free some space" in done.err
    assert str(bob.root) in done.err
