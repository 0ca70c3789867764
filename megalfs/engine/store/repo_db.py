"""The SQLite file of repositories and nodes: schema, versions, and how several processes share it.

Unlike the blob index, this file cannot be rebuilt: the last seen states protect against rollbacks. So it uses SQLite's
rollback journal, which is safe with several processes. WAL has a bug in the SQLite version used here. Commands write to
the file while a node runs, and the node detects that by `data_version`.
"""

import contextlib
import sqlite3
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from megalfs.engine.disk.database import open_database
from megalfs.errors import BusyError, PolicyError, SpaceError, StoreError

BUSY_S_MAX = 10.0
SCHEMA_VERSION = 10
OLDER_VERSION = 9  # the last one with the table `restricted`; see upgrade.py

# One script per schema version. The first creates the tables of the predecessor system; the others add ours. Existing
# roots were made by each of them, so never edit a script. Append a new one instead.
_MIGRATIONS = (
    """
    CREATE TABLE repos (
        id TEXT PRIMARY KEY, name TEXT NOT NULL, creator TEXT NOT NULL, description TEXT NOT NULL DEFAULT '',
        language TEXT NOT NULL DEFAULT '', size INTEGER NOT NULL DEFAULT 0,
        latest_commit_at INTEGER NOT NULL DEFAULT 0, path TEXT NOT NULL DEFAULT '',
        bundle TEXT NOT NULL DEFAULT '', is_external INTEGER NOT NULL DEFAULT 0,
        created_at INTEGER NOT NULL, updated_at INTEGER NOT NULL) STRICT;
    CREATE TABLE nodes (
        id TEXT PRIMARY KEY, alias TEXT NOT NULL DEFAULT '', addresses TEXT NOT NULL DEFAULT '',
        node_type TEXT NOT NULL DEFAULT '', version TEXT NOT NULL DEFAULT '',
        created_at INTEGER NOT NULL, updated_at INTEGER NOT NULL) STRICT;
    CREATE TABLE refs (
        repo_id TEXT NOT NULL REFERENCES repos ON DELETE CASCADE, ref_name TEXT NOT NULL,
        commit_hash TEXT NOT NULL, PRIMARY KEY (repo_id, ref_name)) STRICT, WITHOUT ROWID;
    """,
    """
    ALTER TABLE repos ADD COLUMN root TEXT NOT NULL DEFAULT '';
    ALTER TABLE repos ADD COLUMN is_followed INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE nodes ADD COLUMN http TEXT NOT NULL DEFAULT '';
    CREATE UNIQUE INDEX own_names ON repos (name) WHERE is_external = 0;
    CREATE TABLE states (
        repo_id TEXT NOT NULL, seq INTEGER NOT NULL, hash TEXT NOT NULL, record BLOB NOT NULL,
        is_fork INTEGER NOT NULL DEFAULT 0, PRIMARY KEY (repo_id, seq, hash)) STRICT;
    CREATE TABLE writers (repo_id TEXT NOT NULL, key TEXT NOT NULL, PRIMARY KEY (repo_id, key)) STRICT;
    CREATE TABLE clones (path TEXT PRIMARY KEY, repo_id TEXT NOT NULL, seq INTEGER NOT NULL) STRICT;
    CREATE TABLE faults (
        peer TEXT NOT NULL, repo_id TEXT NOT NULL, reason TEXT NOT NULL, count INTEGER NOT NULL,
        updated_at INTEGER NOT NULL, PRIMARY KEY (peer, repo_id, reason)) STRICT;
    """,
    """
    ALTER TABLE repos ADD COLUMN keeps_lfs INTEGER NOT NULL DEFAULT 0;
    CREATE TABLE large_files (
        repo_id TEXT NOT NULL REFERENCES repos ON DELETE CASCADE, oid TEXT NOT NULL,
        PRIMARY KEY (repo_id, oid)) STRICT, WITHOUT ROWID;
    """,
    """
    CREATE TABLE notes (
        repo_id TEXT NOT NULL, id BLOB NOT NULL, kind INTEGER NOT NULL, pubkey TEXT NOT NULL, node TEXT NOT NULL,
        created_at INTEGER NOT NULL, event BLOB NOT NULL, PRIMARY KEY (repo_id, id)) STRICT;
    ALTER TABLE repos ADD COLUMN is_discussed INTEGER NOT NULL DEFAULT 0;
    CREATE TABLE petnames (name TEXT PRIMARY KEY, key TEXT NOT NULL) STRICT;
    """,
    """
    CREATE TABLE relays (
        repo_id TEXT NOT NULL, url TEXT NOT NULL, with_broadcast INTEGER NOT NULL,
        PRIMARY KEY (repo_id, url)) STRICT;
    """,
    """
    CREATE TABLE readers (repo_id TEXT NOT NULL, key TEXT NOT NULL, PRIMARY KEY (repo_id, key)) STRICT;
    CREATE TABLE restricted (oid TEXT NOT NULL, repo_id TEXT NOT NULL, PRIMARY KEY (oid, repo_id)) STRICT;
    CREATE TABLE gone (repo_id TEXT PRIMARY KEY) STRICT;
    """,
    """
    ALTER TABLE readers RENAME COLUMN repo_id TO subject;
    ALTER TABLE restricted RENAME COLUMN repo_id TO subject;
    """,
    """
    CREATE TABLE invitations (
        token BLOB PRIMARY KEY, repo_id TEXT NOT NULL, expires INTEGER NOT NULL,
        key TEXT NOT NULL DEFAULT '') STRICT;
    """,
    """
    CREATE TABLE former_names (
        repo_id TEXT NOT NULL REFERENCES repos ON DELETE CASCADE, name TEXT NOT NULL,
        PRIMARY KEY (repo_id, name)) STRICT;
    """,
    """
    CREATE TABLE opened (subject TEXT PRIMARY KEY) STRICT;
    INSERT INTO opened SELECT DISTINCT subject FROM restricted
        WHERE subject LIKE 'did:repo:%' AND subject NOT IN (SELECT subject FROM readers);
    DELETE FROM readers WHERE subject NOT LIKE '/%' AND subject NOT LIKE 'did:repo:%';
    DROP TABLE restricted;
    """,
)
assert len(_MIGRATIONS) == SCHEMA_VERSION


