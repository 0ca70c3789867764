"""A pytest plugin that leaves nothing in the temporary directory. Only the files of failed tests stay."""

import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

DIRECTORY = pytest.StashKey[Path]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Gives the run one directory. Workers and commands inherit it as TMPDIR."""
    if not hasattr(config, "workerinput"):
        directory = config.stash[DIRECTORY] = Path(tempfile.mkdtemp(prefix="megalfs-"))
        directory.chmod(0o1777)  # some tests act as other users
        os.environ["TMPDIR"] = tempfile.tempdir = str(directory)
        config.option.basetemp = config.option.basetemp or directory / "tests"


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    if DIRECTORY in session.config.stash and not session.testsfailed:
        remove(session.config.stash[DIRECTORY])
        # Killed nodes leave empty marks of their ports. A running node locks its mark (`engine/net/reach.py`).
        for mark in Path("/var/tmp").glob("megalfs-*/ports/*"):
            with suppress(OSError), mark.open() as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                mark.unlink()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if DIRECTORY in config.stash and config.stash[DIRECTORY].exists():
        terminalreporter.line(f"files of failed tests: {config.option.basetemp}")


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Emptied after a passing test. The directory stays, so no later test gets the same path."""
    failed = request.session.testsfailed
    yield tmp_path
    if request.session.testsfailed == failed:
        remove(tmp_path)
        tmp_path.mkdir(exist_ok=True)


def remove(directory: Path) -> None:
    """Removes a directory, and the indexes that its roots keep in /var/tmp (see `engine/store/root.py`)."""
    for parent, folders, files in os.walk(directory):
        with suppress(OSError):
            for folder in (Path(parent, name) for name in folders):
                if not folder.is_symlink():
                    folder.chmod(0o700)
            if "root.json" in files:
                made_at = Path(parent, "root.json").stat().st_mtime_ns
                name = hashlib.sha256(os.fsencode(f"{parent}/{made_at}")).hexdigest()[:16]
                for index in Path("/var/tmp").glob(f"megalfs-*/{name}"):
                    shutil.rmtree(index)
    shutil.rmtree(directory, ignore_errors=True)
