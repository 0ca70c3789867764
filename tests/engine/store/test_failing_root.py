"""A root on a disk that fails single calls, as a soft NFS mount does. An unreadable record is not a missing one."""

import builtins
import errno
import os
import sqlite3
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random
from unittest.mock import MagicMock

import pytest
from hub_nodes import oid_of

from megalfs.engine.disk.database import Connection
from megalfs.engine.disk.key_log import KeyLog
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blob_access import in_the_open
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.naming import known_records
from megalfs.engine.store.path_marks import is_found, mark_pulled, mark_unpublished, note_found
from megalfs.engine.store.path_table import PULLED, TABLE_NAME, PathTable
from megalfs.engine.store.root import Root
from megalfs.engine.writing.originals import Originals
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError, SpaceError, StoreError
from megalfs.forge.repos.table import Repos
from megalfs.git.lfs.trackers import RepositoryTrackers
from megalfs.hub.cache.found import take_up_found
from megalfs.lfs.transfers.unsynced import Unsynced

KEY = SigningKey(bytes(32)).public
READS = (Path, "open"), (builtins, "open"), (os, "open"), (os, "listdir"), (os, "scandir")


@pytest.fixture
def store(tmp_path):
    (path := tmp_path / "model").write_bytes(Random(1).randbytes(3 << 20))
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        publish_link(store, path, name="model")
        yield store


@contextmanager
def unreadable(pattern, code=errno.EIO, calls=READS):
    def failing(call):
        def checked(path, *args, **kwargs):
            if not isinstance(path, int) and Path(path).match(pattern):
                raise OSError(code, os.strerror(code), str(path))
            return call(path, *args, **kwargs)

        return checked

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in calls:
            patch.setattr(owner, name, failing(getattr(owner, name)))
        yield


@pytest.mark.parametrize("code", [errno.EIO, errno.ETIMEDOUT, errno.ESHUTDOWN])
@pytest.mark.parametrize("pattern", ["places/*.json", "places", "names/*"])
def test_a_repair_keeps_the_index_if_it_cannot_read_a_record(store, pattern, code):
    before = store.blobs()
    with unreadable(pattern, code), pytest.raises(StoreError, match=os.strerror(code).lower()):
        store.repair()
    assert store.blobs() == before
    assert store.repair() == 1


@pytest.mark.parametrize("size", [1, 20 << 20])
def test_a_found_file_stays_the_users(store, tmp_path, size):
    (path := tmp_path / "weights").write_bytes(bytes(size))
    note_found(store.root, path)
    for code in (errno.EIO, errno.ESHUTDOWN, errno.ESTALE, errno.EACCES):
        kind = NotAuthorisedError if code == errno.EACCES else StoreError
        with unreadable(TABLE_NAME, code), pytest.raises(kind, match=os.strerror(code).lower()):
            is_found(store.root, path)
    for code in (errno.EIO, errno.ESHUTDOWN, errno.ESTALE):
        with unreadable("weights", code, calls=[(Path, "stat")]):
            assert is_found(store.root, path)


@pytest.mark.parametrize("code", [errno.EIO, errno.EDQUOT, errno.EACCES])
def test_a_found_file_is_not_recorded_without_its_note(store, tmp_path, code):
    (path := tmp_path / "weights").write_bytes(b"weights")
    with unreadable(TABLE_NAME, code), pytest.raises(MegalfsError, match=os.strerror(code).lower()):
        take_up_found(store, path, oid_of(b"weights"), lambda _: None, in_the_open)
    assert take_up_found(store, path, oid_of(b"weights"), lambda _: None, in_the_open)
    assert is_found(store.root, path)


def test_a_moved_file_stays_the_users_on_a_full_root(store, tmp_path):
    (path := tmp_path / "old/weights").parent.mkdir()
    path.write_bytes(b"weights")
    assert take_up_found(store, path, oid_of(b"weights"), lambda _: None, in_the_open)
    path.parent.symlink_to(new := path.parent.rename(tmp_path / "new"))
    with pytest.MonkeyPatch.context() as patch, suppress(SpaceError):
        patch.setattr(KeyLog, "put", MagicMock(side_effect=OSError(errno.ENOSPC, "")))
        follow_move(store, path.parent)
    assert not Originals(store).may_replace(new / "weights")
    follow_move(store, path.parent)
    assert (store.oid_at(new / "weights"), is_found(store.root, new / "weights")) == (
        oid_of(b"weights"),
        True,
    )


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_an_unpublished_file_is_not_published_with_its_directory(store, tmp_path, code):
    (secret := tmp_path / "data/secret").parent.mkdir()
    secret.write_text("secret")
    mark_unpublished(store.root, secret)
    with unreadable("unpublished", code), pytest.raises(MegalfsError, match="list of unpublished"):
        publish_link(store, secret.parent)
    assert store.oid_at(secret) is None


