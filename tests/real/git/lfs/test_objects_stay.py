"""Prunes, copies and `init-repo` lose no object, and a user's hook keeps working."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import helpers_lfs
import pytest
import s3_server
from helpers_lfs import content, oid_of, until_served
from processes import ask, wait_until
from real.git.lfs import test_lfs_p2p
from s3_server import KEYS

new, new_person, s3 = test_lfs_p2p.new, helpers_lfs.new_person, s3_server.s3

DATA, NEWER = content(1, 300_000), content(2, 300_000)
URL = "s3://models/team"


def aws(s3):
    return dict(AWS_ENDPOINT_URL=s3, AWS_EC2_METADATA_DISABLED="true", **KEYS)


def has(address, data=DATA):
    return ask(address, f"/v1/file/{oid_of(data)}").body == data


def url_of(server):
    return f"http://{server.address}/team/model.git/info/lfs"


def push(who, work, files):
    who.commit(work, files)
    return who.git("push", "origin", "main", cwd=work)


@pytest.mark.parametrize("is_forced", [False, True])
def test_moving_the_tracker_keeps_the_bucket(new_person, s3, is_forced):
    old, fresh = (new_person(n).serve("tracker") for n in ("old", "new"))
    ann, bob = (new_person(n, **aws(s3)).install() for n in ("ann", "bob"))
    work = ann.new_repository(tracker=f"http://{old.address}", home=URL)
    push(ann, work, {"a.bin": DATA})
    assert URL in (work / ".megalfs.toml").read_text()
    ann.ok(
        "lfs",
        "init-repo",
        "--tracker",
        f"http://{fresh.address}",
        *["--force", "--server", url_of(fresh)] * is_forced,
        cwd=work,
    )
    ann.git("push", "origin", "main", cwd=work)
    ann.kill_node()
    done = bob.try_git("clone", ann.directory / "work.git", "clone")
    assert done.code == 0, (work / ".megalfs.toml").read_text() + done.err


def copy_of(new):
    ann = new("ann").with_node()
    work = ann.repository({"a.bin": DATA})
    ann.share(work)
    store = new("store").with_node("--bootstrap-node", f"{ann.key}@{ann.addr}")
    wait_until(lambda: has(store.address), "copy")
    return ann, work, store


def move_on(ann, work, store, data=NEWER, name="work"):
    ann.commit(work, {"a.bin": data})
    wait_until(lambda: has(store.address, data), "newer")
    store.ok("repo", "sync", name, "--lfs")


@pytest.mark.parametrize("way", ["http", "p2p", "own"])
def test_a_copy_does_not_release_a_pushed_object(new, way):
    (ann, work, store), bob = copy_of(new), new("bob")
    if way == "http":
        clone = bob.new_repository(home=url_of(store.node_running))
    elif way == "own":
        bob, clone = store, store.new_repository("mine", peer=store.address)
    else:
        bare, clone = store.directory / "team.git", bob.directory / "clone"
        store.git("clone", "-q", "--bare", store.repository({"x.txt": b"x"}, name="seed"), bare)
        store.share(bare, "--name", "team", "--allow", bob.key)
        bob.git("clone", "-q", f"{store.url('team')}?addr={store.addr}", clone)
    push(bob, clone, {"base.bin": DATA})
    move_on(ann, work, store)
    assert has(store.address)


def test_object_goes_when_both_copies_drop_it(new):
    ann, work, store = copy_of(new)
    extra = content(3, 100_000)
    ann.share(second := ann.repository({"a.bin": DATA, "b.bin": extra}, name="second"))
    wait_until(lambda: has(store.address, extra), "second")
    move_on(ann, work, store)
    assert has(store.address)
    move_on(ann, second, store, content(4, 100_000), "second")
    assert not has(store.address)


def test_a_prune_leaves_the_current_object_of_a_copy(new):
    ann, work, store = copy_of(new)
    mine = store.new_repository("mine", peer=ann.address)
    for data in (DATA, content(3, 100_000)):
        push(store, mine, {"b.bin": data})
    said = store.ok("lfs", "prune", "--verify-swarm", "--min-copies", "1", cwd=mine).err
    assert "keeps 1 of them for the copies" in said
    assert has(store.address)
    move_on(ann, work, store)
    assert not has(store.address)


def team(people, work, ann):
    """Each has both versions of a.bin."""
    push(ann, work, {"a.bin": DATA})
    for each in people:
        each.git("clone", "-q", ann.directory / "work.git", "work")
        until_served(each, DATA)
    push(ann, work, {"a.bin": NEWER})
    for each in people:
        each.git("pull", "-q", cwd=each.directory / "work")
    for each in (ann, *people):
        for other in (ann, *people):
            each.git("config", "--add", "megalfs.peer", other.address, cwd=each.directory / "work")


def test_prune_in_a_clone_on_the_home_keeps_what_was_pushed_there(new_person):
    store, ann, bob = (new_person(n).install() for n in ("store", "ann", "bob"))
    server = store.serve("node", "start")
    team([store, bob], ann.new_repository(home=url_of(server)), ann)
    said = store.ok("lfs", "prune", "--verify-swarm", cwd=store.directory / "work").err
    assert has(server.address), said
    assert "the node keeps 1 of them" in said
    store.ok("rm", oid_of(DATA))
    assert not has(server.address)


def test_a_prune_frees_the_space_of_a_clone_on_another_disk(new_person):
    ann, bob = (new_person(n).install() for n in ("ann", "bob"))
    work = ann.new_repository(peer=ann.serve("node", "start").address)
    push(ann, work, {"a.bin": DATA})
    disk = "/var/tmp" if work.stat().st_dev == Path("/dev/shm").stat().st_dev else "/dev/shm"
    with TemporaryDirectory(dir=disk) as clone:
        bob.git("clone", ann.directory / "work.git", clone)
        push(ann, work, {"a.bin": NEWER})
        bob.git("pull", cwd=clone)
        (inside := Path(clone, "sub")).mkdir()
        bob.ok("lfs", "prune", "--verify-swarm", "--min-copies", "1", cwd=inside)
        assert not list(Path(clone).rglob(oid_of(DATA)))
        assert f"/{oid_of(DATA)}" not in bob.ok("ls", "--json").out


def test_a_tiny_object_of_megalfs_pull_can_be_pruned(new_person):
    ann, bob = (new_person(n).install() for n in ("ann", "bob"))
    work, clone = ann.new_repository(peer=ann.serve("node", "start").address), bob.directory / "work"
    push(ann, work, {"a.bin": b"tiny"})
    bob.git("clone", ann.directory / "work.git", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    bob.ok("pull", ".", cwd=clone)
    push(bob, clone, {"a.bin": NEWER})
    bob.git("lfs", "prune", "--verify-remote", cwd=clone)
    assert helpers_lfs.objects_in(clone / ".git") == {oid_of(NEWER)}


def test_simultaneous_prunes_leave_two_copies(new_person):
    people = ann, bob, cy = [new_person(n).install() for n in ("ann", "bob", "cy")]
    server = ann.serve("node", "start")
    work = ann.new_repository(peer=server.address)
    files = {f"f{i}.bin": content(10 + i, 4_000_000) for i in range(8)}
    push(ann, work, files)
    team([bob, cy], work, ann)
    ann.git("rm", "-q", *files, cwd=work)
    push(ann, work, {})
    for each in (bob, cy):
        each.git("pull", "-q", cwd=each.directory / "work")
    with ThreadPoolExecutor(3) as pool:
        said = list(
            pool.map(lambda p: p.ok("lfs", "prune", "--verify-swarm", cwd=p.directory / "work").err, people)
        )
    copies = {
        n: sum(any(f.is_file() for f in p.directory.rglob(oid_of(d))) for p in people)
        for n, d in {**files, "a.bin": DATA}.items()
    }
    lost = {n: c for n, c in copies.items() if c < 2}
    assert not lost, said


@pytest.mark.parametrize("is_old", [False, True])
def test_a_check_appended_to_the_hook_runs(new_person, is_old):
    server, ann = new_person("s").serve("node", "start"), new_person("ann").install()
    work = ann.new_repository(home=url_of(server))
    push(ann, work, {"a.bin": DATA})
    with (work / ".git/hooks/pre-push").open("a") as hook:
        hook.write("echo secret found >&2; exit 1\n")
    if is_old:
        old = 'command=$(git config lfs.customtransfer.megalfs.prepush) || exit 0\nexec sh -c "$command" pre-push "$@"'
        path = Path(hook.name)
        text, count = re.subn("if command=.*", old, path.read_text())
        assert count == 1
        path.write_text(text)
        ann.git("lfs", "push", "--all", "origin", cwd=work)
    ann.commit(work, {"x.txt": b"x"})
    assert "secret found" in ann.try_git("push", "origin", "main", cwd=work).err


def test_a_symlinked_hook_stays_linked(new_person):
    server, ann = new_person("s").serve("node", "start"), new_person("ann").install()
    work = ann.new_repository(home=url_of(server))
    shared, hook = work / "pre-push.sh", work / ".git/hooks/pre-push"
    shared.write_text('#!/bin/sh\necho team checks\ngit lfs pre-push "$@"\n')
    shared.chmod(0o755)
    hook.unlink(missing_ok=True)
    hook.symlink_to(shared)
    push(ann, work, {"a.bin": DATA})
    ann.commit(work, {"pre-push.sh": b"#!/bin/sh\nexit 1\n"})
    assert (ann.try_git("push", "origin", "main", cwd=work).code, hook.is_symlink()) == (1, True)


def test_a_push_does_not_claim_objects_that_it_does_not_send(new):
    ann, work, store = copy_of(new)
    mine = store.new_repository("mine", peer=store.address)
    store.commit(mine, {"a.bin": DATA})
    store.git("push", "--no-verify", "origin", "main", cwd=mine)  # as if a colleague had pushed it
    push(store, mine, {f"{n}.bin": content(10 + n, 2000) for n in range(40)})
    move_on(ann, work, store)
    assert not has(store.address)
