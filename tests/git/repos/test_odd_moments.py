"""Odd branch names, damaged repositories and errors at a bad moment do not end a node's sync loops."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from helpers_p2p import P2pNode
from nodes import until
from processes import ask

from megalfs.engine.net.tasks import Tasks
from megalfs.errors import NotFoundError
from megalfs.git.board import note_sync
from megalfs.git.board.bridges import relays
from megalfs.git.gitcmd import run_git
from megalfs.git.repos import sync
from megalfs.git.repos.core.sync import Step
from megalfs.git.repos.repo_queue import RepoQueue
from megalfs.git.repos.shared import DEFAULT_BRANCH, head_of


@pytest.mark.parametrize(
    ("name", "expected"), [(b"caf\xe9", DEFAULT_BRANCH), ("topic\u3000".encode(), "refs/heads/topic\u3000")]
)
def test_any_branch_may_be_checked_out(tmp_path: Path, name: bytes, expected: str) -> None:
    run_git(tmp_path, "init", "--quiet", "--bare")
    (tmp_path / "HEAD").write_bytes(b"ref: refs/heads/" + name + b"\n")
    assert head_of(tmp_path) == expected


def test_a_repository_may_be_removed_during_its_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    repos = MagicMock()
    repos.find.side_effect = [MagicMock(path=""), None]
    monkeypatch.setattr(sync, "next_step", lambda *_: Step.FETCH)
    monkeypatch.setattr(sync.RepoSync, "_fetch_and_apply", AsyncMock())
    monkeypatch.setattr(sync, "SyncSchedule", MagicMock())
    syncing = sync.RepoSync(MagicMock(), repos, MagicMock())
    with pytest.raises(NotFoundError, match="removed"):
        asyncio.run(syncing._bring(MagicMock(), is_asked=False))


def test_the_relay_of_a_removed_repository_is_not_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    repos, relay = MagicMock(), MagicMock()
    repos.relays.return_value, repos.find.return_value = [relay], None
    monkeypatch.setattr(relays, "connect_relay", MagicMock(side_effect=AssertionError))
    syncing = relays.RelaySync(MagicMock(), repos, AsyncMock())
    syncing._news[relay] = asyncio.Event()
    asyncio.run(syncing._stay_connected(relay))


def test_a_damaged_repository_hides_no_other(tmp_path):
    with closing(P2pNode(tmp_path)) as ann:
        for name in ("broken", "deleted", "good"):
            ann.share(ann.repository(name, commits=1))
        (tmp_path / "broken/.git/config").write_text("[core")
        shutil.rmtree(tmp_path / "deleted")
        listed = ann.megalfs.ok("repo", "list").out
        assert all(text in listed for text in ("bad config", "no longer at its path", "good did:repo:"))
        assert ask(ann.start().running.address, f"/v1/object/{ann.head(tmp_path / 'good')}").status == 200


def test_queued_work_is_repeated_after_an_unexpected_error(monkeypatch):
    monkeypatch.setattr("megalfs.git.repos.core.sync.RETRY_S_MIN", 0.01)
    work = AsyncMock(side_effect=[RuntimeError("can't start new thread"), None, None])

    async def run():
        node = MagicMock(now=asyncio.get_running_loop().time, settings=MagicMock(sync_interval_s=60))
        queue, tasks = RepoQueue(node, "patches", work), Tasks()
        queue.add("one")
        queue.add("two")
        tasks.keep_running(queue.run)
        await until(lambda: work.await_count == 3)
        await tasks.close()

    asyncio.run(run())
    assert [call.args[0] for call in work.await_args_list] == ["one", "two", "one"]


def test_only_another_network_makes_all_notes_due(monkeypatch):
    monkeypatch.setattr(note_sync, "RETRY_S_MIN", 0)
    monkeypatch.setattr(note_sync, "watch_network", watch := MagicMock())
    notes = note_sync.NoteSync(*[MagicMock()] * 5)
    notes._wake, networks = MagicMock(), ["home", "home", "home", "office", "office"]

    async def look(_):
        watch.call_args.args[0]()
        return networks.pop(0)

    monkeypatch.setattr(asyncio, "to_thread", look)
    watch.side_effect = lambda changed: changed() or MagicMock()
    with pytest.raises(IndexError):
        asyncio.run(notes._follow_network())
    assert notes._wake.set.call_count == 2
