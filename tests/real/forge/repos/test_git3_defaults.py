"""The newest git with the defaults that its Documentation/BreakingChanges.adoc announces for version 3."""

import os
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from real.forge.repos.test_p2p_bundles import asked, running_trio
from real.parts import GITS, need

from megalfs.forge.repos.bundles import make_mirror
from megalfs.forge.repos.shared import shared_refs
from megalfs.git.lfs.objects import storage_of

DEFAULTS = """
[safe]
    bareRepository = explicit
[init]
    defaultObjectFormat = sha256
    defaultRefFormat = reftable
"""


@pytest.fixture(autouse=True)
def _git3(tmp_path, monkeypatch):
    """megalfs hides the system's settings from git, so a wrapper supplies them."""
    (directory := tmp_path / "bin").mkdir()
    (directory / "defaults").write_text(DEFAULTS)
    variables = f"GIT_CONFIG_NOSYSTEM=0 GIT_CONFIG_SYSTEM='{directory}/defaults'"
    (directory / "git").write_text(f'#!/bin/sh\nexec env {variables} "{need(GITS["newest"])}/git" "$@"\n')
    (directory / "git").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")


@pytest.fixture
def bob(tmp_path):
    with closing(P2pNode(tmp_path / "bob")) as made:
        yield made


@pytest.mark.parametrize("names", ["sha1", "sha256"])
def test_history_comes_from_the_swarm_in_every_format(tmp_path, names):
    with running_trio(tmp_path, names) as trio:
        for refs in ("reftable", "files"):
            target, trace = trio.clone(refs, f"--ref-format={refs}")
            assert "the owner sends what is missing" not in trace
            assert trio.client.head(target, "HEAD~1") in asked(trace)[1]
            assert trio.client.head(target) == trio.tip
            assert trio.client.git("for-each-ref", "refs/bundles", cwd=target).out == ""
            trio.client.git("fsck", "--strict", cwd=target)


def test_a_fetch_keeps_the_format_of_an_empty_repository(tmp_path):
    with running_trio(tmp_path, "sha256") as trio:
        git = trio.client.git
        git("init", "--object-format=sha1", "empty")
        assert git("-C", "empty", "fetch", f"p2p://{trio.owner.key}/big.git", ok=False).code
        assert git("-C", "empty", "rev-parse", "--show-object-format").out == "sha1\n"


def test_an_old_git_reads_the_copies_of_a_new_one(tmp_path, monkeypatch):
    make_mirror(tmp_path / "copy.git", "sha1")
    monkeypatch.setenv("PATH", f"{need(GITS['oldest'])}:{os.environ['PATH']}")
    assert shared_refs(tmp_path / "copy.git") == {}


def test_a_bare_repository_names_its_lfs_storage(bob):
    bob.git("config", "lfs.storage", bob.directory / "large", cwd=(bare := bob.repository(bare=True)))
    assert storage_of(bare) == bob.directory / "large"


def test_a_bare_repository_stays_with_its_persona(bob):
    bob.megalfs.ok("persona", "new", "ghost")
    assert bob.megalfs.run("--persona", "ghost", "repo", "add", bob.repository(bare=True)).code == 10
    bob.git("init", "--bare", "new.git")
    first = bob.megalfs.ok("--persona", "ghost", "repo", "add", "new.git").out
    assert as_typed(bob, "repo", "add", "new.git") == first


def test_a_bare_repository_inside_a_clone_chooses_no_other_root(bob):
    bob.megalfs.ok("persona", "new", "ghost")
    bob.git("init", "--bare", inner := bob.repository() / "inner.git")
    bob.git(f"--git-dir={inner}", "config", "megalfs-persona.root", inner)
    (inner / "persona.toml").write_text('alias = "stranger"\n')
    assert 'alias = ""' in as_typed(bob, "config", "show", cwd=inner)


def as_typed(user: P2pNode, *argv: str, cwd: Path | None = None) -> str:
    """Runs megalfs without `--root`, which would rule out a persona."""
    return subprocess.check_output(
        ["megalfs", *argv], cwd=cwd or user.directory, env=user.git_environ, text=True, timeout=120
    )
