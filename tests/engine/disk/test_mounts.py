"""The detection of mounts that hang. tests/real/test_hanging_mounts.py has real ones."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from hub_nodes import fill_cache, oid_of
from nodes import get, publish, running
from processes import wait_until
from stand_in_hub import StandInHub, example

from megalfs.cli.main import main
from megalfs.engine.disk import mounts
from megalfs.engine.net.threads import ANSWERING_MAX, asker, for_asker
from megalfs.engine.net.web.bulk import BULK_PATH
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import FOUND
from megalfs.engine.store.root import Root
from megalfs.engine.store.state import FileState
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.cache.search import Places
from megalfs.hub.core.values import HfRepo


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Lists the directory "n fs" as a mount, in the format of fstab(5). It answers while this event is set."""
    (tmp_path / "n fs").mkdir()
    (tmp_path / "local").mkdir()
    (tmp_path / "mounts").write_text(
        f"s:/ {tmp_path}/n\\040fs nfs4 rw 0 0\nnfs {tmp_path}/local ext4 rw 0 0\n"
    )
    up = threading.Event()
    monkeypatch.setattr(mounts, "_QUESTIONS", (lambda _: up.wait(), lambda _: up.wait()))
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(mounts, "_table", mounts._Table())
    monkeypatch.setattr(mounts, "POLL_S", 0.01)
    monkeypatch.setattr(mounts, "ANSWER_S", 0.05)
    yield up
    up.set()


@pytest.fixture
def store(tmp_path):
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        yield store


def test_symlinks_are_followed_to_a_mount(up, tmp_path, monkeypatch):
    links = {
        "a": "n fs/x",
        "local/b": "../a",
        "c": tmp_path / "local/b",
        "loop": "loop",
        "n fs/out": "../local",
    }
    for name, goal in links.items():
        (tmp_path / name).symlink_to(goal)
    monkeypatch.chdir(tmp_path)
    hanging = ["n fs", "n fs/x/y", "./local/..//n fs", "a", "local/b/y", "c", "n fs/out"]
    names = [*hanging, ".", "n fs2", "local/x", "loop/x", "zero\0"]
    assert [name for name in names if mounts.hangs(name)] == hanging
    assert [name for name in names if mounts.hangs(bytes(tmp_path / name))] == hanging


def test_a_mount_that_the_caller_needs_does_not_count(up, tmp_path):
    assert [mounts.hangs(tmp_path / "n fs/a", besides=tmp_path / each) for each in ("n fs/b", "b")] == [
        False,
        True,
    ]


def test_an_outage_takes_two_threads_and_one_warning(up, tmp_path, caplog):
    before = set(threading.enumerate())
    assert all(mounts.hangs(tmp_path / "n fs") for _ in range(100))
    assert sum(each.name == "megalfs-mount" for each in set(threading.enumerate()) - before) == 2
    assert caplog.text.count("n fs does not answer") == 1
    up.set()
    mounts.wait_for(tmp_path / "n fs")
    assert "n fs answers again" in caplog.text


@pytest.mark.parametrize("second", [Mock(), Mock(side_effect=PermissionError)])
def test_a_mount_is_used_if_only_statvfs_hangs(up, tmp_path, monkeypatch, second):
    monkeypatch.setattr(mounts, "_QUESTIONS", (lambda _: up.wait(), second))
    monkeypatch.setattr(mounts, "ANSWER_S", 60.0)
    assert not mounts.hangs(tmp_path / "n fs")


def test_the_cached_attributes_of_sshfs_are_no_answer(up, tmp_path, monkeypatch):
    mounts.MOUNTS.write_text(f"s: {tmp_path}/local fuse.sshfs rw 0 0\n")
    monkeypatch.setattr(mounts, "_QUESTIONS", (lambda _: up.wait(), Mock()))
    assert mounts.hangs(tmp_path / "local")


def test_the_late_errors_of_a_soft_mount_do_not_end_an_outage(up, tmp_path, monkeypatch, caplog):
    late = Mock(side_effect=lambda _: up.wait(0.1))
    monkeypatch.setattr(mounts, "_QUESTIONS", (late, lambda _: up.wait()))
    wait_until(lambda: mounts.hangs(tmp_path / "n fs") and late.call_count > 2, "it is asked again")
    assert f"{tmp_path}/n fs answers again" not in caplog.text


