"""Clients read past the interim responses of a node, however long they wait."""

from __future__ import annotations

import asyncio
from pathlib import Path
from threading import Event

import pytest
from hub_nodes import fill_cache, get, hub_node
from stand_in_hub import StandInHub

from megalfs.engine.node.http.signs_of_life import SIGNS_IN_ONE, send_sign_of_life
from megalfs.hub.proxy.gateway import HubGateway

FILE = "/acme/minilm/resolve/main/config.json"


def received(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signs: int, header: str = "") -> list[bytes]:
    """The interim responses of a request that gets so many signs."""
    answer = HubGateway._file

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

    monkeypatch.setattr(HubGateway, "_file", late)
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
