"""A persona has its own key and settings, and publishes only commits that do not identify its user."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode

REWRITE = ("--exec", "git commit -q --amend --no-edit --reset-author")


@pytest.fixture
def bob(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "bob", TZ="UTC")) as made:
        made.git_environ = {
            name: value
            for name, value in made.git_environ.items()
            if not name.startswith(("GIT_AUTHOR", "GIT_COMMITTER"))
        }
        Path(made.git_environ["HOME"]).mkdir(exist_ok=True)
        made.git("config", "--global", "user.name", "Bob")
        made.git("config", "--global", "user.email", "bob@example.org")
        yield made


def test_a_persona_publishes_only_its_own_commits(bob: P2pNode, tmp_path: Path) -> None:
    made = bob.megalfs.ok("persona", "new", "ghost")
    key, clone = made.out.strip(), bob.directory / "clone"
    assert "same IP address" in made.err
    with closing(P2pNode(tmp_path / "ann")) as ann:
        shared = ann.repository(bare=True)
        ann.share(shared, "--allow", key)
        url = ann.start().url().replace("//", f"//{key}@")
        bob.git("clone", url, clone)
        for name, more in (("a", {"TZ": "JST-9"}), ("b", {"GIT_AUTHOR_NAME": "Bob"}), ("c", {})):
            (clone / name).touch()
            bob.git("add", ".", cwd=clone)
            bob.git("commit", "-m", name, cwd=clone, **more)
        assert "2 commits have a name other than ghost" in bob.git("push", cwd=clone, ok=False).err
        assert ann.git("cat-file", "-e", bob.head(clone), cwd=shared, ok=False).code
        for command in ("patch open", "repo add"):
            refused = bob.megalfs.run("--persona", "ghost", *command.split(), cwd=clone)
            assert (refused.code, "2 commits" in refused.err) == (10, True)
        bob.git("rebase", "origin/main", *REWRITE, cwd=clone)
        bob.git("tag", "-am", "two", "v2", cwd=clone, GIT_COMMITTER_NAME="Bob")
        assert "1 tag has" in bob.git("push", "origin", "main", "v2", cwd=clone, ok=False).err
        bob.git("push", cwd=clone)
        assert ann.git("log", "-3", "--format=%an %ce", cwd=shared).out == "ghost ghost@persona.invalid\n" * 3

    other = bob.repository("other", commits=1)
    assert bob.git("config", "user.name", cwd=other).out == "Bob\n"
    bob.git("remote", "add", "origin", url, cwd=other)
    assert bob.git("config", "user.name", cwd=other).out == "ghost\n"


def test_settings_and_refusals(bob: P2pNode) -> None:
    settings = Path(bob.megalfs.environ["XDG_CONFIG_HOME"], "megalfs", "config.toml")
    settings.parent.mkdir(parents=True, exist_ok=True)
    settings.write_text('alias = "Bob"\nsocks = "127.0.0.1:9050"\n')
    (ghost,) = bob.megalfs.ok("persona", "new", "ghost", "--json").records
    assert ghost["socks"] == "127.0.0.1:9050", "a persona is never less hidden than its user"
    assert bob.megalfs.ok("persona", "list", "--json").records == [ghost]
    assert 'alias = ""' in bob.megalfs.ok("config", "show", "--persona", "ghost").out
    for line, code in {
        "persona new ghost": 8,
        "persona new ../up": 2,
        "persona new a --socks 9050": 2,
        "--persona typo auth show": 3,
    }.items():
        assert bob.megalfs.run(*line.split()).code == code, line

    old = bob.directory / "old" / "git"
    old.parent.mkdir()
    old.write_text(
        f'#!/bin/sh\n[ "$1" = version ] && exec echo git version 2.35.1\nexec {shutil.which("git")} "$@"\n'
    )
    old.chmod(0o755)
    bob.megalfs.environ["PATH"] = f"{old.parent}{os.pathsep}{bob.megalfs.environ['PATH']}"
    assert "git 2.36" in bob.megalfs.run("persona", "new", "second").err
    assert (
        "git 2.36"
        in bob.git(
            "ls-remote", f"p2p://{ghost['peer_id']}@{bob.key}/tiny", ok=False, GIT_EXEC_PATH=str(old.parent)
        ).err
    )
