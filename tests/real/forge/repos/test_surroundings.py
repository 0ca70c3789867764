"""Shared repositories with other owners, relative submodules, copied homes and moved trackers, with each git."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from forge.repos.test_any_repository import OLD, git
from helpers_lfs import Person, content, new_person, oid_of, requires_git_lfs
from helpers_p2p import P2pNode
from processes import ask, wait_until

__all__ = ["new_person"]


@pytest.fixture
def ann(git_bin: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[P2pNode]:
    monkeypatch.setenv("PATH", f"{git_bin}:{os.environ['PATH']}")
    with closing(P2pNode(tmp_path / "ann")) as node:
        yield node.start()


@pytest.fixture
def bob(ann: P2pNode) -> Iterator[P2pNode]:
    with closing(P2pNode(ann.directory.with_name("bob"))) as node:
        yield node


def test_a_relative_submodule_needs_no_node(ann: P2pNode, bob: P2pNode) -> None:
    lib, app = ann.repository("lib"), ann.repository("app")
    ann.git("-c", "protocol.file.allow=always", "submodule", "add", "-q", lib, "lib", cwd=app)
    ann.git("config", "-f", ".gitmodules", "submodule.lib.url", "../lib.git", cwd=app)
    ann.git("commit", "-qam", "Add lib", cwd=app)
    ann.share(lib)
    ann.share(app)
    bob.git(
        "-c", "protocol.p2p.allow=always", "clone", "-q", "--recurse-submodules", ann.url("app.git"), "app"
    )
    assert (bob.directory / "app/lib/file0.txt").read_text() == "lib 0\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_a_repository_of_another_user(ann: P2pNode, bob: P2pNode) -> None:
    for name, is_bare in (("work", False), ("bare", True)):
        path = ann.repository(name, bare=is_bare)
        ann.share(path)
        subprocess.run(["chown", "-R", "54321:54321", path], check=True)
        bob.git("clone", "-q", ann.url(f"{name}.git"), name)
        assert (bob.directory / name / "file0.txt").read_text() == f"{name} 0\n"


def test_an_old_history_can_be_pushed(ann: P2pNode, bob: P2pNode) -> None:
    shared, work = ann.repository(), bob.repository()
    ann.share(shared)
    ann.megalfs.ok("repo", "allow", "tiny", bob.key)
    bob.commit(work, "f", "old")
    git(work, f"author='Ann <a@example.invalid>1 -700'; {OLD}")
    bob.git("push", "-q", ann.url(), "old", cwd=work)
    assert ann.head(shared, "old") == bob.head(work, "old")


def test_a_copied_key_is_reported(tmp_path: Path) -> None:
    with closing(P2pNode(tmp_path / "old")) as old, closing(P2pNode(tmp_path / "new")) as new:
        shutil.copytree(old.megalfs.root, new.megalfs.root, dirs_exist_ok=True)
        old.start().share(old.repository())
        assert "this machine has the same key" in new.start().git("clone", old.url(), "tiny", ok=False).err


def test_12000_tags_are_copied(tmp_path: Path) -> None:
    with closing(P2pNode(tmp_path / "ann")) as ann, closing(P2pNode(tmp_path / "bob")) as bob:
        work = ann.repository()
        head = ann.head(work)
        (work / ".git/packed-refs").write_text(
            "".join(f"{head} refs/tags/build-{n:05}\n" for n in range(12_000))
        )
        ann.start().share(work)
        bob.start("--bootstrap-node", ann.bootstrap)
        wait_until(
            lambda: "state 1, followed\n" in bob.megalfs.run("repo", "list").out,
            "Bob has a copy",
            timeout_s=240,
        )
        ann.stop()
        assert bob.git("ls-remote", f"p2p://{ann.key}/tiny.git").out.count("refs/tags/build-") == 12_000


@requires_git_lfs
def test_older_files_are_announced_to_a_new_tracker(new_person: Callable[..., Person]) -> None:
    old, new = (new_person(name).serve("tracker") for name in ("old", "new"))
    ann, bob, data = new_person("ann").install(), new_person("bob").install(), content(1, 20_000)
    work = ann.new_repository(tracker=f"http://{old.address}")
    ann.commit(work, {"a.bin": data})
    ann.git("push", "-q", "origin", "main", cwd=work)
    old.kill()
    ann.ok("lfs", "init-repo", "--tracker", f"http://{new.address}", "--force", cwd=work)
    # An editor on Windows saves the file once more.
    named = (work / ".megalfs.toml").read_text()
    ann.commit(work, {".megalfs.toml": named.replace("\n", "\r\n").encode("utf-8-sig")})
    ann.git("push", "-q", "origin", "main", cwd=work)
    wait_until(lambda: bool(ask(new.address, f"/v1/peers/{oid_of(data)}").json()["peers"]), "an announcement")
    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    assert (bob.directory / "clone/a.bin").read_bytes() == data


def test_a_git_that_is_too_old_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """conda-forge has no git 2.30, so a script reports that version."""
    script = tmp_path / "git"
    script.write_text(
        f'#!/bin/sh\ncase "$*" in *version) echo git version 2.30.2;; *) exec {shutil.which("git")} "$@";; esac\n'
    )
    script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with closing(P2pNode(tmp_path / "ann")) as ann:
        refused = ann.megalfs.run("repo", "add", ann.repository())
        assert refused.code != 0
        assert "2.31" in refused.err
        ann.megalfs.ok("lfs", "install")
