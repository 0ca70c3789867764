"""A found public model that the user has loaded reaches all machines, whatever happened at that moment."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, get, has, hub_node, oid_of
from nodes import until
from stand_in_hub import StandInHub

from megalfs.engine.net.retries import NONE
from megalfs.engine.store.reasons import HUB
from megalfs.errors import BusyError, SpaceError, StoreError
from megalfs.hub.readers import HubReaders

NAME = "acme/minilm"
WEIGHTS = Random(7).randbytes(100_000)
OID = oid_of(WEIGHTS)
REVISION = f"/api/models/{NAME}/revision/main"  # all that a client with the whole model asks for


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """The Hub, with a model that is in the node's cache already."""
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.AWAY_S", 0.0)
    monkeypatch.setattr("megalfs.hub.proxy.loaded.CONFIRM_S", 0.01)
    with StandInHub().running() as hub:
        fill_cache(tmp_path / "hub", NAME, hub.add(NAME, {"model.safetensors": WEIGHTS}))
        yield hub


@pytest.mark.parametrize("status", [429, 503])
def test_the_hub_refuses_the_list_for_a_moment(tmp_path, hub, status):
    hub.refuses, hub.refusal, hub.refuses_below = 2, status, f"/api/models/{NAME}/tree"

    async def scene():
        async with hub_node(tmp_path, hub.url) as node, hub_node(tmp_path / "stranger") as stranger:
            await until(lambda: OID in node.announcer.found)
            assert (await get(node, REVISION)).status == 200
            await until(lambda: node.may_read(None, OID))
            assert await has(stranger, node, WEIGHTS)

    asyncio.run(scene())


@pytest.mark.parametrize("kind", [BusyError, SpaceError, StoreError])
def test_the_index_fails_for_a_moment(tmp_path, hub, monkeypatch, kind):
    async def scene():
        async with hub_node(tmp_path, hub.url) as node:
            assert await asyncio.to_thread(node.found.take_up, OID)
            write, errors = node.store.access.rewrite, [kind("not now"), kind("not yet")]

            def failing(*args):
                if errors:
                    raise errors.pop()
                write(*args)

            monkeypatch.setattr(node.store.access, "rewrite", failing)
            assert (await get(node, REVISION)).status == 200
            await until(lambda: node.may_read(None, OID))
            assert not errors

    asyncio.run(scene())


@pytest.mark.parametrize("restarts", [False, True])
def test_the_next_load_completes_an_interrupted_one(tmp_path, hub, monkeypatch, restarts):
    def failing(*_):
        raise SpaceError("the disk is full")

    async def load(node):
        assert (await get(node, REVISION)).status == 200
        await until(lambda: node.may_read(None, OID))

    async def scene():
        async with hub_node(tmp_path, hub.url) as node:
            assert await asyncio.to_thread(node.found.take_up, OID)
            with monkeypatch.context() as patch:
                patch.setattr(node.store.access, "rewrite", failing)
                with pytest.raises(SpaceError):
                    HubReaders(node.access, node.found, node.announcer).follow([OID], HUB)
            if not restarts:
                await load(node)
        async with hub_node(tmp_path, hub.url) as node:
            await load(node)

    asyncio.run(scene())


def test_the_model_is_loaded_while_it_is_hashed_for_the_cluster(tmp_path, hub):
    async def scene():
        async with hub_node(tmp_path, hub.url) as node, hub_node(tmp_path / "stranger") as stranger:
            assert await asyncio.to_thread(
                node.found.take_up,
                OID,
                lambda _: HubReaders(node.access, node.found, node.announcer).follow([OID], HUB),
            )
            assert await has(stranger, node, WEIGHTS)

    asyncio.run(scene())
