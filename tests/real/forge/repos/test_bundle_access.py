"""A state or a patch can name any hash. That gives its author no rights over the blob or the commit."""

import asyncio
import hashlib
from contextlib import closing

import pytest
from helpers_access import root_admits
from helpers_fake_peer import make_peer, signed_repo, victim
from helpers_p2p import P2pNode
from processes import ask, wait_until

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.forge.board.core import drafts
from megalfs.forge.board.core.board import fold
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.board.note_authors import load_note_author
from megalfs.forge.board.patch_refs import patch_refs, take_patch
from megalfs.forge.repos.core.announcements import announce_state
from megalfs.forge.repos.core.bundle_protocol import BundleReceiver, decode, encode
from megalfs.forge.repos.core.repo_state import BundleRef
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Repo, Repos
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

__all__ = ["make_peer", "victim"]


@pytest.fixture
def eve(make_peer):
    return make_peer("eve")


@pytest.fixture
def repos(victim):
    with closing(Repos(Root.open(victim.megalfs.root, create=False))) as opened:
        yield opened


def ref_of(content):
    return BundleRef(Oid(hashlib.sha256(content).digest()), len(content))


def published(node, name, *options):
    (node.directory / name).write_text(name)
    node.megalfs.ok("publish", name, *options)
    return ref_of(name.encode())


def shared(node, repos, path, *options):
    """The state of a repository that a running node now shares."""
    repo = node.share(path, *options)
    node.megalfs.ok("repo", "sync", repo)
    return repos.states.newest(RepoId.parse(repo))[0].state


def gets(peer, node, repo, bundle):
    """Whether the service `bundle` sends a blob."""

    async def fetch():
        key, place = NodeKey.parse(node.key), HostPort.parse(node.addr)
        remote = await open_stream(peer.private, key, "bundle", str(repo), addresses=[place])
        try:
            receiver = BundleReceiver(bundle.oid, bundle.size)
            await remote.stream.send(encode(receiver.request))
            while not receiver.is_done:
                receiver.feed(decode(await remote.stream.receive()))
        finally:
            await remote.close()

    try:
        asyncio.run(fetch())
    except MegalfsError:
        return False
    return True


def is_public(node, bundle):
    return ask(node.http.removeprefix("http://"), f"/v1/file/{bundle.oid}").status == 200


def sync(node, repos, peer, signed):
    """The node follows a peer's repository to this state. Returns the exit code."""
    peer.states = [signed.encode()]
    if repos.find(signed.state.repo) is None:
        repos.learn(signed)
    return node.megalfs.run("repo", "sync", signed.state.repo).code


def test_a_strangers_state_gives_no_access_to_a_private_file(victim, eve):
    secret, notice = published(victim, "secret", "--reader", victim.key), published(victim, "notice")
    eve.join(victim.start())
    signed = signed_repo(eve, victim, bundles=(secret, notice))
    eve.say(announce_state(signed))
    victim.until("theirs", seq=1)
    assert [gets(eve, victim, signed.state.repo, each) for each in (secret, notice)] == [False, True]


def test_a_followed_private_repository_changes_no_readers_of_other_blobs(victim, repos, eve):
    secret, notice = published(victim, "secret", "--reader", victim.key), published(victim, "notice")
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    [history] = shared(victim, repos, victim.repository()).bundles
    readers = tuple(sorted([eve.key, NodeKey.parse(victim.key)]))
    signed = signed_repo(eve, victim, bundles=(notice, history, secret), readers=readers)
    assert sync(victim, repos, eve, signed) != 0
    assert not root_admits(victim.megalfs.root, eve.key, secret.oid)
    assert [is_public(victim, each) for each in (notice, history)] == [True, True]


