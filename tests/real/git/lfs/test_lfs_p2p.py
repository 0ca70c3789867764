"""Stock git with git-lfs over p2p:// remotes: history by links, large files by the swarm, one install."""

import asyncio
import json
import shutil
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from helpers_access import root_admits
from helpers_lfs import Person, content, new_person, objects_in, oid_of, requires_git_lfs
from helpers_p2p import FAST
from processes import Running, wait_until

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.forge.repos.shared_objects import is_shown
from megalfs.forge.repos.table import Repos
from megalfs.lfs.copies import leaves_room
from megalfs.lfs.remote import PUT, decode, encode
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

__all__ = ["new_person"]

pytestmark = requires_git_lfs
FILES = {"a.bin": content(1, 3_000_000), "dir/b.bin": content(2, 70_000)}


class Peer(Person):
    """A person whose git finds our remote helpers, and who may run a node with links."""

    node_running: Running

    def __init__(self, directory: Path, **environ: str) -> None:
        super().__init__(directory, FAST | environ)
        self.key = str(self.ok("auth", "init", "--json").records[0]["key"])
        self.install()

    def with_node(self, *argv: object) -> Peer:
        self.node_running = self.serve("node", "start", "--addr", "127.0.0.1:0", *argv)
        return self

    @property
    def addr(self) -> str:
        return f"127.0.0.1:{self.node_running.ready['link_port']}"

    def url(self, repo: str = "work") -> str:
        return f"p2p://{self.key}/{repo}.git"

    def repository(self, files: dict[str, bytes], name: str = "work") -> Path:
        """A work tree of LFS files, without any remote and without `.lfsconfig`."""
        work = self.directory / name
        self.git("init", "-q", work)
        (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
        self.commit(work, files)
        return work

    def share(self, path: Path, *argv: object) -> None:
        self.ok("repo", "add", "--path", path, *argv)


@pytest.fixture
def new(tmp_path: Path) -> Iterator[Callable[..., Peer]]:
    made: list[Peer] = []

    def make(name: str, **environ: str) -> Peer:
        made.append(Peer(tmp_path / name, **environ))
        return made[-1]

    yield make
    for each in made:
        each.close()


New = Callable[..., Peer]


@pytest.mark.parametrize("has_node", [True, False], ids=["with a node", "without"])
def test_a_clone_comes_with_its_large_files(new: New, has_node: bool) -> None:
    """No `.lfsconfig`, nothing published by hand; a person without a node has the address in the URL."""
    ann, bob = new("ann").with_node(), new("bob")
    work = ann.repository(FILES)
    ann.share(work)
    url = ann.url()
    if has_node:
        bob.with_node("--bootstrap-node", f"{ann.key}@{ann.addr}")
        wait_until(
            lambda: bob.run("repo", "list").code == 0 and "work" in bob.ok("repo", "list").out, "known"
        )
    else:
        url += f"?addr={ann.addr}"
    said = bob.git("clone", url, "clone")
    clone = bob.directory / "clone"
    assert "warning" not in said.lower()
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert objects_in(clone / ".git") == {oid_of(data) for data in FILES.values()}
    assert bob.git("status", "--porcelain", cwd=clone) == ""
    assert bob.git("config", "remote.origin.url", cwd=clone).strip() == url
    # A new commit's large files are available at once.
    ann.commit(work, {"a.bin": FILES["a.bin"] + b"more"})
    bob.git("pull", "-q", cwd=clone)
    assert (clone / "a.bin").read_bytes() == FILES["a.bin"] + b"more"


def test_megalfs_pull_asks_the_remote_too(new: New) -> None:
    ann, bob = new("ann").with_node(), new("bob")
    ann.share(ann.repository(FILES))
    url = f"{ann.url()}?addr={ann.addr}"
    bob.git("clone", "-q", url, "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    bob.ok("pull", ".", cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert bob.git("status", "--porcelain", cwd=clone) == ""


@pytest.mark.parametrize("reachable", [True, False], ids=["pulled", "sent"])
def test_a_push_delivers_the_objects_to_the_owner(new: New, tmp_path: Path, reachable: bool) -> None:
    """The owner pulls them from the pusher's port. If that is unreachable, they are sent over the link."""
    ann = new("ann").with_node("--verbose")
    bob = new("bob") if reachable else new("bob", MEGALFS_ADVERTISE="127.0.0.1:1")
    bare = ann.directory / "work.git"
    ann.git("clone", "-q", "--bare", ann.repository({"first.bin": b"first"}), bare)
    ann.share(bare, "--name", "work", "--allow", bob.key)
    url = f"{ann.url()}?addr={ann.addr}"
    bob.git("clone", "-q", url, "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    bob.commit(clone, FILES)
    said = bob.git("push", "origin", "main", cwd=clone)
    assert "Uploading LFS objects: 100%" in said
    assert "no other machine has" not in said
    assert f"pushed by {bob.key}" in said
    assert ("cannot be pulled from 127.0.0.1:1" in ann.node_running.err) is not reachable
    bob.kill_node()
    carol = new("carol")
    carol.git("clone", "-q", url, "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    carol.git("lfs", "pull", "--include", ",".join(FILES), cwd=carol.directory / "clone")
    assert {name: (carol.directory / "clone" / name).read_bytes() for name in FILES} == FILES


def test_the_owner_checks_out_what_was_pushed(new: New) -> None:
    ann, bob = new("ann").with_node(), new("bob")
    work = ann.repository({"first.bin": b"first"})
    ann.share(work, "--allow", bob.key)
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", "clone")
    bob.commit(bob.directory / "clone", FILES)
    bob.git("push", "-q", "origin", "HEAD:refs/heads/bobs", cwd=bob.directory / "clone")
    ann.git("checkout", "-q", "bobs", cwd=work)
    assert {name: (work / name).read_bytes() for name in FILES} == FILES


def test_a_strangers_objects_are_refused(new: New) -> None:
    ann, eve = new("ann").with_node(), new("eve")
    ann.share(ann.repository(FILES))
    eve.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", "clone")
    clone = eve.directory / "clone"
    eve.commit(clone, {"evil.bin": b"evil"})
    done = eve.try_git("push", "origin", "main", cwd=clone)
    assert done.code != 0
    assert f"{eve.key} may not push to 'work'" in done.err
    assert not (ann.root / "lfs" / oid_of(b"evil")).exists()


def test_a_clone_serves_the_large_files_while_the_owner_is_offline(new: New) -> None:
    ann = new("ann").with_node()
    bootstrap = f"{ann.key}@{ann.addr}"
    bob, carol = (
        new(name, MEGALFS_SYNC_LFS_BYTES_MAX="0").with_node("--bootstrap-node", bootstrap)
        for name in ("bob", "carol")
    )
    ann.share(ann.repository(FILES))
    for each in (bob, carol):
        wait_until(lambda: "state 1, followed\n" in each.run("repo", "list").out, "a copy of the history")  # noqa: B023
    bob.git("clone", "-q", ann.url(), "clone")
    wait_until(lambda: knows_both(carol), "Carol knows both nodes")
    ann.node_running.kill()
    assert (
        "2 large files are still missing"
        in carol.ok("repo", "clone", "--repo-id", "work", "--output", "one").err
    )
    carol.ok("pull", "one", "--no-share")
    said = carol.git("clone", ann.url(), "two")
    assert "is away" in said
    for clone in ("one", "two"):
        assert {name: (carol.directory / clone / name).read_bytes() for name in FILES} == FILES


def has_copy(person: Peer, files: dict[str, bytes]) -> bool:
    """Whether a node's own store has the files, and nothing else."""
    return {path.name for path in (person.root / "lfs").glob("[0-9a-f]*")} == set(map(oid_of, files.values()))


def test_a_copy_has_the_large_files_too(new: New) -> None:
    """The owner is killed before any clone. A later client gets everything from the node that kept a copy."""
    ann = new("ann").with_node()
    work = ann.repository(FILES)
    ann.git("branch", "other", cwd=work)
    ann.commit(work, {"dir/b.bin": b"newer on main"})
    ann.share(work)
    files = FILES | {"newer": b"newer on main"}
    bob = new("bob").with_node("--bootstrap-node", f"{ann.key}@{ann.addr}")
    wait_until(lambda: has_copy(bob, files), "the objects of both branches")
    ann.node_running.kill()
    # A user without a node clones by the copy's own key.
    carol = new("carol")
    carol.git("clone", "-q", f"{bob.url()}?addr={bob.addr}", "clone")
    assert (carol.directory / "clone" / "a.bin").read_bytes() == FILES["a.bin"]
    assert (carol.directory / "clone" / "dir/b.bin").read_bytes() == b"newer on main"
    carol.git("checkout", "-q", "other", cwd=carol.directory / "clone")
    assert (carol.directory / "clone" / "dir/b.bin").read_bytes() == FILES["dir/b.bin"]
    assert carol.git("lfs", "fsck", cwd=carol.directory / "clone").strip() == "Git LFS fsck OK"
    # A user whose node knows the copy clones by the owner's key.
    dave = new("dave").with_node("--bootstrap-node", f"{bob.key}@{bob.addr}")
    wait_until(lambda: "work" in dave.run("repo", "list").out, "known")
    assert "is away" in dave.git("clone", ann.url(), "clone")
    assert (dave.directory / "clone" / "a.bin").read_bytes() == FILES["a.bin"]


def test_a_copy_gives_its_large_files_while_another_node_has_the_owners_address(new: New) -> None:
    ann = new("ann").with_node()
    ann.share(ann.repository(FILES))
    bob = new("bob").with_node("--bootstrap-node", f"{ann.key}@{ann.addr}")
    wait_until(lambda: has_copy(bob, FILES), "the objects")
    ann.node_running.kill()
    new("stranger").with_node("--addr", ann.addr)
    assert "is away" in bob.git("clone", f"{ann.url()}?addr={ann.addr}", "clone")
    assert {name: (bob.directory / "clone" / name).read_bytes() for name in FILES} == FILES


def test_large_files_above_the_sync_limit_are_kept_on_request(new: New) -> None:
    ann = new("ann").with_node()
    work = ann.repository(FILES)
    ann.share(work)
    bob = new("bob", MEGALFS_SYNC_LFS_BYTES_MAX="1MB").with_node(
        "--bootstrap-node", f"{ann.key}@{ann.addr}", "--verbose"
    )
    wait_until(lambda: "more than sync_lfs_bytes_max" in bob.node_running.err, "the limit is reported")
    assert has_copy(bob, {})
    bob.ok("repo", "clone", "--repo-id", "work", "--output", "clone", "--lfs")
    assert has_copy(bob, FILES)
    bob.ok("pull", "clone", "--no-share")
    assert {name: (bob.directory / "clone" / name).read_bytes() for name in FILES} == FILES
    done = bob.ok("repo", "sync", "work", "--lfs")
    assert done.out == "work: state 1, 2 large files kept, 2.9 MiB\n"
    assert bob.ok("repo", "sync", "--lfs", "--json").records[0]["large_bytes"] == 3_070_000
    # From now on the copy keeps the objects that the branches reference, and releases older ones.
    newer = FILES | {"a.bin": content(3, 2_000_000)}
    ann.commit(work, newer)
    wait_until(lambda: has_copy(bob, newer), "the new version, and not the old one")
    # It survives a restart, and is not fetched again.
    bob.node_running.kill()
    bob.with_node()
    assert bob.ok("repo", "list", "--json").records[0]["large_files"] == 2
    done = ann.run("repo", "sync", "--lfs")
    assert (done.code, "shared from here" in done.err) == (10, True)


def test_a_twentieth_of_the_disk_stays_free() -> None:
    assert leaves_room(900, free=950, total=1000)
    assert not leaves_room(901, free=950, total=1000)
    assert leaves_room(0, free=0, total=0)


def knows_both(person: Peer) -> bool:
    return len(person.ok("node", "list", "--json").records) >= 3


def test_over_http_git_lfs_alone_is_enough(new: New, new_person: Callable[..., Person]) -> None:
    """A user without megalfs runs `git clone http://node/work.git`. The node is the LFS server."""
    ann, dan = new("ann").with_node(), new_person("dan")
    ann.share(ann.repository(FILES))
    dan.git("clone", "-q", f"http://{ann.node_running.address}/work.git", "clone")
    assert {name: (dan.directory / "clone" / name).read_bytes() for name in FILES} == FILES


def test_a_closed_swarm_answers_its_members_only(new: New) -> None:
    bob, eve = new("bob"), new("eve")
    ann = new("ann", MEGALFS_ALLOW_KEYS=bob.key).with_node()
    ann.share(ann.repository(FILES))
    url = f"{ann.url()}?addr={ann.addr}"
    bob.git("clone", "-q", url, "clone")
    assert {name: (bob.directory / "clone" / name).read_bytes() for name in FILES} == FILES
    done = eve.try_git("clone", url, "clone")
    assert done.code != 0
    assert "only keys it lists" in done.err


def test_large_files_of_a_private_repository_are_restricted_at_once(new: New) -> None:
    """The SHA-256 alone gets nothing from the owner or the pusher, also after a restart."""
    ann = new("ann")
    bob, carol, eve = new("bob"), new("carol"), new("eve")
    bare = ann.directory / "work.git"
    ann.git("clone", "-q", "--bare", ann.repository({"first.bin": b"first"}), bare)
    ann.share(bare, "--name", "work", "--allow", bob.key, "--reader", carol.key)
    ann.with_node()
    bob.with_node("--bootstrap-node", f"{ann.key}@{ann.addr}")
    url = f"{ann.url()}?addr={ann.addr}"
    bob.git("clone", "-q", url, "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone = bob.directory / "clone"
    bob.commit(clone, FILES)
    bob.git("push", "-q", "origin", "HEAD", cwd=clone)

    def check_stranger(node: Peer) -> None:
        port = node.node_running.ready["port"]
        for data in FILES.values():
            with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
                urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/file/{oid_of(data)}", timeout=60)
            refusal.value.close()
            refused = eve.run("pull", oid_of(data), "--peer", f"127.0.0.1:{port}", "-o", "stolen")
            assert refused.code != 0

    check_stranger(ann)
    check_stranger(bob)
    ann.node_running.stop()
    ann.with_node()
    check_stranger(ann)
    url = f"{ann.url()}?addr={ann.addr}"
    carol.git("clone", "-q", url, "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    carol.git("lfs", "pull", "--include", ",".join(FILES), cwd=carol.directory / "clone")
    assert {name: (carol.directory / "clone" / name).read_bytes() for name in FILES} == FILES
    # Carol has no copy, but her node still enforces the access list.
    assert [
        [root_admits(carol.root, key, oid_of(data)) for key in (None, bob.key)] for data in FILES.values()
    ] == [[False, True]] * 2


NO_FILES = {"GIT_LFS_SKIP_SMUDGE": "1"}


def is_given(node: Peer, data: bytes) -> bool:
    """Whether a client with the SHA-256 and no key gets a file from a node."""
    url = f"http://127.0.0.1:{node.node_running.ready['port']}/v1/file/{oid_of(data)}"
    try:
        with urllib.request.urlopen(url, timeout=60) as answer:
            return bool(answer.read() == data)
    except urllib.error.HTTPError as error:
        with error:
            return error.code != 404


def test_an_attackers_pointer_does_not_make_a_reader_expose_a_private_file(new: New) -> None:
    ann, bob, carol, eve = new("ann"), new("bob"), new("carol"), new("eve")
    secret = FILES["a.bin"]
    ann.share(ann.repository(FILES), "--reader", bob.key, "--reader", carol.key)
    ann.with_node()
    carol.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", "clone")  # Ann's node imports the objects
    # Eve's repository names the file; only its pointer is in the history.
    eve.share(eve.repository({"mine.bin": secret}, "bait"))
    eve.with_node()
    for stored in (eve.directory / "bait" / ".git" / "lfs").rglob(oid_of(secret)):
        stored.unlink()
    (eve.directory / "bait" / "mine.bin").unlink()
    bob.environ["MEGALFS_PEERS"] = f"127.0.0.1:{ann.node_running.ready['port']}"
    bob.with_node()
    bob.git("clone", "-q", f"{eve.url('bait')}?addr={eve.addr}", "clone", environ=NO_FILES)
    bob.try_git("lfs", "pull", cwd=bob.directory / "clone")
    bob.ok("pull", oid_of(secret), "--peer", bob.environ["MEGALFS_PEERS"], "-o", "got")
    assert not is_given(bob, secret)


def test_objects_pushed_while_the_owner_is_offline_stay_private(new: New) -> None:
    ann, bob = new("ann"), new("bob")
    ann.share(ann.repository({"first.bin": b"first"}), "--allow", bob.key, "--reader", bob.key)
    ann.with_node()
    url = f"{ann.url()}?addr={ann.addr}"
    bob.git("clone", "-q", url, "clone", environ=NO_FILES)  # no node runs, so no copy is kept
    ann.node_running.stop()
    bob.with_node()
    clone = bob.directory / "clone"
    bob.commit(clone, FILES)
    assert bob.try_git("lfs", "push", "origin", "HEAD", cwd=clone).code != 0
    assert set(map(oid_of, FILES.values())) <= {each["oid"] for each in bob.ok("ls", "--json").records}
    assert not any(is_given(bob, data) for data in FILES.values())
    bob.git("remote", "set-url", "origin", f"{ann.url()}?addr={ann.with_node().addr}", cwd=clone)
    bob.git("lfs", "push", "origin", "HEAD", cwd=clone)
    assert not any(is_given(node, data) for node in (ann, bob) for data in FILES.values())


def test_pulling_pruning_and_uploads_over_http_keep_objects_private(new: New) -> None:
    ann, bob = new("ann"), new("bob")
    work = ann.repository(FILES)
    ann.share(work, "--reader", bob.key)
    ann.with_node()
    bob.with_node()
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", "clone", environ=NO_FILES)
    clone = bob.directory / "clone"
    bob.ok("pull", ".", cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    assert not any(is_given(node, data) for node in (ann, bob) for data in FILES.values())

    # The reader's copy counts for the owner, who may then delete the local one.
    bob.commit(clone, {"a.bin": content(9, 5000)})
    assert "removed" in bob.ok("lfs", "prune", "--verify-swarm", "--min-copies", 1, cwd=clone).err

    data = content(7, 90_000)
    upload = batch(ann, "upload", data)["actions"]["upload"]
    put = urllib.request.Request(upload["href"], data, upload.get("header", {}), method="PUT")
    with urllib.request.urlopen(put, timeout=60) as answer:
        assert answer.status == 200
    assert not is_given(ann, data)
    assert oid_of(data) in {each.name for each in ann.root.rglob("*") if each.is_file()}


def batch(node: Peer, operation: str, data: bytes) -> dict[str, Any]:
    """What a node answers to git-lfs about one object of a shared repository."""
    asked = {"operation": operation, "objects": [{"oid": oid_of(data), "size": len(data)}]}
    request = urllib.request.Request(
        f"http://127.0.0.1:{node.node_running.ready['port']}/work.git/info/lfs/objects/batch",
        json.dumps(asked).encode(),
        {"Content-Type": "application/vnd.git-lfs+json", "Accept": "application/vnd.git-lfs+json"},
    )
    with urllib.request.urlopen(request, timeout=60) as answer:
        return dict(json.load(answer)["objects"][0])


def asks(node: Peer, data: bytes) -> bool:
    """Whether a stranger with the SHA-256 gets a file of a shared repository by asking as git-lfs does."""
    is_offered = "actions" in batch(node, "download", data)
    assert is_offered == is_given(node, data)
    return is_offered


def test_a_large_file_that_no_branch_references_is_not_served(new: New) -> None:
    """The file may belong to a stash, or be withdrawn before or after a client got it."""
    ann, eve = new("ann"), new("eve")
    old, stashed, hasty = (content(seed, 50_000) for seed in (1, 2, 3))
    work = ann.repository({"a.bin": old})
    ann.commit(work, {"a.bin": content(4, 50_000)})
    (work / "a.bin").write_bytes(stashed)
    ann.git("stash", cwd=work)
    ann.share(work)
    ann.with_node()
    url = f"{ann.url()}?addr={ann.addr}"
    eve.git("clone", "-q", url, "clone", environ=NO_FILES)
    clone = eve.directory / "clone"

    def pulls(data: bytes) -> bool:
        (clone / "x.bin").write_text(
            f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid_of(data)}\nsize {len(data)}\n"
        )
        eve.run("pull", "x.bin", cwd=clone)
        return (clone / "x.bin").read_bytes() == data

    assert [asks(ann, stashed), pulls(stashed), asks(ann, stashed)] == [False] * 3
    assert pulls(old)
    ann.commit(work, {"a.bin": hasty})
    ann.ok("repo", "sync")
    assert asks(ann, hasty)
    ann.git("reset", "-q", "--hard", "HEAD~1", cwd=work)
    ann.ok("repo", "sync")
    assert not asks(ann, hasty)
    ann.git("reset", "-q", "--hard", "ORIG_HEAD", cwd=work)
    assert asks(ann, hasty)


def test_a_missing_repository_does_not_keep_withdrawn_files_public(new: New) -> None:
    ann, hasty, common = new("ann"), content(3, 50_000), content(4, 50_000)
    work, other = ann.repository({"first.bin": b"first"}), ann.repository({"same.bin": common}, "other")
    ann.commit(work, {"a.bin": hasty, "b.bin": common})
    for each in (work, other):
        ann.share(each)
    ann.with_node()
    ann.ok("repo", "sync")
    assert [asks(ann, hasty), asks(ann, common)] == [True, True]
    moved = other.rename(other.with_name("moved"))
    ann.git("reset", "-q", "--hard", "HEAD~1", cwd=work)
    ann.ok("repo", "sync", "work")
    assert not asks(ann, hasty)
    moved.rename(other)
    (bob := new("bob")).git("clone", "-q", f"p2p://{ann.key}/other.git?addr={ann.addr}", "clone")
    assert (bob.directory / "clone/same.bin").read_bytes() == common


@pytest.mark.parametrize("how", ["pruned", "conflict markers", "pruned without bundles"])
def test_a_rewritten_history_withdraws_a_large_file(new: New, how: str) -> None:
    """git-filter-repo prunes the old commits before a node can read them."""
    ann, hasty = new("ann"), content(3, 50_000)
    ann.share(work := ann.repository({"first.bin": b"first"}))
    ann.with_node().ok("repo", "sync")
    if how == "conflict markers":
        (ann.directory / "hasty").write_bytes(hasty)
        ann.git("hash-object", "--path=a.bin", "../hasty", cwd=work)  # git-lfs stores it
        pointer = f"version https://git-lfs.github.com/spec/v1\n<<<<<<<\noid sha256:{oid_of(hasty)}\n"
        ann.commit(work, {"odd.txt": pointer.encode()})
    else:
        ann.commit(work, {"a.bin": hasty})
    ann.ok("repo", "sync")
    assert [asks(ann, b"first"), asks(ann, hasty)] == [True, True]
    ann.node_running.stop()
    ann.git("reset", "-q", "--hard", "HEAD~1", cwd=work)
    if "pruned" in how:
        ann.git("reflog", "expire", "--expire=now", "--all", cwd=work)
        ann.git("gc", "-q", "--prune=now", cwd=work)
    for bundle in list(ann.directory.rglob("*.bundle")) if "without" in how else ():
        bundle.unlink()
    ann.with_node().ok("repo", "sync")
    if "without" in how:
        assert "megalfs unpublish" in ann.node_running.err
        ann.ok("unpublish", oid_of(hasty))
    assert [asks(ann, b"first"), asks(ann, hasty)] == [True, False]


def test_non_canonical_pointers_count_as_references(new: New) -> None:
    pointer = f"version https://git-lfs.github.com/spec/v1\r\noid sha256:{oid_of(b'x')}\r\nsize 1\r\n"
    work = new("ann").repository({"odd.txt": pointer.encode()})
    assert is_shown(work / ".git", Oid.parse(oid_of(b"x")))


def test_a_force_push_withdraws_a_large_file(new: New) -> None:
    """The file stays available if another repository references it, and returns when it is pushed again."""
    ann, bob = new("ann"), new("bob")
    work = ann.directory / "work.git"
    hasty, common = content(3, 50_000), content(4, 50_000)
    ann.git("clone", "-q", "--bare", ann.repository({"first.bin": b"first"}), work)
    ann.share(work, "--name", "work", "--allow", bob.key)
    ann.with_node()
    clone = bob.directory / "clone"
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone, environ=NO_FILES)
    bob.commit(clone, {"a.bin": common})
    bob.git("push", "-q", "origin", "main", cwd=clone)
    ann.share(ann.repository({"same.bin": common}, "other"))
    bob.commit(clone, {"b.bin": hasty})
    bob.git("push", "-q", "origin", "main", cwd=clone)
    assert [asks(ann, hasty), asks(ann, common)] == [True, True]
    bob.git("push", "-q", "--force", "origin", "main~2:main", cwd=clone)
    wait_until(lambda: not is_given(ann, hasty), "the owner's node has noticed")
    assert [asks(ann, hasty), asks(ann, common)] == [False, True]
    bob.git("push", "-q", "origin", "main", cwd=clone)
    assert [asks(ann, hasty), asks(ann, common)] == [True, True]


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_large_file_that_came_and_went_between_two_checks_is_withdrawn(new, has_restarted):
    ann, old, hasty = new("ann", MEGALFS_SYNC_INTERVAL_S="3600"), content(2, 50_000), content(3, 50_000)
    work = ann.repository({"a.bin": old})
    ann.commit(work, {"a.bin": b"second"})
    ann.share(work)
    ann.with_node().ok("repo", "sync")
    ann.commit(work, {"b.bin": hasty})
    assert [asks(ann, old), asks(ann, hasty)] == [True, True]
    assert ann.ok("repo", "list", "--json").records[0]["large_files"] == 0
    ann.git("reset", "-q", "--hard", "HEAD~1", cwd=work)
    if has_restarted:
        ann.node_running.stop()
        ann.with_node()
    ann.ok("repo", "sync")
    assert [is_given(ann, old), asks(ann, hasty)] == [True, False]


def test_a_pushed_large_file_is_withdrawn_if_its_branch_was_never_signed(new):
    """The owner's git deletes the branch at the end of the push, so no state has it."""
    ann, bob, hasty, shown = new("ann"), new("bob"), content(3, 50_000), content(4, 50_000)
    work = ann.repository({"first.bin": b"first"})
    (wrapper := ann.directory / "bin" / "git").parent.mkdir()
    git = shutil.which("git")
    wrapper.write_text(
        f'#!/bin/sh\n{git} "$@" || exit\n'
        f'case "$*" in *receive-pack*) {git} -C {work} update-ref -d refs/heads/hasty; esac\n'
    )
    wrapper.chmod(0o755)
    ann.environ |= {"PATH": f"{wrapper.parent}:{ann.environ['PATH']}", "MEGALFS_SYNC_INTERVAL_S": "3600"}
    ann.share(work, "--allow", bob.key)
    ann.with_node().ok("repo", "sync")
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    bob.commit(clone, {"a.bin": shown})
    bob.commit(clone, {"b.bin": hasty})
    bob.git("push", "origin", "HEAD~1:refs/heads/shown", "HEAD:hasty", cwd=clone)
    wait_until(lambda: not ann.git("branch", "--list", "hasty", cwd=work), "the branch is deleted")
    ann.ok("repo", "sync")
    assert [is_given(ann, shown), is_given(ann, hasty)] == [True, False]


def test_large_files_follow_the_readers_before_a_copy_has_the_private_state(new):
    """Bob hears no gossip, so only `repo sync` brings him a state."""
    ann, bob = new("ann").with_node(), new("bob", MEGALFS_SYNC_INTERVAL_S="3600").with_node()
    ann.share(work := ann.repository({"first.bin": b"first"}), "--allow", bob.key)
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    wait_until(lambda: "work: state" in bob.run("repo", "sync").out, "Bob has a copy")
    for turn in (1, 2):
        pushed, pulled = content(turn, 50_000), content(10 + turn, 1_500_000)
        ann.share(work, "--reader", bob.key)
        ann.commit(work, {"pulled.bin": pulled})
        bob.git("pull", "-q", "--rebase", cwd=clone)
        bob.commit(clone, {"pushed.bin": pushed})
        bob.git("push", "origin", f"HEAD:topic{turn}", cwd=clone)
        assert [is_given(bob, pushed), is_given(bob, pulled)] == [False, False]
        ann.share(work, "--reader", "all")
        for each in (ann, bob):
            each.ok("repo", "sync")
        assert [is_given(bob, pushed), is_given(bob, pulled)] == [True, True]


def test_a_copy_takes_the_private_state_with_its_first_private_file(new):
    """Otherwise gossip could still bring Bob the public state that he missed, which would open the file."""
    ann, bob = new("ann").with_node(), new("bob", MEGALFS_SYNC_INTERVAL_S="3600").with_node()
    ann.share(work := ann.repository({"first.bin": b"first"}))
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    wait_until(lambda: "work: state" in bob.run("repo", "sync").out, "Bob has a copy")
    for reader in ("all", bob.key):
        ann.share(work, "--reader", reader)
        ann.commit(work, {"pulled.bin": reader.encode()})
        ann.ok("repo", "sync")
    bob.git("pull", "-q", cwd=clone)
    with closing(Repos(Root.open(bob.root, create=False))) as repos:
        wait_until(lambda: bool(repos.states.newest(repos.all()[0].id)[0].state.readers), "the private state")


def test_a_pushed_file_is_private_before_the_owner_signs_that(new):
    """Bob has also missed a public state, which must not undo the owner's answer."""
    ann, bob = (new(name, MEGALFS_SYNC_INTERVAL_S="3600").with_node() for name in ("ann", "bob"))
    ann.share(work := ann.repository({"first.bin": b"first"}), "--allow", bob.key)
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    wait_until(lambda: "work: state" in bob.run("repo", "sync", "--lfs").out, "Bob has a copy")
    ann.git("tag", "missed", cwd=work)
    ann.ok("repo", "sync")
    with closing(Repos(Root.open(ann.root, create=False))) as repos:  # `repo add` would wake the node
        repos.access.set_readers(repos.all()[0].id, [NodeKey.parse(ann.key)])
    bob.commit(clone, {"pushed.bin": (pushed := content(1, 1_500_000))})
    bob.git("lfs", "push", "origin", "main", cwd=clone)
    assert not is_given(bob, pushed)


@pytest.mark.parametrize("how", ["no node", "node", "megalfs pull"])
def test_private_large_files_need_no_signed_state(new, how):
    """A state waits for its bundle. Here Ann's node cannot write one."""
    ann, bob = new("ann"), new("bob")
    (ann.root / "repos").mkdir(exist_ok=True)
    (obstacle := ann.root / "repos" / "bundles").touch()
    ann.share(work := ann.repository(FILES), "--reader", bob.key, "--allow", bob.key)
    ann.with_node()
    if how == "node":
        bob.with_node()
    skip = ["-c", "lfs.fetchexclude=*"] * (how == "megalfs pull")
    bob.git(*skip, "clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    if skip:
        bob.ok("pull", ".", cwd=clone)
    assert {name: (clone / name).read_bytes() for name in FILES} == FILES
    if how != "node":
        bob.run("node", "stop")  # the one that git has started
        bob.with_node()
    bob.commit(clone, {"pushed.bin": (pushed := content(3, 50_000))})
    bob.git("push", "origin", "HEAD:topic", cwd=clone)
    files = [*FILES.values(), pushed]
    assert [is_given(bob, data) for data in files] == [False] * 3
    assert ann.ok("repo", "list", "--json").records[0]["seq"] == 0
    if how == "node":
        obstacle.unlink()
        ann.share(work, "--reader", "all")
        wait_until(lambda: all(is_given(bob, data) for data in files), "the first state sets the readers")


def test_files_outside_the_history_stay_private_when_a_repository_opens(new):
    ann, bob = new("ann").with_node(), new("bob").with_node()
    files = old, removed, refused = [content(seed, 50_000) for seed in range(3)]
    work = ann.repository({"a.bin": old})
    ann.share(work, "--reader", bob.key, "--allow", bob.key)
    bob.git("clone", "-q", f"{ann.url()}?addr={ann.addr}", clone := bob.directory / "clone")
    bob.commit(clone, {"removed.bin": removed})
    bob.git("push", "origin", "HEAD:topic", cwd=clone)
    bob.commit(clone, {"refused.bin": refused})
    bob.git("lfs", "push", "origin", "main", cwd=clone)  # the upload of a push whose ref is refused
    tip = ann.git("rev-parse", "topic", cwd=work).strip()
    ann.git("branch", "-D", "topic", cwd=work)
    ann.share(work, "--reader", "all")
    ann.ok("repo", "sync")
    wait_until(lambda: "work: state" in bob.run("repo", "sync", "--lfs").out, "Bob has a copy")
    assert [[is_given(node, data) for data in files] for node in (ann, bob)] == [[True, False, False]] * 2
    ann.git("tag", "returned", tip, cwd=work)
    ann.ok("repo", "sync")
    bob.ok("repo", "sync", "--lfs")
    assert [asks(ann, removed), is_given(bob, removed), is_given(bob, refused)] == [True, True, False]


def test_a_large_file_that_moves_to_a_private_repository_becomes_private(new):
    ann, bob, weights = new("ann"), new("bob"), content(3, 50_000)
    work = ann.repository({"first.bin": b"first"})
    ann.commit(work, {"a.bin": weights})
    ann.share(work)
    ann.share(closed := ann.repository({"other.bin": b"other"}, "closed"), "--reader", bob.key)
    ann.with_node().ok("repo", "sync")
    assert asks(ann, weights)
    ann.commit(closed, {"a.bin": weights})
    ann.git("reset", "-q", "--hard", "HEAD~1", cwd=work)
    ann.ok("repo", "sync")
    assert not asks(ann, weights)
    bob.git("clone", "-q", f"{ann.url('closed')}?addr={ann.addr}", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == weights


@pytest.fixture
def trio(new):
    """Ann has published a file for Bob alone. Eve knows its SHA-256."""
    ann, bob, eve = new("ann"), new("bob"), new("eve")
    (ann.directory / "secret").write_bytes(FILES["a.bin"])
    ann.ok("publish", "secret", "--reader", bob.key)
    return ann.with_node(), bob, eve


def may_read(node, reader, data):
    return root_admits(node.root, reader.key, oid_of(data))


def test_a_pointer_in_a_private_repository_adds_no_readers_to_a_file(trio):
    (ann, bob, eve), secret = trio, FILES["a.bin"]
    eve.share(bait := eve.repository({"mine.bin": secret}), "--reader", bob.key)
    next(bait.rglob(oid_of(secret))).unlink()
    bob.environ["MEGALFS_PEERS"] = f"127.0.0.1:{ann.node_running.ready['port']}"
    bob.with_node().git("clone", "-q", f"{eve.url()}?addr={eve.with_node().addr}", "clone")
    assert (bob.directory / "clone/mine.bin").read_bytes() == secret
    assert not may_read(bob, eve, secret)


@pytest.mark.parametrize("is_private", [False, True])
def test_a_writer_cannot_push_a_file_that_only_the_owner_may_pull(trio, is_private):
    (ann, bob, eve), secret = trio, FILES["a.bin"]
    readers = ["--reader", eve.key] if is_private else []
    bob.share(bob.repository({"first.bin": b"first"}), "--allow", eve.key, *readers)
    place, source = HostPort.parse(bob.with_node().addr), f"127.0.0.1:{ann.node_running.ready['port']}"

    async def offer():
        key = Root.open(eve.root, create=False).identity.load_or_create_key()
        remote = await open_stream(key, NodeKey.parse(bob.key), PUT.name, "work", addresses=[place])
        try:
            await remote.stream.send(encode({"oid": oid_of(secret), "size": len(secret), "http": [source]}))
            while "busy" in (answer := decode(await remote.stream.receive())):
                pass
            return answer
        finally:
            await remote.close()

    assert asyncio.run(offer()) == {"send": True}
    assert not may_read(bob, eve, secret)


def test_a_pushed_file_gets_the_readers_of_its_repository_alone(new):
    """Bob's node has an outdated access list, and a list of Eve from a failed pull of the file."""
    ann, carol, dave, eve = map(new, ("ann", "carol", "dave", "eve"))
    bob, data = new("bob", MEGALFS_SYNC_INTERVAL_S="3600"), FILES["a.bin"]
    ann.share(work := ann.repository({"first.bin": b"first"}), "--allow", bob.key, "--reader", carol.key)
    bob.with_node().git("clone", "-q", f"{ann.url()}?addr={ann.with_node().addr}", "clone")
    wait_until(
        lambda: any(each["here"] for each in bob.ok("repo", "list", "--json").records), "Bob has a copy"
    )
    with Store(Root.open(bob.root, create=False)) as store:
        store.access.notes.put(frozenset([eve.key]), [(Oid.parse(oid_of(data)), bob.directory / "bait")])
    ann.share(work, "--reader", dave.key)
    bob.commit(clone := bob.directory / "clone", {"a.bin": data})
    bob.git("lfs", "push", "origin", "HEAD", cwd=clone)
    assert [may_read(bob, each, data) for each in (ann, eve)] == [True, False]
    ann.ok("repo", "forbid", "work", carol.key)
    assert [may_read(ann, each, data) for each in (dave, carol)] == [True, False]
