"""Rust programs such as candle. The requests follow `src/api/sync.rs` of huggingface/hf-hub 0.4.3."""

import asyncio
from random import Random

import pytest
from hub_nodes import get, hub_node
from stand_in_hub import StandInHub

from megalfs.engine.net.limiter import RateLimiter

AGENT = "unknown/None; hf-hub/0.4.3; rust/unknown"
WEIGHTS = Random(6).randbytes(3 << 20)
FILE = "/acme/minilm/resolve/main/model.safetensors"


@pytest.fixture
def hub():
    with StandInHub(limiter=RateLimiter(20 << 20)).running() as hub:
        hub.add("acme/minilm", {"model.safetensors": WEIGHTS})
        yield hub


def test_it_gets_only_proven_bytes(tmp_path, hub):
    """It appends each body to its unfinished file, even a whole file with status 200."""

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            probe = await get(node, FILE, User_Agent=AGENT, Range="bytes=0-0")
            assert probe.headers["content-range"] == f"bytes 0-0/{len(WEIGHTS)}"
            assert hub.bytes_sent == 1, "its question for the size starts no download"
            hub.flips = 1000
            for start in (0, 2000):
                reply = await get(node, FILE, User_Agent=AGENT, Range=f"bytes={start}-")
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
