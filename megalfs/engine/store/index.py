"""The index lists this host's blobs, their files, and the known manifests and names.

The index is SQLite and can be deleted. Every row is also in a sidecar (places/<oid>.json, manifests/, names/) or in the
record log, written before the commit. A damaged, missing or older database is rebuilt from them. Chunks have no rows.

Several processes write one index, in short IMMEDIATE transactions. The index uses a rollback journal, because SQLite
before 3.51.3 can corrupt a WAL database when two connections write, and we write only once per blob. `index.sqlite` is
a symlink to the current generation of the database. SQLite names the journal after the real file, so a rebuilt database
never gets the old one's hot journal. A transaction and a rebuild exclude each other with `index.lock`.

If the root's file system has no locks or links (Lustre, some NFS, FUSE), the index is in a private local directory.
Without such a directory, it is in memory. A disk error never moves an existing index, since the other processes would
not follow.
"""

from __future__ import annotations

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

from msgspec import Struct

from megalfs.engine.disk.database import Connection, ask_for_locks
from megalfs.engine.disk.files import NO_SYNC, map_os_errors, nonce, sync_files, unlock
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.store.record_log import RecordLog
from megalfs.engine.store.small_tables import NewRecords, add_small_tables, put_files, select_in, take_records
from megalfs.engine.store.turns import POLL_S, Turns, first_in_queue
from megalfs.errors import BusyError, MegalfsError, SpaceError, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from typing import TypeVar

    from megalfs.engine.store.root import Root
    from megalfs.engine.store.small_tables import SmallFile

    T = TypeVar("T")

log = logging.getLogger(__name__)

