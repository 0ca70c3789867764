"""The releases before this one: wheels, built from their commits when first needed and kept in `.cache`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from processes import REPOSITORY
from real.parts import alone

__all__ = ["first", "last", "release", "root_2", "second"]

FIRST = "b3f75ce5010eaeffdffc89df84138b31a18d6469"  # 0.1.0, without a record log
SECOND = "e82bafcd63d24f41c8dedef0412c0021dfa2953a"  # also calls itself 0.1.0
ROOT_2 = "42aa9d67da9f8437978c7b9f743edab1cfa16a68"  # 0.2.0, the only release with that format of roots
THIRD = "71c15816"  # 0.3.0
LAST = "39b08bdd"  # 0.4.0
CACHE = REPOSITORY / ".cache" / "releases"


@pytest.fixture(scope="session")
def last() -> Path:
    """Where the last version is installed, for PYTHONPATH."""
    return install(LAST)


@pytest.fixture(scope="session")
def first() -> Path:
    """As `last`, for the first release."""
    return install(FIRST)


@pytest.fixture(scope="session")
def second() -> Path:
    """As `last`, for the second release."""
    return install(SECOND)


@pytest.fixture(scope="session")
def root_2() -> Path:
    """As `last`, for 0.2.0."""
    return install(ROOT_2)


@pytest.fixture(scope="session", params=[FIRST, SECOND, ROOT_2], ids=["first", "second", "root_2"])
def release(request: pytest.FixtureRequest) -> Path:
    """As `last`, for each release whose roots need a migration."""
    return install(request.param)


def install(commit: str) -> Path:
    """Installs a release; this takes a minute, once."""
    place = CACHE / f"{commit}-{sys.implementation.cache_tag}"
    with alone(place):
        if not place.exists():
            if subprocess.run(
                ["git", "cat-file", "-e", commit], cwd=REPOSITORY, capture_output=True
            ).returncode:
                pytest.skip(f"this clone has no commit {commit[:12]}: git fetch --unshallow")
            work = CACHE / f"making-{place.name}"
            shutil.rmtree(work, ignore_errors=True)
            build(commit, work).rename(place)
            shutil.rmtree(work)
    return place


def build(commit: str, work: Path) -> Path:
    """Builds a wheel of a release as people do, from its sources alone, and installs it."""
    work.mkdir(parents=True)
    source = subprocess.run(
        ["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=True
    ).stdout
    (work / "source").mkdir()
    subprocess.run(["tar", "-x", "-C", work / "source"], input=source, check=True)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    environ = os.environ | {"MEGALFS_PURE": "1"}  # half a minute less, with the same decisions
    wheel = [*pip, "wheel", "--no-deps", "--no-build-isolation", "-w", work, work / "source"]
    subprocess.run(wheel, env=environ, check=True)
    subprocess.run([*pip, "install", "--no-deps", "--target", work / "here", *work.glob("*.whl")], check=True)
    return work / "here"
