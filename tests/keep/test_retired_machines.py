"""`megalfs fleet` with retired machines, a tracker that is down, and a token file from Windows."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest
from nodes import place, running, url

from megalfs.cli.fleet import _fetch_fleet
from megalfs.config import Settings
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.local_node import post_machine
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError
from megalfs.keep.core.fleet import SILENT_S, STOPPED, MachineState
from megalfs.keep.fleet import FORGET_PATH, FleetService


async def add_stopped_machine(tracker: PeerNode) -> FleetService:
    (service,) = tracker.services
    kept = Kept(name="m", path="/m", state="failed", why=STOPPED)
    state = MachineState(name="gpu1", at="", kept=(kept,), disk=Disk(path="/", total=0, free=0, ours=0))
    service._fleet.put(SigningKey(bytes(32)).public, state, now=tracker.now())
    await service._remember()
    return service


async def forget(node: PeerNode) -> dict[str, object]:
    return await in_daemon_thread(
        post_machine, Settings(listen=place(node)), FORGET_PATH, body={"name": "gpu1"}
    )


def test_the_last_machine_stays_forgotten_after_a_restart(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            await add_stopped_machine(tracker)
            assert (await forget(tracker))["forgotten"]
        async with running(tmp_path, services=[FleetService], is_tracker=True) as tracker:
            assert not (await forget(tracker))["known"]

    asyncio.run(run())


def test_the_second_tracker_forgets_while_the_first_is_down(tmp_path: Path) -> None:
    async def run(down: str) -> None:
        async with running(tmp_path / "t", services=[FleetService], is_tracker=True) as tracker:
            service = await add_stopped_machine(tracker)
            async with running(
                tmp_path / "n", services=[FleetService], trackers=(down, url(tracker))
            ) as node:
                with pytest.raises(TemporaryError):
                    await forget(node)
            assert service._fleet.seen(now=tracker.now()) == []

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        asyncio.run(run(f"http://127.0.0.1:{closed.getsockname()[1]}"))


def test_a_silent_machine_does_not_count_for_a_model(tmp_path: Path, new_node) -> None:
    async def run() -> None:
        async with running(tmp_path / "t", services=[FleetService], is_tracker=True) as tracker:
            kept, disk = Kept(name="m", path="/m", state="ready"), Disk(path="/", total=0, free=0, ours=0)
            for name, age_s in (("gpu1", 0), ("gpu2", SILENT_S + 1)):
                state = MachineState(name=name, at=name, kept=(kept,), disk=disk)
                tracker.services[0]._fleet.put(SigningKey(bytes(32)).public, state, now=tracker.now() - age_s)
            done = await in_daemon_thread(new_node("ann").run, "fleet", "--tracker", url(tracker))
            assert "m  1 of 2" in done.out

    asyncio.run(run())


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_token_file_may_come_from_windows(tmp_path: Path, encoding: str) -> None:
    token = tmp_path / "token"
    token.write_bytes("word\r\n".encode(encoding))
    only = {"read_token": str(token), "allow_keys": frozenset({SigningKey(bytes(32)).public})}

    async def run() -> None:
        async with running(tmp_path / "t", services=[FleetService], is_tracker=True, **only) as tracker:
            assert (await in_daemon_thread(_fetch_fleet, url(tracker), str(token)))["nodes"] == []

    asyncio.run(run())
