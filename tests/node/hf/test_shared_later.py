"""A found public model that the user has loaded reaches all machines, whatever happened at that moment."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, has, hub_node, oid_of
from stand_in_hub import StandInHub

NAME = "acme/minilm"
WEIGHTS = Random(7).randbytes(100_000)
OID = oid_of(WEIGHTS)
REVISION = f"/api/models/{NAME}/revision/main"  # all that a client with the whole model asks for


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """The Hub, with a model that is in the node's cache already."""
    monkeypatch.setattr("megalfs.net.hf.TRIES_MAX", 1)
    monkeypatch.setattr("megalfs.node.hf.outage.AWAY_S", 0.0)
    monkeypatch.setattr("megalfs.node.hf.loaded.CONFIRM_S", 0.01)
    with StandInHub().running() as hub:
        fill_cache(tmp_path / "hub", NAME, hub.add(NAME, {"model.safetensors": WEIGHTS}))
        yield hub


def test_the_model_is_loaded_while_it_is_hashed_for_the_cluster(tmp_path, hub):
    async def scene():
        async with hub_node(tmp_path, hub.url) as node, hub_node(tmp_path / "stranger") as stranger:
            assert await asyncio.to_thread(node.found.take_up, OID, lambda _: node.give_out([OID]))
            assert await has(stranger, node, WEIGHTS)

    asyncio.run(scene())
