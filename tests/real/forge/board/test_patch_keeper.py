"""What the owner's node does with patches: their refs, their bundles, and noticing a merge."""

import asyncio
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from nodes import running
from processes import wait_until

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.store.root import Root
from megalfs.errors import TemporaryError
from megalfs.forge.board.core.drafts import reopen
from megalfs.forge.board.core.notes import MERGED, NoteAuthor
from megalfs.forge.board.note_sync import NoteSync
from megalfs.forge.board.patch_refs import has_changes
from megalfs.forge.board.patches import PatchKeeper
from megalfs.forge.repos.p2p import P2pOptions
from megalfs.forge.repos.table import Repos
from megalfs.forge.repos.transfer import BundleTransfer
from megalfs.git.gitcmd import parse_git_version
from megalfs.remotes.service import repo_layer
from megalfs.syntax.hostport import HostPort


class Project:
    """Ann shares her work tree, and Bob has a clone of it."""

    def __init__(self, ann: P2pNode, bob: P2pNode) -> None:
        self.ann, self.bob = ann, bob
        self.anns, self.bobs = ann.repository(), bob.directory / "tiny"
        ann.share(self.anns)
        for node in (ann, bob):
            node.megalfs.environ = node.git_environ
            node.start()
        bob.git("clone", "-q", ann.url(), "tiny")

    def patch(self, who: P2pNode, *argv: object) -> str:
        return who.megalfs.ok("patch", *argv, cwd=who.directory / "tiny").out.strip()

    def until_refs(self, *shorts: str) -> None:
        """Waits until Ann's repository has exactly these patches."""
        argv = ("for-each-ref", "--format=%(refname:lstrip=2)", "refs/patches/???????")
        wait_until(lambda: {*self.ann.git(*argv, cwd=self.anns).out.split()} == {*shorts}, f"refs {shorts}")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with closing(P2pNode(tmp_path / "ann")) as ann, closing(P2pNode(tmp_path / "bob")) as bob:
        yield Project(ann, bob)


def test_the_refs_of_stgit_are_neither_deleted_nor_shared(project: Project) -> None:
    ann, bob, ref = project.ann, project.bob, "refs/patches/main/unfinished"
    private = ann.git("commit-tree", "-m", "Private", "HEAD^{tree}", cwd=project.anns).out.strip()
    ann.git("update-ref", ref, private, cwd=project.anns)
    for url in (ann.url(), f"{ann.http}/tiny.git"):
        assert private not in bob.git("ls-remote", url).out
        assert bob.git("fetch", url, private, cwd=project.bobs, ok=False).code != 0
    bob.commit(project.bobs, "fix.txt", "fixed\n")
    short = project.patch(bob, "open")
    project.until_refs(short)
    project.patch(bob, "close", short)
    project.until_refs()
    assert ann.head(project.anns, ref) == private


def test_a_merge_is_recognised_however_it_was_made(tmp_path: Path) -> None:
    ann = P2pNode(tmp_path)
    work = ann.repository()

    def git(*argv: str) -> str:
        return ann.git(*argv, cwd=work).out.strip()

    def is_merged(tip: str) -> bool:
        return has_changes(work / ".git", ann.head(work), tip)

    base = ann.commit(work, "text", "a\nb\nc\nd\n")
    first = ann.commit(work, "text", "A\nb\nc\nd\n")
    tip = ann.commit(work, "more", "more\n")
    empty = git("commit-tree", "-p", base, "-m", "Nothing", f"{base}^{{tree}}")
    git("reset", "--hard", base)
    git("commit", "--allow-empty", "-m", "Release")
    assert not is_merged(empty)
    assert not is_merged(git("commit-tree", "-m", "Unrelated", f"{tip}^{{tree}}"))
    git("cherry-pick", first)
    assert (is_merged(first), is_merged(tip)) == (True, False)

    git("reset", "--hard", base)
    git("merge", "--squash", tip)
    git("commit", "-m", "Squashed")
    ann.commit(work, "more", "edited afterwards\n")
    assert is_merged(tip)

    git("reset", "--hard", base)
    ann.commit(work, "text", "a\nb\nC\nd\n")
    assert not is_merged(tip)
    git("cherry-pick", first, tip)
    assert is_merged(tip) == (parse_git_version(git("version").encode()) >= (2, 38))


@pytest.mark.parametrize("is_reopened_tomorrow", [False, True])
def test_a_patch_that_arrives_after_its_changes_is_marked_once(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_reopened_tomorrow: bool
) -> None:
    ann, bob = project.ann, project.bob
    ann.stop()
    bob.commit(project.bobs, "fix.txt", "fixed\n")
    short = project.patch(bob, "open")
    ann.commit(project.anns, "other.txt", "other\n")
    ann.commit(project.anns, "fix.txt", "fixed\n")
    bob.megalfs.ok("issue", "export", bob.directory / "notes", cwd=project.bobs)
    ann.megalfs.ok("issue", "import", bob.directory / "notes", cwd=project.anns)
    bob.stop()
    shutil.copytree(*map(_bundles, (bob, ann)), dirs_exist_ok=True)
    monkeypatch.setattr(PatchKeeper, "start", lambda _: None)  # the test runs each round

    async def run() -> None:
        services = [repo_layer(P2pOptions(addr=HostPort("127.0.0.1", 0)))]
        async with running(ann.megalfs.root, services=services) as node:
            (layer,) = node.services
            (repo,) = layer.repos.all()
            await layer.sync.bring(repo.id)
            notes = layer.repos.notes(repo)
            if is_reopened_tomorrow:
                notes._now = lambda: time.time() + 86_400
                notes.write(NoteAuthor.of(node.key), reopen(*layer.patches._patches(repo)))
            for _ in range(3):
                await layer.patches._keep(repo.id)
                assert [note.kind for note in notes.all()].count(MERGED) == 1

    asyncio.run(run())
    assert is_reopened_tomorrow or project.patch(ann, "--all").startswith(f"{short} merged")


