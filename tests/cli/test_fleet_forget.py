"""`fleet --forget` reaches the same trackers as `fleet`."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from nodes import place, running, url
from processes import environment

from megalfs.cli.context import Context
from megalfs.cli.main import make_parser
from megalfs.cli.ui import Ui
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.errors import NotFoundError, PartialError
from megalfs.keep.core.fleet import STOPPED, MachineState
from megalfs.keep.fleet import FleetService


@pytest.mark.parametrize("way", ["flag", "flag beside a node", "setting", "same root"])
def test_forget_finds_the_tracker(tmp_path: Path, way: str) -> None:
    async def run() -> None:
        async with (
            running(tmp_path / "head", services=[FleetService], is_tracker=True) as tracker,
            running(tmp_path / "desk", services=[FleetService]) as node,
        ):
            tracker.store.root.processes.write_tracker(listen=str(place(tracker)), http_port=tracker.port)
            if way == "flag beside a node":
                node.store.root.processes.write_node(listen=str(place(node)), http_port=node.port)
            kept = (Kept(name="m", path="/m", state="failed", why=STOPPED),)
            state = MachineState(name="gpu", at="", kept=kept, disk=Disk(path="/", total=1, free=1, ours=1))
            tracker.services[0]._fleet.put(NodeKey(bytes(32)), state, now=tracker.now())
            words = ["fleet", "--root", str(tmp_path / ("head" if way == "same root" else "desk"))]
            words += ["--tracker", url(tracker)] * way.startswith("flag")
            environ = environment(tmp_path, {"MEGALFS_TRACKERS": url(tracker)} if way == "setting" else {})

            def fleet(*more: str) -> int:
                args = make_parser("fleet").parse_args([*words, *more])
                return args.run(Context(args, environ, Ui()))

            try:
                with pytest.raises(PartialError, match="not everything is on gpu"):
                    await asyncio.to_thread(fleet)
                assert await asyncio.to_thread(fleet, "--forget", "gpu") == 0
                assert tracker.services[0]._fleet.seen(now=tracker.now()) == []
                with pytest.raises(NotFoundError, match="no tracker knows"):
                    await asyncio.to_thread(fleet, "--forget", "gpu")
            finally:
                node.store.root.processes.clear_node()

    asyncio.run(run())
