"""The LFS server of a `gittorrent://` remote follows the remote's URL."""

from __future__ import annotations

from pathlib import Path

import pytest

from megalfs.git.gitcmd import run_git
from megalfs.git.helpers import gittorrent_helper, remote_helper


def test_the_lfs_server_follows_set_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def server_after(key: str, owner: str) -> str:
        url = f"https://git.invalid/{owner}/tiny"
        run_git(tmp_path, "config", f"remote.origin.{key}", f"gittorrent::{url}")
        gittorrent_helper.ServerRemote("origin", url).list_refs(for_push=True)
        return run_git(tmp_path, "config", "remote.origin.lfsurl").decode().strip()

    run_git(tmp_path, "init", "--quiet")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))
    monkeypatch.setattr(remote_helper, "choose_root", lambda _: tmp_path / "root")
    monkeypatch.setattr(gittorrent_helper, "git_with_server", lambda *_, **__: (0, b""))
    for owner in ("public", "private"):
        assert server_after("url", owner) == f"https://git.invalid/{owner}/tiny.git/info/lfs"
    assert "/private/" in server_after("pushurl", "other")
    run_git(tmp_path, "config", "remote.origin.lfsurl", "https://own.invalid")
    assert server_after("url", "third") == "https://own.invalid"