def test_work_starts_anew_if_its_mount_begins_to_hang(up, tmp_path):
    def work():
        if up.is_set():
            wait_until(lambda: not mounts.hangs(tmp_path / "n fs"), "the mount answers")
            up.clear()
            up.wait(60)
            return "waited"
        return "second try"

    up.set()
    assert mounts.watched(work) == "second try"


def test_work_runs_without_a_thread_if_the_system_refuses_one(up, tmp_path, monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    assert mounts.watched(lambda: mounts.hangs(tmp_path / "n fs")) is False


def test_a_store_skips_a_file_only_on_request(up, tmp_path, store):
    (tmp_path / "n fs/model").write_bytes(b"weights")
    oid = publish_link(store, tmp_path / "n fs/model").link.oid
    assert (store.holds(oid), store.holds(oid, may_wait=False)) == (True, False)
    assert store.states() == {oid: FileState.UNREADABLE}
    (tmp_path / "other").write_bytes(b"weights")
    publish_link(store, tmp_path / "other")
    with store.open(oid, may_wait=False) as opened:
        assert opened.path == tmp_path / "other"


def test_only_the_cache_for_downloads_is_awaited(up, tmp_path, store):
    repo, cached = HfRepo.parse("acme/model"), StandInHub().add("acme/model", example())
    fill_cache(tmp_path / "n fs", "acme/model", cached)
    assert FoundModels(store, Places([tmp_path / "local", tmp_path / "n fs"])).listing(repo, "main") is None
    with ThreadPoolExecutor() as pool:
        listing = pool.submit(FoundModels(store, Places([tmp_path / "n fs"])).listing, repo, "main")
        threading.Timer(0.2, up.set).start()
        assert listing.result().id == cached.commit


def test_a_found_file_stays_private_while_it_hangs(up, tmp_path, store):
    snapshot = fill_cache(tmp_path / "local", "acme/model", StandInHub().add("acme/model", example()))
    blob = (snapshot / "model.safetensors").resolve()
    blob.symlink_to(blob.rename(tmp_path / "n fs/moved"))
    found, oid = FoundModels(store, Places([tmp_path / "local"])), oid_of(blob.read_bytes())
    up.set()
    wait_until(lambda: found.take_up(oid), "the file is hashed")
    up.clear()
    wait_until(lambda: not found.has(oid), "the file hangs")
    assert (found.reasons([oid]), found.is_unshared(oid)) == ({oid: FOUND}, True)


def test_a_scan_remembers_the_files_that_hang(up, tmp_path, store):
    snapshot = fill_cache(tmp_path / "n fs", "acme/model", StandInHub().add("acme/model", example()))
    found, oid = (
        FoundModels(store, Places([tmp_path / "n fs"])),
        oid_of((snapshot / "model.safetensors").read_bytes()),
    )
    up.set()
    wait_until(lambda: oid in found.scan(), "the file is found")
    up.clear()
    wait_until(lambda: oid not in found.scan(), "the file is not announced")
    assert found.take_up(oid)


def test_verify_skips_no_model(up, tmp_path):
    snapshot = fill_cache(tmp_path / "n fs", "acme/model", StandInHub().add("acme/model", example()))
    (snapshot / "model.safetensors").write_bytes(b"damaged")
    assert main(["verify"], {"HOME": str(tmp_path), "HF_HUB_CACHE": str(tmp_path / "n fs")}) == 4


def test_small_files_that_hang_are_not_reported_as_missing(up, tmp_path):
    async def run():
        async with running(tmp_path / "root") as node:
            oids = [publish(node, tmp_path / "n fs/file", b"small").link.oid]
            return [await get(node, BULK_PATH, method="POST", body=oids[0].raw) for _ in range(2)]

    first, second = asyncio.run(run())
    assert first.status == 503 or first.body == b""
    assert second.status == 503


def test_calls_that_are_stuck_give_up_their_turns(up, tmp_path):
    async def run():
        stuck = []
        for number in range(ANSWERING_MAX):
            asker.set(str(number))
            stuck.append(asyncio.create_task(for_asker(up.wait, 60)))
        later = asyncio.create_task(for_asker(len, "abc"))
        await asyncio.sleep(0)
        assert mounts.hangs(tmp_path / "n fs")
        assert await later == 3
        up.set()
        assert all(await asyncio.gather(*stuck))

    asyncio.run(run())
