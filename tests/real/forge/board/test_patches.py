"""A patch from its first commit through review to the merge, with the commands of both sides."""

import struct
import time
import zlib
from base64 import b85encode, encodebytes
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from hashlib import sha1, sha256
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from processes import wait_until

from megalfs.engine.formats.ids import Oid
from megalfs.errors import IntegrityError, NotAuthorisedError, TemporaryError, UsageError
from megalfs.forge.board.core.notes import Note
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.board.mails import bundle_mails
from megalfs.forge.board.patch_refs import take_patch
from megalfs.forge.repos.bundles import apply_bundles
from megalfs.forge.repos.core.refs import REFS_MAX
from megalfs.forge.repos.core.repo_state import BundleRef, RepoState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Repo
from megalfs.git.gitcmd import STRANGERS_OBJECT_BYTES_MAX
from megalfs.syntax.node_key import NodeKey


@pytest.fixture
def new(tmp_path: Path) -> Iterator[Callable[..., P2pNode]]:
    """Creates users by name, and stops their nodes at the end."""
    with ExitStack() as stack:
        yield lambda name, **environ: stack.enter_context(closing(P2pNode(tmp_path / name, **environ)))


@pytest.fixture
def people(new: Callable[..., P2pNode]) -> tuple[P2pNode, P2pNode]:
    ann, bob = new("ann"), new("bob")
    ann.share(ann.repository(bare=True), "--name", "tiny")
    ann.start()
    bob.start("--bootstrap-node", ann.bootstrap)
    for node in (ann, bob):
        # These commands run git, which needs its helper and an author.
        node.megalfs.environ = node.git_environ
        node.git("clone", "-q", ann.url(), "work")
    return ann, bob


def test_review_and_merge(people: tuple[P2pNode, P2pNode]) -> None:
    ann, bob = people
    anns, bobs = ann.directory / "work", bob.directory / "work"

    def patch(node: P2pNode, *argv: object, code: int = 0) -> str:
        done = node.megalfs.run("patch", *argv, cwd=node.directory / "work")
        assert done.code == code, done.err
        return done.out.strip()

    patch(bob, "open", code=UsageError.exit_code)  # there is no commit yet
    bob.git("switch", "-q", "-c", "fix", cwd=bobs)
    first = bob.commit(bobs, "fix.txt", "one\n")
    short = patch(bob, "open")
    wait_until(
        lambda: first in ann.git("ls-remote", "origin", "refs/patches/*", cwd=anns).out, "Ann's node has it"
    )
    assert patch(ann, "checkout", short) == f"patch-{short}"
    assert ann.head(anns) == first
    patch(ann, "comment", short, "-m", "Two, please")
    patch(ann, "update", short, code=NotAuthorisedError.exit_code)

    wait_until(lambda: "Two, please" in patch(bob, "show", short), "Bob has the comment")
    bob.git("reset", "-q", "--hard", "HEAD^", cwd=bobs)
    second = bob.commit(bobs, "fix.txt", "two\n")
    patch(bob, "update", short)
    wait_until(
        lambda: second in ann.git("ls-remote", "origin", "refs/patches/*", cwd=anns).out, "the new version"
    )
    ann.git("switch", "-q", "-c", "trial", "main", cwd=anns)
    assert patch(ann, "merge", short).startswith(f"{short} open "), "it is not in the branch that she shares"
    ann.git("switch", "-q", "main", cwd=anns)
    assert patch(ann, "merge", short).startswith(f"{short} merged change fix.txt")
    bob.git("fetch", "-q", cwd=bobs)
    assert bob.git("merge-base", "--is-ancestor", second, "origin/main", cwd=bobs, ok=False).code == 0
    wait_until(lambda: " merged " in patch(bob, "--all"), "Bob's list says merged")
    assert patch(bob) == ""
    bob.commit(bobs, "late.txt", "late\n")
    patch(bob, "update", short, code=UsageError.exit_code)


