"""One process runs several nodes on one root, as when a notebook's cell is run again."""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import environment

import megalfs
from megalfs.engine.node import control
from megalfs.engine.store import processes as records
from megalfs.engine.store.root import Root


@pytest.mark.parametrize("closed", [0, 1])
def test_a_root_names_a_running_node_until_the_last_one_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed: int
) -> None:
    for name, value in environment(tmp_path, {"MEGALFS_LISTEN": "127.0.0.1:0"}).items():
        monkeypatch.setenv(name, value)
    root = Root.open(tmp_path / "root", create=True)
    with megalfs.Node(root=root.path) as first, megalfs.Node(root=root.path) as second:
        nodes = [first, second]
        assert first.address != second.address
        told: list[str] = []
        monkeypatch.setattr(control, "post_node", lambda _root, running, _path: told.append(running.listen))
        control.close_unpublished(root)
        assert told == [first.address, second.address]
        nodes.pop(closed).close()
        running = root.processes.read_node()
        assert running is not None
        assert running.listen == nodes[0].address
        assert root.host in records._held, "other containers stay locked out"
    assert not list(root.host.glob("node*.json"))
    assert root.host not in records._held
