"""No wrong byte of the Hub stays in a client's file, however that client resumes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hub_nodes import get, hub_node
from stand_in_hub import StandInHub

from megalfs.net.limiter import RateLimiter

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


@pytest.mark.parametrize("agent", ["Wget/1.21.3", "aria2/1.36.0", "llama-cpp"])
def test_a_client_that_never_drops_bytes_gets_only_proven_ones(
    tmp_path: Path, hub: StandInHub, agent: str
) -> None:
    async def run() -> None:
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE, User_Agent=agent)).body == WEIGHTS
            assert hub.flips is None
            assert (await get(node, FILE, User_Agent=agent, Range="bytes=2000-")).status == 206

    asyncio.run(run())