def test_gc_keeps_a_table_of_paths_that_it_cannot_read(store, tmp_path):
    mark_pulled(store.root, tmp_path / "gone", oid_of(b""))
    with unreadable(TABLE_NAME), pytest.raises(StoreError):
        PathTable(store.root).sweep()
    assert PathTable(store.root).cells(PULLED)


def test_a_name_does_not_seem_to_have_no_history(store):
    with unreadable("name-history/*"), pytest.raises(StoreError):
        known_records(store, "model")


def test_a_node_does_not_replace_lfs_lists_that_it_cannot_read(store, tmp_path):
    (path := tmp_path / "trackers.json").write_text("{}")
    trackers = RepositoryTrackers(MagicMock(), MagicMock(), tmp_path)
    for read in (Unsynced(store, tmp_path).withdraw, trackers.restore):
        with unreadable("*.json"), pytest.raises(StoreError):
            read()
    trackers.save()
    assert path.read_text() == "{}"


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
    monkeypatch.setattr("megalfs.engine.store.repo_db.BUSY_S_MAX", 0.01)
    with closing(Repos(root := Root.open(tmp_path, create=True))) as repos:
        with closing(sqlite3.connect(tmp_path / "repos.sqlite")) as reader:
            reader.executescript("BEGIN; SELECT * FROM readers")
            with pytest.raises(BusyError):
                repos.access.set_readers(tmp_path, [KEY])
        with closing(Repos(root)) as other:
            assert other.access.readers(tmp_path) == repos.access.readers(tmp_path) == ()
            repos.access.set_readers(tmp_path, [KEY])
            assert other.access.readers(tmp_path) == (KEY,)


def check_one_index(store, tmp_path):
    """A long-running node and a command see each other's changes."""
    with Store(Root.open(store.root.path, create=False)) as command:
        command.count()
        for name, writer, reader in [("one", store, command), ("two", command, store)]:
            (path := tmp_path / name).write_text(name)
            publish_link(writer, path)
            assert reader.oid_at(path) == oid_of(name.encode())


@pytest.mark.parametrize(
    ("statement", "code"),
    [
        ("SELECT", sqlite3.SQLITE_IOERR_FSTAT),
        ("BEGIN", sqlite3.SQLITE_IOERR_LOCK),
        ("COMMIT", sqlite3.SQLITE_IOERR_FSYNC),
    ],
)
def test_a_node_keeps_its_index_after_a_disk_error(store, tmp_path, monkeypatch, statement, code):
    errors = [sqlite3.OperationalError("disk I/O error")]
    errors[0].sqlite_errorcode = code

    def execute(connection, query, *values):
        if errors and query.startswith(statement):
            raise errors.pop()
        return sqlite3.Connection.execute(connection, query, *values)

    monkeypatch.setattr(Connection, "execute", execute)
    with suppress(StoreError):
        store.records.pin(store.blobs()[0].oid)
    assert not errors
    check_one_index(store, tmp_path)


def test_a_node_returns_to_its_index_when_the_root_is_writable_again(store, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Root, "is_read_only", True)
        assert store.count() == 1
    check_one_index(store, tmp_path)


def test_a_failed_access_check_does_not_make_a_root_read_only(store, tmp_path, monkeypatch):
    (path := tmp_path / "new").write_text("new")
    with monkeypatch.context() as patch:
        patch.setattr(os, "access", lambda *_: False)  # it hides the cause
        publish_link(store, path)
    assert store.repair() == 2


def test_a_host_does_not_take_over_a_shared_root_whose_server_fails(store, monkeypatch):
    """NFS answers most calls from its cache, but not `statfs`."""
    monkeypatch.setattr("megalfs.engine.disk.file_systems.call_libc", lambda *_: errno.EIO)
    assert Root.open(store.root.path, create=False, machine="b" * 32).host != store.root.host


def test_a_command_does_not_start_a_second_index_for_a_shared_root(store):
    with unreadable("root.json", calls=[(Path, "stat")]), pytest.raises(StoreError):
        next(store.root.other_local_directories(), None)