SCHEMA_VERSION = 2
BUSY_TIMEOUT_S = 20.0  # a transaction takes milliseconds; 20 s means a failing disk
_MIB, _IS_LARGE = "(size >> 20)", "size >= 1048576"
# Queries also work without it, so it is no part of the schema's version.
_BY_SIZE = f"CREATE INDEX IF NOT EXISTS blobs_by_size ON blobs ({_MIB}, added) WHERE {_IS_LARGE}"
_SCHEMA = f"""
BEGIN;
CREATE TABLE blobs (
  oid BLOB PRIMARY KEY, size INTEGER NOT NULL, pinned INTEGER NOT NULL, added INTEGER NOT NULL
) WITHOUT ROWID;
{_BY_SIZE};
CREATE TABLE places (
  path BLOB PRIMARY KEY, oid BLOB NOT NULL, dev INTEGER NOT NULL, ino INTEGER NOT NULL, size INTEGER NOT NULL,
  mtime_ns INTEGER NOT NULL, ctime_ns INTEGER NOT NULL, suspect INTEGER NOT NULL
) WITHOUT ROWID;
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
# The table is ordered by key, then name. The query visits the few keys and seeks the name under each.
_RECORDS_OF = """
WITH RECURSIVE keys (key) AS (
  SELECT min(key) FROM names
  UNION ALL SELECT (SELECT min(names.key) FROM names WHERE names.key > keys.key) FROM keys WHERE keys.key IS NOT NULL
) SELECT record FROM keys JOIN names USING (key) WHERE name = ? ORDER BY key
"""
_PLACE_COLUMNS = "path, dev, ino, size, mtime_ns, ctime_ns, suspect"
# Errors from file systems without locks, links, modes or sync, and from another user's file.
_REFUSALS = frozenset(
    {errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM, errno.EACCES, errno.EROFS}
)
_REFUSED = frozenset(
    {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_PROTOCOL}
)
_RAW_OID = re.compile(rb".{32}", re.DOTALL)
TRIES_MAX = 4
PLACES_AT_ONCE = 16
CACHE_KIB = 16 << 10  # a transaction whose pages do not fit writes them several times
_CORRUPT = frozenset(
    {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_ERROR}
)


class Place(Struct, frozen=True):
    """One file that holds or held a blob.

    A suspect file has changed, and is not served until it is hashed again. A refuted file is a suspect file whose new
    hash did not match. Its `stamp` belongs to the new content.
    """

    path: Path
    stamp: Stamp
    is_suspect: bool = False
    is_refuted: bool = False


class KnownManifest(Struct, frozen=True):
    """The record of a manifest. `is_computed` means that this machine hashed the bytes itself."""

    id: ManifestId
    oid: Oid
    chunks: int
    is_computed: bool = False
    is_refuted: bool = False


class Blob(Struct, frozen=True):
    """One blob of the index. `manifests` lists the unrefuted manifests, locally computed ones first."""

    oid: Oid
    size: int
    is_pinned: bool
    added_s: int  # seconds since 1970
    places: tuple[Place, ...]
    manifests: tuple[ManifestId, ...]
    directories: tuple[Path, ...] = ()  # for a tree: where its files were published from or pulled to

    @property
    def is_held(self) -> bool:
        """Whether a file held the blob at the last check. `Store.holds` checks again."""
        return any(not place.is_suspect for place in self.places)


class Index:
    """The database of one root, shared by the threads of this process."""

    def __init__(
        self, root: Root, rebuild: Callable[[Index], None], changed: Callable[[Oid, bool], None]
    ) -> None:
        """Opens the index.

        Args:
            rebuild: fills an empty index from the sidecars; called when the database is missing or damaged.
            changed: called before a commit with each changed blob, and whether the record log has its record.
        """
        self.log = RecordLog(root.places)
        self._on_changed = changed
        self._changed: set[bytes] = set()
        self._new: NewRecords | None = None
        self._root = root
        self._rebuild = rebuild
        self._lock = threading.RLock()
        self._writes = 0
        self._turns = Turns()
        self._depth = 0
        self._has_dropped = False  # this transaction forgets a file
        self._lock_fd: int | None = None  # `index.lock`, during a transaction
        self._connection: sqlite3.Connection | None = None
        self._ino = 0
        self._filling = False
        self._is_read_only = False
        self.directory: Path | None = root.local
        """The directory of the index, known after first use; None for an index in memory."""
        self._others = root.other_local_directories()
        self._seen: tuple[Stamp | None, ...] = ()

    def close(self) -> None:
        """Closes the database."""
        with self._lock:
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
        with self._lock:
            return self._ino, self._ask("PRAGMA data_version", ())[0][0], self._writes

    # Reading.

    def blob(self, oid: Oid, *, only: Path | None = None) -> Blob | None:
        """One blob with its places and manifests.

        Args:
            only: `places` has at most this file. Work on one file must not read the thousands that may equal it.
        """
        with self._lock:
            rows = self._ask("SELECT oid, size, pinned, added FROM blobs WHERE oid = ?", (oid.raw,))
            return self._blob(rows[0], only) if rows else None

    def blobs(self, oids: Iterable[Oid] | None = None) -> list[Blob]:
        """Every blob, oldest first; or the known ones among `oids`, in any order."""
        chosen = None if oids is None else [oid.raw for oid in oids]

        def ask(query: str) -> list[tuple[Any, ...]]:
            if chosen is None:
                return self._ask(query.format("1"), ())
            return self._ask_in(query.format("oid IN ({})"), chosen)

        with self._lock:  # four queries for all blobs, instead of four for each
            rows = ask("SELECT oid, size, pinned, added FROM blobs WHERE {} ORDER BY added, oid")
            query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE {{}} ORDER BY suspect, path"  # noqa: S608 - constant
            places = _grouped((row[7], row) for row in ask(query))
            query = (
                "SELECT oid, id FROM all_manifests WHERE {} AND NOT is_refuted ORDER BY is_computed DESC, id"
            )
            manifests = _grouped(ask(query))
            directories = _grouped(ask("SELECT oid, path FROM directories WHERE {} ORDER BY path"))
        return [
            Blob(
                Oid(oid),
                size,
                bool(pinned),
                added,
                tuple(_place(row[:7]) for row in places.get(oid, ())),
                tuple(map(ManifestId, manifests.get(oid, ()))),
                tuple(Path(os.fsdecode(path)) for path in directories.get(oid, ())),
            )
            for oid, size, pinned, added in rows
        ]

    def paths(self) -> list[tuple[str, int, list[str]]]:
        """The oid and size of every blob, and the paths of its files, oldest first: a third of the cost of `blobs`."""
        with self._lock:
            rows = self._ask("SELECT oid, size FROM blobs ORDER BY added, oid", ())
            paths = _grouped(self._ask("SELECT oid, path FROM places ORDER BY suspect, path", ()))
        return [(oid.hex(), size, list(map(os.fsdecode, paths.get(oid, ())))) for oid, size in rows]

    def blobs_like(self, size: int, *, count_max: int) -> list[Oid]:
        """Blobs of at least 1 MiB, ordered by their distance from `size` in whole MiB, then newest first."""
        query = f"SELECT abs({_MIB} - ?1), -added, oid FROM blobs WHERE {_IS_LARGE} AND {_MIB}"  # noqa: S608 - constant
        values = size >> 20, count_max
        rows = self._ask(f"{query} <= ?1 ORDER BY {_MIB} DESC, added DESC LIMIT ?2", values)
        rows += self._ask(f"{query} > ?1 ORDER BY {_MIB}, added LIMIT ?2", values)
        return [Oid(oid) for _, _, oid in sorted(rows)[:count_max]]

    def oids(self, prefix: str) -> list[Oid]:
        """The blobs whose ids begin with these hex digits."""
        first, last = (bytes.fromhex(prefix.ljust(64, digit)) for digit in "0f")
        rows = self._ask("SELECT oid FROM blobs WHERE oid BETWEEN ? AND ?", (first, last))
        return [Oid(row[0]) for row in rows]

    def count(self) -> int:
        """How many blobs there are."""
        return int(self._ask("SELECT count(*) FROM blobs", ())[0][0])

    def files(self, oids: Iterable[Oid] | None = None) -> list[tuple[Any, ...]]:
        """Each file of each blob: its oid, the blob's size, and a `PlaceRow`. A blob without files has None as path."""
        query = "SELECT oid, blobs.size, path, dev, ino, places.size, mtime_ns, ctime_ns, suspect"
        query += " FROM blobs LEFT JOIN places USING (oid)"
        if oids is None:
            return self._ask(query, ())
        return self._ask_in(query + " WHERE oid IN ({})", [oid.raw for oid in oids])

    def locations(self) -> list[tuple[Any, ...]]:
        """As `files`, with only the oid, the path, and whether the blob is pinned."""
        return self._ask("SELECT oid, path, pinned FROM blobs LEFT JOIN places USING (oid)", ())

    def _blob(self, row: tuple[bytes, int, int, int], only: Path | None = None) -> Blob:
        oid = Oid(row[0])
        known = tuple(entry.id for entry in self.manifests(oid) if not entry.is_refuted)
        directories = self._ask("SELECT path FROM directories WHERE oid = ? ORDER BY path", (oid.raw,))
        paths = tuple(Path(os.fsdecode(path)) for (path,) in directories)
        places = self.places(oid) if only is None else filter(None, [self.place_of(oid, only)])
        return Blob(oid, row[1], bool(row[2]), row[3], tuple(places), known, paths)

    def places(self, oid: Oid) -> list[Place]:
        """The files that hold a blob, good ones first."""
        query = f"SELECT {_PLACE_COLUMNS} FROM places WHERE oid = ? ORDER BY suspect, path"  # noqa: S608 - constant
        return [_place(row) for row in self._ask(query, (oid.raw,))]

    def each_place(self, oid: Oid) -> Iterator[Place]:
        """As `places`, by path and a few at a time: a data set may have thousands of equal files."""
        query = f"SELECT {_PLACE_COLUMNS} FROM places WHERE oid = ? AND path > ? ORDER BY path LIMIT ?"  # noqa: S608
        after = b""
        while True:
            rows = self._ask(query, (oid.raw, after, PLACES_AT_ONCE))
            yield from map(_place, rows)
            if len(rows) < PLACES_AT_ONCE:
                return
            after = rows[-1][0]

    def first_files(self, oids: Iterable[Oid]) -> dict[bytes, tuple[bytes, Stamp]]:
        """The path and stamp of each blob's first file, by raw oid. Suspect files are left out."""
        query = """SELECT blobs.oid, path, dev, ino, places.size, mtime_ns, ctime_ns FROM blobs CROSS JOIN places
            ON path = (SELECT min(path) FROM places WHERE oid = blobs.oid) WHERE blobs.oid IN ({}) AND NOT suspect"""
        rows = self._ask_in(query, [oid.raw for oid in oids])
        return {row[0]: (row[1], Stamp(*row[2:])) for row in rows}

    def good_files(self, paths: Sequence[bytes]) -> list[tuple[bytes, Oid, Stamp]]:
        """The path, blob and stamp of those files that are recorded and not suspect."""
        query = "SELECT path, oid, dev, ino, size, mtime_ns, ctime_ns FROM places WHERE path IN ({}) AND NOT suspect"
        return [(row[0], Oid(row[1]), Stamp(*row[2:])) for row in self._ask_in(query, paths)]

    def place_at(self, path: Path) -> tuple[Oid, Place] | None:
        """Which blob a file is recorded to hold."""
        query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE path = ?"  # noqa: S608 - constant
        rows = self._ask(query, (os.fsencode(path),))
        return (Oid(rows[0][7]), _place(rows[0][:7])) if rows else None

    def place_of(self, oid: Oid, path: Path) -> Place | None:
        """The record of a file, if the file is recorded to hold this blob."""
        found = self.place_at(path)
        return found[1] if found is not None and found[0] == oid else None

    def oid_at(self, path: Path, stamp: Stamp, *, any_device: bool = False) -> Oid | None:
        """The blob of a good file that was recorded with exactly this stamp."""
        query = "SELECT oid, dev, ino, size, mtime_ns, ctime_ns FROM places WHERE path = ? AND NOT suspect"
        rows = self._ask(query, (os.fsencode(path),))
        is_same = rows and rows[0][2:] == stamp.fields()[1:] and (any_device or rows[0][1] == stamp.dev)
        return Oid(rows[0][0]) if is_same else None

    def below(self, directory: Path) -> list[tuple[Path, Oid]]:
        """The files below a directory that are recorded to hold a blob."""
        start = os.fsencode(directory) + b"/"
        query = "SELECT path, oid FROM places WHERE path > ? AND path < ? ORDER BY path"
        rows = self._ask(query, (start, start[:-1] + b"0"))  # "0" follows "/" in ASCII
        return [(Path(os.fsdecode(path)), Oid(oid)) for path, oid in rows]

    def has_below(self, directory: Path) -> bool:
        """Whether `below` would find a file."""
        start = os.fsencode(directory) + b"/"
        query = "SELECT 1 FROM places WHERE path > ? AND path < ? LIMIT 1"
        return bool(self._ask(query, (start, start[:-1] + b"0")))

    def ending_with(self, suffix: str) -> list[tuple[Any, ...]]:
        """The path and oid, as bytes, of each file whose path has a suffix."""
        query = "SELECT path, oid FROM places WHERE substr(path, -length(?1), length(?1)) = ?1"
        return self._ask(query, (os.fsencode(suffix),))

    def directories(self, is_wanted: Callable[[bytes], bool] = bool) -> dict[Path, Oid]:
        """The recorded directories with their trees; by default, all."""
        rows = self._ask("SELECT path, oid FROM directories ORDER BY path", ())
        return {Path(os.fsdecode(path)): Oid(oid) for path, oid in rows if is_wanted(path)}

    def directory_at(self, path: Path) -> Oid | None:
        """The tree whose files a directory was recorded to hold."""
        rows = self._ask("SELECT oid FROM directories WHERE path = ?", (os.fsencode(path),))
        return Oid(rows[0][0]) if rows else None

    def trees(self) -> list[Oid]:
        """Every tree that has a directory."""
        return [Oid(row[0]) for row in self._ask("SELECT DISTINCT oid FROM directories ORDER BY oid", ())]

    def manifests(self, oid: Oid) -> list[KnownManifest]:
        """The manifests of a blob, those computed here first."""
        query = "SELECT id, oid, chunks, is_computed, is_refuted FROM all_manifests WHERE oid = ?"
        rows = self._ask(query + " ORDER BY is_computed DESC, id", (oid.raw,))
        return [_known(row) for row in rows]

    def unknown(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that have no record."""
        by_raw = {oid.raw: oid for oid in oids}
        known = self._ask_in("SELECT oid FROM blobs WHERE oid IN ({})", list(by_raw))
        return {by_raw[raw] for raw in by_raw.keys() - {raw for (raw,) in known}}

    def held_manifests(self) -> list[tuple[ManifestId, Oid]]:
        """The unrefuted manifests of held blobs with several chunks. Other files rarely contain a whole blob."""
        query = """SELECT id, oid FROM all_manifests WHERE NOT is_refuted AND chunks != 1
            AND EXISTS (SELECT 1 FROM places WHERE oid = all_manifests.oid AND NOT suspect AND size > 0)"""
        return [(ManifestId(row[0]), Oid(row[1])) for row in self._ask(query, ())]

    def logged_manifests(self, ids: Iterable[ManifestId]) -> dict[bytes, bytes]:
        """The encoded manifests by raw id. Those that the record log lacks are left out."""
        query, raw = "SELECT id, encoded FROM small_manifests WHERE id IN ({})", [each.raw for each in ids]
        return dict(self._ask_in(query, raw))

    def manifest(self, manifest_id: ManifestId) -> KnownManifest | None:
        """One manifest by its id."""
        query = "SELECT id, oid, chunks, is_computed, is_refuted FROM all_manifests WHERE id = ?"
        rows = self._ask(query, (manifest_id.raw,))
        return _known(rows[0]) if rows else None

    def small_manifest(self, manifest_id: ManifestId) -> tuple[int, str, bytes] | None:
        """The last three fields of `ManifestRow`, for an unrefuted manifest of the record log."""
        query = "SELECT is_signed, signatures, encoded FROM small_manifests WHERE id = ?"
        query += " AND NOT EXISTS (SELECT 1 FROM manifests WHERE id = ? AND is_refuted)"
        rows = self._ask(query, (manifest_id.raw, manifest_id.raw))
        return rows[0] if rows else None

    def noted(self) -> list[tuple[ManifestId, Oid]]:
        """The manifests of `put_noted` whose blobs have not arrived."""
        rows = self._ask("SELECT id, oid FROM small_manifests WHERE oid NOT IN (SELECT oid FROM blobs)", ())
        return [(ManifestId(row[0]), Oid(row[1])) for row in rows]

    def small_below(self, directory: Path, *, is_signed: bool) -> dict[bytes, tuple[Stamp, Oid | None]]:
        """The stamps of the good files below a directory, by path.

        A file's oid is included if the record log has its manifest; with `is_signed`, only if this host signs it.
        """
        start = os.path.join(os.fsencode(directory), b"")  # noqa: PTH118 - adds the slash
        query = """SELECT path, dev, ino, size, mtime_ns, ctime_ns,
            (SELECT oid FROM small_manifests WHERE oid = places.oid AND is_signed >= ?)
            FROM places WHERE path > ? AND path < ? AND NOT suspect"""
        rows = self._ask(query, (is_signed, start, start[:-1] + b"0"))
        return {row[0]: (Stamp(*row[1:6]), row[6] and Oid(row[6])) for row in rows}

    def name(self, key: bytes, name: str) -> tuple[int, bytes] | None:
        """Seq and bytes of a signed name record."""
        rows = self._ask("SELECT seq, record FROM names WHERE key = ? AND name = ?", (key, name))
        return (rows[0][0], rows[0][1]) if rows else None

    def names(self) -> list[bytes]:
        """Every name record."""
        return [row[0] for row in self._ask("SELECT record FROM names ORDER BY name, key", ())]

    def records_of(self, name: str) -> list[bytes]:
        """The records of one name, one for each key that signed it."""
        return [row[0] for row in self._ask(_RECORDS_OF, (name,))]

    # Writing: inside `with index.change():`.

    @contextmanager
    def change(self, *oids: Oid) -> Iterator[None]:
        """One IMMEDIATE transaction; nested calls join it. The records of `oids` are written before its commit."""
        with self._lock:
            depth = self._depth
            try:
                if depth == 0:
                    self._begin()
                    self._turns.begin()
                    self._writes += 1
                    self._changed, self._new, self._has_dropped = set(), None, False
                self._depth = depth + 1
                self._changed.update(oid.raw for oid in oids)
                yield
                if depth == 0:
                    if not self._filling and not self._root.is_read_only:
                        self._write_records()
                    self._commit()
            except BaseException:
                if depth == 0:
                    self._roll_back()
                raise
            finally:
                self._depth = depth
            must_pause = self._depth == 0 and not self._filling and self._turns.end()
        if must_pause:
            self._turns.pause()

    def _begin(self) -> None:
        """Starts a transaction in the current generation. A commit to a replaced generation would be lost."""
        while True:
            with nullcontext() if self._filling else first_in_queue(self._lock_path):
                self._execute("BEGIN IMMEDIATE", ())
            if self._filling or self.directory is None:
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

    def _write_records(self) -> None:
        unfinished = self._note_changed()
        records = self._guarded(lambda connection: take_records(connection, self._changed, self._new))
        records = dict.fromkeys(unfinished) | records
        if records and self.log.append(records):
            self.compact()
        if records and (self._has_dropped or None in records.values()):
            self.log.sync()  # or a rebuild after a power cut could bring back an unpublished file
        for oid in self._changed:
            self._on_changed(Oid(oid), records.get(oid) is not None)

    def _note_changed(self) -> set[bytes]:
        """Lists the changed blobs in `index.lock` until the commit, since their records are written before it.

        Returns:
            The blobs of an earlier transaction that never committed. They count as changed, which undoes their records.
        """
        unfinished: set[bytes] = set()
        if (lock := self._lock_fd) is not None:
            with suppress(OSError):  # a full disk must not stop `rm`
                noted = os.pread(lock, os.fstat(lock).st_size, 0)
                unfinished = set(_RAW_OID.findall(noted))
                self._changed |= unfinished
                os.pwrite(lock, b"".join(self._changed), 0)
        return unfinished

    def complete_log(self) -> None:
        """Logs the blobs that an older version forgot, and the files that a damaged log has lost.

        A blob that the log calls forgotten stays so.
        """
        query = "SELECT oid, count(*) FROM places WHERE oid IN (SELECT oid FROM small_manifests) GROUP BY oid"
        with self.change():
            logged = {oid: len(record.places) for oid, record in self.log.read()}
            lost = {oid for oid, count in self._ask(query, ()) if count > logged.get(oid, 0)}
            self._changed |= lost - self.log.forgotten()

    def compact(self) -> None:
        """Compacts the record log, unless the index is in memory: then no lock may exclude other writers."""
        with self.change():
            if self.directory is not None:
                self.log.compact()

    def _commit(self) -> None:
        try:
            self._execute("COMMIT", ())
        except MegalfsError as error:
            self._roll_back()
            cause = error.__cause__
            if self._filling or not isinstance(cause, sqlite3.Error) or not self._is_refused(cause):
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

    def put_blob(self, oid: Oid, size: int, *, is_pinned: bool = False, added_s: int | None = None) -> None:
        """Adds a blob. An existing blob keeps its pin and its date."""
        added_s = time.time_ns() // 10**9 if added_s is None else added_s
        self._execute(
            "INSERT OR IGNORE INTO blobs VALUES (?, ?, ?, ?)", (oid.raw, size, int(is_pinned), added_s)
        )

    def put_place(self, oid: Oid, place: Place) -> None:
        """Records that a file holds a blob; a file holds one at a time. If it may have held another, drop it first."""
        row = (*place.stamp.fields(), place.is_suspect + place.is_refuted)
        query = "INSERT OR REPLACE INTO places VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
        self._execute(query, (os.fsencode(place.path), oid.raw, *row))

    def put_small(self, files: Sequence[SmallFile]) -> None:
        """Records files of small blobs by path, with manifests for the record log."""
        changed, self._new = self._guarded(lambda connection: put_files(connection, files))
        self._changed |= changed

    def put_noted(self, known: KnownManifest, encoded: bytes) -> None:
        """Keeps the manifest of a small blob that is being pulled. The record log gets it with the blob."""
        query = "INSERT OR IGNORE INTO small_manifests VALUES (?, ?, ?, 0, 0, '', ?)"
        self._execute(query, (known.oid.raw, known.id.raw, known.chunks, encoded))

    def drop_noted(self, manifest_id: ManifestId) -> None:
        """Forgets a manifest of `put_noted`, unless its blob has arrived."""
        query = "DELETE FROM small_manifests WHERE id = ? AND oid NOT IN (SELECT oid FROM blobs)"
        self._execute(query, (manifest_id.raw,))

    def sign_small(self, manifest_id: ManifestId) -> None:
        """Notes that this host signs a manifest of the record log."""
        self._execute("UPDATE small_manifests SET is_signed = 1 WHERE id = ?", (manifest_id.raw,))

    def put_directory(self, oid: Oid, path: Path) -> None:
        """Records the directory of a tree's files. A directory holds one tree at a time."""
        self._execute("INSERT OR REPLACE INTO directories VALUES (?, ?)", (os.fsencode(path), oid.raw))

    def drop_directory(self, path: Path) -> None:
        """Forgets that a directory holds a tree."""
        self._execute("DELETE FROM directories WHERE path = ?", (os.fsencode(path),))

    def put_manifest(self, known: KnownManifest) -> None:
        """Records a manifest. `is_computed` and `is_refuted` are never cleared."""
        row = (known.id.raw, known.oid.raw, known.chunks, int(known.is_computed), int(known.is_refuted))
        self._execute(
            "INSERT INTO manifests VALUES (?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET"
            " chunks = max(chunks, excluded.chunks), is_computed = max(is_computed, excluded.is_computed),"
            " is_refuted = max(is_refuted, excluded.is_refuted)",
            row,
        )

    def drop_manifest(self, manifest_id: ManifestId) -> None:
        """Forgets a manifest whose file is gone or damaged."""
        self._execute("DELETE FROM manifests WHERE id = ?", (manifest_id.raw,))

    def set_pinned(self, oid: Oid, *, is_pinned: bool) -> None:
        """Pins or unpins a blob."""
        self._execute("UPDATE blobs SET pinned = ? WHERE oid = ?", (int(is_pinned), oid.raw))

    def drop_place(self, path: Path) -> None:
        """Forgets that a file holds anything. Its blob counts as changed, since the caller may not know it."""
        for (oid,) in self._ask("SELECT oid FROM places WHERE path = ?", (os.fsencode(path),)):
            self._changed.add(oid)
            self._has_dropped = True
            self._execute("DELETE FROM places WHERE path = ?", (os.fsencode(path),))

    def drop_blob(self, oid: Oid) -> None:
        """Forgets a blob, its places and its manifests."""
        for table in ("places", "directories", "manifests", "blobs"):
            self._execute(f"DELETE FROM {table} WHERE oid = ?", (oid.raw,))  # noqa: S608 - constant names

    def put_name(self, key: bytes, name: str, seq: int, record: bytes) -> None:
        """Stores a name record, replacing the previous one."""
        self._execute("INSERT OR REPLACE INTO names VALUES (?, ?, ?, ?)", (key, name, seq, record))

    # The database file.

    def _ask(self, query: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        with self._lock:
            return self._guarded(lambda connection: connection.execute(query, values).fetchall())

    def _ask_in(self, query: str, values: Sequence[bytes]) -> list[tuple[Any, ...]]:
        """As `_ask`, for a query whose `{}` stands for any number of values."""
        with self._lock:
            return self._guarded(lambda connection: select_in(connection, query, values))

    def _execute(self, query: str, values: tuple[object, ...]) -> None:
        self._guarded(lambda connection: connection.execute(query, values))

    def _guarded(self, work: Callable[[sqlite3.Connection], T]) -> T:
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

    def _current(self) -> sqlite3.Connection:
        """The open database. Reopens it if another process has built a new generation."""
        if self._connection is not None and (self._depth or self._filling):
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
        if not ino and self.directory != self._root.host and not self._path.parent.exists():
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
        """Rebuilds an index outside a root that was restored from a backup. Its later files have no access lists."""
        made = f"root-{(self._root.path / 'root.json').stat().st_ctime_ns}"
        marks = list(self._path.parent.glob("root-*"))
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
        return is_refusal and self.directory is not None and self._root.path.is_dir()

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
            Stamp.of(path.stat()) if path.exists() else None
            for path in (self._root.places, self._root.manifests, self._root.names, self.log.path)
        )
        if self._connection is None or seen != self._seen:
            self.close()
            connection = sqlite3.connect(
                ":memory:", factory=Connection, isolation_level=None, check_same_thread=False
            )
            connection.executescript(_SCHEMA)
            self._connection, self._seen, self._ino = connection, (), self._ino + 1
            self._filling = True
            try:
                self._rebuild(self)
                add_small_tables(connection, self.log)
                self._seen = seen
            finally:
                self._filling = False
        return self._connection

    def _open(self) -> None:
        ino = self._current_ino()  # first, so that a later rebuild is noticed
        connection = _connect(self._path)
        try:
            is_good = connection.execute("PRAGMA user_version").fetchone()[0] == SCHEMA_VERSION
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
            add_small_tables(connection, self.log)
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
        with self._lock:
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
        with self._lock:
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
        previous, self._connection, self._filling = self._connection, connection, True
        try:
            # No process uses this file yet. A power cut leaves zeros in it, which `_open` detects and rebuilds. With
            # sync, the first pull into a fresh root spent 7 to 11 ms here; without, 1.2 ms.
            connection.execute("PRAGMA synchronous = OFF")
            connection.executescript(_SCHEMA)
            self._rebuild(self)
            add_small_tables(connection, self.log)
        finally:
            self._connection, self._filling = previous, False
            connection.close()

    def _sweep(self, *, keep: tuple[str | None, ...]) -> None:
        """Removes older generations. The one just replaced is kept for diagnosis."""
        directory = self._path.parent
        for path in (*directory.glob("index-*.sqlite*"), *directory.glob(".index-*.link")):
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


def _grouped(rows: Iterable[tuple[Any, ...]]) -> dict[bytes, list[Any]]:
    """The values of each blob, in their order."""
    found: dict[bytes, list[Any]] = {}
    for oid, value in rows:
        found.setdefault(oid, []).append(value)
    return found


def _place(row: tuple[Any, ...]) -> Place:
    return Place(Path(os.fsdecode(row[0])), Stamp(*row[1:6]), row[6] > 0, row[6] > 1)


def _known(row: tuple[Any, ...]) -> KnownManifest:
    return KnownManifest(ManifestId(row[0]), Oid(row[1]), row[2], bool(row[3]), bool(row[4]))
