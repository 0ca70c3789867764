"""Fixtures that several test modules use."""

import gc
import logging
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from hypothesis import HealthCheck, find, settings, strategies
from processes import Megalfs

from megalfs import engine
from megalfs.cli.main import GC_THRESHOLD

pytest_plugins = ["temporary"]
# These files start first. The last three are in tests/real.
LONGEST = {"test_contract.py", "test_dangers.py", "test_transcripts.py", "test_cli.py", "test_training.py"}
LONGEST |= {"test_install.py", "test_forge.py", "test_power_cuts.py"}

# Property-based tests draw the same examples in every run, and a busy machine does not fail them.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("seeded")
# A script's background job ignores ctrl-c, and the programs of the tests would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionstart() -> None:
    """A compiled module shadows its source, so tests would miss changes made since the build."""
    for compiled in Path(engine.__file__).parent.rglob("*.so"):
        source = compiled.with_name(compiled.name.partition(".")[0] + ".py")
        if source.exists() and source.stat().st_mtime > compiled.stat().st_mtime:
            pytest.exit(f"{source.name} was changed after it was compiled: `make` compiles it again", 1)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Modules and tests stay alive for the whole run, so the garbage collector need not scan them."""
    gc.disable()
    try:
        return (yield)
    finally:
        # hypothesis creates its generator at first use, and warns if the owner of that is already frozen.
        find(strategies.none(), lambda _: True)
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Files that wait for processes start first. Pure tests come last, and keep the cores busy until the end."""
    pure = {"core", "chunk", "ext", "formats", "protocol"}
    items.sort(key=lambda item: (item.path.name not in LONGEST, item.path.parent.name in pure))


@pytest.fixture(autouse=True)
def _no_lasting_messages() -> Iterator[None]:
    """A command that runs in this process leaves a log handler, whose stream pytest then closes."""
    yield
    for handler in list(logging.root.handlers):
        if type(handler).__module__ == "megalfs.cli.messages":
            logging.root.removeHandler(handler)


@pytest.fixture
def new_node(tmp_path: Path) -> Iterator[Callable[[str], Megalfs]]:
    """Makes roots by name, each with commands of its own; ends everything they started."""
    made: list[Megalfs] = []

    def make(name: str) -> Megalfs:
        made.append(Megalfs(tmp_path / name))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def megalfs(new_node: Callable[[str], Megalfs]) -> Megalfs:
    """One root and its commands."""
    return new_node("node")


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory, owner: P2pNode) -> Iterator[P2pNode]:
    """Has a node, which knows the `owner` of its module."""
    node = P2pNode(tmp_path_factory.mktemp("member")).start("--bootstrap-node", owner.bootstrap)
    yield node
    node.close()
