"""Repeats tests/forge/repos/test_any_repository.py with each tested version of git."""

import os
from pathlib import Path

import pytest
from forge.repos import test_any_repository
from forge.repos.test_any_repository import *  # noqa: F403 - tests and their fixtures

from megalfs.errors import StoreError
from megalfs.forge.repos.shared import snapshot
from megalfs.git.gitcmd import run_git


@pytest.fixture(autouse=True)
def _chosen(git_bin: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{git_bin}:{os.environ['PATH']}")


@pytest.mark.parametrize("git_bin", ["newest"], indirect=True)
def test_reftable(work: Path, publish: test_any_repository.Publish) -> None:
    """Older versions of git have no reftable."""
    test_any_repository.test_reftable(work, publish)


@pytest.mark.parametrize("git_bin", ["newest"], indirect=True)
@pytest.mark.parametrize("pattern", ["tables.list", "*.ref"])
def test_a_damaged_reftable_deletes_no_refs(tmp_path: Path, pattern: str) -> None:
    run_git(tmp_path, "init", "--bare", "--ref-format=reftable")
    signed = {"refs/heads/main": "a" * 40}
    assert not snapshot(tmp_path, signed).refs
    next(tmp_path.glob(f"reftable/{pattern}")).write_bytes(b"")
    with pytest.raises(StoreError, match="reftable"):
        snapshot(tmp_path, signed)
