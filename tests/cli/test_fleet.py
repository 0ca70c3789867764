"""The exit code of `fleet` covers the whole cluster, and `fleet --forget` reaches the same trackers."""

import asyncio
from pathlib import Path

import pytest
from nodes import place, running, url
from processes import environment

from megalfs.cli.context import Context
from megalfs.cli.main import make_parser
from megalfs.cli.ui import Ui
from megalfs.engine.net.web.http import JSON_BYTES_MAX
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.errors import NotFoundError, PartialError
from megalfs.fleet.core.machines import PRIVATE, SILENT_S, STOPPED, MachineState
from megalfs.fleet.service import FleetService
from megalfs.syntax.node_key import NodeKey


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


# The exit code of `fleet` covers the whole cluster, and only the requested names.


READY = Kept(name="m", path="/m", state="ready")


def report(node: PeerNode, name: str, *kept: Kept, ago_s: float = 0.0, version: str = "") -> None:
    disk = Disk(path="/", total=1, free=1, ours=1)
    state = MachineState(name=name, at=name, kept=kept, disk=disk, version=version)
    node.services[0]._fleet.put(NodeKey(bytes(32)), state, now=node.now() - ago_s)


async def fleet(root: Path, *words: str) -> int:
    args = make_parser("fleet").parse_args(["fleet", "--root", str(root), *words])
    return await asyncio.to_thread(args.run, Context(args, environment(root, {}), Ui()))


def test_the_failure_of_another_name_does_not_count(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            other = Kept(name="n@canary", path="/n", state="ready", hook="failed", why="keep_hook failed")
            report(tracker, "gpu", READY, other, Kept(name="typo", path="/t", state="failed", why="unknown"))
            assert await fleet(tmp_path, "m", "--tracker", url(tracker)) == 0
            for names in ([], ["n"], ["typo"]):
                with pytest.raises(PartialError, match="on gpu"):
                    await fleet(tmp_path, *names, "--tracker", url(tracker))
            report(tracker, "gpu", READY, ago_s=SILENT_S + 1)
            with pytest.raises(PartialError, match="on gpu"):
                await fleet(tmp_path, "m", "--tracker", url(tracker))

    asyncio.run(run())


def test_a_name_that_nobody_keeps_is_no_machine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "gpu", READY)
            with pytest.raises(PartialError, match=r"^no machine reports that it keeps nosuch$"):
                await fleet(tmp_path, "nosuch", "--tracker", url(tracker))

    asyncio.run(run())
    assert "everything" not in capsys.readouterr().out


def test_a_hub_model_may_be_among_the_unnamed_ones(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "gpu1", READY, Kept(name="hf/acme/m", path="/h", state="ready"))
            report(tracker, "gpu2", READY, Kept(name=PRIVATE, path=""))
            assert await fleet(tmp_path, "m", "--tracker", url(tracker)) == 0
            with pytest.raises(PartialError, match="on gpu2"):
                await fleet(tmp_path, "hf://acme/m", "--tracker", url(tracker))

    asyncio.run(run())


def test_a_full_table_is_no_success(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.fleet.core.machines.NODES_MAX", 1)

    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "gpu1", Kept(name="m", path="/m"))
            report(tracker, "gpu2", READY)
            with pytest.raises(PartialError, match="not everything is on the tracker's list"):
                await fleet(tmp_path, "--tracker", url(tracker))

    asyncio.run(run())


def test_a_large_fleet_is_read_without_a_node(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "gpu", Kept(name="m", path="/m", state="ready", version="0" * JSON_BYTES_MAX))
            assert await fleet(tmp_path, "--tracker", url(tracker)) == 0

    asyncio.run(run())


def test_a_node_without_trackers_does_not_hide_the_tracker_beside_it(tmp_path: Path) -> None:
    async def run() -> None:
        async with (
            running(tmp_path, services=[FleetService], is_tracker=True) as tracker,
            running(tmp_path, services=[FleetService]) as node,
        ):
            report(tracker, "gpu", Kept(name="m", path="/m"))
            report(node, "head", READY)
            tracker.store.root.processes.write_tracker(listen=str(place(tracker)), http_port=tracker.port)
            node.store.root.processes.write_node(listen=str(place(node)), http_port=node.port)
            try:
                with pytest.raises(PartialError, match="on gpu"):
                    await fleet(tmp_path)
            finally:
                node.store.root.processes.clear_node()

    asyncio.run(run())


def test_each_machines_version_is_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            report(tracker, "old", READY)
            for number in range(11):
                report(tracker, f"gpu{number}", READY, version="0.3.0" if number < 2 else "0.2.0")
            assert await fleet(tmp_path, "--tracker", url(tracker)) == 0

    asyncio.run(run())
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "megalfs unknown on old",
        "megalfs 0.3.0 on gpu0, gpu1",
        "megalfs 0.2.0 on the other 9 machines",
    ]
