"""Machines tell a tracker what they keep; a page and a command show all of them."""

import asyncio
import base64
import os
import shutil
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from kept_models import configure, leads_to, publish, versions
from machines import Lan, lan
from nodes import get, place, running, url
from processes import Megalfs, ask, free_port, wait_until
from warm import pid_of

from megalfs.cli.fleet import _fetch_fleet
from megalfs.config import Settings
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.local_node import post_machine
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError
from megalfs.fleet.core.machines import SILENT_S, STOPPED, MachineState
from megalfs.fleet.service import FORGET_PATH, FleetService
from megalfs.syntax.node_key import NodeKey
from megalfs.version import __version__

__all__ = ["lan"]

HOSTILE = "<img/src=x/onerror=document.title=1>"


def test_a_tracker_shows_the_fleet(new_node: Callable[[str], Megalfs]) -> None:
    head, gpu = new_node("head"), new_node("gpu")
    (head.directory / "word").write_text("let-me-look\n")
    head.environ |= {"MEGALFS_READ_TOKEN": str(head.directory / "word")}
    tracker = head.serve("tracker")
    (gpu.directory / "model").write_bytes(b"m" * 1000)
    gpu.ok("publish", "model", "--name", "m", "--reader", "all")
    gpu.environ |= {"MEGALFS_TRACKERS": f"http://{tracker.address}", "MEGALFS_KEEP": "m"}
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    asked = ("fleet", "m", "--tracker", tracker.address)
    assert head.ok(*asked, "--wait", "60").out.startswith(
        "1 of 1 machines has everything.\nm  1 of 1  1.0 KiB"
    )
    assert head.run(*asked[:1], "other", *asked[2:]).code == 9, "no machine keeps that name"
    laptop = new_node("laptop")
    laptop.environ["MEGALFS_READ_TOKEN"] = "~/word"
    missing = laptop.run(*asked)
    assert (missing.code, "/laptop/word" in missing.err) == (3, True)
    shutil.copy(head.directory / "word", laptop.directory)
    assert f"\nmegalfs {__version__} on " in laptop.ok(*asked).out
    login = base64.b64encode(b"any:let-me-look").decode()
    assert ask(tracker.address, "/", {"Authorization": f"Basic {login}"}).status == 200


def test_fleet_does_not_report_success_too_early(lan: Lan) -> None:
    """It does not report success while a machine lacks the new version or is stopped, or the tracker is down."""
    head, store, gpu = lan["head"], lan["store"], lan["gpu"]
    settings = {"trackers": ["http://head:7427"], "keep_dir": str(gpu.home / "models")}
    tracker = head.start("megalfs tracker", until="ctrl-c stops")
    configure(store, trackers=settings["trackers"])
    publish(store, 1)
    store.start("megalfs node start", until="ctrl-c stops")
    configure(gpu, **settings, keep=["m"], trusted_keys=store.ok("megalfs auth show").out.split()[:1])
    node = gpu.start("megalfs node start", until="ctrl-c stops")
    assert "1 of 1 machine" in head.ok("megalfs fleet --wait 1m m").out

    os.kill(pid_of(node.process), signal.SIGSTOP)
    first, second = leads_to(gpu), publish(store, 2)
    wait_until(lambda: head.run("megalfs fleet m").code == 9, "the new version is lacking")
    os.kill(pid_of(node.process), signal.SIGCONT)
    head.ok("megalfs fleet --wait 1m m")
    assert leads_to(gpu) == second

    refused = gpu.run("megalfs fleet")
    assert (refused.code, "head:7427 shows the cluster only to itself" in refused.err) == (7, True)
    tracker.stop()
    silent = gpu.run("megalfs fleet")
    assert (silent.code, "head:7427 did not answer" in silent.err) == (5, True)
    waits = head.start("megalfs fleet --wait 1m m")
    tracker = head.start("megalfs tracker", until="ctrl-c stops")
    assert waits.wait().code == 0
    assert versions(gpu) == {first, second}, "the old version stays an hour for its readers"
    node.stop()
    assert "its node was stopped" in head.run("megalfs fleet m").out
    tracker.stop()
    head.start("megalfs tracker", until="ctrl-c stops")
    assert "its node was stopped" in head.run("megalfs fleet m").out, "also after the tracker restarts"


def test_an_unreachable_tracker_is_reported(megalfs: Megalfs) -> None:
    """A machine with a mistyped tracker keeps its files, but would never learn of a new version."""
    url = f"http://127.0.0.1:{free_port()}"
    megalfs.environ["MEGALFS_TRACKERS"] = url
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    forms = "tracker silent", f"cannot announce to {url}"  # the second, if the node is not ready yet
    wait_until(lambda: any(each in node.out + node.err for each in forms), "the log says so")
    found = {str(each["id"]): each["level"] for each in megalfs.run("doctor", "--json").records}
    assert found["tracker"] == "bad"


# A tracker and a node on one root each remember their own machines.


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


# `megalfs fleet` with retired machines, a tracker that is down, and a token file from Windows.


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


def test_the_token_file_may_come_from_windows(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_bytes("word\r\n".encode("utf-8-sig"))
    only = {"read_token": str(token), "allow_keys": frozenset({SigningKey(bytes(32)).public})}

    async def run() -> None:
        async with running(tmp_path / "t", services=[FleetService], is_tracker=True, **only) as tracker:
            assert (await in_daemon_thread(_fetch_fleet, url(tracker), str(token)))["nodes"] == []

    asyncio.run(run())
