"""The database file of the index: its schema, its transactions, and how it is opened and rebuilt.

Several processes write one index, in short IMMEDIATE transactions. The index uses a rollback journal, because SQLite
before 3.51.3 can corrupt a WAL database when two connections write, and we write only once per blob. `index.sqlite` is
a symlink to the current generation of the database. SQLite names the journal after the real file, so a rebuilt database
never gets the old one's hot journal. A transaction and a rebuild exclude each other with `index.lock`.

If the root's file system has no locks or links (Lustre, some NFS, FUSE), the index is in a private local directory.
Without such a directory, it is in memory. A disk error never moves an existing index, since the other processes would
not follow.
"""

import errno
import fcntl
import logging
import os
import re
import sqlite3
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import unlock
from megalfs.engine.disk.database import Connection, ask_for_locks
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.os_errors import NO_SYNC, map_os_errors
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.store.record_log import RecordLog
from megalfs.engine.store.small_tables import add_small_tables, select_in
from megalfs.engine.store.turns import POLL_S, first_in_queue
from megalfs.errors import BusyError, MegalfsError, SpaceError, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from megalfs.engine.store.root import Root


log = logging.getLogger(__name__)

SCHEMA_VERSION = 3
BUSY_TIMEOUT_S = 20.0  # a transaction takes milliseconds; 20 s means a failing disk
MIB, IS_LARGE = "(size >> 20)", "size >= 1048576"
# Queries also work without it, so it is no part of the schema's version.
_BY_SIZE = f"CREATE INDEX IF NOT EXISTS blobs_by_size ON blobs ({MIB}, added) WHERE {IS_LARGE}"
_BY_REASONS = "CREATE INDEX places_by_reasons ON places (reasons) WHERE reasons != 'public'"
_SCHEMA = f"""
BEGIN;
CREATE TABLE blobs (
  oid BLOB PRIMARY KEY, size INTEGER NOT NULL, pinned INTEGER NOT NULL, added INTEGER NOT NULL
) WITHOUT ROWID;
{_BY_SIZE};
CREATE TABLE places (
  path BLOB PRIMARY KEY, oid BLOB NOT NULL, dev INTEGER NOT NULL, ino INTEGER NOT NULL, size INTEGER NOT NULL,
  mtime_ns INTEGER NOT NULL, ctime_ns INTEGER NOT NULL, suspect INTEGER NOT NULL, reasons TEXT NOT NULL
) WITHOUT ROWID;
{_BY_REASONS};
CREATE INDEX places_of_oid ON places (oid);
CREATE TABLE directories (path BLOB PRIMARY KEY, oid BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE manifests (
  id BLOB PRIMARY KEY, oid BLOB NOT NULL, chunks INTEGER NOT NULL, is_computed INTEGER NOT NULL,
  is_refuted INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX manifests_of_oid ON manifests (oid);
CREATE TABLE names (
  key BLOB NOT NULL, name TEXT NOT NULL, seq INTEGER NOT NULL, record BLOB NOT NULL, PRIMARY KEY (key, name)
) WITHOUT ROWID;
PRAGMA user_version = {SCHEMA_VERSION};
COMMIT;
"""
# Errors from file systems without locks, links, modes or sync, and from another user's file.
_REFUSALS = frozenset(
    {errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM, errno.EACCES, errno.EROFS}
)
_REFUSED = frozenset(
    {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_PROTOCOL}
)
_RAW_OID = re.compile(rb".{32}", re.DOTALL)
TRIES_MAX = 4
CACHE_KIB = 16 << 10  # a transaction whose pages do not fit writes them several times
_CORRUPT = frozenset(
    {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_ERROR}
)


