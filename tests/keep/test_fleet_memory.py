"""A tracker and a node on one root each remember their own machines."""

from __future__ import annotations

import asyncio
from pathlib import Path

from nodes import get, running

from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.keep.core.fleet import MachineState
from megalfs.keep.fleet import FleetService


def report(node: PeerNode, name: str) -> None:
    kept, disk = (Kept(name="m", path="/m", state="ready"),), Disk(path="/", total=1, free=1, ours=1)
    state = MachineState(name=name, at=name, kept=kept, disk=disk)
    node.services[0]._fleet.put(NodeKey(name.encode() * 32), state, now=node.now())


async def machines(root: Path, *, is_tracker: bool) -> list[str]:
    async with running(root, services=[FleetService], is_tracker=is_tracker) as node:
        return [each["name"] for each in (await get(node, "/v1/fleet")).json()["nodes"]]


def test_a_node_does_not_overwrite_the_machines_of_a_tracker(tmp_path: Path) -> None:
    async def run() -> None:
        async with (
            running(tmp_path, services=[FleetService]) as node,
            running(tmp_path, services=[FleetService], is_tracker=True) as tracker,
        ):
            report(tracker, "a")
            report(node, "b")
        assert await machines(tmp_path, is_tracker=True) == ["a"]
        assert await machines(tmp_path, is_tracker=False) == ["b"]

    asyncio.run(run())


def test_a_node_reads_the_file_of_the_previous_release(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "a")
        assert (tmp_path / "fleet.json").exists()
        assert await machines(tmp_path, is_tracker=False) == ["a"]

    asyncio.run(run())
