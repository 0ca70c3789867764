"""Third-party servers and programs, each started from what `parts.py` fetches."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from real.gitea import Gitea, running_gitea
from real.parts import GIT_LFS, GITS, need


@pytest.fixture(scope="session")
def gitea() -> Iterator[Gitea]:
    """A forge; tests make repositories of their own there."""
    with running_gitea() as gitea:
        yield gitea


@pytest.fixture(params=["installed", *GITS])
def git_bin(request: pytest.FixtureRequest) -> Path:
    """The directory of a git, to be the first of PATH: the machine's, the oldest and the newest one that is tested."""
    if request.param == "installed":
        return Path(shutil.which("git") or "git").parent
    return need(GITS[request.param])


@pytest.fixture(scope="session")
def git_lfs() -> Path:
    """The directory of git-lfs, which git finds on PATH."""
    return need(GIT_LFS)
