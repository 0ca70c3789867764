"""Runs the tests of the engine on free-threaded Python, with a compiled scheduler."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from processes import REPOSITORY
from real.parts import FREE_THREADED_PYTHON, need

TOOLS = ("pytest", "pytest-xdist", "hypothesis", "pyte", "pyfastcdc", "tlslite-ng", "boto3", "safetensors")
# Python takes the lock again when it loads an extension that does not declare that it works without.
LOCK_STAYS_OFF = """
import importlib, pkgutil, sys
import megalfs.engine, megalfs_ext
for each in pkgutil.walk_packages(megalfs.engine.__path__, "megalfs.engine."):
    importlib.import_module(each.name)
import blake3, ifaddr, zeroconf.asyncio, cryptography.hazmat.primitives.ciphers.aead
import megalfs.forge.board.core.notes, megalfs.forge.dht.core.bencode, megalfs.hub.proxy.gateway
assert megalfs.engine.swarm.core.swarm.__file__.endswith(".so")
assert not sys._is_gil_enabled()
"""


def run(*argv: object, cwd: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST"))}
    done = subprocess.run(list(map(str, argv)), cwd=cwd, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, f"{argv}\n{done.stdout[-20_000:]}\n{done.stderr[-5000:]}"


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of this checkout, installed in a `.venv` of that Python."""
    clone = tmp_path_factory.mktemp("free")
    listing = ["git", "ls-files", "-co", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=REPOSITORY, text=True).splitlines():
        if (REPOSITORY / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, clone / name)
    run(need(FREE_THREADED_PYTHON) / "python", "-m", "venv", ".venv", cwd=clone)
    editable = ("--config-settings", "editable_mode=compat", "--editable", ".[socks]")
    run(".venv/bin/python", "-m", "pip", "install", "--quiet", *TOOLS, *editable, cwd=clone)
    for built in clone.glob("megalfs/**/*.so"):
        built.touch()  # newer than their sources: see conftest.py
    return clone


def test_no_module_turns_the_lock_on(clone: Path) -> None:
    run(".venv/bin/python", "-W", "error", "-c", LOCK_STAYS_OFF, cwd=clone)


def test_the_engine_passes_its_tests(clone: Path) -> None:
    workers = ("-n", "4", "--dist", "loadfile")
    run(".venv/bin/python", "-m", "pytest", "-q", *workers, "tests/engine", "tests/test_cpus.py", cwd=clone)
