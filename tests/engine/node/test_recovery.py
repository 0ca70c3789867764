"""A node resumes its background work after an error, such as a lack of threads or a failing disk."""

import asyncio
import errno
from contextlib import suppress
from unittest.mock import Mock

import pytest
from hub_nodes import fill_cache, hub_node, oid_of
from nodes import keeper, publish, running, until, url
from stand_in_hub import StandInHub, example

from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.command import PullSet
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import BusyError, StoreError
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.cache.search import Places

NO_THREAD = "can't start new thread"
NO_DESCRIPTOR = OSError(errno.EMFILE, "Too many open files")


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for name in ("engine.net.tasks.RESTART_S_MIN", "hub.proxy.loaded.REFRESH_S", "keep.following.LOOK_S"):
        monkeypatch.setattr(f"megalfs.{name}", 0.05)


async def fail_once(owner, name, error):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, failing := Mock(side_effect=error))
        await until(lambda: failing.called)


def test_new_models_in_the_cache_are_still_announced(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_S", 3600.0)
    monkeypatch.setattr("megalfs.hub.proxy.loaded.SCAN_SHARE", 1.0)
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
    monkeypatch.setattr("megalfs.keep.fetches.RETRY_S", 3600.0)
    monkeypatch.setattr(PullSet, "run", pull := Mock(side_effect=RuntimeError(NO_THREAD)))

    async def run():
        async with running(tmp_path / "store") as store, keeping(tmp_path, store, store) as gpu:
            publish(store, tmp_path / "model", b"weights", name="model")
            await until(lambda: any(NO_THREAD in each.why for each in gpu.keeping().kept))

    asyncio.run(run())
    assert pull.call_count == 1


@pytest.mark.parametrize(
    ("function", "error"),
    [
        ("megalfs.engine.store.blobs.open_regular", NO_DESCRIPTOR),
        ("megalfs.engine.store.index.Index.good_files", BusyError("the index is busy")),
        ("megalfs.engine.store.index.Index.good_files", StoreError("cannot use the index")),
    ],
)
def test_a_kept_model_stays_while_it_cannot_be_checked(tmp_path, monkeypatch, caplog, function, error):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    monkeypatch.setattr("megalfs.keep.checks.CHECK_SHARE", 0)
    kept = tmp_path / "kept/model/weights"

    async def run():
        async with running(tmp_path / "store") as store, keeping(tmp_path, store, store):
            publish(store, tmp_path / "model/weights", b"weights", name="model/")
            await until(kept.exists)
            with monkeypatch.context() as patch:
                patch.setattr(function, Mock(side_effect=error))
                await until(lambda: "is not checked" in caplog.text or "lost files" in caplog.text)
                assert ("lost files" in caplog.text, kept.exists()) == (False, True)
            kept.unlink()
            await until(kept.exists)

    asyncio.run(run())


@pytest.fixture
def cached(tmp_path, monkeypatch):
    """The models of a cache, and the oid and the path of a large file there."""
    monkeypatch.setattr("megalfs.hub.cache.found.REREAD_S_MIN", 0.0)
    monkeypatch.setattr("megalfs.hub.cache.found.RESCAN_REST", 0)
    path = (
        fill_cache(tmp_path / "hub", "acme/model", StandInHub().add("acme/model", example()))
        / "model.safetensors"
    )
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        yield FoundModels(store, Places([tmp_path / "hub"])), oid_of(path.read_bytes()), path


@pytest.mark.parametrize(
    ("function", "error"),
    [
        ("megalfs.engine.publish.ingest.open_regular", NO_DESCRIPTOR),
        ("os.preadv", OSError(errno.EIO, "Input/output error")),
    ],
)
def test_a_cached_file_is_tried_again_after_a_failed_read(cached, monkeypatch, function, error):
    found, oid, _ = cached
    with monkeypatch.context() as patch:
        patch.setattr(function, Mock(side_effect=error))
        assert not found.take_up(oid)
    assert found.take_up(oid)


def test_a_damaged_cached_file_is_not_tried_again(cached):
    found, oid, path = cached
    path.write_bytes(path.read_bytes()[:-4] + b"oops")
    assert (found.take_up(oid), found.has(oid)) == (False, False)


def test_an_index_is_not_rebuilt_without_the_records_that_cannot_be_opened(tmp_path, monkeypatch):
    (tmp_path / "model").write_bytes(b"weights")
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        oid = publish_link(store, tmp_path / "model").link.oid
        with monkeypatch.context() as patch, suppress(StoreError):
            patch.setattr("pathlib.Path.read_bytes", Mock(side_effect=NO_DESCRIPTOR))
            store.repair()
        assert store.holds(oid)


def keeping(directory, publisher, tracker):
    return running(
        directory / "gpu",
        services=[keeper(directory / "cache")],
        trackers=(url(tracker),),
        trusted_keys=frozenset({publisher.key.public}),
        keep=("model",),
        keep_dir=str(directory / "kept"),
    )
