"""No wrong byte of the Hub stays in a client's file, however that client resumes."""

import asyncio
import os
from collections.abc import Iterator
from http.client import IncompleteRead
from pathlib import Path
from random import Random
from urllib.request import Request, urlopen

import pytest
from hub_nodes import get, hub_node, oid_of
from processes import CURRENT_CLIENT
from stand_in_hub import StandInHub

from megalfs.engine.disk.quota import Quotas, Room
from megalfs.engine.net.limiter import RateLimiter
from megalfs.errors import SpaceError
from megalfs.hub.proxy.retries import Repeater
from megalfs.hub.proxy.stream import HubStream

WEIGHTS = Random(6).randbytes(3 << 20)
FILE = "/acme/minilm/resolve/main/model.safetensors"


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub(flips=1000, limiter=RateLimiter(20 << 20)).running() as stand_in:
        stand_in.add("acme/minilm", {"model.safetensors": WEIGHTS})
        yield stand_in


def test_a_restarted_node_remembers_wrong_bytes_for_a_while(tmp_path: Path, hub: StandInHub) -> None:
    async def run() -> None:
        async with hub_node(tmp_path, hub.url) as node:
            with pytest.raises(Exception, match="IncompleteRead"):
                await get(node, FILE)
        async with hub_node(tmp_path, hub.url) as node:
            resumed = await get(node, FILE, Range="bytes=2000-")
            assert (resumed.status, resumed.body == WEIGHTS) == (200, True)
        [mark] = tmp_path.glob("root/**/spoiled/*")
        os.utime(mark, (0, 0))
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE, Range="bytes=2000-")).status == 206
        assert not mark.exists()

    asyncio.run(run())


def test_bytes_that_a_stopped_node_never_proved_are_not_continued(tmp_path, hub, monkeypatch):
    async def run():
        with monkeypatch.context() as patch:
            patch.setattr(HubStream, "ended", lambda _: asyncio.Event().wait())
            patch.setattr("megalfs.hub.proxy.downloads.Downloads._note_refutations", lambda *_: None)
            async with hub_node(tmp_path, hub.url) as node:
                request = Request(
                    f"http://127.0.0.1:{node.port}{FILE}", headers={"User-Agent": CURRENT_CLIENT}
                )
                with await asyncio.to_thread(urlopen, request) as response:
                    assert await asyncio.to_thread(response.read, 2000) != WEIGHTS[:2000]
        for each in tmp_path.rglob("*.megalfs-part*"):  # as `gc` does
            each.unlink()
        async with hub_node(tmp_path, hub.url) as node:
            resumed = await get(node, FILE, Range="bytes=2000-")
            assert (resumed.status, resumed.body == WEIGHTS) == (200, True)

    asyncio.run(run())


def test_a_script_that_was_passed_wrong_bytes_is_told_to_start_again(tmp_path, hub, monkeypatch):
    """`download-model.py` of text-generation-webui appends every successful answer to its unfinished file."""
    monkeypatch.setattr(Quotas, "room", lambda *_, **__: Room(0, 0))
    agent = "python-requests/2.32.5"

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            with pytest.raises(Exception, match="IncompleteRead"):
                await get(node, FILE, User_Agent=agent)
            resumed = await get(node, FILE, User_Agent=agent, Range="bytes=2000-")
            assert (resumed.status, resumed.body) == (409, b"")
            aware = {"Range": "bytes=2000-", "If_Range": f'"{oid_of(WEIGHTS)}"'}
            for headers in ({}, {"Range": "bytes=0-"}, aware):
                assert (await get(node, FILE, User_Agent=agent, **headers)).body == WEIGHTS

    asyncio.run(run())


@pytest.mark.parametrize("agent", ["Wget/1.21.3", "curl/8.5.0", "llama-cpp", "hf_hub/1.4.0", "hf_hub/0.36.1"])
def test_only_the_current_clients_get_unproven_bytes(tmp_path: Path, hub: StandInHub, agent: str) -> None:
    async def run() -> None:
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE, User_Agent=agent)).body == WEIGHTS
            assert hub.flips is None
            assert (await get(node, FILE, User_Agent=agent, Range="bytes=2000-")).status == 206

    asyncio.run(run())


def test_wrong_bytes_are_not_continued_after_the_disk_fails(tmp_path, hub, monkeypatch):
    """The node's file has been repaired, so its hash says nothing about the sent bytes."""
    wait = HubStream.wait
    sent = asyncio.Event()

    async def repair_and_fail(self, offset):
        if not offset:
            await wait(self, 2000)
            return 2000
        await sent.wait()
        os.pwrite(self.fileno(), WEIGHTS[:2000], 0)
        self.refutations = 1
        raise SpaceError("the disk is full")

    monkeypatch.setattr(HubStream, "wait", repair_and_fail)
    monkeypatch.setattr(HubStream, "_commit", lambda *_: None)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            request = Request(f"http://127.0.0.1:{node.port}{FILE}", headers={"User-Agent": CURRENT_CLIENT})
            with await asyncio.to_thread(urlopen, request) as response:
                assert await asyncio.to_thread(response.read, 2000) != WEIGHTS[:2000]
                sent.set()
                with pytest.raises((IncompleteRead, ConnectionError)):
                    await asyncio.to_thread(response.read)

    asyncio.run(run())


@pytest.mark.parametrize("agent", ["Wget/1.21.3", "llama-cpp"])
def test_a_client_that_waits_for_the_proof_outlasts_an_outage(tmp_path, hub, monkeypatch, agent):
    may_be_brief = Repeater._may_be_brief

    def go_down(offset):
        if offset > 1 << 20:
            hub.is_down = True
            raise OSError

    async def decide_and_return(*args):
        goes_on = await may_be_brief(*args)
        hub.is_down, hub.before_block = False, lambda _: None
        return goes_on

    hub.flips, hub.before_block = None, go_down
    monkeypatch.setattr(Repeater, "_may_be_brief", decide_and_return)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            reply = await get(node, FILE, User_Agent=agent)
            assert (reply.status, reply.body == WEIGHTS) == (200, True)

    asyncio.run(run())
