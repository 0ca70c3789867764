"""A push checks locks when git-lfs would, for all files that it sends."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from megalfs.git.agent import push as agent_push
from megalfs.git.agent.push import Push
from megalfs.git.lfs.setup import clone_settings, settle_clone, stub_path
from megalfs.git.lfs_settings import LfsSettings
from megalfs.lfs.service import LfsService
from megalfs.lfs.worktree.git_index import refresh

SERVER = "https://forge.example/team/model.git/info/lfs"
SSH = "ssh://git@forge.example/team/model.git"
FORK = "https://forge.example/bob/model.git"
LOCKED = "a.bin is locked by eve"


def refusal(server: str, remote: str, config: dict[str, str], only_at: str = "") -> str:
    def git(*argv: str) -> str | None:
        if "locks" not in argv:
            return "a.bin\0"
        return "  a.bin\teve\tID:1\n" if not only_at or f"lfs.url={only_at}" in argv else None

    values = {key: [value] for key, value in {**config, "remote.origin.url": remote}.items()}
    return Push(git, "origin").refusal(LfsSettings(values, {"lfs.url": [server]} if server else {}))


@pytest.mark.parametrize(
    ("server", "remote", "config", "expected"),
    [
        (SSH, SSH, {f"lfs.{SERVER}.locksverify": "true"}, LOCKED),
        (SSH, "https://forge.example/team/model", {f"lfs.{SERVER}.locksverify": "true"}, LOCKED),
        (SERVER, SSH, {"lfs.locksverify": "true"}, LOCKED),
        (SERVER, SSH, {"lfs.locksverify": "true", f"lfs.{SERVER}.locksverify": "false"}, ""),
        ("", "p2p://key/model.git", {"lfs.locksverify": "true"}, ""),
        ("", "file:///srv/model.git", {"lfs.locksverify": "true"}, ""),
        (SERVER, SSH, {}, ""),
    ],
)
def test_the_setting_for_a_server_counts_under_each_of_its_urls(
    server: str, remote: str, config: dict[str, str], expected: str
) -> None:
    assert refusal(server, remote, config) == expected


def test_a_fork_is_asked_when_its_upstream_lists_no_locks() -> None:
    config, other = {"lfs.locksverify": "true"}, "https://other.example/bob/model.git"
    assert refusal(SERVER, FORK, config, only_at=f"{FORK}/info/lfs") == LOCKED
    assert "did not list" in refusal(SERVER, other, config, only_at=f"{other}/info/lfs")


@pytest.mark.parametrize(
    "words",
    [
        "origin tag v1",
        "--recurse-submodules check origin v1",
        "--receive-pack program origin v1",
        "origin v1 no-such-revision",
    ],
)
def test_each_spelling_of_a_push_lists_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    def git(*argv: str, given: str = "") -> str | None:
        done = subprocess.run(
            ["git", *argv], cwd=tmp_path, input=given, capture_output=True, text=True, check=False
        )
        return None if done.returncode else done.stdout

    (tmp_path / "a.bin").write_text("a")
    git("init", "-q")
    git("add", "a.bin")
    git("config", "log.showSignature", "true")
    person, signature = (
        "A <a@example.invalid> 1 +0000",
        "-----BEGIN SSH SIGNATURE-----\n AA\n -----END SSH SIGNATURE-----",
    )
    text = f"tree {git('write-tree')}author {person}\ncommitter {person}\ngpgsig {signature}\n\nSigned\n"
    git("tag", "v1", str(git("hash-object", "-w", "-t", "commit", "--stdin", given=text)).strip())
    monkeypatch.setattr(agent_push, "_read", lambda _: f"git push {words} ".replace(" ", "\0"))
    assert Push.above(1, git, "origin").paths() == {"a.bin"}


def test_the_hook_runs_without_the_package(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    subprocess.run([sys.executable, "-I", "-S", stub_path(), "pre-push", "origin"], cwd=tmp_path, check=True)


def test_a_clone_with_a_binary_hook_and_a_config_from_notepad_is_settled(tmp_path: Path) -> None:
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks/pre-push").write_bytes(b"\x7fELF\xff")
    config = tmp_path / "config"
    config.write_bytes(b"\xef\xbb\xbf[core]\r\n\tbare = false\r\n")
    settle_clone(config, SERVER, tmp_path / "root")
    listed = subprocess.check_output(["git", "config", "--file", config, "--includes", "--list"], text=True)
    assert {f"lfs.url={SERVER}", "core.bare=false"} <= set(listed.splitlines())


def test_the_next_lock_of_git_is_not_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace = Path.replace

    def replace_and_lock(path: Path, target: Path) -> None:
        replace(path, target)
        path.touch()

    (tmp_path / "config").touch()
    (tmp_path / "index").write_bytes(b"DIRC\0\0\0\2" + bytes(24))
    monkeypatch.setattr(Path, "replace", replace_and_lock)
    settle_clone(tmp_path / "config", SERVER, tmp_path / "root")
    refresh(tmp_path / "index", {}, oid_bytes=20)
    assert {path.name for path in tmp_path.glob("*.lock")} == {"config.lock", "index.lock"}


def test_a_settled_clone_gets_the_hook_at_its_next_transfer(tmp_path: Path) -> None:
    hook = tmp_path / "hooks/pre-push"
    hook.parent.mkdir()
    hook.write_text('#!/bin/sh\ngit lfs pre-push "$@"\n')
    service, transfer = MagicMock(), MagicMock(git={"include.path": [str(clone_settings(SERVER, tmp_path))]})
    service._node.store.root.path = tmp_path
    transfer.user.settings = LfsSettings({})
    transfer.remotes().lock_server.return_value = SERVER
    LfsService._settle_at(service, transfer, tmp_path / "config")
    assert "prepush" in hook.read_text()
