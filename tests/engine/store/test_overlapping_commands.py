"""A second command runs at a chosen moment of the first, on the same root."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest
from helpers_store import MIB, make_store, published, random_bytes, wait_until

from megalfs.engine.publish import ingest, publish_tree
from megalfs.engine.publish.ingest import publish
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store import index_file, turns
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.writing.gc import collect
from megalfs.errors import BusyError

HEAD_START_S = 0.2  # a second command that has not ended by then waits for the first


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with make_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def other(store: Store) -> Iterator[Store]:
    with Store(store.root) as opened:
        opened.count()
        yield opened


def overlap(first: Callable[[], object], *, after: tuple[object, str], second: Callable[[], object]) -> None:
    """Runs `first`, and starts `second` when the method `after` returns for the first time."""
    method = getattr(*after)
    started: list[Future[object]] = []

    def interrupted(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        if not started:
            started.append(pool.submit(second))
            wait(started, HEAD_START_S)
        return result

    with ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        patch.setattr(*after, interrupted)
        first()
    started[0].result()


def test_a_publish_during_a_repair_is_kept(store: Store, other: Store, tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(random_bytes(10))
    store.count()
    overlap(store.repair, after=(store.index.file, "_fill"), second=lambda: publish(other, path))
    assert store.at(path) is not None


def test_an_unpublish_during_a_repair_is_kept(store: Store, other: Store, tmp_path: Path) -> None:
    oid = published(store, tmp_path / "file", b"secret").oid
    overlap(
        store.repair, after=(store.index.file, "_fill"), second=lambda: unpublish(other, tmp_path / "file")
    )
    assert not store.holds(oid)


def test_a_rebuild_waits_for_a_transaction(store: Store, other: Store, tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(random_bytes(10))
    overlap(lambda: publish(store, path), after=(store.index, "put_place"), second=other.index.file.rebuild)
    assert store.at(path) is not None


def test_a_writer_gives_up_on_a_rebuild_that_hangs(
    store: Store, other: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    oid = published(store, tmp_path / "file", b"content").oid
    monkeypatch.setattr(index_file, "BUSY_TIMEOUT_S", 0.0)
    with store.index.file._locked(), pytest.raises(BusyError):
        other.records.pin(oid)
    other.records.pin(oid)


def assert_served(store: Store, path: Path) -> None:
    """Checks the record of a file or directory, its bytes and its manifest."""
    oid = store.index.directory_at(path) or store.oid_at(path)
    assert oid is not None
    assert store.holds(oid)
    assert store.manifests.encoded(store.manifests.of(oid)[0], oid)


def test_gc_keeps_a_file_that_is_published_meanwhile(store: Store, other: Store, tmp_path: Path) -> None:
    published(store, path := tmp_path / "file", b"old")
    overlap(lambda: collect(store), after=(store, "blobs"), second=lambda: published(other, path, b"newer"))
    assert_served(store, path)


def test_gc_keeps_the_manifest_of_a_file_that_is_being_recorded(
    store: Store, other: Store, tmp_path: Path
) -> None:
    with make_store(tmp_path, "theirs") as theirs:
        manifest = published(theirs, path := tmp_path / "file", random_bytes(MIB + 1))
    after = store.sidecars, "write_manifest"
    overlap(
        lambda: store.records.adopt(path, manifest, PUBLIC, has_sidecars=True),
        after=after,
        second=lambda: collect(other),
    )
    assert_served(store, path)


@pytest.mark.parametrize("after", [(ingest, "write_new"), (publish_tree, "publish_bytes")])
def test_gc_keeps_the_tree_of_a_running_publish(
    store: Store, other: Store, tmp_path: Path, after: tuple[object, str]
) -> None:
    (directory := tmp_path / "data").mkdir()
    (directory / "kept").write_bytes(b"kept")
    (directory / "log").write_bytes(b"log")

    def delete_and_collect() -> None:
        (directory / "log").unlink()
        collect(other)

    overlap(lambda: publish_path(store, directory), after=after, second=delete_and_collect)
    assert_served(store, directory)


def test_gc_removes_the_tree_of_a_killed_publish_later(store: Store) -> None:
    (path := store.root.blobs / ("a" * 64)).write_bytes(b"megalfs tree 1\n")
    collect(store)
    assert path.exists()
    os.utime(path, (0, 0))
    collect(store)
    assert not path.exists()


def test_a_file_that_is_published_while_its_twin_is_forgotten_has_a_manifest(
    store: Store, other: Store, tmp_path: Path
) -> None:
    oid = published(store, tmp_path / "first", b"equal").oid
    overlap(
        lambda: store.records.forget(oid),
        after=(store.records, "_is_used_by_other_host"),
        second=lambda: published(other, tmp_path / "second", b"equal"),
    )
    assert_served(store, tmp_path / "second")


@pytest.mark.parametrize("size", [10, MIB + 1])
def test_a_file_may_be_unpublished_right_after_its_commit(
    store: Store, other: Store, tmp_path: Path, size: int
) -> None:
    manifest = published(store, path := tmp_path / "file", random_bytes(size))
    store.records.forget(manifest.oid)
    after = store.index.file, "_commit"
    overlap(
        lambda: store.records.adopt(path, manifest, PUBLIC),
        after=after,
        second=lambda: unpublish(other, path),
    )
    assert store.find(manifest.oid) is None


# Writers of the index are served in the order of their arrival.


def test_a_busy_writer_does_not_overtake_waiting_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    queued: set[str] = set()
    other_lock = turns.other_lock

    def looking(fd: int, start: int, end: int) -> range | None:
        queued.add(threading.current_thread().name)
        return other_lock(fd, start, end)

    def write(store: Store) -> None:
        with store.index.change():
            order.append(threading.current_thread().name)

    monkeypatch.setattr(turns, "other_lock", looking)
    monkeypatch.setattr(turns, "TICKET_NS_MAX", 10**12)
    with make_store(tmp_path) as busy, make_store(tmp_path) as first, make_store(tmp_path) as second:
        threads = [threading.Thread(target=write, args=[store]) for store in (first, second)]
        with busy.index.change():
            for thread in threads:
                thread.start()
                wait_until(lambda name=thread.name: name in queued)
        write(busy)
        for thread in threads:
            thread.join()
    assert order == [thread.name for thread in (*threads, threading.current_thread())]


def test_the_ticket_of_a_stopped_writer_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns, polls = 1, 0

    def sleep(_: float) -> None:
        nonlocal now_ns, polls
        now_ns, polls = now_ns + turns.TICKET_NS_MAX // 2, polls + 1

    monkeypatch.setattr(turns, "monotonic_ns", lambda: now_ns)
    monkeypatch.setattr(turns, "sleep", sleep)
    with make_store(tmp_path) as store:
        store.count()
        with turns.first_in_queue(store.root.local / "index.lock"):
            now_ns += 1
            for _ in range(2):
                with store.index.change():
                    assert polls == 2