def test_a_bundle_stays_while_an_open_patch_needs_it(project: Project) -> None:
    """Bob closes a patch, and offers the same commits under a better title."""
    bob = project.bob
    bob.commit(project.bobs, "fix.txt", "fixed\n")
    project.patch(bob, "close", project.patch(bob, "open"))
    again = project.patch(bob, "open", "-m", "A better title")
    project.until_refs(again)
    bob.stop()
    project.ann.git("switch", "-q", "-c", "hers", cwd=project.anns)
    project.ann.commit(project.anns, "hers.txt", "hers\n")
    hers = project.patch(project.ann, "open")
    project.until_refs(again, hers)  # so the round that took Bob's patch has ended
    with closing(Repos(Root.open(project.ann.megalfs.root, create=False))) as repos:
        named = repos.notes(*repos.all()).bundles()
        assert [repos.bundle_path(str(oid)).exists() for oid in named] == [True, True]


def _bundles(who: P2pNode) -> Path:
    with closing(Repos(Root.open(who.megalfs.root, create=False))) as repos:
        return repos.bundles


# A node that cannot be dialled offers the bundles of its user's patches.


def test_a_patch_opened_during_an_exchange_is_offered_after_its_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner ignores a bundle whose note it lacks, and a bundle is offered again only after a new note."""
    ann, bob = P2pNode(tmp_path / "ann"), P2pNode(tmp_path / "bob")
    bob.megalfs.environ, work = bob.git_environ, bob.directory / "work"
    exchange = NoteSync._exchange

    async def exchange_then_open(*args):
        received = await exchange(*args)
        await in_daemon_thread(bob.megalfs.ok, "patch", "open", cwd=work)
        return received

    async def refuse(_, stream):
        await stream.refuse(TemporaryError("cannot be dialled"))

    monkeypatch.setattr(BundleTransfer, "_answer_bundle", refuse)
    monkeypatch.setattr(NoteSync, "start", lambda _: None)  # the test starts each exchange

    async def run(tip: str) -> None:
        services = [repo_layer(P2pOptions(addr=HostPort("127.0.0.1", 0)))]
        async with running(bob.megalfs.root, services=services) as node:
            (layer,) = node.services
            (repo,) = layer.repos.all()
            for each in (exchange_then_open, exchange):
                monkeypatch.setattr(NoteSync, "_exchange", each)
                before = set(layer.patches._tasks._running)
                await layer.notes.sync(repo)
                await asyncio.gather(*layer.patches._tasks._running - before)
            await in_daemon_thread(
                wait_until, lambda: tip in ann.git("for-each-ref", cwd=shared).out, "Ann has the patch"
            )

    with closing(ann), closing(bob):
        shared = ann.repository(bare=True)
        ann.share(shared, "--name", "tiny")
        ann.start()
        bob.git("clone", "-q", ann.url(), "work")
        bob.megalfs.ok("patch", cwd=work)
        asyncio.run(run(bob.commit(work, "fix.txt", "fixed\n")))


def test_a_reopened_patch_is_offered_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner deleted its bundle when it was closed."""
    ann, bob = P2pNode(tmp_path / "ann"), P2pNode(tmp_path / "bob")
    bob.megalfs.environ, work = bob.git_environ, bob.directory / "work"

    async def refuse(_, stream):
        await stream.refuse(TemporaryError("cannot be dialled"))

    def until(*, is_kept: bool) -> None:
        def kept() -> set[bool]:
            bundle = repos.bundle_path(str(*repos.notes(*repos.all()).bundles()))
            return {bundle.exists(), "refs/patches" in ann.git("for-each-ref", cwd=shared).out}

        wait_until(lambda: kept() == {is_kept}, f"Ann keeps it: {is_kept}")

    monkeypatch.setattr(BundleTransfer, "_answer_bundle", refuse)
    with closing(ann), closing(bob):
        shared = ann.repository(bare=True)
        ann.share(shared, "--name", "tiny")
        ann.start()
        bob.git("clone", "-q", ann.url(), "work")
        bob.commit(work, "fix.txt", "fixed\n")
        short = bob.megalfs.ok("patch", "open", cwd=work).out.strip()
        with bob.in_process(), closing(Repos(Root.open(ann.megalfs.root, create=False))) as repos:
            wait_until(lambda: short in ann.git("for-each-ref", cwd=shared).out, "Ann has the patch")
            bob.megalfs.ok("patch", "close", short, cwd=work)
            until(is_kept=False)
            bob.megalfs.ok("patch", "reopen", short, cwd=work)
            until(is_kept=True)
