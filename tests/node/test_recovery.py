"""A node resumes its background work after an error, such as a lack of threads or a failing disk."""

import asyncio
from unittest.mock import Mock

import pytest
from hub_nodes import fill_cache, hub_node, oid_of
from nodes import keeper, publish, running, until, url
from stand_in_hub import StandInHub, example

from megalfs.errors import StoreError
from megalfs.node.pull.command import PullSet

NO_THREAD = "can't start new thread"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for name in ("net.tasks.RESTART_S_MIN", "node.hf.loaded.REFRESH_S", "node.following.LOOK_S"):
        monkeypatch.setattr(f"megalfs.{name}", 0.05)


async def fail_once(owner, name, error):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, failing := Mock(side_effect=error))
        await until(lambda: failing.called)


def test_new_models_in_the_cache_are_still_announced(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.node.hf.loaded.SCAN_S", 3600.0)
    monkeypatch.setattr("megalfs.node.hf.loaded.SCAN_SHARE", 1.0)
    files = example()

    async def run():
        async with hub_node(tmp_path) as node:
            await fail_once(node.found, "refresh", RuntimeError(NO_THREAD))
            with node.found._lock:  # no scan sees half a download
                fill_cache(tmp_path / "hub", "acme/model", StandInHub().add("acme/model", files))
            await until(lambda: node.announcer.found)
            assert oid_of(files["model.safetensors"]) in node.announcer.found

    asyncio.run(run())


def test_a_new_version_is_still_announced_and_kept(tmp_path):
    async def run():
        async with (
            running(tmp_path / "tracker", is_tracker=True) as tracker,
            running(tmp_path / "store", trackers=(url(tracker),)) as store,
            keeping(tmp_path, store, tracker) as gpu,
        ):
            await fail_once(store.store, "version", StoreError("the disk failed"))
            await fail_once(gpu.services[0], "_plan", RuntimeError(NO_THREAD))
            publish(store, tmp_path / "model", b"weights", name="model")
            await until((tmp_path / "kept/model").exists)

    asyncio.run(run())
    assert (tmp_path / "kept/model").read_bytes() == b"weights"


def test_a_fetch_that_fails_unexpectedly_is_reported_and_waits(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.node.keeper.RETRY_S", 3600.0)
    monkeypatch.setattr(PullSet, "run", pull := Mock(side_effect=RuntimeError(NO_THREAD)))

    async def run():
        async with running(tmp_path / "store") as store, keeping(tmp_path, store, store) as gpu:
            publish(store, tmp_path / "model", b"weights", name="model")
            await until(lambda: any(NO_THREAD in each.why for each in gpu.keeping().kept))

    asyncio.run(run())
    assert pull.call_count == 1


def keeping(directory, publisher, tracker):
    return running(
        directory / "gpu",
        services=[keeper(directory / "cache")],
        trackers=(url(tracker),),
        trusted_keys=frozenset({publisher.key.public}),
        keep=("model",),
        keep_dir=str(directory / "kept"),
    )
