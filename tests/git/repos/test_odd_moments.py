"""Odd branch names and a removal at a bad moment do not end a node's sync loops."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from megalfs.core.repos.sync import Step
from megalfs.errors import NotFoundError
from megalfs.git.gitcmd import run_git
from megalfs.git.repos import relays, sync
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
