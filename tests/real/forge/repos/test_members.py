"""A member serves its repositories to its cluster, and a node opens its links only when they are needed."""

import secrets
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from last_version import root_2
from processes import ask, wait_until

__all__ = ["root_2"]


@pytest.fixture
def new(tmp_path):
    nodes = []
    (tmp_path / "secret").write_text(secrets.token_hex(32))

    def make(name, *, is_member=True, **environ):
        member = {"MEGALFS_CLUSTER_SECRET": str(tmp_path / "secret")} if is_member else {}
        nodes.append(P2pNode(tmp_path / name, **member, **environ))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


def can_read(user: P2pNode, holder: P2pNode, name: str) -> bool:
    return user.git("ls-remote", holder.url(name), ok=False).code == 0


def assert_public(holder: P2pNode, stranger: P2pNode, name: str, commit: str, *, is_public: bool) -> None:
    """Checks each route by which a stranger could get a repository."""
    assert can_read(stranger, holder, name) == is_public
    for path in (
        f"/{name}.git/info/refs?service=git-upload-pack",
        f"/v1/{name}/objects",
        f"/v1/object/{commit}",
    ):
        assert (ask(holder.http.removeprefix("http://"), path).status == 200) == is_public, path


def restart_without(node: P2pNode, variable: str) -> None:
    node.stop()
    del node.megalfs.environ[variable], node.git_environ[variable]
    if variable == "MEGALFS_CLUSTER_SECRET":
        node.megalfs.ok("cluster", "leave")
    node.start()


def test_a_members_repository_is_for_its_cluster_until_a_word_opens_it(new):
    ann = new("ann").start()
    bob = new("bob").start("--bootstrap-node", ann.bootstrap)
    eve = new("eve", is_member=False).start(
        "--bootstrap-node", ann.bootstrap, "--bootstrap-node", bob.bootstrap
    )
    path = ann.repository()
    assert "only the cluster can read tiny" in ann.megalfs.ok("repo", "add", path).err
    bob.until("tiny", here=True, followed=True)
    commit = ann.commit(path, "more", "more")
    bob.until_commit("tiny", commit)
    new("carol").git("clone", ann.url())  # a member without a node
    ann.share(ann.repository("open"), "--reader", "all")
    eve.until("open", here=True)
    assert "tiny" not in eve.repos()
    for holder in (ann, bob):
        assert_public(holder, eve, "tiny", commit, is_public=False)

    dave = new("dave", is_member=False)
    assert (
        "only the cluster and 1 listed key" in ann.megalfs.ok("repo", "add", path, "--reader", dave.key).err
    )
    assert can_read(dave, ann, "tiny")
    restart_without(ann, "MEGALFS_CLUSTER_SECRET")
    assert_public(ann, eve, "tiny", commit, is_public=False)
    assert "anyone who reaches" in ann.megalfs.ok("repo", "add", path, "--reader", "all").err
    assert_public(ann, eve, "tiny", commit, is_public=True)


def test_allow_keys_adds_its_present_keys(new):
    dave, ann = new("dave", is_member=False), new("ann")
    ann.share(ann.repository())
    ann.megalfs.environ["MEGALFS_ALLOW_KEYS"] = dave.key
    assert can_read(dave, ann.start(), "tiny")
    ann.megalfs.ok("repo", "forbid", "tiny", dave.key)
    assert not can_read(dave, ann, "tiny")


def test_a_members_copy_of_a_public_repository_is_for_its_cluster(new):
    ann, bob, eve = new("ann", is_member=False).start(), new("bob").start(), new("eve", is_member=False)
    ann.share(path := ann.repository())
    bob.git("clone", ann.url(), "tiny")
    bob.until("tiny", here=True, public=False)
    assert can_read(new("carol"), bob, "tiny")
    assert_public(bob, eve, "tiny", ann.head(path), is_public=False)
    bob.commit(bob.directory / "tiny", "fix", "fix")
    bob.megalfs.ok("patch", "open", cwd=bob.directory / "tiny")
    wait_until(lambda: ann.git("for-each-ref", "refs/patches", cwd=path).out, "the owner has the patch")
    bob.megalfs.ok("repo", "sync", "tiny", "--reader", "all")
    assert_public(bob, eve, "tiny", ann.head(path), is_public=True)


def test_the_upgrade_closes_what_was_shared_without_a_word(new, root_2: Path):
    ann, eve = new("ann", PYTHONPATH=str(root_2)).start(), new("eve", is_member=False)
    ann.share(plain := ann.repository())
    ann.share(opened := ann.repository("opened"), "--reader", ann.key)
    ann.until("opened", seq=1)
    ann.share(opened, "--reader", "all")
    ann.until("opened", seq=2)
    assert_public(ann, eve, "tiny", ann.head(plain), is_public=True)
    restart_without(ann, "PYTHONPATH")
    assert_public(ann, eve, "tiny", ann.head(plain), is_public=False)
    assert_public(ann, eve, "opened", ann.head(opened), is_public=True)
    assert f"megalfs repo add {plain} --reader all" in ann.running.err
    assert can_read(new("bob"), ann, "tiny")


def test_links_start_with_the_first_repository_or_clone(new):
    ann, bob = people = [new(name, is_member=False) for name in ("ann", "bob")]

    def link_port(person: P2pNode) -> int:
        return person.megalfs.ok("node", "info", "--json").records[0]["link_port"]

    for person in people:
        person.megalfs.environ.pop("MEGALFS_ADDR", None)
        person.megalfs.serve("node", "start")
        person.megalfs.ok("repo", "list")
        assert not link_port(person)
    url = str(ann.megalfs.ok("repo", "add", ann.repository(), "--json").records[0]["url"])
    assert url.endswith(f":{link_port(ann)}")
    bob.git("clone", f"p2p://{ann.key}/tiny.git?addr=127.0.0.1:{link_port(ann)}")
    bob.until("tiny", here=True)
    assert link_port(bob)
