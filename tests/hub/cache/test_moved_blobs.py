"""A client without symlinks moves each blob into its snapshot, where its name no longer is its SHA-256.

llama.cpp also does that if another program makes the link at the same moment (`finalize_file` in common/hf-cache.cpp).
"""

import asyncio
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, get, has, hub_node, oid_of
from nodes import until
from stand_in_hub import READER, StandInHub

from megalfs.hub.proxy.cached import CachedFiles

# Shards often have equal sizes.
SHARDS = {f"q8/model-{number}.gguf": Random(number).randbytes(1_200_000) for number in (1, 2)}


@pytest.fixture
def upstream(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_S", 0.02)
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_SHARE", 1.0)
    with StandInHub().running() as hub:
        yield hub


def move_blobs(snapshot: Path) -> None:
    for path in SHARDS:
        (snapshot / path).resolve().replace(snapshot / path)


def test_the_link_exists_before_the_client_has_the_last_byte(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = tmp_path / "hub/models--acme--tiny/snapshots" / upstream.add("acme/tiny", SHARDS).commit
    monkeypatch.setattr(CachedFiles, "finish", lambda *_: None)  # it runs beside the client

    async def run() -> None:
        async with hub_node(tmp_path, upstream.url) as node:
            for path, content in SHARDS.items():
                await get(node, f"/acme/tiny/resolve/main/{path}")
                assert (snapshot / path).read_bytes() == content

    asyncio.run(run())


@pytest.mark.parametrize("is_gated", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
def test_moved_files_keep_their_readers(
    tmp_path: Path, upstream: StandInHub, is_gated: bool, restarts: bool
) -> None:
    commit = upstream.add("acme/tiny", SHARDS, is_gated=is_gated).commit
    snapshot = tmp_path / "hub/models--acme--tiny/snapshots" / commit
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(os.urandom(32).hex())

    async def move_and_check(node) -> None:
        move_blobs(snapshot)
        await until(lambda: all(node.found.has(oid_of(content)) for content in SHARDS.values()))
        async with (
            hub_node(tmp_path / "ours", cluster_secret=str(secret)) as ours,
            hub_node(tmp_path / "stranger") as stranger,
        ):
            for content in SHARDS.values():
                assert await has(ours, node, content)
                assert await has(stranger, node, content) != is_gated

    async def run() -> None:
        async with hub_node(tmp_path, upstream.url, cluster_secret=str(secret)) as node:
            for path in SHARDS:
                await get(node, f"/acme/tiny/resolve/main/{path}", token=READER)
                await until((snapshot / path).exists)
            upstream.is_down = True
            if not restarts:
                await move_and_check(node)
                return
        async with hub_node(tmp_path, upstream.url, cluster_secret=str(secret)) as node:
            await move_and_check(node)

    asyncio.run(run())


def test_a_loaded_model_without_symlinks_is_known_until_it_is_removed(
    tmp_path: Path, upstream: StandInHub
) -> None:
    move_blobs(fill_cache(tmp_path / "hub", "acme/tiny", upstream.add("acme/tiny", SHARDS)))
    oids = set(map(oid_of, SHARDS.values()))

    async def run() -> None:
        async with hub_node(tmp_path, upstream.url) as node:
            await get(node, "/api/models/acme/tiny/revision/main")
            await until(lambda: oids <= node.announcer.found)
        async with hub_node(tmp_path) as node:
            await until(lambda: oids <= node.announcer.found)
        assert not list(tmp_path.glob("hub/*/trees"))
        (kept,) = tmp_path.glob("root/**/trees/*.json")
        shutil.rmtree(tmp_path / "hub")
        async with hub_node(tmp_path):
            await until(lambda: not kept.exists())

    asyncio.run(run())
