"""Nodes and pulls fill a cache without symlinks as the Hub's clients do. `tests/real` has the real file systems."""

import asyncio
import fcntl
from contextlib import closing
from functools import partial
from random import Random

import pytest
from hub_nodes import fill_cache, get, hub_node, oid_of, state_of
from nodes import until
from processes import Megalfs
from stand_in_hub import StandInHub

from megalfs.hub.cache.cache import HfCache
from megalfs.hub.core.values import HfRepo
from megalfs.hub.proxy.data_sets import DataSetFiles

WEIGHTS = Random(5).randbytes(100_000)
FILES = {"config.json": b"{}", "unet/model.safetensors": WEIGHTS}
NAME, FOLDER = "acme/minilm", "models--acme--minilm"


@pytest.fixture
def hub(monkeypatch):
    monkeypatch.setattr("hub_nodes.HfCache", partial(HfCache, may_link=False))
    with StandInHub().running() as running:
        yield running


def test_a_pull_obeys_the_variable_and_leaves_older_commits_alone(tmp_path, hub):
    fill_cache(cache := tmp_path / "hub", NAME, hub.add(NAME, FILES))
    before = state_of(cache / FOLDER / "blobs")
    snapshot = cache / FOLDER / "snapshots" / hub.add(NAME, files := FILES | {"new.bin": b"new"}).commit
    environ = {"HF_HUB_CACHE": str(cache), "HF_HUB_DISABLE_SYMLINKS": "1", "MEGALFS_HUB_UPSTREAM": hub.url}
    with closing(Megalfs(tmp_path / "ann", environ=environ)) as ann:
        ann.ok("pull", f"hf://{NAME}")
    assert {name: (snapshot / name).read_bytes() for name in files} == files
    assert not any(each.is_symlink() for each in snapshot.rglob("*"))
    assert state_of(cache / FOLDER / "blobs") == before
    assert hub.bytes_sent == len(b"new")


def test_a_partial_is_not_a_file_of_the_model(tmp_path, hub):
    snapshot = fill_cache(tmp_path, NAME, hub.add(NAME, FILES))
    (snapshot / ".other.bin.0123abcd.0123abcd.megalfs-part").write_bytes(b"half")
    assert {each.path for each in HfCache(tmp_path).listing(HfRepo.parse(NAME), "main").files} == set(FILES)


@pytest.mark.parametrize("sign", [f".locks/{FOLDER}/ETAG.lock", f"{FOLDER}/blobs/ETAG.downloadInProgress"])
def test_a_node_moves_a_blob_unless_a_client_is_downloading_it(tmp_path, hub, sign):
    """The signs are those of huggingface_hub and of llama.cpp build 9222."""
    model, folder = hub.add(NAME, FILES), tmp_path / "hub" / FOLDER
    etag, shown = (
        model.files["config.json"].etag,
        folder / "snapshots" / model.commit / "unet/model.safetensors",
    )
    (path := tmp_path / "hub" / sign.replace("ETAG", etag)).parent.mkdir(parents=True)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            for name, content in FILES.items():
                assert (await get(node, f"/{NAME}/resolve/main/{name}")).body == content
            await until(lambda: node.store.holds(oid_of(WEIGHTS), at=shown))
            assert [each.path for each in node.store.index.places(oid_of(WEIGHTS))] == [shown]

    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        asyncio.run(run())
    path.unlink()
    assert [each.name for each in folder.glob("blobs/*")] == [etag]


def test_a_node_records_the_copy_that_a_client_has_moved(tmp_path, hub, monkeypatch):
    data, folder = hub.add_data_set(f"models/{NAME}", 100, 1000), tmp_path / "hub" / FOLDER
    content, shown = data.files["data/0.bin"].content, folder / "snapshots" / data.commit / "data/0.bin"
    place = DataSetFiles._place

    def after_the_client(self, group):
        shown.parent.mkdir()
        shown.write_bytes(content)
        return place(self, group)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            await get(node, f"/{NAME}/resolve/main/data/0.bin")
            await until(lambda: node.store.holds(oid_of(content)))

    monkeypatch.setattr(DataSetFiles, "_place", after_the_client)
    asyncio.run(run())
    assert not any(folder.glob("blobs/*"))
