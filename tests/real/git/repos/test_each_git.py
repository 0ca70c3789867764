"""Repeats tests/git/repos/test_any_repository.py with each tested version of git."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from git.repos import test_any_repository
from git.repos.test_any_repository import *  # noqa: F403 - tests and their fixtures


@pytest.fixture(autouse=True)
def _chosen(git_bin: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{git_bin}:{os.environ['PATH']}")


@pytest.mark.parametrize("git_bin", ["newest"], indirect=True)
def test_reftable(work: Path, publish: test_any_repository.Publish) -> None:
    """Older versions of git have no reftable."""
    test_any_repository.test_reftable(work, publish)