def test_a_patch_on_a_trial_branch_stays_open(new: Callable[..., P2pNode]) -> None:
    """Ann shares her own work tree. A branch that she checks out does not become the default branch."""
    ann, bob = new("ann"), new("bob")
    work = ann.repository()
    ann.share(work)
    for node in (ann, bob):
        node.megalfs.environ = node.git_environ
        node.start()
    bob.git("clone", "-q", ann.url(), "work")
    bob.commit(bob.directory / "work", "fix.txt", "fixed\n")
    short = bob.megalfs.ok("patch", "open", cwd=bob.directory / "work").out.strip()
    ref = f"refs/patches/{short}"
    wait_until(lambda: ref in ann.git("for-each-ref", cwd=work).out, "Ann has it")

    def statuses() -> set[object]:
        ann.megalfs.ok("repo", "sync")
        return {record["status"] for record in ann.megalfs.ok("patch", "--all", "--json", cwd=work).records}

    ann.megalfs.ok("patch", "checkout", short, cwd=work)
    assert ann.git("for-each-ref", "--format=%(refname)", "refs/heads", cwd=work).out == "refs/heads/main\n"
    ann.git("switch", "-q", "-c", "trial", "main", cwd=work)
    ann.git("merge", "-q", ref, cwd=work)
    assert statuses() == {"open"}
    bob.git("clone", "-q", ann.url(), "again")
    assert bob.git("branch", "--show-current", cwd=bob.directory / "again").out == "main\n"
    ann.git("branch", "-q", "-M", "trial", "main", cwd=work)
    wait_until(lambda: statuses() == {"merged"}, "the patch is in the default branch")
    ann.git("branch", "-q", "-m", "trunk", cwd=work)
    ann.megalfs.ok("repo", "sync")
    assert "refs/heads/trunk\tHEAD" in ann.git("ls-remote", "--symref", ann.url(), "HEAD", cwd=work).out


def test_issues_reach_a_node_that_keeps_no_copy(new: Callable[..., P2pNode]) -> None:
    """Notes and commits travel separately: Bob's node gets the issues, and only his git gets the commits."""
    ann, bob = new("ann"), new("bob", MEGALFS_SYNC_BYTES_MAX="0")
    work = ann.repository()
    ann.share(work)
    ann.start()
    bob.start("--bootstrap-node", ann.bootstrap)
    bob.git("clone", "-q", ann.url(), "work")
    ann.megalfs.ok("issue", "new", "-m", "Over here", cwd=work)
    wait_until(lambda: "Over here" in bob.megalfs.ok("issue", cwd=bob.directory / "work").out, "Bob has it")
    assert bob.until("tiny", seq=1)["here"] is False


def small_bundle(base: str, ref: str) -> tuple[str, bytes]:
    """A commit and its 20 KB bundle. A delta of 200 bytes makes one file larger than any patch needs."""
    zeros, count = b"\0" * 0xFFFFFF, STRANGERS_OBJECT_BYTES_MAX // 0xFFFFFF + 1
    copies = b"\xf0\xff\xff\xff" * count
    delta = _varint(len(zeros)) + _varint(count * len(zeros)) + copies
    tree = b"100644 large\0" + bytes.fromhex(_name("blob", zeros * count))
    commit = (
        f"tree {_name('tree', tree)}\nparent {base}\nauthor a <a> 1 +0000\ncommitter a <a> 1 +0000\n\nx\n"
    )
    packed = [(1, b"", commit.encode()), (2, b"", tree), (3, b"", zeros)]
    packed.append((7, bytes.fromhex(_name("blob", zeros)), delta))
    pack = b"PACK" + struct.pack(">II", 2, len(packed))
    for kind, before, content in packed:
        size = len(content)
        head = bytes([kind << 4 | size & 15 | 128]) + _varint(size >> 4)
        pack += head + before + zlib.compress(content)
    tip = _name("commit", commit.encode())
    return tip, f"# v2 git bundle\n-{base}\n{tip} {ref}\n\n".encode() + pack + sha1(pack).digest()


def test_a_decompression_bomb_in_a_patch_bundle_is_refused(tmp_path: Path) -> None:
    """Any peer may offer commits."""
    owner = P2pNode(tmp_path / "owner")
    path = owner.repository()
    base = owner.head(path)
    tip, content = small_bundle(base, "HEAD")
    bundle = tmp_path / "small.bundle"
    bundle.write_bytes(content)
    assert len(content) < 20_000
    key = NodeKey(bytes(32))
    row = Repo(id=RepoId.of(base, key), name="tiny", creator=key, path=str(path / ".git"))
    with pytest.raises(IntegrityError):
        take_patch(row, bundle, PatchVersion(tip, base), "refs/patches/x")


