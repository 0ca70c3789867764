"""The tables of the index for small blobs, and how their rows go to the record log and back.

An index of release 0.1.0 lacks them. The trigger notes the blobs that are forgotten.
"""

import time
from itertools import batched, chain, repeat
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from megalfs.engine.store.record_log import BlobRecord

if TYPE_CHECKING:
    from collections.abc import Sequence
    from sqlite3 import Connection

    from megalfs.engine.disk.stamp import Stamp
    from megalfs.engine.store.record_log import ManifestRow, RecordLog

    type SmallFile = tuple[bytes, Stamp, bytes, ManifestRow, str]  # path, stamp, oid, manifest, reasons

_TABLES = (
    """CREATE TABLE small_manifests (
      oid BLOB NOT NULL, id BLOB NOT NULL UNIQUE, chunks INTEGER NOT NULL, is_computed INTEGER NOT NULL,
      is_signed INTEGER NOT NULL, signatures TEXT NOT NULL, encoded BLOB NOT NULL
    )""",
    "CREATE INDEX small_manifests_of_oid ON small_manifests (oid)",
    "CREATE INDEX directories_of_oid ON directories (oid)",
    "CREATE TABLE forgotten (oid BLOB NOT NULL)",
    """CREATE TRIGGER forget_small AFTER DELETE ON blobs BEGIN
      INSERT INTO forgotten SELECT oid FROM small_manifests WHERE oid = old.oid;
      DELETE FROM small_manifests WHERE oid = old.oid;
    END""",
    """CREATE VIEW all_manifests AS
      SELECT id, oid, chunks, is_computed, is_refuted, 0 AS is_derived FROM manifests
      UNION ALL SELECT id, oid, chunks, is_computed, 0, length(encoded) = 0 FROM small_manifests AS small
      WHERE NOT EXISTS (SELECT 1 FROM manifests WHERE manifests.id = small.id)""",
)
_MANIFESTS = """
SELECT oid, size, pinned, added, id, chunks, is_computed, is_signed, signatures, encoded
FROM small_manifests JOIN blobs USING (oid) WHERE oid IN ({})"""
_PLACES = (
    "SELECT oid, path, dev, ino, size, mtime_ns, ctime_ns, suspect, reasons FROM places WHERE oid IN ({})"
)
_PUT_MANIFEST = """
INSERT INTO small_manifests VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET
  is_computed = max(is_computed, excluded.is_computed), is_signed = max(is_signed, excluded.is_signed),
  signatures = coalesce(nullif(excluded.signatures, ''), signatures),
  encoded = CASE length(encoded) WHEN 0 THEN encoded ELSE excluded.encoded END"""
_VALUES_MAX = 500  # in one statement; old versions of SQLite allow 999
# sqlite3 binds a bytearray at once. For bytes, it first looks for an adapter.
_blob = bytearray


class NewRecords(Struct, frozen=True):
    """Records that need not be read back from the index, as long as its `total_changes` has not grown."""

    by_oid: dict[bytes, BlobRecord]
    total_changes: int


def add_small_tables(connection: Connection, log: RecordLog) -> None:
    """Adds the tables to an index that lacks them and fills them from the log, in one transaction.

    Blobs and paths that the index has already came from place records, which are never older than the log.
    """
    if _has_tables(connection):
        return
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        if _has_tables(connection):  # another process was first
            return
        for statement in _TABLES:
            connection.execute(statement)
        now_s = time.time_ns() // 10**9
        for oid, record in log.read():
            blob = oid, record.size, record.pinned, min(record.added_s, now_s)
            if connection.execute("INSERT OR IGNORE INTO blobs VALUES (?, ?, ?, ?)", blob).rowcount:
                texts = chain(record.reasons, repeat(""))
                places = [(path, oid, *rest, next(texts)) for path, *rest in record.places]
                connection.executemany(
                    "INSERT OR IGNORE INTO places VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", places
                )
            manifests = [(oid, *row) for row in record.manifests]
            connection.executemany(
                "INSERT OR IGNORE INTO small_manifests VALUES (?, ?, ?, ?, ?, ?, ?)", manifests
            )


def _has_tables(connection: Connection) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'small_manifests'").fetchall())


def put_files(connection: Connection, files: Sequence[SmallFile]) -> tuple[set[bytes], NewRecords | None]:
    """Inserts the rows of files. Returns the changed blobs, and their records if each file has a new blob."""
    now_s = time.time_ns() // 10**9
    paths = list({file[0] for file in files})
    changed = {oid for (oid,) in select_in(connection, "SELECT oid FROM places WHERE path IN ({})", paths)}
    changed.update(file[2] for file in files)
    blobs = ((_blob(oid), stamp.size, now_s) for _, stamp, oid, _, _ in files)
    added = connection.executemany("INSERT OR IGNORE INTO blobs VALUES (?, ?, 0, ?)", blobs).rowcount
    places = ((_blob(path), _blob(oid), *stamp.fields(), why) for path, stamp, oid, _, why in files)
    connection.executemany("INSERT OR REPLACE INTO places VALUES (?, ?, ?, ?, ?, ?, ?, 0, ?)", places)
    manifests = ((_blob(oid), _blob(row[0]), *row[1:-1], _blob(row[-1])) for _, _, oid, row, _ in files)
    connection.executemany(_PUT_MANIFEST, manifests)
    if not added == len(paths) == len(files):
        return changed, None
    records = {
        oid: BlobRecord(stamp.size, 0, now_s, [(path, *stamp.fields(), 0)], [manifest], [why])
        for path, stamp, oid, manifest, why in files
    }
    return changed, NewRecords(records, connection.total_changes)


def take_records(
    connection: Connection, changed: set[bytes], new: NewRecords | None
) -> dict[bytes, BlobRecord | None]:
    """The records of the small blobs among `changed`, and None for each one forgotten since the last call."""
    known = new.by_oid if new is not None and new.total_changes == connection.total_changes else {}
    forgotten = {oid: None for (oid,) in connection.execute("SELECT oid FROM forgotten")}
    if forgotten:
        connection.execute("DELETE FROM forgotten")
    records: dict[bytes, BlobRecord] = {}
    oids = sorted(changed.difference(known))
    for row in select_in(connection, _MANIFESTS, oids):
        records.setdefault(row[0], BlobRecord(row[1], row[2], row[3], [], [])).manifests.append(row[4:])
    for row in select_in(connection, _PLACES, oids):
        if row[0] in records:
            records[row[0]].places.append(row[1:-1])
            records[row[0]].reasons.append(row[-1])
    return {**forgotten, **records, **known}


def select_in(connection: Connection, query: str, values: Sequence[bytes]) -> list[tuple[Any, ...]]:
    """The rows of a query whose `{}` stands for any number of values."""
    rows = []
    for batch in batched(values, _VALUES_MAX, strict=False):
        some = list(map(_blob, batch))
        rows += connection.execute(query.format(",".join("?" * len(some))), some).fetchall()
    return rows
