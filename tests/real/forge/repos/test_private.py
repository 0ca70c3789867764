"""The owner sets a repository's access list, and every copy enforces it. A node serves what it clones."""

import asyncio
import hashlib
import shlex
import shutil
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_access import give_reasons, root_admits
from helpers_p2p import P2pNode
from processes import ask

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import NotFoundError
from megalfs.forge.repos.bundle_access import of_repo
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Repos
from megalfs.git.lfs.objects import Objects
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

New = Callable[..., P2pNode]


@pytest.fixture
def new(tmp_path: Path) -> Iterator[New]:
    nodes: list[P2pNode] = []

    def make(name: str, *argv: object) -> P2pNode:
        nodes.append(P2pNode(tmp_path / name).start(*argv))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


def status_of(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_every_copy_of_a_private_repository_enforces_its_access_list(new: New) -> None:
    owner = new("owner")
    member = new("member", "--bootstrap-node", owner.bootstrap)
    stranger = new("stranger", "--bootstrap-node", member.bootstrap)
    path = owner.repository()
    owner.share(path, "--reader", member.key)
    open_id = owner.share(owner.repository("open"))
    member.until("open", here=True)

    # Stock git clones through the member's running node, which then serves the repository.
    member.git("clone", "-q", owner.url(), member.directory / "clone")
    record = member.until("tiny", here=True, followed=True)
    assert set(record["readers"]) == {owner.key, member.key}
    bundles = [
        hashlib.sha256(each.read_bytes()).hexdigest() for each in member.megalfs.root.rglob("*.bundle")
    ]

    # The stranger learns of the public repository. The private one is neither announced nor reachable.
    stranger.until("open", repo=open_id)
    assert "tiny" not in stranger.repos()
    for node in (owner, member):
        refused = stranger.git("clone", node.url(), stranger.directory / "stolen", ok=False)
        assert refused.code != 0
        assert "no repository 'tiny' here" in refused.err
        assert status_of(f"{node.http}/v1/tiny/objects") == 404
        assert status_of(f"{node.http}/tiny.git/info/refs?service=git-upload-pack") == 404
        assert status_of(f"{node.http}/v1/object/{owner.head(path)}") == 404
        codes = [status_of(f"{node.http}/v1/file/{oid}") for oid in bundles]
        assert sorted(set(codes)) == [200, 404], "one of the two repositories is open"
        private = bundles[codes.index(404)]
        pulled = stranger.megalfs.run("pull", private, "--peer", node.http.removeprefix("http://"))
        assert pulled.code != 0, "a key that is not on the access list gives no access"

    # The owner changes it, and the member's copy follows though nothing is announced.
    owner.commit(path, "more.txt", "more\n")
    member.until("tiny", seq=2, here=True)

    # With the owner offline, the owner's URL works only for the member.
    owner.stop()
    member.git("clone", "-q", f"p2p://{owner.key}/tiny.git", member.directory / "again")
    assert (
        stranger.git("clone", f"p2p://{owner.key}/tiny.git", stranger.directory / "stolen", ok=False).code
        != 0
    )


def test_copies_enforce_the_owners_allow_keys(new: New, tmp_path: Path) -> None:
    """The node applies the setting, also to repositories shared earlier or by a command without it."""
    member = new("member")
    owner = P2pNode(tmp_path / "owner")
    with closing(owner):
        owner.share(owner.repository("before"))
        owner.megalfs.environ["MEGALFS_ALLOW_KEYS"] = member.key
        owner.start("--bootstrap-node", member.bootstrap)
        del owner.megalfs.environ["MEGALFS_ALLOW_KEYS"]
        owner.share(owner.repository("later"))
        stranger = new("stranger", "--bootstrap-node", member.bootstrap)
        for name in ("before", "later"):
            member.git("clone", "-q", owner.url(f"{name}.git"), member.directory / f"{name}-clone")
            member.until(name, here=True)
            refused = stranger.git("clone", member.url(f"{name}.git"), stranger.directory / name, ok=False)
            assert f"no repository '{name}' here" in refused.err
            assert status_of(f"{member.http}/v1/{name}/objects") == 404


def test_a_node_serves_its_clones_and_a_removed_copy_stays_removed(new: New) -> None:
    owner = new("owner")
    third = new("third", "--bootstrap-node", owner.bootstrap)
    reader = new("reader", "--bootstrap-node", third.bootstrap, "--no-discover")
    owner.share(owner.repository())
    reader.git("clone", "-q", owner.url(), reader.directory / "clone")
    reader.until("tiny", here=True, followed=True)
    owner.stop()
    third.stop()
    reader.stop()
    root = reader.megalfs.root
    root.symlink_to(root.rename(reader.directory / "disk"))  # a root may be behind a symlink
    reader.start("--no-discover")
    stranger = new("stranger", "--bootstrap-node", reader.bootstrap)
    stranger.until("tiny")
    stranger.git("clone", "-q", f"p2p://{owner.key}/tiny.git", stranger.directory / "clone")
    # Other nodes still announce the repository. A node that has removed it ignores them.
    stranger.megalfs.ok("repo", "remove", "tiny")
    addr = stranger.addr
    stranger.stop()
    stranger.start("--bootstrap-node", reader.bootstrap, addr=addr)
    reader.share(reader.repository("later"))
    stranger.until("later")
    assert "tiny" not in stranger.repos()


def test_notes_and_relays_give_a_stranger_nothing_of_a_private_repository(new: New) -> None:
    owner = new("owner")
    path = owner.repository()
    repo = owner.share(path)
    owner.megalfs.ok("issue", "new", "-m", "Secret", cwd=path)
    asyncio.run(ask_notes(owner, repo))  # still public
    owner.megalfs.ok("repo", "relay", "add", "ws://127.0.0.1:9", cwd=path)
    owner.share(path, "--reader", owner.key)
    assert owner.megalfs.ok("repo", "relay", "list", cwd=path).out == ""
    refused = owner.megalfs.run("repo", "relay", "add", "ws://127.0.0.1:9", cwd=path)
    assert refused.code != 0
    assert "private repository has no relays" in refused.err
    with pytest.raises(NotFoundError):
        asyncio.run(ask_notes(owner, repo))


async def ask_notes(owner: P2pNode, repo: str) -> None:
    """Acts as a node with an unknown key."""
    place = HostPort.parse(owner.addr)
    remote = await open_stream(
        SigningKey(bytes(32)), NodeKey.parse(owner.key), "notes", f"{repo}#0", addresses=[place]
    )
    await remote.close()


def test_referencing_a_blob_does_not_change_its_readers(tmp_path: Path) -> None:
    ours, theirs = RepoId(bytes(32)), RepoId(bytes([1]) * 32)
    friend, eve = (SigningKey(bytes([number]) * 32).public for number in (1, 2))
    with (
        Store(Root.open(tmp_path / "root", create=True)) as store,
        closing(Repos(store.root)) as repos,
    ):
        objects = Objects(store)
        repos.access.set_readers(ours, [friend])
        repos.access.set_readers(theirs, [eve])
        (tmp_path / "open").write_text("open")
        (tmp_path / "secret").write_text("secret")
        shown = publish(store, tmp_path / "open").oid
        hidden = Oid(hashlib.sha256(b"secret").digest())

        def bring(repo: RepoId, oid: Oid, name: str) -> None:
            objects.take_in(tmp_path / name, oid, of_repo(repo))

        bring(theirs, shown, "open")
        assert root_admits(store.root.path, None, shown)
        bring(ours, hidden, "secret")
        publish(store, shutil.copy(tmp_path / "secret", tmp_path / "copy"), why=given(of_repo(theirs)))
        assert [root_admits(store.root.path, key, hidden) for key in (friend, eve, None)] == [
            True,
            False,
            False,
        ]
        objects.release(hidden)
        assert [root_admits(store.root.path, key, hidden) for key in (friend, eve, None)] == [
            True,
            False,
            False,
        ]


def test_private_blobs_are_kept_out_of_public_announcements(tmp_path: Path) -> None:
    async def run() -> None:
        with Store(Root.open(tmp_path / "root", create=True)) as store:
            for name in ("open", "private"):
                (tmp_path / name).write_text(name)
            shown, hidden = (publish(store, tmp_path / name).oid for name in ("open", "private"))
            repo, reader = RepoId(bytes(32)), SigningKey(bytes(32)).public
            with closing(Repos(store.root)) as repos:
                repos.access.set_readers(repo, [reader])
                give_reasons(store, [hidden], of_repo(repo))
            node = PeerNode(store, Settings(discover=False), SigningKey(bytes(32)))
            try:
                (said,), (private,) = node.announcer._announcements()
                assert [Oid(each.whole) for each in (said, private)] == [shown, hidden]
            finally:
                await node.close()

    asyncio.run(run())


def test_an_invited_user_needs_only_git_clone(new: New, tmp_path: Path) -> None:
    owner, bob, eve = new("owner"), new("bob"), new("eve")
    path = owner.repository()
    (line,) = owner.megalfs.ok("repo", "invite", cwd=path).out.splitlines()
    command = shlex.split(line)
    assert command[:2] == ["git", "clone"]
    url = command[2]
    stranger = eve.git("clone", url.partition("&invite")[0], eve.directory / "stolen", ok=False)
    assert "no repository" in stranger.err
    bob.git(*command[1:3], bob.directory / "clone")
    bob.git(*command[1:3], bob.directory / "again")
    late = eve.git("clone", url, eve.directory / "late", ok=False)
    assert "used by another key" in late.err
    bob.until("tiny", here=True)
    assert set(owner.repos()["tiny"]["readers"]) == {owner.key, bob.key}

    # A user with no node and no key yet.
    url = owner.megalfs.ok("repo", "invite", "tiny", "--json").records[0]["url"]
    carol = P2pNode.__new__(P2pNode)
    carol.__dict__ |= bob.__dict__ | {
        "git_environ": bob.git_environ | {"MEGALFS_ROOT": str(tmp_path / "carol")}
    }
    carol.git("clone", str(url), tmp_path / "clone")
    carol.git("fetch", cwd=tmp_path / "clone")
    # A removed member cannot rejoin with the same invitation.
    owner.megalfs.ok("repo", "forbid", "tiny", bob.key)
    assert bob.git("clone", command[2], bob.directory / "back", ok=False).code != 0

    gone = owner.megalfs.ok("repo", "invite", "tiny", "--for", "0", "--json").records[0]["url"]
    assert "has expired" in eve.git("clone", str(gone), eve.directory / "late", ok=False).err
    owner.share(owner.repository("other"), "--reader", owner.key)
    elsewhere = str(gone).replace("tiny", "other")
    assert "no such invitation" in eve.git("clone", elsewhere, eve.directory / "late", ok=False).err


def test_listing_a_private_repositorys_locks_needs_write_access(new: New) -> None:
    owner = new("owner")
    owner.share(owner.repository(), "--reader", owner.key)
    address, path = owner.http.removeprefix("http://"), "/tiny.git/info/lfs/locks"
    assert ask(address, path, method="POST", body=b'{"path": "plan"}').status == 201
    assert len(ask(address, path).json()["locks"]) == 1
    stranger = {"Forwarded": "for=stranger"}
    said = ask(address, path, stranger)
    assert said.status == 401, "git-lfs sends a login only when it is asked for one"
    nowhere = ask(address, path.replace("tiny", "none"), stranger)
    assert (nowhere.status, nowhere.body) == (said.status, said.body), "its existence is not revealed"


def test_a_private_repository_can_be_made_public_again(new: New) -> None:
    owner = new("owner")
    member = new("member", "--bootstrap-node", owner.bootstrap)
    stranger = new("stranger", "--bootstrap-node", member.bootstrap)
    path = owner.repository()
    owner.share(path)
    stranger.git("clone", "-q", owner.url(), stranger.directory / "first")
    owner.share(path, "--reader", member.key)
    assert stranger.git("clone", owner.url(), stranger.directory / "second", ok=False).code != 0
    member.git("clone", "-q", owner.url(), member.directory / "clone")
    member.until("tiny", here=True, followed=True)
    owner.share(path, "--reader", "all")
    stranger.git("clone", "-q", owner.url(), stranger.directory / "third")
    assert member.until("tiny", readers=[])["here"]
    stranger.git("clone", "-q", member.url(), stranger.directory / "fourth")


def test_making_a_repository_private_restricts_existing_copies(new: New) -> None:
    """The member's copy is older than the access list, which includes the member."""
    owner = new("owner")
    member = new("member", "--bootstrap-node", owner.bootstrap)
    path = owner.repository()
    owner.share(path)
    member.until("tiny", here=True, seq=1)
    owner.share(path, "--reader", member.key)
    member.until_commit("tiny", owner.commit(path, "secret.txt", "x"))
    record = member.until("tiny", here=True, removed=False)
    assert set(record["readers"]) == {owner.key, member.key}
    stranger = new("stranger")
    refused = stranger.git("clone", member.url(), stranger.directory / "stolen", ok=False)
    assert "no repository 'tiny' here" in refused.err
