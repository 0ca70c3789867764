"""A relative path in git's settings begins in the directory of git-lfs, not in that of the node."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from megalfs.git.lfs.transfer import Transfer
from megalfs.git.lfs.worktree.worktree import WorkTree

SERVER = "https://forge.example/a.git/info/lfs"


def test_a_transfer_finds_files_from_the_directory_of_its_agent() -> None:
    paths = {"sslcapath": "cas", "sslcert": "me.pem", "sslkey": "/me.key", "cookiefile": ".git/cookies"}
    git = {f"http.{name}": [path] for name, path in paths.items()}
    body = {
        "oid": "0" * 64,
        "size": 1,
        "storage": "/s",
        "session": "",
        "text": "",
        "where": "",
        "top": "/clone",
    }
    settings = Transfer.parse({**body, "git": git}).user.settings
    assert settings.authorities(SERVER) == ("", "/clone/cas")
    assert settings.certificate(SERVER) == ("/clone/me.pem", "/me.key")
    assert settings.cookie_file(SERVER) == "/clone/.git/cookies"
    settings = Transfer.parse({**body, "git": {"http.sslcainfo": ["ca.pem"]}}).user.settings
    assert (settings.authorities(SERVER), settings.cookie_file(SERVER)) == (("/clone/ca.pem", ""), "")


def test_a_pull_from_outside_finds_files_in_the_work_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    top = tmp_path / "work"
    subprocess.run(["git", "init", "-q", top], check=True)
    subprocess.run(["git", "-C", top, "config", "http.cookieFile", "cookies"], check=True)
    (top / "below").mkdir()
    for here, base in ((tmp_path, top), (top / "below", top / "below")):
        monkeypatch.chdir(here)
        assert WorkTree(top, top / ".git/lfs").settings.cookie_file(SERVER) == str(base / "cookies")
