"""A node that others name as their tracker shares its own models, although it announces them to nobody."""

import asyncio
from random import Random

import pytest
from hub_nodes import fill_cache, get, hub_node, oid_of
from nodes import until, url
from stand_in_hub import StandInHub

from megalfs.hub.cache.found import cached_id

FILES = {"config.json": b"{}", "model.safetensors": Random(8).randbytes(3_000_000)}


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Runs a scene with the Hub, a node that has the model in its cache, and a node with that tracker."""
    monkeypatch.setattr("megalfs.hub.client.BUSY_S_MIN", 0.001)
    (secret := tmp_path / "secret").write_text("5" * 64)
    secret.chmod(0o600)

    async def run(hub, scene, knows):
        async with hub_node(tmp_path / "ann", hub.url, cluster_secret=str(secret)) as ann:
            await until(lambda: bool(ann.announcer.found))
            settings = {
                "secret": {"cluster_secret": str(secret)},
                "key": {"trusted_keys": frozenset([ann.key.public])},
                "nothing": {},
            }
            async with hub_node(tmp_path / "bob", hub.url, trackers=(url(ann),), **settings[knows]) as bob:
                await scene(hub, ann, bob)

    with StandInHub().running() as hub:
        fill_cache(tmp_path / "ann" / "hub", "acme/minilm", hub.add("acme/minilm", FILES))
        yield lambda scene, *, knows: asyncio.run(run(hub, scene, knows))


async def load(node):
    return {path: (await get(node, f"/acme/minilm/resolve/main/{path}")).body for path in FILES}


@pytest.mark.parametrize("is_down", [False, True], ids=["the Hub answers", "the Hub is away"])
def test_its_cluster_gets_a_model_that_it_has_only_found(play, is_down):
    async def scene(hub, _, bob):
        hub.is_down = is_down
        assert await load(bob) == FILES
        assert hub.bytes_sent <= len(FILES["config.json"])

    play(scene, knows="secret")


def test_a_node_that_trusts_it_gets_a_loaded_model_while_the_hub_is_away(play):
    async def scene(hub, ann, bob):
        assert await load(ann) == FILES
        await until(lambda: ann.may_read(None, oid_of(FILES["model.safetensors"])))
        hub.is_down = True
        assert await load(bob) == FILES

    play(scene, knows="key")


def test_a_stranger_does_not_learn_of_a_found_model(play):
    async def scene(_, ann, bob):
        for oid in (oid_of(FILES["model.safetensors"]), cached_id("models--acme--minilm")):
            assert oid in ann.announcer.found
            assert await bob.announcer.ask(url(ann), oid) == []

    play(scene, knows="nothing")
