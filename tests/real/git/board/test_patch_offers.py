"""A node that cannot be dialled offers the bundles of its user's patches."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from nodes import running
from processes import wait_until

from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.store.root import Root
from megalfs.errors import TemporaryError
from megalfs.git.board.note_sync import NoteSync
from megalfs.git.helpers.service import repo_layer
from megalfs.git.repos.p2p import P2pOptions
from megalfs.git.repos.table import Repos
from megalfs.git.repos.transfer import BundleTransfer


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
