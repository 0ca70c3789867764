"""The node and a client download a file into one cache. The node's copy stays, whatever the client does."""

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest
from hub_nodes import get, hub_node
from nodes import until
from stand_in_hub import StandInHub

from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.node import PeerNode
from megalfs.hub.cache import cache as hf_cache
from megalfs.hub.cache.found import left_in
from megalfs.hub.core.values import HfFile, HfRepo
from megalfs.hub.proxy import kept_copy
from megalfs.hub.proxy.kept_copy import KeptCopy

WEIGHTS = Random(6).randbytes(1 << 20)
OID = Oid(sha256(WEIGHTS).digest())
FILE = "/acme/minilm/resolve/main/model.safetensors"
Scene = Callable[[PeerNode, Path, Path], Awaitable[None]]


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """Runs a scene after a client has got the last byte. It gets the blob and the client's copy."""
    monkeypatch.setattr(kept_copy, "LAG_BYTES", 1000)
    monkeypatch.setattr(kept_copy, "FREE_S", 600.0)
    monkeypatch.setattr(kept_copy, "SETTLE_S", 600.0)
    blob = tmp_path / f"hub/models--acme--minilm/blobs/{OID}"
    blob.parent.mkdir(parents=True)
    copy = blob.with_name(f"{OID}.0a1b2c3d.incomplete")

    async def run(url: str, scene: Scene) -> None:
        async with hub_node(tmp_path, url) as node:
            assert (await get(node, FILE)).body == WEIGHTS
            await scene(node, blob, copy)

    def play(scene: Scene, written: bytes = WEIGHTS) -> Path:
        copy.write_bytes(written)
        with StandInHub().running() as hub:
            hub.add("acme/minilm", {"model.safetensors": WEIGHTS})
            asyncio.run(run(hub.url, scene))
        assert blob.read_bytes() == WEIGHTS
        assert not list(blob.parent.glob(".*"))
        return blob

    return play


async def rename(node: PeerNode, blob: Path, copy: Path) -> None:
    copy.write_bytes(WEIGHTS)
    theirs = copy.stat().st_ino
    copy.rename(blob)
    await until(lambda: blob.stat().st_ino != theirs and not list(blob.parent.glob(".*")))
    assert node.store.holds(OID, at=blob)


@pytest.mark.parametrize("can_exchange", [True, False])
def test_a_client_renames_onto_a_free_name(play, monkeypatch: pytest.MonkeyPatch, can_exchange: bool) -> None:
    async def scene(node: PeerNode, blob: Path, copy: Path) -> None:
        assert not blob.exists()
        assert (await get(node, FILE)).body == WEIGHTS
        await rename(node, blob, copy)

    if not can_exchange:
        monkeypatch.setattr(kept_copy, "exchange", lambda *_: False)
    play(scene)


def test_the_name_comes_back_if_the_client_is_late(play, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(node: PeerNode, blob: Path, copy: Path) -> None:
        await until(blob.exists)
        await until(lambda: any(blob.parents[1].glob("snapshots/*/model.safetensors")))
        await rename(node, blob, copy)

    monkeypatch.setattr(kept_copy, "FREE_S", 0.05)
    play(scene)


def test_the_name_comes_back_if_the_node_stops(play) -> None:
    async def scene(_: PeerNode, blob: Path, __: Path) -> None:
        assert not blob.exists()

    play(scene)


def test_the_name_stays_while_a_snapshot_links_to_it(play, tmp_path: Path) -> None:
    async def scene(node: PeerNode, blob: Path, copy: Path) -> None:
        assert shown.read_bytes() == WEIGHTS
        await rename(node, blob, copy)

    shown = tmp_path / f"hub/models--acme--minilm/snapshots/{'ab' * 20}/other/name.bin"
    shown.parent.mkdir(parents=True)
    shown.symlink_to(f"../../../blobs/{OID}")
    play(scene)


@pytest.mark.parametrize("is_before", [True, False])
def test_a_reader_that_links_to_the_blob_at_the_last_moment_gets_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_before: bool
) -> None:
    async def run() -> None:
        kept = KeptCopy(blob, shown)
        with blob.open("rb") as file:
            assert kept.hold(file.fileno())
        if is_before:
            shown.symlink_to(blob)
        kept.free()
        assert blob.exists() == is_before
        if not is_before:
            shown.symlink_to(blob)
        settling = asyncio.create_task(kept.settle())
        await asyncio.wait_for(kept.is_named.wait(), 10)
        assert shown.read_bytes() == WEIGHTS
        kept.is_sent.set()
        await settling

    monkeypatch.setattr(kept_copy, "LAG_BYTES", 1000)
    monkeypatch.setattr(kept_copy, "FREE_S", 600.0)
    monkeypatch.setattr(kept_copy, "SETTLE_S", 0.0)
    blob, copy, shown = (tmp_path / name for name in ("blob", "blob.incomplete", "shown"))
    for path in (blob, copy):
        path.write_bytes(WEIGHTS)
    asyncio.run(run())


def test_another_client_does_not_remove_the_only_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        other, own = (KeptCopy(blob, tmp_path / "shown") for _ in "12")
        with blob.open("rb") as file:
            assert other.hold(file.fileno())
            assert own.hold(file.fileno())
        own.free()
        other.is_sent.set()
        await other.settle()

    monkeypatch.setattr(kept_copy, "LAG_BYTES", 1000)
    blob = tmp_path / f"hub/models--acme--minilm/blobs/{OID}"
    blob.parent.mkdir(parents=True)
    for path in (blob, blob.with_name(f"{OID}.incomplete")):
        path.write_bytes(WEIGHTS)
    asyncio.run(run())
    # The node was killed here. `gc` leaves the file, and the next node gives it its name.
    assert not blob.exists()
    assert not list(left_in(tmp_path / "hub"))

    async def restart() -> None:
        async with hub_node(tmp_path):
            await until(lambda: not list(blob.parent.glob(".*")))

    asyncio.run(restart())
    assert blob.read_bytes() == WEIGHTS


def test_a_client_without_symlinks_leaves_one_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It moves its copy on into the snapshot."""

    async def run() -> None:
        kept = KeptCopy(blob, shown)
        with blob.open("rb") as file:
            assert kept.hold(file.fileno())
        kept.free()
        copy.rename(shown)
        kept.is_sent.set()
        await kept.settle()

    monkeypatch.setattr(kept_copy, "LAG_BYTES", 1000)
    monkeypatch.setattr(kept_copy, "FREE_S", 0.0)
    blob, copy, shown = (tmp_path / name for name in ("blob", "blob.incomplete", "shown"))
    for path in (blob, copy):
        path.write_bytes(WEIGHTS)
    asyncio.run(run())
    assert list(tmp_path.iterdir()) == [shown]


def test_the_node_never_removes_the_link_that_a_client_has_just_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_client(*args: object) -> Path:
        link = make_parent(*args)
        if link.name == file.path:
            link.symlink_to(blob)
        return link

    cache, repo, file = hf_cache.HfCache(tmp_path), HfRepo.parse("acme/minilm"), HfFile("a.bin", 1, "ab" * 20)
    blob, make_parent = cache.make_blob(repo, file), hf_cache.make_parent
    blob.write_bytes(b"a")
    monkeypatch.setattr(hf_cache, "make_parent", with_client)
    assert cache.show(repo, "cd" * 20, file).readlink() == blob


def test_the_name_stays_for_the_leftover_of_another_download(play) -> None:
    async def scene(_: PeerNode, blob: Path, __: Path) -> None:
        assert blob.exists()

    play(scene, written=WEIGHTS[:5000])
