"""A cluster uses a model's only copy, wherever it lies and however new it is."""

import asyncio
import shutil
import threading
from contextlib import closing
from random import Random

import pytest
from hub_nodes import fill_cache, fill_directory, get, has, hub_node, oid_of
from nodes import until
from processes import Megalfs, ask
from stand_in_hub import READER, StandInHub

from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import NotFoundError
from megalfs.hub.others import HUB_FILES, _HubQuery
from megalfs.syntax.hostport import HostPort

WEIGHTS = Random(5).randbytes(100_000)
FILES = {"config.json": b"{}", "unet/config.json": b"{ }", "unet/model.safetensors": WEIGHTS}
NAME = "acme/minilm"


@pytest.fixture
def hub():
    with StandInHub().running() as running:
        yield running


@pytest.fixture
def secret(tmp_path):
    (path := tmp_path / "secret").touch(0o600)
    path.write_text("ab" * 32)
    return str(path)


@pytest.mark.parametrize(
    ("copy", "is_gated"),
    [("kept", False), ("pulled", False), ("adopted", False), ("local", False), ("kept", True)],
)
def test_a_model_outside_the_cache_loads_while_the_hub_is_away(tmp_path, hub, secret, copy, is_gated):
    model, home = hub.add(NAME, FILES, is_gated=is_gated), tmp_path / "ann"
    fill_cache(home / "hub", NAME, model)
    if copy in {"adopted", "local"}:
        fill_directory(home / copy, model)
    environ = {
        "HF_HOME": str(home),
        "HF_TOKEN": READER,
        "MEGALFS_HUB_UPSTREAM": hub.url,
        "MEGALFS_HUB_CACHES": str(home / "local"),
        "MEGALFS_CLUSTER_SECRET": secret,
    }

    def load(address, method="GET"):
        headers = {"Authorization": f"Bearer {READER}"}
        return {
            path: ask(address, f"/{NAME}/resolve/main/{path}", headers, method=method).body for path in FILES
        }

    async def run(holder):
        peers = (HostPort.parse(holder),)
        async with hub_node(tmp_path / "bob", hub.url, cluster_secret=secret, peers=peers) as bob:
            if is_gated:  # only the Hub admits a program
                await asyncio.to_thread(load, f"127.0.0.1:{bob.port}", "HEAD")
            hub.is_down = True
            assert await asyncio.to_thread(load, f"127.0.0.1:{bob.port}") == FILES

    with closing(Megalfs(home, environ=environ)) as ann:
        address = f"127.0.0.1:{ann.serve('node', 'start', '--addr', '127.0.0.1:0').ready['port']}"
        load(address, "HEAD")
        if copy == "kept":
            ann.ok("keep", f"hf://{NAME}")
        elif copy != "local":
            ann.ok("pull", f"hf://{NAME}", "-o", home / copy)
        shutil.rmtree(home / "hub")
        asyncio.run(run(address))
        assert load(address) == FILES


def test_only_the_cluster_gets_an_intact_small_file_of_a_local_download(tmp_path, hub, secret):
    """The directory does not name its model, and the card of a public model can quote any git id."""
    fill_directory(local := tmp_path / "local", model := hub.add(NAME, {"vocab.json": WEIGHTS * 2}))

    async def read(asker, node, offset):
        query = _HubQuery("models--acme--minilm", model.files["vocab.json"].git_id, offset)
        return await asker.calls.ask(HostPort("127.0.0.1", node.port), HUB_FILES, query)

    async def run():
        async with (
            hub_node(tmp_path / "ann", hub.url, cluster_secret=secret, hub_caches=(str(local),)) as ann,
            hub_node(tmp_path / "bob", cluster_secret=secret) as bob,
            hub_node(tmp_path / "eve") as eve,
        ):
            await get(ann, f"/{NAME}/resolve/main/vocab.json", method="HEAD")
            assert (await read(bob, ann, 0)).octets.startswith(WEIGHTS)
            for offset in (1, 0):
                with pytest.raises(NotFoundError):
                    await read(eve, ann, offset)
            (local / "vocab.json").write_bytes(WEIGHTS[::-1] * 2)
            with pytest.raises(NotFoundError):
                await read(bob, ann, 0)

    asyncio.run(run())