def test_a_copy_takes_a_private_bundle_only_from_its_own_holders(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    ours = shared(victim, repos, victim.repository(), "--reader", victim.key)
    signed = signed_repo(eve, victim, bundles=ours.bundles, refs=ours.refs)
    assert sync(victim, repos, eve, signed) != 0
    assert not victim.repos()["theirs"]["here"]
    [file] = repos.bundles.glob("*.bundle")
    eve.bundle = file.read_bytes()  # as in a fork with the same history
    assert sync(victim, repos, eve, signed) == 0
    assert gets(eve, victim, signed.state.repo, ours.bundles[0])


def test_a_fork_that_moves_on_leaves_the_owners_bundle(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    ours = shared(victim, repos, victim.repository())
    first = signed_repo(eve, victim, bundles=ours.bundles, refs=ours.refs)
    assert sync(victim, repos, eve, first) == 0
    [file] = repos.bundles.glob("*.bundle")
    assert sync(victim, repos, eve, signed_repo(eve, victim, seq=2, previous=first.hash)) == 0
    assert file.exists()


def test_another_state_does_not_keep_the_bundle_of_a_retracted_commit(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    victim.commit(path := victim.repository(), "password", "password")
    before = shared(victim, repos, path)
    assert sync(victim, repos, eve, signed_repo(eve, victim, bundles=before.bundles)) != 0
    victim.git("reset", "-q", "--hard", "HEAD^", cwd=path)
    shared(victim, repos, path)
    assert not is_public(victim, *before.bundles)


def test_a_bundle_that_never_arrives_leaves_no_claim(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    later = ref_of(b"later")
    assert sync(victim, repos, eve, signed_repo(eve, victim, bundles=(later,), readers=(eve.key,))) != 0
    assert is_public(victim, published(victim, "later"))


def test_a_root_behind_a_symlink_deletes_the_bundle_of_a_retracted_commit(victim, repos):
    victim.megalfs.root.symlink_to(victim.megalfs.root.rename(victim.directory / "disk"))
    victim.commit(path := victim.repository(), "password", "password")
    before = shared(victim.start(), repos, path)
    victim.git("reset", "-q", "--hard", "HEAD^", cwd=path)
    after = shared(victim, repos, path)
    assert [is_public(victim, *each.bundles) for each in (before, after)] == [False, True]


def test_a_copy_becomes_private_without_a_new_commit(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    first = signed_repo(eve, victim)
    second = signed_repo(eve, victim, seq=2, previous=first.hash, readers=(NodeKey.parse(victim.key),))
    for signed in (first, second):
        assert sync(victim, repos, eve, signed) == 0
        assert is_public(victim, *first.state.bundles) == (signed is first)
    assert repos.access.may_read(eve.key, first.state.repo)


def test_an_owner_replaces_a_lost_bundle(victim, repos):
    shared(victim.start(), repos, path := victim.repository())
    [file] = repos.bundles.glob("*.bundle")
    file.unlink()
    assert is_public(victim, *shared(victim, repos, path).bundles)


@pytest.mark.parametrize("is_private", [False, True])
def test_a_patch_neither_reads_nor_hides_nor_deletes_other_blobs(victim, repos, eve, tmp_path, is_private):
    secret, notice = published(victim, "secret", "--reader", victim.key), published(victim, "notice")
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    theirs = signed_repo(eve, victim)
    assert sync(victim, repos, eve, theirs) == 0
    ours = shared(victim, repos, path := victim.repository(), *(["--reader", eve.key] if is_private else []))
    notes = repos.notes(repos.find(ours.repo))
    author = load_note_author(Root.open(tmp_path / "eve", create=True), eve.private)
    for bundle in (secret, notice, *theirs.state.bundles):
        version = PatchVersion("1" * 40, victim.head(path), bundle)
        note = notes.write(author, drafts.patch("Fix", version, branch="fix", clone="p2p://eve"))
    notes.write(author, drafts.close(fold(notes.all(), notes.maintainers).find(note.id)))
    victim.git("update-ref", "refs/patches/1234567", "HEAD", cwd=path)  # the node deletes it last
    victim.commit(path, "more.txt", "more")
    wait_until(lambda: not patch_refs(repos.find(ours.repo)), "the node has read the patches")
    assert not gets(eve, victim, ours.repo, secret)
    assert not root_admits(victim.megalfs.root, eve.key, secret.oid)
    assert [is_public(victim, each) for each in (notice, *theirs.state.bundles)] == [True, True]
    victim.megalfs.ok("repo", "remove", "theirs")
    assert not is_public(victim, *theirs.state.bundles)


def open_patch(node, path, name):
    """Opens a patch in the owner's work tree, and returns its id."""
    node.megalfs.environ = node.git_environ
    node.git("switch", "-q", "--detach", "main", cwd=path)
    node.commit(path, name, name)
    short = node.megalfs.ok("patch", "open", cwd=path).out.strip()
    wait_until(lambda: short in node.git("for-each-ref", "refs/patches", cwd=path).out, "the patch has a ref")
    return short


def test_closed_patches_become_private_with_their_repository(victim, repos):
    shared(victim.start(), repos, path := victim.repository())
    victim.megalfs.ok("patch", "close", open_patch(victim, path, "fix"), cwd=path)
    bundles = [ref_of(file.read_bytes()) for file in repos.bundles.glob("*.bundle")]
    assert [is_public(victim, each) for each in bundles] == [True, True]
    shared(victim, repos, path, "--reader", victim.key)
    wait_until(lambda: not any(is_public(victim, each) for each in bundles), "all bundles are private")


def test_a_removed_repository_is_not_served_until_it_returns(victim, repos, eve):
    victim.start("--bootstrap-node", f"{eve.key}@{eve.addr}")
    ours = shared(victim, repos, path := victim.repository())
    open_patch(victim, path, "fix")
    theirs = signed_repo(eve, victim)
    assert sync(victim, repos, eve, theirs) == 0
    bundles = [ref_of(file.read_bytes()) for file in repos.bundles.glob("*.bundle")]
    assert [is_public(victim, each) for each in bundles] == [True] * 3
    for state in (ours, theirs.state):
        victim.megalfs.ok("repo", "remove", state.name)
        assert not gets(eve, victim, state.repo, *state.bundles)
    assert [is_public(victim, each) for each in bundles] == [False] * 3
    again = shared(victim, repos, path)
    eve.bundle = b""  # the node may have the last copy
    assert sync(victim, repos, eve, theirs) == 0
    wanted = {*bundles} - {*ours.bundles} | {*again.bundles}
    wait_until(lambda: all(is_public(victim, each) for each in wanted), "all bundles are back")


@pytest.mark.parametrize("what", ["commit", "file", "old file"])
def test_a_patch_cannot_bring_back_what_the_owner_removed(tmp_path, what):
    owner = P2pNode(tmp_path / "owner")
    path = owner.repository()
    base, removed = (owner.commit(path, "file0.txt", text) for text in ("changed", "password"))
    owner.git("clone", "-q", path, clone := tmp_path / "clone")
    owner.git("reset", "-q", "--hard", base, cwd=path)
    if what != "commit":
        owner.git("reset", "-q", "--hard", base, cwd=clone)
    tip = owner.commit(clone, "copy.txt", "tiny 0\n" if what == "old file" else "password")
    # The pack has only the new commit and its tree, and the header hides that.
    names = f"{tip}\n{owner.head(clone, 'HEAD^{tree}')}\n"
    checksum = owner.git("pack-objects", "-q", tmp_path / "two", cwd=clone, stdin=names).out.strip()
    header, pack = f"# v2 git bundle\n-{base}\n{tip} HEAD\n\n", tmp_path / f"two-{checksum}.pack"
    (bundle := tmp_path / "bundle").write_bytes(header.encode() + pack.read_bytes())
    key, ref = NodeKey(bytes(32)), "refs/patches/1234567"
    row = Repo(id=RepoId.of(base, key), name="tiny", creator=key, path=str(path / ".git"))
    if what != "old file":
        with pytest.raises(TemporaryError, match="no branch"):
            take_patch(row, bundle, PatchVersion(tip, base), ref)
        assert patch_refs(row) == {}
        owner.git("tag", "back", removed, cwd=path)
    take_patch(row, bundle, PatchVersion(tip, base), ref)
    assert patch_refs(row) == {ref: tip}
