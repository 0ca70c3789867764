"""A reader of parts causes no download. A downloader that joins ranges gets only proven bytes."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager
from random import Random
from threading import Event

import numpy as np
import pytest
import safetensors.numpy
from hub_nodes import block_cache, fill_cache, get, hub_node, oid_of
from stand_in_hub import READER, StandInHub

from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.node import answers
from megalfs.engine.pull.blob import ranges
from megalfs.engine.pull.options import PullOptions
from megalfs.hub.proxy import range_reads
from megalfs.hub.pull.opening import open_weights
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.syntax.hostport import HostPort

DATA = Random(6).randbytes(SIZE := 12 << 20)
FILE = "/acme/data/resolve/main/data.bin"
LIBRARY = "unknown/None; hf_hub/2.8.0; python/3.11.2"
FOOTER, LONG = (SIZE - 65536, SIZE), (4, 11 << 20)


@pytest.fixture
def hub(monkeypatch):
    monkeypatch.setattr(range_reads, "SEARCH_S", 25.0)
    monkeypatch.setattr(range_reads, "SILENCE_S", 25.0)
    monkeypatch.setattr(answers, "BRIEF_HASHING_S", 0.0)  # as for a large file
    with StandInHub().running() as running:
        running.add("acme/data", {"data.bin": DATA})
        yield running


async def reads(node, span, agent=LIBRARY, **more):
    start, stop = span
    reply = await get(node, FILE, Range=f"bytes={start}-{stop - 1}", User_Agent=agent, **more)
    return reply.status == 206 and reply.body == DATA[start:stop]


@asynccontextmanager
async def beside_neighbour(tmp_path, hub, *, is_ours=True):
    """A node whose neighbour has the file. A member of its cluster has not hashed it yet."""
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(os.urandom(32).hex())
    cluster = {"cluster_secret": str(secret)} if is_ours else {}
    fill_cache(tmp_path / "ann/hub", "acme/data", hub.repositories["models/acme/data"])
    async with hub_node(tmp_path / "ann", hub.url, **cluster) as ann:
        await asyncio.to_thread(ann.found.scan)
        if not is_ours:
            await get(ann, FILE)
        async with hub_node(
            tmp_path / "bob", hub.url, peers=(HostPort("127.0.0.1", ann.port),), **cluster
        ) as bob:
            yield bob


@pytest.mark.parametrize("span", [FOOTER, LONG])
def test_a_part_costs_only_its_own_bytes(tmp_path, hub, span):
    hub.repositories["models/acme/data"].is_gated = True

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert await reads(node, span, token=READER)
            assert not await reads(node, span)
            assert hub.bytes_sent == node.swarms.totals.bytes_origin == span[1] - span[0]
            assert not list(tmp_path.glob("hub/*/blobs/*"))

    asyncio.run(run())


@pytest.mark.parametrize("is_ours", [True, False])
def test_parts_come_only_from_a_trusted_neighbour(tmp_path, hub, is_ours):
    async def run():
        async with beside_neighbour(tmp_path, hub, is_ours=is_ours) as node:
            assert await reads(node, FOOTER)
            assert await reads(node, LONG)
            assert (hub.bytes_sent == 0) == is_ours
            assert not list(tmp_path.glob("bob/hub/*/blobs/*"))

    asyncio.run(run())


def test_without_the_hub_a_part_comes_from_a_strangers_proven_file(tmp_path, hub):
    async def run():
        async with beside_neighbour(tmp_path, hub, is_ours=False) as node:
            await get(node, FILE, method="HEAD")
            hub.is_down = True
            assert await reads(node, FOOTER)
            assert node.store.holds(oid_of(DATA))

    asyncio.run(run())


def test_without_the_hub_tensors_wait_for_a_neighbour_that_is_hashing(tmp_path, hub):
    hub.add("acme/data", {"model.safetensors": safetensors.numpy.save({"w": np.frombuffer(DATA, np.uint8)})})
    hub.is_down = True
    user = HfAccess.of({"HF_HOME": str(tmp_path / "bob")}, hub.url, proxies={})

    async def run():
        async with beside_neighbour(tmp_path, hub) as node:
            target = HfTarget.parse("hf://acme/data")
            [shard] = (
                await open_weights(target, user, PullOptions(), store=node.store, settings=node.settings)
            ).shards
            shard.ranges.close()
            assert [tensor.length for tensor in shard.layout.tensors] == [SIZE]

    asyncio.run(run())


@pytest.mark.parametrize("hangs", [False, True])
def test_the_hub_completes_the_part_of_a_failing_neighbour(tmp_path, hub, monkeypatch, hangs):
    filled, ended = ranges.Ranges._filled, Event()

    def fail_later(self, *args):
        if not self.tally.bytes_fetched:
            monkeypatch.setattr(range_reads, "SILENCE_S", 0.1 if hangs else 25.0)
            return filled(self, *args)
        if hangs:
            ended.wait()
        return bytes(len(filled(self, *args)))

    monkeypatch.setattr(ranges.Ranges, "_filled", fail_later)

    async def run():
        async with beside_neighbour(tmp_path, hub) as node:
            assert await reads(node, LONG)
            ended.set()
            assert 0 < hub.bytes_sent < LONG[1] - LONG[0]

    asyncio.run(run())


@pytest.mark.parametrize(("agent", "stop"), [(LIBRARY, 10 << 20), ("any downloader", 10_000_000)])
def test_a_parallel_downloader_gets_only_proven_bytes(tmp_path, hub, agent, stop):
    hub.flips, hub.limiter = 1000, RateLimiter(40 << 20)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert await reads(node, (0, stop), agent)
            assert hub.flips is None
            [blob] = tmp_path.glob("hub/*/blobs/[!.]*")
            assert blob.stat().st_nlink == 1, "no spare link for each range"

    asyncio.run(run())


def test_a_client_that_stops_reading_does_not_prevent_a_second_try(tmp_path, hub):
    hub.flips, hub.limiter = 1000, RateLimiter(40 << 20)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            with socket.create_connection(("127.0.0.1", node.port)) as idle:
                idle.sendall(f"GET {FILE} HTTP/1.1\r\nHost: 127.0.0.1:{node.port}\r\n\r\n".encode())
                await asyncio.to_thread(idle.recv, 1)
                assert oid_of((await get(node, FILE, User_Agent="Wget/1")).body) == oid_of(DATA)

    asyncio.run(run())


@pytest.mark.parametrize("can_store", [True, False])
def test_a_lone_node_counts_the_bytes_from_the_hub(tmp_path, hub, can_store):
    if not can_store:
        block_cache(tmp_path / "ann")

    async def run():
        async with hub_node(tmp_path / "ann", hub.url) as node:
            await get(node, FILE)
            assert SIZE <= node.swarms.totals.bytes_origin <= hub.bytes_sent

    asyncio.run(run())
