"""A source of each scheme, and machines with its login."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from processes import REPOSITORY, Megalfs
from stand_in_catalogs import SCHEMES, Source, open_source


@pytest.fixture(params=os.environ.get("CONTRACT_SCHEMES", "").split() or SCHEMES)
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Source]:
    with open_source(request.param, tmp_path / "source") as opened:
        yield opened


@pytest.fixture
def machine(source: Source, new_node: Callable[[str], Megalfs], tmp_path: Path) -> Callable[..., Megalfs]:
    """Makes a member of one cluster, with these further settings."""
    new_node("maker").ok("auth", "new-cluster", tmp_path / "secret")

    def make(name: str, *, has_login: bool = True, **settings: str) -> Megalfs:
        node = new_node(name)
        settings = {"cluster_secret": str(tmp_path / "secret"), "listen": "127.0.0.1:0"} | settings
        node.environ |= source.login if has_login else source.other_login
        node.environ |= {f"MEGALFS_{key.upper()}": value for key, value in settings.items()}
        return node

    return make


@pytest.fixture
def ann(machine: Callable[..., Megalfs]) -> Megalfs:
    return machine("ann")


@pytest.fixture
def quick_rest(tmp_path: Path) -> dict[str, str]:
    """The environment of a node for which a prefix needs to rest only half a second."""
    (tmp_path / "sitecustomize.py").write_text(
        "from megalfs.keep import kept_catalogs\nkept_catalogs.QUIET_S = 0.5\n"
    )
    return {"PYTHONPATH": f"{REPOSITORY}:{tmp_path}"}
