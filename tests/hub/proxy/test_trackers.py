"""Only the trackers that may read a gated or private model hear of it."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hub_nodes import fill_cache, get, hub_node, oid_of
from nodes import AT_ONCE, until, url
from stand_in_hub import OWNER, StandInHub

from megalfs.config import Settings
from megalfs.engine.api import http_server, run_pull
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.node import PeerNode
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.fleet.service import FleetService
from megalfs.hub.cache.found import cached_id
from megalfs.hub.pull.opening import open_weights
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.keep.core.keep import HUB_NAMES
from megalfs.keep.keeper import Keeper
from megalfs.syntax.hostport import HostPort

WEIGHTS = safetensors.numpy.save({"a": np.frombuffer(Random(5).randbytes(100_000), np.uint8)})
FILES = {"model.safetensors": WEIGHTS, "other.bin": b"a second file, so that both are requested in bulk"}


@pytest.fixture(scope="module")
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/public", FILES)
        stand_in.add("acme/private", FILES, is_private=True)
        yield stand_in


def access(home: Path, upstream: str) -> HfAccess:
    return HfAccess.of({"HF_HOME": str(home), "HF_TOKEN": OWNER}, upstream, proxies={})


async def through_a_node(home: Path, upstream: str, name: str, settings: dict[str, Any]) -> None:
    async with hub_node(home, upstream, **settings) as node:
        assert (await get(node, f"/{name}/resolve/main/model.safetensors", token=OWNER)).body == WEIGHTS


async def by_pull(home: Path, upstream: str, name: str, settings: dict[str, Any]) -> None:
    with Store(Root.open(home / "root", create=True)) as store:
        await run_pull(
            [f"hf://{name}"],
            PullOptions(schemes=[HfScheme(access(home, upstream))]),
            store=store,
            settings=Settings(discover=False, share=False, hub_upstream=upstream, **settings),
            cwd=home,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )


async def in_parts(home: Path, upstream: str, name: str, settings: dict[str, Any]) -> None:
    with Store(Root.open(home / "root", create=True)) as store:
        weights = await open_weights(
            HfTarget.parse(f"hf://{name}"),
            access(home, upstream),
            PullOptions(),
            store=store,
            settings=Settings(discover=False, hub_upstream=upstream, **settings),
        )
        weights.shards[0].ranges.close()


async def by_keep(home: Path, upstream: str, name: str, settings: dict[str, Any]) -> None:
    kept = home / "kept"
    chosen = Settings(discover=False, keep=(HUB_NAMES + name,), keep_dir=str(kept), **settings)
    with Store(Root.open(home / "root", create=True)) as store:
        services = [lambda node: Keeper(node, access(home, upstream)), FleetService]
        node = PeerNode(store, chosen, store.root.identity.load_or_create_key(), services=services)
        await node.start(HostPort("127.0.0.1", 0), http=http_server)
        node.is_ready = True
        try:
            await until((kept / HUB_NAMES / name / "model.safetensors").exists)
            await until(lambda: (report := node.services[1]._last) and report.kept[0].state == "ready")
        finally:
            await node.close()


@pytest.mark.parametrize(
    ("download", "case"),
    [
        *((each, "foreign") for each in (through_a_node, by_pull, in_parts, by_keep)),
        *((each, case) for each in (by_pull, in_parts) for case in ("cluster", "allowed", "public")),
        *((by_keep, case) for case in ("cluster", "allowed", "public")),
    ],
)
def test_a_foreign_tracker_is_not_asked_about_a_private_model(
    tmp_path: Path,
    hub: StandInHub,
    monkeypatch: pytest.MonkeyPatch,
    download: Callable[[Path, str, str, dict[str, Any]], Awaitable[None]],
    case: str,
) -> None:
    (secret := tmp_path / "secret").write_text("ab" * 32)
    secret.chmod(0o600)
    (home := tmp_path / "ann").mkdir()
    asked: list[Oid] = []
    heard = bytearray()  # all calls to the tracker

    async def run() -> None:
        async with hub_node(
            tmp_path / "head", cluster_secret=str(secret) if case == "cluster" else None
        ) as head:
            monkeypatch.setattr(head.announcer, "peers_of", lambda oid, _=None: asked.append(oid) or [])
            reply = head.calls._reply
            monkeypatch.setattr(head.calls, "_reply", lambda *call: heard.extend(call[-1]) or reply(*call))
            settings = {
                "trackers": (url(head),),
                "cluster_secret": str(secret),
                "allow_keys": frozenset([head.key.public] if case == "allowed" else []),
            }
            await download(home, hub.url, "acme/public" if case == "public" else "acme/private", settings)

    asyncio.run(run())
    assert bool(asked) == (case != "foreign")
    if case == "foreign":
        assert b"acme" not in heard
        assert hashlib.sha256(WEIGHTS).digest() not in heard
    if download is by_keep:
        assert (b"hf/(private)" if case == "foreign" else b"hf/acme/p") in heard


# A node that others name as their tracker shares its own models, although it announces them to nobody.


OWN_FILES = {"config.json": b"{}", "model.safetensors": Random(8).randbytes(3_000_000)}


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Runs a scene with the Hub, a node that has the model in its cache, and a node with that tracker."""
    monkeypatch.setattr("megalfs.hub.client.BRIEF", AT_ONCE)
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
        fill_cache(tmp_path / "ann" / "hub", "acme/minilm", hub.add("acme/minilm", OWN_FILES))
        yield lambda scene, *, knows: asyncio.run(run(hub, scene, knows))


async def load(node):
    return {path: (await get(node, f"/acme/minilm/resolve/main/{path}")).body for path in OWN_FILES}


@pytest.mark.parametrize("is_down", [False, True], ids=["the Hub answers", "the Hub is away"])
def test_its_cluster_gets_a_model_that_it_has_only_found(play, is_down):
    async def scene(hub, _, bob):
        hub.is_down = is_down
        assert await load(bob) == OWN_FILES
        assert hub.bytes_sent <= len(OWN_FILES["config.json"])

    play(scene, knows="secret")


def test_a_node_that_trusts_it_gets_a_loaded_model_while_the_hub_is_away(play):
    async def scene(hub, ann, bob):
        assert await load(ann) == OWN_FILES
        await until(lambda: ann.may_read(None, oid_of(OWN_FILES["model.safetensors"])))
        hub.is_down = True
        assert await load(bob) == OWN_FILES

    play(scene, knows="key")


def test_a_stranger_does_not_learn_of_a_found_model(play):
    async def scene(_, ann, bob):
        for oid in (oid_of(OWN_FILES["model.safetensors"]), cached_id("models--acme--minilm")):
            assert oid in ann.announcer.found
            assert await bob.announcer.ask(url(ann), oid) == []

    play(scene, knows="nothing")
