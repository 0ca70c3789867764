"""Work on a persona's clone never uses the key, name or address of its user."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode


@pytest.fixture
def ann(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "ann")) as made:
        yield made.start()


@pytest.fixture
def bob(tmp_path: Path) -> Iterator[P2pNode]:
    with closing(P2pNode(tmp_path / "bob")) as made:
        made.git("config", "--global", "user.name", "Bob")
        yield made


@pytest.fixture
def ghost(bob: P2pNode) -> str:
    """The key of Bob's persona."""
    return str(bob.megalfs.ok("persona", "new", "ghost", "--json").records[0]["key"])


def test_a_submodule_belongs_to_the_persona(ann: P2pNode, bob: P2pNode, ghost: str) -> None:
    allow, top = ("-c", "protocol.p2p.allow=always"), ann.repository()
    ann.share(ann.repository("lib"), "--reader", ghost)
    ann.git(*allow, "submodule", "add", ann.url("lib.git"), "modules/lib", cwd=top)
    ann.git("commit", "-m", "lib", cwd=top)
    ann.share(top)
    bob.git(*allow, "clone", "--recurse-submodules", ann.url().replace("//", f"//{ghost}@"), "clone")
    bob.git("-C", "clone", "worktree", "add", "../second")
    bob.git(*allow, "-C", "second", "submodule", "update", "--init")
    for tree in ("clone", "second"):
        assert bob.git("-C", f"{tree}/modules/lib", "config", "user.name").out == "ghost\n"
