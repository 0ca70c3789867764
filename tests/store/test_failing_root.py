"""A root on a disk that fails single calls, as a soft NFS mount does. An unreadable record is not a missing one."""

import errno
import os
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import pytest

from megalfs.core.signing import SigningKey
from megalfs.errors import BusyError, StoreError
from megalfs.store.blobs import Store
from megalfs.store.publishing import publish_link
from megalfs.store.repos import Repos
from megalfs.store.root import Root

KEY = SigningKey(bytes(32)).public


@pytest.fixture
def store(tmp_path):
    (path := tmp_path / "model").write_bytes(Random(1).randbytes(3 << 20))
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        publish_link(store, path, name="model")
        yield store


@contextmanager
def unreadable(pattern, code=errno.EIO):
    def failing(call):
        def checked(path, *args, **kwargs):
            if not isinstance(path, int) and Path(path).match(pattern):
                raise OSError(code, os.strerror(code), str(path))
            return call(path, *args, **kwargs)

        return checked

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((Path, "read_bytes"), (os, "listdir"), (os, "scandir"), (os, "open")):
            patch.setattr(owner, name, failing(getattr(owner, name)))
        yield


@pytest.mark.parametrize("code", [errno.EIO, errno.ETIMEDOUT])
@pytest.mark.parametrize("pattern", ["places/*.json", "places", "names/*"])
def test_a_repair_keeps_the_index_if_it_cannot_read_a_record(store, pattern, code):
    before = store.blobs()
    with unreadable(pattern, code), pytest.raises(StoreError, match=os.strerror(code).lower()):
        store.repair()
    assert store.blobs() == before
    assert store.repair() == 1


def test_an_unreadable_root_is_not_reported_as_missing(store):
    with unreadable("root.json"), pytest.raises(StoreError, match="input/output error"):
        Root.open(store.root.path, create=False)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.EMFILE])
def test_a_database_that_does_not_open_names_the_cause(tmp_path, code):
    root = Root.open(tmp_path, create=True)
    with unreadable("repos.sqlite", code), pytest.raises(StoreError, match=os.strerror(code)):
        Repos(root)


def test_a_commit_that_a_reader_has_blocked_leaves_the_database_usable(tmp_path, monkeypatch):
    """The reader may be a backup, or a command that was stopped with ctrl-z."""
    monkeypatch.setattr("megalfs.store.repo_db.BUSY_S_MAX", 0.01)
    with closing(Repos(root := Root.open(tmp_path, create=True))) as repos:
        with closing(sqlite3.connect(tmp_path / "repos.sqlite")) as reader:
            reader.executescript("BEGIN; SELECT * FROM readers")
            with pytest.raises(BusyError):
                repos.access.set_readers(tmp_path, [KEY])
        with closing(Repos(root)) as other:
            assert other.access.readers(tmp_path) == repos.access.readers(tmp_path) == ()
            repos.access.set_readers(tmp_path, [KEY])
            assert other.access.readers(tmp_path) == (KEY,)
