"""A repository's tracker keeps hearing of its objects, and of no others."""

import helpers_lfs
import pytest
from helpers_lfs import content, oid_of, until_served
from processes import ask, wait_until

new_person = helpers_lfs.new_person
pytestmark = helpers_lfs.requires_git_lfs

DATA, NEWER = content(1, 20_000), content(2, 20_000)


def push(who, work, data):
    who.commit(work, {"a.bin": data})
    who.git("push", "origin", "main", cwd=work)


def holders(tracker, data):
    peers = ask(tracker.address, f"/v1/peers/{oid_of(data)}").json()["peers"]
    return {f"{each['host']}:{each['port']}" for each in peers}


def until_listed(tracker, who, data):
    wait_until(lambda: who.address in holders(tracker, data), "an announcement", timeout_s=20)


def start(new_person, who):
    """A tracker, and a repository with it."""
    tracker = new_person(f"tracker-of-{who.directory.name}").serve("tracker")
    return tracker, who.new_repository(tracker=f"http://{tracker.address}")


def test_a_killed_node_announces_its_objects_again(new_person):
    ann, bob = (new_person(name).install() for name in ("ann", "bob"))
    tracker, work = start(new_person, ann)
    push(ann, work, DATA)
    bob.git("clone", ann.directory / "work.git")
    until_served(bob, DATA)
    bob.kill_node()
    bob.serve("node", "start")
    until_listed(tracker, bob, DATA)


def test_repositories_with_the_same_name_keep_their_trackers(new_person):
    ann, bob = (new_person(name).install() for name in ("ann", "bob"))
    (hers, work), (his, other) = start(new_person, ann), start(new_person, bob)
    push(ann, work, DATA)
    push(bob, other, NEWER)
    ann.git("clone", bob.directory / "work.git", "other")
    until_listed(his, ann, NEWER)
    assert not holders(his, DATA)
    ann.ok("node", "stop")
    ann.serve("node", "start")
    until_listed(hers, ann, DATA)


@pytest.mark.parametrize("skips_smudge", [0, 1])
def test_an_old_commit_uses_the_tracker_that_has_replaced_its_own(new_person, skips_smudge):
    ann, bob = (new_person(name).install() for name in ("ann", "bob"))
    (old, work), new = start(new_person, ann), new_person("new").serve("tracker")
    push(ann, work, DATA)
    old.kill()
    ann.ok("lfs", "init-repo", "--tracker", f"http://{new.address}", cwd=work)
    push(ann, work, NEWER)
    until_listed(new, ann, DATA)
    bob.git("clone", ann.directory / "work.git", clone := bob.directory / "clone")
    bob.git("checkout", "HEAD~2", cwd=clone, environ={"GIT_LFS_SKIP_SMUDGE": str(skips_smudge)})
    if skips_smudge:
        bob.ok("pull", ".", cwd=clone)
    else:
        until_listed(new, bob, DATA)
    assert (clone / "a.bin").read_bytes() == DATA


def test_a_replaced_tracker_does_not_hear_of_the_next_push(new_person):
    ann = new_person("ann").install()
    (old, work), new = start(new_person, ann), new_person("new").serve("tracker")
    push(ann, work, DATA)
    ann.ok("lfs", "init-repo", "--tracker", f"http://{new.address}", cwd=work)
    push(ann, work, NEWER)
    until_listed(new, ann, NEWER)
    assert not holders(old, NEWER)
