"""Clients read past the interim responses of a node, however long they wait."""

import asyncio
from pathlib import Path
from random import Random
from threading import Event

import pytest
from hub_nodes import fill_cache, get, hub_node
from stand_in_hub import StandInHub

from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.node.http.signs_of_life import SIGNS_IN_ONE, send_sign_of_life
from megalfs.hub.proxy.resolve import FileRoute

FILE = "/acme/minilm/resolve/main/config.json"


def received(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signs: int, header: str = "") -> list[bytes]:
    """The interim responses of a request that gets so many signs."""
    answer = FileRoute.answer

    async def late(gateway, request):
        for _ in range(signs):
            send_sign_of_life(request)
        return await answer(gateway, request)

    async def run(url: str) -> bytes:
        async with hub_node(tmp_path, url) as node:
            assert (await get(node, FILE)).body == b"{}"
            reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
            writer.write(
                f"GET {FILE} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n{header}\r\n".encode()
            )
            whole = await reader.read()
            writer.close()
            return whole

    monkeypatch.setattr(FileRoute, "answer", late)
    with StandInHub().running() as hub:
        hub.add("acme/minilm", {"config.json": b"{}"})
        *interim, final, body = asyncio.run(run(hub.url)).split(b"\r\n\r\n")
    assert (final[:12], body) == (b"HTTP/1.1 200", b"{}")
    return interim


@pytest.mark.parametrize("signs", [0, 1, 2, 3, SIGNS_IN_ONE + 1, SIGNS_IN_ONE + 2, 10 * SIGNS_IN_ONE])
def test_hours_of_waiting_take_few_interim_responses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signs: int
) -> None:
    """`http.client` of Python 3.13.16 fails on the 100th."""
    interim = received(tmp_path, monkeypatch, signs)
    assert min(signs, 2) <= len(interim) <= min(signs, 11)
    assert all(each.rstrip(b".") == b"HTTP/1.1 100 Continue" for each in interim)


def test_fetch_gets_no_100_continue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert received(tmp_path, monkeypatch, 3, "sec-fetch-mode: cors\r\n") == [b"HTTP/1.1 102 Processing"] * 3


@pytest.mark.parametrize("signs", [1, 2, SIGNS_IN_ONE + 2])
def test_okhttp_gets_one_interim_response(tmp_path, monkeypatch, signs):
    """Its `CallServerInterceptor` takes a second one for the answer."""
    [interim] = received(tmp_path, monkeypatch, signs, "User-Agent: okhttp/3.13.1\r\n")
    assert interim == b"HTTP/1.1 100 Continue" + b"." * (signs - 1)


@pytest.mark.parametrize("method", ["HEAD", "GET"])
def test_a_client_gets_signs_while_the_index_is_busy(tmp_path, monkeypatch, method):
    sent, waits = Event(), []

    def link(*_):
        sent.clear()
        waits.append(sent.wait(5))

    async def run(url):
        async with hub_node(tmp_path, url) as node:
            assert (await get(node, "/acme/minilm/resolve/main/model.bin", method=method)).status == 200

    monkeypatch.setattr("megalfs.hub.proxy.files.HubFiles.link_into_cache", link)
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.LIFE_S", 0.01)
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.send_sign_of_life", lambda _: sent.set())
    with StandInHub().running() as hub:
        fill_cache(tmp_path / "hub", "acme/minilm", hub.add("acme/minilm", {"model.bin": b"weights"}))
        asyncio.run(run(hub.url))
    assert waits == [True]


# Rust programs such as candle. The requests follow `src/api/sync.rs` of huggingface/hf-hub 0.4.3.


AGENT = "unknown/None; hf-hub/0.4.3; rust/unknown"
WEIGHTS = Random(6).randbytes(3 << 20)
RUST_FILE = "/acme/minilm/resolve/main/model.safetensors"


@pytest.fixture
def hub():
    with StandInHub(limiter=RateLimiter(20 << 20)).running() as hub:
        hub.add("acme/minilm", {"model.safetensors": WEIGHTS})
        yield hub


def test_it_gets_only_proven_bytes(tmp_path, hub):
    """It appends each body to its unfinished file, even a whole file with status 200."""

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            probe = await get(node, RUST_FILE, User_Agent=AGENT, Range="bytes=0-0")
            assert probe.headers["content-range"] == f"bytes 0-0/{len(WEIGHTS)}"
            assert hub.bytes_sent == 1, "its question for the size starts no download"
            hub.flips = 1000
            for start in (0, 2000):
                reply = await get(node, RUST_FILE, User_Agent=AGENT, Range=f"bytes={start}-")
                assert reply.body == WEIGHTS[start:]

    asyncio.run(run())


@pytest.mark.parametrize(("agent", "status"), [(AGENT, b"200"), ("hf_hub/2.9.0", b"100")])
def test_it_gets_no_interim_response(tmp_path, hub, monkeypatch, agent, status):
    """ureq 2 takes `100 Continue` for the answer. It has no time-out."""
    monkeypatch.setattr("megalfs.engine.node.http.signs_of_life.LIFE_S", 0.01)
    hub.round_trip_s = 0.05

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
            request = (
                f"GET /api/models/acme/minilm HTTP/1.1\r\nHost: localhost\r\nUser-Agent: {agent}\r\n\r\n"
            )
            writer.write(request.encode())
            line = await reader.readline()
            writer.close()
            return line

    assert asyncio.run(run()).split()[1] == status
