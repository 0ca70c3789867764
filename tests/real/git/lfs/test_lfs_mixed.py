"""Real git and git-lfs in a team where only some have megalfs, and with a history that began without it."""

import json
import shutil
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, oid_of, requires_git_lfs, until_announced
from processes import wait_until

from megalfs.git.lfs.transfer import Transfer

__all__ = ["new_person"]

pytestmark = requires_git_lfs
NewPerson = Callable[..., Person]


def plain_repository(person: Person) -> Path:
    """An ordinary work tree that tracks `*.bin`, with a bare remote."""
    person.git("init", "-q", "--bare", person.directory / "work.git")
    person.git("init", "-q", "work")
    work = person.directory / "work"
    person.git("remote", "add", "origin", person.directory / "work.git", cwd=work)
    (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
    return work


def test_users_with_and_without_megalfs_share_the_existing_server(
    new_person: NewPerson, tmp_path: Path
) -> None:
    """Users without megalfs notice nothing. Locks stay in place, and every user gets all pushed objects."""
    server, tracker = new_person("server").serve("node", "start"), new_person("tracker").serve("tracker")
    ann, bob, eve = new_person("ann").install(), new_person("bob").install(), new_person("eve")
    work, old, new = plain_repository(ann), content(1, 300_000), content(2, 200_000)
    ann.git("config", "remote.origin.lfsurl", f"http://{server.address}/t/work.git/info/lfs", cwd=work)
    ann.commit(work, {"a.bin": old})
    ann.git("push", "-q", "origin", "main", cwd=work)

    ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", cwd=work)
    assert f"http://{server.address}/t/work.git/info/lfs" in (work / ".megalfs.toml").read_text()
    ann.git("config", "--unset", "remote.origin.lfsurl", cwd=work)
    ann.commit(work, {"b.bin": new})
    ann.git("push", "-q", "origin", "main", cwd=work)
    clones = []
    for person in (bob, eve):
        person.git("clone", "-q", ann.directory / "work.git", "clone")
        clones.append(person.directory / "clone")
        assert {(clones[-1] / name).read_bytes() for name in ("a.bin", "b.bin")} == {old, new}
    assert bob.node is not None
    assert eve.node is None
    assert "Locked a.bin" in bob.git("lfs", "lock", "a.bin", cwd=clones[0])
    assert "a.bin" in eve.git("lfs", "locks", cwd=clones[1])
    assert "a.bin" in ann.git("lfs", "locks", cwd=work)
    assert "Unlocked a.bin" in bob.git("lfs", "unlock", "a.bin", cwd=clones[0])
    # A user who starts with megalfs elsewhere, and has a complete clone, keeps the locks.
    eve.install()
    assert "type that again" in eve.try_git("lfs", "lock", "a.bin", cwd=clones[1]).err
    assert "Locked a.bin" in eve.git("lfs", "lock", "a.bin", cwd=clones[1])
    assert "Unlocked a.bin" in eve.git("lfs", "unlock", "a.bin", cwd=clones[1])
    eve.ok("lfs", "uninstall")
    # A new clone at the path of a removed one works too.
    shutil.rmtree(clones[0])
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert "Locked a.bin" in bob.git("lfs", "lock", "a.bin", cwd=clones[0])
    assert "Unlocked a.bin" in bob.git("lfs", "unlock", "a.bin", cwd=clones[0])
    # A fork has a server of its own, which must get the objects of a push to the fork.
    fork, data = new_person("fork").serve("node", "start"), content(3, 100_000)
    ann.git("init", "-q", "--bare", ann.directory / "fork.git")
    ann.git("remote", "add", "fork", ann.directory / "fork.git", cwd=work)
    ann.git("config", "remote.fork.lfsurl", f"http://{fork.address}/eve/work.git/info/lfs", cwd=work)
    ann.commit(work, {"c.bin": data})
    ann.git("push", "-q", "fork", "main", cwd=work)
    assert (tmp_path / "fork" / "root" / "lfs" / oid_of(data)).read_bytes() == data


@pytest.mark.parametrize(
    ("named", "remote", "expected"),
    [
        (
            "httpS://hub.example/up/r.git/info/lfs",
            "git@hub.example:me/r.git",
            "ssh://git@hub.example/me/r.git",
        ),
        (
            "httpS://hub.example/up/r.git/info/lfs",
            "https://hub.example/me/r",
            "https://hub.example/me/r.git/info/lfs",
        ),
        ("ssH://git@hub.example/up/r.git", "git@hub.example:me/r.git", "ssh://git@hub.example/me/r.git"),
        ("httpS://hub.example/up/r.git/info/lfs", "git@hub.example:up/r.git", None),
        (
            "httpS://hub.example:8080/up/r.git/info/lfs",
            "git@hub.example:me/r.git",
            "ssh://git@hub.example/me/r.git",
        ),
        ("httP://hub.example:7427/up/r.git/info/lfs", "git@hub.example:me/r.git", None),
        (
            "httpS://hub.example/up/r.git/info/lfs",
            "git@bare.example:me/r.git",
            "ssh://git@bare.example/me/r.git",
        ),
        ("httpS://hub.example/up/r.git/info/lfs", "p2p://KEY/r.git", None),
    ],
)
def test_a_push_reaches_the_server_of_its_remote(named: str, remote: str, expected: str | None) -> None:
    """`None` means that the remote has no server besides the one that the repository names."""
    transfer = Transfer.parse(
        {
            "oid": "0" * 64, "size": 1, "storage": "/", "session": "1", "text": "", "where": "",
            "git": {"remote.fork.url": [remote], "remote.origin.url": ["git@hub.example:up/r.git"]},
            "remote": "fork", "lfsconfig": f"[lfs]\n\turl = {named}\n",
        }
    )  # fmt: skip
    assert [each for each in transfer.push_servers() if each] == [
        *([expected] if expected else []),
        transfer.server,
    ]


def test_commits_from_before_the_repository_used_megalfs(new_person: NewPerson, tmp_path: Path) -> None:
    """The remote is not an LFS server, and no old commit says where its files are."""
    tracker = new_person("tracker").serve("tracker")
    ann, bob, eve = new_person("ann").install(), new_person("bob").install(), new_person("eve")
    work, versions = plain_repository(ann), [content(seed, 150_000) for seed in range(3)]
    for number, data in enumerate(versions[:2]):
        ann.commit(work, {"a.bin": data})
        ann.git("tag", f"v{number}", cwd=work)
    ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", cwd=work)
    ann.git("push", "-q", "--tags", "origin", "main", cwd=work)
    for person in (bob, eve):
        person.git("clone", "-q", "-b", "v0", ann.directory / "work.git", "old")
        assert (person.directory / "old/a.bin").read_bytes() == versions[0]
        person.git("clone", "-q", ann.directory / "work.git", "clone")
        clone = person.directory / "clone"
        for number in (0, 1, 0):
            person.git("checkout", "-q", f"v{number}", cwd=clone)
            assert (clone / "a.bin").read_bytes() == versions[number]
    # A push based on an old commit reaches every user, with or without megalfs.
    for person, other, name in ((bob, eve, "from-bob"), (eve, bob, "from-eve")):
        clone, data = person.directory / "clone", versions[2] + name.encode()
        person.git("checkout", "-q", "-b", name, "v0", cwd=clone)
        person.commit(clone, {"a.bin": data})
        person.git("push", "-q", "origin", name, cwd=clone)
        other.git("fetch", "-q", cwd=other.directory / "clone")
        other.git("checkout", "-q", f"origin/{name}", cwd=other.directory / "clone")
        assert (other.directory / "clone/a.bin").read_bytes() == data
    # Locks need a server: here the tracker keeps them.
    assert "Locked a.bin" in bob.git("lfs", "lock", "a.bin", cwd=bob.directory / "clone")
    assert "a.bin" in ann.git("lfs", "locks", cwd=work)
    # For an old commit git-lfs asks only the remote, which may lack the object. `megalfs pull` gives it a source.
    (ann.directory / "work.git/lfs").rename(tmp_path / "lfs")
    late = new_person("late").install()
    old = late.directory / "old"
    assert late.try_git("clone", "-b", "v0", ann.directory / "work.git", old).code != 0
    late.ok("pull", ".", cwd=old)
    late.git("restore", "--source=HEAD", ":/", cwd=old)
    assert (old / "a.bin").read_bytes() == versions[0]
    ann.ok("lfs", "uninstall")
    ann.git("checkout", "-q", "v0", cwd=work)
    assert ann.try_git("config", "lfs.standalonetransferagent", cwd=work).code == 1


def test_a_tracker_serves_plain_git_lfs_if_the_repository_has_no_server(new_person: NewPerson) -> None:
    """The tracker has no objects itself. It points to a peer that has the object now."""
    tracker = new_person("tracker").serve("tracker")
    ann, eve = new_person("ann").install(), new_person("eve")
    work, data = plain_repository(ann), content(4, 100_000)
    remote = ann.git("remote", "get-url", "origin", cwd=work).strip()
    ann.git("remote", "remove", "origin", cwd=work)
    ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker.address}", cwd=work)
    ann.git("remote", "add", "origin", remote, cwd=work)
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    until_announced(tracker, data)
    eve.git("clone", "-q", remote, "clone")
    assert (eve.directory / "clone/a.bin").read_bytes() == data
    ann.kill_node()
    lost = eve.try_git("clone", "-q", remote, "again")
    assert "not at this node" in lost.err