def test_a_deleted_bundle_does_not_count_as_damaged(tmp_path: Path) -> None:
    """A node never tries a damaged patch again. It deletes a bundle whenever a patch is closed."""
    owner = P2pNode(tmp_path / "owner")
    path, key = owner.repository(), NodeKey(bytes(32))
    base = owner.head(path)
    row = Repo(id=RepoId.of(base, key), name="tiny", creator=key, path=str(path / ".git"))
    with pytest.raises(TemporaryError):
        take_patch(row, tmp_path / "deleted.bundle", PatchVersion("1" * 40, base), "refs/patches/x")


def test_an_automatic_sync_refuses_an_owners_decompression_bomb(tmp_path: Path) -> None:
    """Nodes apply an owner's signed bundles unattended. A user's explicit request still gets the content."""
    owner = P2pNode(tmp_path / "owner")
    copy = owner.repository(bare=True)
    base = owner.head(copy)
    tip, content = small_bundle(base, "refs/heads/main")
    bundle = tmp_path / "small.bundle"
    bundle.write_bytes(content)
    now, ref = int(time.time()), BundleRef(Oid(sha256(content).digest()), len(content))
    state = RepoState(
        name="tiny", root=base, creator=NodeKey(bytes(32)), seq=1, previous=None, created=now, expires=now + 99,
        branch="refs/heads/main", refs={"refs/heads/main": tip}, bundles=(ref,),
    )  # fmt: skip
    with pytest.raises(IntegrityError, match="the input expands far beyond its size"):
        apply_bundles(copy, [bundle], state)
    refs = "".join(f"{tip} refs/heads/{number}\n" for number in range(REFS_MAX))
    littered = tmp_path / "littered.bundle"
    littered.write_bytes(content.replace(b"\n\n", f"\n{refs}\n".encode(), 1))
    with pytest.raises(IntegrityError, match="refs"):
        apply_bundles(copy, [littered], state)
    assert owner.head(copy) == base
    apply_bundles(copy, [bundle], state, is_asked=True)
    assert owner.head(copy) == tip


def test_a_decompression_bomb_in_a_mail_is_refused(tmp_path: Path) -> None:
    """Compressing the mail to hide its delta does not help either."""
    owner = P2pNode(tmp_path / "owner")
    path, old = owner.repository(), b"\0" * 0xFFFFF
    (path / "zeros").write_bytes(old)
    owner.git("add", ".", cwd=path)
    owner.git("commit", "-qm", "zeros", cwd=path)
    count = STRANGERS_OBJECT_BYTES_MAX // len(old) + 1
    delta = _varint(len(old)) + _varint(count * len(old)) + b"\xf0\xff\xff\x0f" * count
    packed, lines = zlib.compress(delta), ""
    for block in (packed[at : at + 52] for at in range(0, len(packed), 52)):
        length = chr((ord("A") if len(block) < 27 else ord("a") - 26) + len(block) - 1)
        lines += length + b85encode(block, pad=True).decode() + "\n"
    names = f"{_name('blob', old)}..{_name('blob', old * count)}"
    patch = (
        f"diff --git a/zeros b/zeros\nindex {names} 100644\nGIT binary patch\ndelta {len(delta)}\n{lines}\n"
    )
    head = "From: a <a@b>\nSubject: x\nMIME-Version: 1.0\nContent-Type: text/plain; charset=UTF-8\n"
    body = encodebytes(f"x\n---\n\n{patch}".encode()).decode()
    mail = Note(
        "0" * 64, "0" * 64, 1, 1617, (), f"{head}Content-Transfer-Encoding: base64\n\n{body}", "0" * 128
    )
    with pytest.raises(IntegrityError, match="over limit"):
        bundle_mails(path / ".git", [mail], owner.head(path), tmp_path / "bundle")


def _name(kind: str, content: bytes) -> str:
    return sha1(f"{kind} {len(content)}\0".encode() + content).hexdigest()


def _varint(number: int) -> bytes:
    octets = []
    while number > 127:
        octets.append(number & 127 | 128)
        number >>= 7
    return bytes([*octets, number])