@pytest.mark.parametrize("told", ["peer", "tracker"])
def test_a_new_download_does_not_wait_for_the_next_scan(tmp_path, hub, secret, monkeypatch, told):
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_S", 3600.0)
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_SHARE", 1.0)
    monkeypatch.setattr("megalfs.hub.proxy.loaded.REFRESH_S", 3600.0 if told == "peer" else 0.01)
    monkeypatch.setattr("megalfs.engine.node.answers.REFRESH_S_MAX", 60.0)
    monkeypatch.setattr("megalfs.hub.cache.found.RESCAN_REST", 0)
    cache, local = tmp_path / "ann/hub", tmp_path / "local"
    fill_cache(cache, NAME, hub.add(NAME, FILES))
    downloads = [
        lambda model: fill_cache(cache, NAME, model),
        lambda model: fill_cache(cache, "acme/other", model, is_shared=True),
        lambda model: fill_directory(local / "acme/minilm", model),
        lambda model: fill_directory(local / "acme/minilm", model),
    ]

    async def run():
        async with (
            hub_node(tmp_path / "ann", cluster_secret=secret, hub_caches=(str(local),)) as ann,
            hub_node(tmp_path / "bob", cluster_secret=secret) as bob,
        ):
            await until(lambda: ann.announcer.found)
            for number, download in enumerate(downloads, 1):
                with ann.found._lock:  # no scan sees half a download
                    download(hub.add(NAME, {f"unet/{number}.safetensors": WEIGHTS[number:]}))
                oid = oid_of(WEIGHTS[number:])
                if told == "tracker":
                    await until(lambda oid=oid: oid in ann.announcer.found)
                assert await has(bob, ann, WEIGHTS[number:])
                assert not ann.may_read(None, oid)

    asyncio.run(run())


def test_a_hanging_cache_does_not_block_answers(tmp_path, secret, monkeypatch):
    monkeypatch.setattr("megalfs.hub.proxy.loaded.REFRESH_S", 3600.0)
    calls, is_back = [], threading.Event()

    async def run():
        async with (
            hub_node(tmp_path / "ann", cluster_secret=secret) as ann,
            hub_node(tmp_path / "bob", cluster_secret=secret) as bob,
        ):
            monkeypatch.setattr(ann.found, "refresh", lambda: calls.append(1) or (is_back.wait() and set()))
            for _ in range(20):
                with pytest.raises(NotFoundError):
                    await bob.calls.ask(HostPort("127.0.0.1", ann.port), OFFERS, WantedBlob(bytes(32)))
            await until(lambda: calls)
            is_back.set()

    asyncio.run(run())
    assert calls == [1]


@pytest.mark.parametrize("place", ["blob", "snapshot"])
def test_a_file_that_a_client_has_replaced_is_not_downloaded_again(tmp_path, hub, secret, monkeypatch, place):
    """The swarm of the first download still holds the deleted file."""
    monkeypatch.setattr("megalfs.engine.swarm.swarms.IDLE_CHECK_S", 3600.0)
    content = WEIGHTS * 50
    snapshot = fill_cache(tmp_path / "ann/hub", NAME, hub.add(NAME, {"model.bin": content}))

    async def download(name, holder):
        peers = (HostPort("127.0.0.1", holder.port),)
        async with hub_node(tmp_path / name, hub.url, cluster_secret=secret, peers=peers) as node:
            assert await has(node, holder, content)
            assert (await get(node, f"/{NAME}/resolve/main/model.bin")).body == content

    async def run():
        async with hub_node(tmp_path / "ann", hub.url, cluster_secret=secret) as ann:
            ann.look_after_files()
            await get(ann, f"/{NAME}/resolve/main/model.bin", method="HEAD")
            await download("bob", ann)
            (blob := (snapshot / "model.bin").resolve()).unlink()
            blob.write_bytes(content)
            if place == "snapshot":
                blob.rename(snapshot / "model.bin")
            ann.found.scan()
            await download("cy", ann)

    asyncio.run(run())
    assert hub.bytes_sent < len(content) / 2  # a few bytes may keep a waiting client alive