def test_plain_git_lfs_fails_at_once_without_any_server(new_person: NewPerson) -> None:
    """git-lfs asks once, for one file, and the repository says what to install."""
    ann, eve = new_person("ann").install(), new_person("eve")
    work = ann.new_repository()
    ann.commit(work, {f"{number}.bin": content(number, 10_000) for number in range(3)})
    ann.git("push", "-q", "origin", "main", cwd=work)
    failed = eve.try_git("clone", "-q", ann.directory / "work.git", "clone")
    assert failed.code == 128
    assert failed.err.count("Error downloading object") == 1, failed.err
    assert "pipx install git+URL" in eve.git("show", "HEAD:.lfsconfig", cwd=eve.directory / "clone")


def test_holders_announce_an_object_to_the_tracker_of_each_repository_with_it(new_person: NewPerson) -> None:
    """One file is in two repositories with a tracker each. A colleague without megalfs pushes a second to a node."""
    trackers = [new_person(f"tracker{number}").serve("tracker") for number in range(2)]
    ann, bob, eve = new_person("ann").install(), new_person("bob").install(), new_person("eve")
    data, others = content(5, 90_000), content(6, 80_000)
    for number, tracker in enumerate(trackers):
        work = ann.new_repository(f"r{number}", tracker=f"http://{tracker.address}")
        ann.commit(work, {"a.bin": data})
        ann.git("push", "-q", "origin", "main", cwd=work)
        bob.git("clone", "-q", ann.directory / f"r{number}.git", f"r{number}")

    def peers_of(tracker: int, oid: str) -> set[str]:
        with urllib.request.urlopen(
            f"http://{trackers[tracker].address}/v1/peers/{oid}", timeout=60
        ) as reply:
            return {f"{each['host']}:{each['port']}" for each in json.load(reply)["peers"]}

    for number in range(2):
        wait_until(
            lambda number=number: {ann.address, bob.address} <= peers_of(number, oid_of(data)),
            f"both at tracker {number}",
        )
    url = f"http://{ann.address}/open/r0.git/info/lfs"
    eve.git("clone", "-q", "-c", f"lfs.url={url}", ann.directory / "r0.git", "r0")
    eve.commit(eve.directory / "r0", {"b.bin": others})
    eve.git("push", "-q", "origin", "main", cwd=eve.directory / "r0")
    wait_until(lambda: ann.address in peers_of(0, oid_of(others)), "the object is announced")
    assert peers_of(1, oid_of(others)) == set()
    bob.git("pull", "-q", cwd=bob.directory / "r0")
    assert (bob.directory / "r0/b.bin").read_bytes() == others