class RepoDb:
    """A connection that any thread of the process may use, one at a time."""

    def __init__(
        self, path: Path, migrations: Sequence[str] = _MIGRATIONS, *, is_upgraded: bool = True
    ) -> None:
        """
        Args:
            migrations: one script for each version of the file.
            is_upgraded: False leaves the file in its version, for the upgrade of a root.
        """
        self._path = path
        self._lock = threading.RLock()
        with self._mapped():
            self._db = open_database(path, busy_s=BUSY_S_MAX)
            self._db.execute("PRAGMA journal_mode = DELETE")
            if self._db.execute("PRAGMA synchronous").fetchall()[0][0]:  # else the file system cannot sync
                self._db.execute("PRAGMA synchronous = EXTRA")  # FULL can lose the last commit in a power cut
            self._db.execute("PRAGMA foreign_keys = ON")
        if is_upgraded:
            self._migrate(migrations)

    def close(self) -> None:
        """Closes the file."""
        with self._lock:
            self._db.close()

    @contextlib.contextmanager
    def writing(self) -> Iterator[sqlite3.Connection]:
        """One transaction, whole or not at all.

        Raises:
            BusyError: another process held the file for ten seconds.
            StoreError: the file is damaged, or the disk failed.
        """
        with self._lock, self._mapped():
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield self._db
                self._db.execute("COMMIT")  # if a reader blocks it, the transaction stays open
            except BaseException:
                if self._db.in_transaction:  # SQLite rolls back by itself when the disk is full
                    self._db.execute("ROLLBACK")
                raise

    def rows(self, query: str, *values: object) -> list[tuple[object, ...]]:
        """All rows of a query."""
        with self._lock, self._mapped():
            return self._db.execute(query, values).fetchall()

    @property
    def version(self) -> int:
        """A number that changes when another process writes."""
        (row,) = self.rows("PRAGMA data_version")
        assert isinstance(row[0], int)
        return row[0]

    @property
    def changes(self) -> tuple[int, int]:
        """A value that changes when this or any other connection writes."""
        return self.version, self._db.total_changes

    def upgrade(self, version: int = SCHEMA_VERSION) -> int:
        """Brings the file to at least a version, and returns the one that it has."""
        if (found := int(str(self.rows("PRAGMA user_version")[0][0]))) < version:
            self._migrate(_MIGRATIONS[:version])
        return max(found, version)

    def _migrate(self, migrations: Sequence[str]) -> None:
        if self.rows("PRAGMA user_version") == [(len(migrations),)]:
            return  # a transaction would wait for other writers, and for the disk
        with self.writing() as db:
            (found,) = db.execute("PRAGMA user_version").fetchone()
            if found > len(migrations):
                raise PolicyError(
                    f"{str(self._path)!r} has version {found}, this megalfs reads {len(migrations)}",
                    hint="a newer megalfs wrote it: install that again, or restore your copy of the file",
                )
            for script in migrations[found:]:
                # executescript would commit first; every statement here is part of this transaction.
                for statement in script.split(";"):
                    if statement.strip():
                        db.execute(statement)
            db.execute(f"PRAGMA user_version = {len(migrations)}")

    @contextlib.contextmanager
    def _mapped(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            if "locked" in str(error):
                raise BusyError(f"another process uses {str(self._path)!r}") from error
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
                raise SpaceError(f"cannot write {str(self._path)!r}: no space left on device") from error
            raise StoreError(f"cannot use {str(self._path)!r}: {error}") from error
        except sqlite3.DatabaseError as error:
            raise StoreError(f"{str(self._path)!r} is damaged: {error}") from error


def now_s() -> int:
    """Seconds since 1970. Rows outlive the process, so they cannot use its monotonic clock."""
    return int(time.time())  # noqa: TID251
