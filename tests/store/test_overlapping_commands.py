"""A second command runs at a chosen moment of the first, on the same root."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest
from helpers_store import make_store, published, random_bytes

from megalfs.errors import BusyError
from megalfs.store import index
from megalfs.store.blobs import Store
from megalfs.store.ingest import publish
from megalfs.store.unpublishing import unpublish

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
    overlap(store.repair, after=(store.index, "_fill"), second=lambda: publish(other, path))
    assert store.at(path) is not None


def test_an_unpublish_during_a_repair_is_kept(store: Store, other: Store, tmp_path: Path) -> None:
    oid = published(store, tmp_path / "file", b"secret").oid
    overlap(store.repair, after=(store.index, "_fill"), second=lambda: unpublish(other, tmp_path / "file"))
    assert not store.holds(oid)


def test_a_rebuild_waits_for_a_transaction(store: Store, other: Store, tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(random_bytes(10))
    overlap(lambda: publish(store, path), after=(store.index, "put_place"), second=other.index.rebuild)
    assert store.at(path) is not None


def test_a_writer_gives_up_on_a_rebuild_that_hangs(
    store: Store, other: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    oid = published(store, tmp_path / "file", b"content").oid
    monkeypatch.setattr(index, "BUSY_TIMEOUT_S", 0.0)
    with store.index._locked(), pytest.raises(BusyError):
        other.pin(oid)
    other.pin(oid)
