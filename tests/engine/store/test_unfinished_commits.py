"""A command ends after it has written its records and before its commit. The records follow the index."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers_store import end, make_store, start

from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store.blobs import Store
from megalfs.errors import NotFoundError

KILLED = """
    import os, signal, sys
    from pathlib import Path
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.publish.publishing import publish_path
    from megalfs.engine.store.root import Root
    from megalfs.engine.publish.unpublishing import unpublish
    store = Store(Root.open(Path(sys.argv[1]), create=False))
    store.count()
    store.index.file._commit = lambda: os.kill(os.getpid(), signal.SIGKILL)
    globals()[sys.argv[2]](store, Path(sys.argv[3]))
"""


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with make_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    (path := tmp_path / "data" / "file").write_bytes(b"content")
    return path


def kill_at_commit(store: Store, function: str, path: Path) -> None:
    assert end(start(KILLED, store.root.path, function, path)) == -signal.SIGKILL


def test_a_directory_that_is_published_after_a_killed_unpublish_survives_a_rebuild(
    store: Store, file: Path
) -> None:
    publish_path(store, file.parent)
    kill_at_commit(store, "unpublish", file.parent)
    publish_path(store, file.parent)
    store.index.file.rebuild()
    assert store.at(file) is not None


@pytest.mark.parametrize("is_directory", [True, False])
def test_a_killed_publish_does_not_return_with_a_repair(store: Store, file: Path, is_directory: bool) -> None:
    path = file.parent if is_directory else file
    kill_at_commit(store, "publish_path", path)
    with pytest.raises(NotFoundError):
        unpublish(store, path)
    store.repair()
    assert store.blobs() == []


def test_a_killed_publish_does_not_return_after_an_unpublish(store: Store, file: Path) -> None:
    publish_path(store, file.parent)
    file.with_name("secret").write_bytes(b"secret")
    kill_at_commit(store, "publish_path", file.parent)
    unpublish(store, file.with_name("secret"))
    store.index.file.rebuild()
    assert store.at(file.with_name("secret")) is None