class IndexFile:
    """The open database of one root, shared by the threads of this process."""

    def __init__(self, root: Root, record_log: RecordLog, refill: Callable[[], None]) -> None:
        """The file is opened on first use.

        Args:
            refill: fills an empty database from the sidecars; called when the database is missing or damaged.
        """
        self.lock = threading.RLock()
        """Held during each query and transaction. A reader holds it to keep this process's writers out."""
        self.directory: Path | None = root.local
        """The directory of the index, known after first use; None for an index in memory."""
        self.is_filling = False
        self._root = root
        self._log = record_log
        self._refill = refill
        self._writes = 0
        self._depth = 0
        self._lock_fd: int | None = None  # `index.lock`, during a transaction
        self._connection: sqlite3.Connection | None = None
        self._ino = 0
        self._is_read_only = False
        self._others = root.other_local_directories()
        self._seen: tuple[Stamp | None, ...] = ()

    def close(self) -> None:
        """Closes the database."""
        with self.lock:
            if self._connection is not None:
                self._connection.close()
                self._connection = None
                self.sync()

    def sync(self) -> None:
        """Makes the last commit survive a power cut. SQLite has emptied the journal, but has not synced that."""
        if self._writes:
            with suppress(OSError):
                sync_files([Path(f"{os.path.realpath(self._path)}-journal")])

    def version(self) -> tuple[int, int, int]:
        """A value that changes when this or any other process changes the index."""
        with self.lock:
            return self._ino, self.ask("PRAGMA data_version", ())[0][0], self._writes

    def ask(self, query: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        """The rows of a query."""
        with self.lock:
            return self.run(lambda connection: connection.execute(query, values).fetchall())

    def ask_in(self, query: str, values: Sequence[bytes]) -> list[tuple[Any, ...]]:
        """As `ask`, for a query whose `{}` stands for any number of values."""
        with self.lock:
            return self.run(lambda connection: select_in(connection, query, values))

    def execute(self, query: str, values: tuple[object, ...]) -> None:
        """Runs a statement of the current transaction."""
        self.run(lambda connection: connection.execute(query, values))

    def run[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Runs one statement. A damaged database is rebuilt first; a busy database gives exit code 8."""
        tries = 0
        while True:
            try:
                return work(self._current())
            except (sqlite3.Error, UnicodeDecodeError) as error:
                tries += 1
                if self._depth or tries > TRIES_MAX or not (_is_corrupt(error) or self._is_refused(error)):
                    raise _mapped(error, self._path) from error
                if _is_corrupt(error):
                    self.rebuild()
                else:
                    self._move_on(error)

    # Transactions.

    @contextmanager
    def transaction(self) -> Iterator[bool]:
        """One IMMEDIATE transaction; nested calls join it. Yields whether this call is the one that commits."""
        with self.lock:
            depth = self._depth
            try:
                if depth == 0:
                    self._begin()
                    self._writes += 1
                self._depth = depth + 1
                yield depth == 0
                if depth == 0:
                    self._commit()
            except BaseException:
                if depth == 0:
                    self._roll_back()
                raise
            finally:
                self._depth = depth

    def note_changed(self, oids: set[bytes]) -> set[bytes]:
        """Lists the changed blobs in `index.lock` until the commit, since their records are written before it.

        Returns:
            The blobs of an earlier transaction that never committed. They stay listed too.
        """
        unfinished: set[bytes] = set()
        if (lock := self._lock_fd) is not None:
            with suppress(OSError):  # a full disk must not stop `rm`
                noted = os.pread(lock, os.fstat(lock).st_size, 0)
                unfinished = set(_RAW_OID.findall(noted))
                os.pwrite(lock, b"".join(oids | unfinished), 0)
        return unfinished

    def _begin(self) -> None:
        """Starts a transaction in the current generation. A commit to a replaced generation would be lost."""
        while True:
            with nullcontext() if self.is_filling else first_in_queue(self._lock_path):
                self.execute("BEGIN IMMEDIATE", ())
            if self.is_filling or self.directory is None:
                return
            with map_os_errors(f"cannot use the index {str(self._path)!r}"):
                self._lock_fd = self._open_lock()
                _wait_for_rebuild(self._lock_fd, self._path)
                if self._current_ino() == self._ino:
                    return
            self._roll_back()

    def _unlock(self) -> None:
        lock, self._lock_fd = self._lock_fd, None
        if lock is not None:
            unlock(lock)
            os.close(lock)

    def _commit(self) -> None:
        try:
            self.execute("COMMIT", ())
        except MegalfsError as error:
            self._roll_back()
            cause = error.__cause__
            if self.is_filling or not isinstance(cause, sqlite3.Error) or not self._is_refused(cause):
                raise
            with suppress(OSError):
                self._path.unlink()  # the database is now behind the sidecars
            self._move_on(cause)
        if self._lock_fd is not None:
            with suppress(OSError):
                os.ftruncate(self._lock_fd, 0)
        self._unlock()

    def _roll_back(self) -> None:
        if self._connection is not None:
            with suppress(sqlite3.Error):
                self._connection.execute("ROLLBACK")
        self._unlock()

    # Opening and rebuilding.

    def _current(self) -> sqlite3.Connection:
        """The open database. Reopens it if another process has built a new generation."""
        if self._connection is not None and (self._depth or self.is_filling):
            return self._connection
        if (is_read_only := self._root.is_read_only) != self._is_read_only:  # a mount can change both ways
            self.close()
            self._is_read_only, self._writes = is_read_only, self._writes + 1
            self.directory = None if is_read_only else self._root.local
            self._others = self._root.other_local_directories()
        while self.directory is not None:
            try:
                return self._open_file()
            except (OSError, sqlite3.Error) as error:
                if not self._is_refused(error):
                    with map_os_errors(f"cannot use the index {str(self._path)!r}"):
                        raise
                self._move_on(error)
        return self._open_in_memory()

    def _current_ino(self) -> int:
        """The inode of the current generation, or 0 if there is none."""
        try:
            return self._path.stat().st_ino
        except FileNotFoundError:
            return 0

    def _open_file(self) -> sqlite3.Connection:
        ino = self._current_ino()
        if not ino and self.directory != self._root.host and not on_disk.exists(self._path.parent):
            self.directory = self._root.local_directory_in(self._path.parents[1])  # /var/tmp was emptied
            ino = self._current_ino()
        if self._connection is None or ino != self._ino:
            self.close()
            self._check_locks()
            if not ino:
                self._build(replaces=None)
            if self.directory != self._root.host:
                self._follow_restore()
            self._open()
        assert self._connection is not None
        return self._connection

    def _follow_restore(self) -> None:
        """Rebuilds an index outside a root that was restored from a backup, so that it matches the root's records."""
        made = f"root-{(self._root.path / 'root.json').stat().st_ctime_ns}"
        marks = on_disk.glob(self._path.parent, "root-*")
        if [mark.name for mark in marks] != [made]:
            if marks:
                self._build(replaces=self._generation())
            with suppress(OSError):
                self._path.with_name(made).touch()
                for mark in (each for each in marks if each.name != made):
                    mark.unlink()

    def _open_lock(self) -> int:
        return os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def _check_locks(self) -> None:
        """Probes both kinds of lock. Without lock support, SQLite would wait as if the file were locked."""
        lock = self._open_lock()
        try:
            ask_for_locks(lock)
        finally:
            os.close(lock)

    def _is_refused(self, error: Exception) -> bool:
        """Whether the root exists, but its file system lacks the locks, links or sync that SQLite needs."""
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_IOERR and _may_work_later(self._path):
            return False  # other processes go on using this index, so a second one would miss their changes
        is_refusal = code in _REFUSED if code else getattr(error, "errno", None) in _REFUSALS
        return is_refusal and self.directory is not None and on_disk.is_dir(self._root.path)

    def _move_on(self, error: Exception) -> None:
        """Switches to the next candidate directory. The index can be built anywhere from the sidecars."""
        log.info("no index in %s: %s", self.directory, error)
        self.close()
        self.directory = next(self._others, None)

    def _open_in_memory(self) -> sqlite3.Connection:
        """Opens an index in memory. Other processes cannot update it, so it is rebuilt when sidecars change.

        This is the last resort. Read-only roots use it too, since SQLite could not roll back a crashed transaction
        there.
        """
        seen = tuple(
            Stamp.of(path.stat()) if on_disk.exists(path) else None
            for path in (self._root.places, self._root.manifests, self._root.names, self._log.path)
        )
        if self._connection is None or seen != self._seen:
            self.close()
            connection = sqlite3.connect(
                ":memory:", factory=Connection, isolation_level=None, check_same_thread=False
            )
            connection.executescript(_SCHEMA)
            self._connection, self._seen, self._ino = connection, (), self._ino + 1
            self.is_filling = True
            try:
                self._refill()
                add_small_tables(connection, self._log)
                self._seen = seen
            finally:
                self.is_filling = False
        return self._connection

    def _open(self) -> None:
        ino = self._current_ino()  # first, so that a later rebuild is noticed
        connection = _connect(self._path)
        try:
            version = connection.execute("PRAGMA user_version").fetchone()[0]
            if version == 2 and not self._root.is_current:  # it may know more than a damaged record log
                connection.executescript(
                    "BEGIN IMMEDIATE; ALTER TABLE places ADD COLUMN reasons TEXT NOT NULL DEFAULT '';"
                    f"{_BY_REASONS}; PRAGMA user_version = {(version := 3)}; COMMIT;"
                )
            is_good = version == SCHEMA_VERSION
            is_good = is_good and connection.execute("PRAGMA quick_check(1)").fetchone()[0] == "ok"
        except sqlite3.Error as error:
            connection.close()
            if not _is_corrupt(error):
                raise
            is_good = False
        if not is_good:
            connection.close()
            self._build(replaces=self._generation())
            ino = self._current_ino()
            connection = _connect(self._path)
        try:
            add_small_tables(connection, self._log)
            with suppress(sqlite3.OperationalError):  # a full disk must not stop `rm`
                connection.execute(_BY_SIZE)
        except BaseException:
            connection.close()
            raise
        self._connection, self._ino = connection, ino

    @property
    def _path(self) -> Path:
        return _index_in(self.directory or self._root.local)

    @property
    def _lock_path(self) -> Path:
        return self._path.with_name("index.lock")

    def _generation(self) -> str | None:
        """Which database `index.sqlite` names now."""
        try:
            return str(self._path.readlink())
        except OSError:
            return None

    def rebuild(self) -> None:
        """Builds a new database from the sidecars and puts it in the old one's place."""
        with self.lock:
            assert self._depth == 0
            before = self._generation()
            self.close()
            if self.directory is not None:
                with map_os_errors(f"cannot rebuild the index {str(self._path)!r}"):
                    try:
                        self._build(replaces=before)
                    except sqlite3.Error as error:
                        raise _mapped(error, self._path) from error

    def sweep(self) -> None:
        """Removes databases that are no longer in use: the one replaced last, and what killed processes left."""
        with self.lock:
            if self._connection is not None and self.directory is not None:
                with self._locked():
                    self._sweep(keep=(self._generation(),))

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keeps other processes from building or changing a database in this directory."""
        lock = self._open_lock()
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            unlock(lock)
            os.close(lock)

    def _build(self, *, replaces: str | None) -> None:
        """Builds a new generation, unless another process was faster."""
        with self._locked():
            if self._generation() != replaces:
                return
            name = f"index-{nonce()}.sqlite"
            try:
                self._fill(self._path.with_name(name))
                link = self._path.with_name(f".{name}.link")
                link.symlink_to(name)
            except BaseException:  # a half-built database would keep the last space of a full disk
                with suppress(OSError):
                    self._sweep(keep=(replaces,))
                raise
            link.replace(self._path)
            self._sweep(keep=(name, replaces))

    def _fill(self, path: Path) -> None:
        connection = _connect(path)
        previous, self._connection, self.is_filling = self._connection, connection, True
        try:
            # No process uses this file yet. A power cut leaves zeros in it, which `_open` detects and rebuilds. With
            # sync, the first pull into a fresh root spent 7 to 11 ms here; without, 1.2 ms.
            connection.execute("PRAGMA synchronous = OFF")
            connection.executescript(_SCHEMA)
            self._refill()
            add_small_tables(connection, self._log)
        finally:
            self._connection, self.is_filling = previous, False
            connection.close()

    def _sweep(self, *, keep: tuple[str | None, ...]) -> None:
        """Removes older generations. The one just replaced is kept for diagnosis."""
        directory = self._path.parent
        for path in (*on_disk.glob(directory, "index-*.sqlite*"), *on_disk.glob(directory, ".index-*.link")):
            if path.name.removesuffix("-journal") not in keep:
                path.unlink(missing_ok=True)


@lru_cache(maxsize=16)
def _index_in(directory: Path) -> Path:
    """Cached, since every query needs it, and a new Path costs as much as the query."""
    return directory / "index.sqlite"


def _connect(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(
        path, factory=Connection, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False
    )
    with suppress(OSError):  # the file system has no modes; the directory is private
        path.chmod(0o600)
    connection.execute("PRAGMA journal_mode = TRUNCATE")
    connection.execute("PRAGMA synchronous = NORMAL")
    connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
    return connection


def _wait_for_rebuild(lock: int, path: Path) -> None:
    """Takes the shared lock that keeps other processes from building a new generation."""
    deadline = time.monotonic() + BUSY_TIMEOUT_S
    while True:
        with suppress(BlockingIOError):
            return fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if time.monotonic() > deadline:
            raise BusyError(f"the index is being rebuilt: {str(path)!r}", hint="try again")
        time.sleep(POLL_S)


def _may_work_later(path: Path) -> bool:
    """Whether a database exists, and its file system refuses no call. SQLite reports refusals and faults alike."""
    from tempfile import TemporaryFile

    try:
        path.lstat()
        with TemporaryFile(dir=path.parent) as probe:
            ask_for_locks(probe.fileno())
            probe.truncate(1)
            os.fsync(probe.fileno())
    except OSError as error:
        return error.errno not in {errno.ENOENT, *_REFUSALS, *NO_SYNC}
    return True


def _is_corrupt(error: Exception) -> bool:
    """Python cannot decode SQLite's message if it quotes a damaged schema."""
    return isinstance(error, UnicodeDecodeError) or (getattr(error, "sqlite_errorcode", 0) & 0xFF) in _CORRUPT


def _mapped(error: Exception, path: Path) -> MegalfsError:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return BusyError(
            f"the index is busy: {str(path)!r}", hint="another megalfs process holds it; try again"
        )
    if code == sqlite3.SQLITE_FULL:
        return SpaceError(f"no space for the index: {str(path)!r}")
    if code == sqlite3.SQLITE_IOERR:  # also for a full quota
        verb = "write" if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_WRITE else "use"
        return StoreError(f"cannot {verb} the index {str(path)!r}", hint="check your quota and the disk")
    return StoreError(f"the index failed: {str(path)!r}: {error}", hint="megalfs repair rebuilds it")
