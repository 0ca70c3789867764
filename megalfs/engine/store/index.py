"""The index lists this host's blobs, their files, and the known manifests and names.

The index is SQLite and can be deleted. Every row is also in a sidecar (places/<oid>.json, manifests/, names/) or in the
record log, written before the commit. A damaged, missing or older database is rebuilt from them. Chunks have no rows.

`Index` has the blobs and their files. Its parts have the manifests, the names, and the database file.
"""

import os
import time
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.store.index_file import IS_LARGE, MIB, IndexFile
from megalfs.engine.store.index_manifests import ManifestTable
from megalfs.engine.store.index_names import NameTable
from megalfs.engine.store.reasons import Reason, Reasons, decode_reasons, encode_reasons
from megalfs.engine.store.record_log import RecordLog
from megalfs.engine.store.small_tables import NewRecords, put_files, take_records

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from megalfs.engine.store.root import Root
    from megalfs.engine.store.small_tables import SmallFile


_PLACE_COLUMNS = "path, dev, ino, size, mtime_ns, ctime_ns, suspect, reasons"
# The query seeks from each text to the next, since 100,000 files may have the same one.
_DISTINCT_REASONS = """
WITH RECURSIVE texts (text) AS (
  SELECT min(reasons) FROM places WHERE reasons != 'public'
  UNION ALL SELECT (SELECT min(reasons) FROM places WHERE reasons != 'public' AND reasons > text)
  FROM texts WHERE text IS NOT NULL
) SELECT text FROM texts WHERE text IS NOT NULL
"""
PLACES_AT_ONCE = 16


class Place(Struct, frozen=True):
    """One file that holds or held a blob, and the reasons why it is served.

    A suspect file has changed, and is not served until it is hashed again. A refuted file is a suspect file whose new
    hash did not match. Its `stamp` belongs to the new content.
    """

    path: Path
    stamp: Stamp
    reasons: Reasons
    is_suspect: bool = False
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
    """The blobs of one root and their files, shared by the threads of this process."""

    def __init__(
        self, root: Root, rebuild: Callable[[Index], None], changed: Callable[[Oid, bool], None]
    ) -> None:
        """Opens the index.

        Args:
            rebuild: fills an empty index from the sidecars; called when the database is missing or damaged.
            changed: called before a commit with each changed blob, and whether the record log has its record.
        """
        self.log = RecordLog(root.places)
        self.file = IndexFile(root, self.log, lambda: rebuild(self))
        self.manifests = ManifestTable(self.file)
        self.names = NameTable(self.file)
        self._root = root
        self._on_changed = changed
        self._changed: set[bytes] = set()
        self._new: NewRecords | None = None
        self._has_dropped = False  # this transaction forgets a file, or changes its reasons

    # Reading.

    def blob(self, oid: Oid, *, only: Path | None = None) -> Blob | None:
        """One blob with its places and manifests.

        Args:
            only: `places` has at most this file. Work on one file must not read the thousands that may equal it.
        """
        with self.file.lock:
            rows = self.file.ask("SELECT oid, size, pinned, added FROM blobs WHERE oid = ?", (oid.raw,))
            return self._blob(rows[0], only) if rows else None

    def blobs(self, oids: Iterable[Oid] | None = None) -> list[Blob]:
        """Every blob, oldest first; or the known ones among `oids`, in any order."""
        chosen = None if oids is None else [oid.raw for oid in oids]

        def ask(query: str) -> list[tuple[Any, ...]]:
            if chosen is None:
                return self.file.ask(query.format("1"), ())
            return self.file.ask_in(query.format("oid IN ({})"), chosen)

        with self.file.lock:  # four queries for all blobs, instead of four for each
            rows = ask("SELECT oid, size, pinned, added FROM blobs WHERE {} ORDER BY added, oid")
            query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE {{}} ORDER BY suspect, path"  # noqa: S608 - constant
            places = _grouped((row[8], row) for row in ask(query))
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
                tuple(_place(row) for row in places.get(oid, ())),
                tuple(map(ManifestId, manifests.get(oid, ()))),
                tuple(Path(os.fsdecode(path)) for path in directories.get(oid, ())),
            )
            for oid, size, pinned, added in rows
        ]

    def paths(self) -> list[tuple[str, int, list[str]]]:
        """The oid and size of every blob, and the paths of its files, oldest first: a third of the cost of `blobs`."""
        with self.file.lock:
            rows = self.file.ask("SELECT oid, size FROM blobs ORDER BY added, oid", ())
            paths = _grouped(self.file.ask("SELECT oid, path FROM places ORDER BY suspect, path", ()))
        return [(oid.hex(), size, list(map(os.fsdecode, paths.get(oid, ())))) for oid, size in rows]

    def blobs_like(self, size: int, *, count_max: int) -> list[Oid]:
        """Blobs of at least 1 MiB, ordered by their distance from `size` in whole MiB, then newest first."""
        query = f"SELECT abs({MIB} - ?1), -added, oid FROM blobs WHERE {IS_LARGE} AND {MIB}"  # noqa: S608 - constant
        values = size >> 20, count_max
        rows = self.file.ask(f"{query} <= ?1 ORDER BY {MIB} DESC, added DESC LIMIT ?2", values)
        rows += self.file.ask(f"{query} > ?1 ORDER BY {MIB}, added LIMIT ?2", values)
        return [Oid(oid) for _, _, oid in sorted(rows)[:count_max]]

    def large_files(self, *, count_max: int) -> list[tuple[Oid, int, str, int]]:
        """The oid, size, path and ctime of the good files of at least 1 MiB, the largest first."""
        query = f"""SELECT oid, places.size, path, ctime_ns FROM
            (SELECT oid FROM blobs WHERE {IS_LARGE} ORDER BY {MIB} DESC, added DESC LIMIT ?1)
            CROSS JOIN places USING (oid) WHERE NOT suspect LIMIT ?1"""  # noqa: S608 - constant
        rows = self.file.ask(query, (count_max,))
        return [(Oid(oid), size, os.fsdecode(path), ctime_ns) for oid, size, path, ctime_ns in rows]

    def oids(self, prefix: str) -> list[Oid]:
        """The blobs whose ids begin with these hex digits."""
        first, last = (bytes.fromhex(prefix.ljust(64, digit)) for digit in "0f")
        rows = self.file.ask("SELECT oid FROM blobs WHERE oid BETWEEN ? AND ?", (first, last))
        return [Oid(row[0]) for row in rows]

    def count(self) -> int:
        """How many blobs there are."""
        return int(self.file.ask("SELECT count(*) FROM blobs", ())[0][0])

    def files(self, oids: Iterable[Oid] | None = None) -> list[tuple[Any, ...]]:
        """Each file of each blob: its oid, the blob's size, and a `PlaceRow`. A blob without files has None as path."""
        query = "SELECT oid, blobs.size, path, dev, ino, places.size, mtime_ns, ctime_ns, suspect"
        query += " FROM blobs LEFT JOIN places USING (oid)"
        if oids is None:
            return self.file.ask(query, ())
        return self.file.ask_in(query + " WHERE oid IN ({})", [oid.raw for oid in oids])

    def locations(self) -> list[tuple[Any, ...]]:
        """As `files`, with only the oid, the path, and whether the blob is pinned."""
        return self.file.ask("SELECT oid, path, pinned FROM blobs LEFT JOIN places USING (oid)", ())

    def _blob(self, row: tuple[bytes, int, int, int], only: Path | None = None) -> Blob:
        oid = Oid(row[0])
        known = tuple(entry.id for entry in self.manifests.of(oid) if not entry.is_refuted)
        directories = self.file.ask("SELECT path FROM directories WHERE oid = ? ORDER BY path", (oid.raw,))
        paths = tuple(Path(os.fsdecode(path)) for (path,) in directories)
        places = self.places(oid) if only is None else filter(None, [self.place_of(oid, only)])
        return Blob(oid, row[1], bool(row[2]), row[3], tuple(places), known, paths)

    def places(self, oid: Oid) -> list[Place]:
        """The files that hold a blob, good ones first."""
        query = f"SELECT {_PLACE_COLUMNS} FROM places WHERE oid = ? ORDER BY suspect, path"  # noqa: S608 - constant
        return [_place(row) for row in self.file.ask(query, (oid.raw,))]

    def each_place(self, oid: Oid) -> Iterator[Place]:
        """As `places`, by path and a few at a time: a data set may have thousands of equal files."""
        query = f"SELECT {_PLACE_COLUMNS} FROM places WHERE oid = ? AND path > ? ORDER BY path LIMIT ?"  # noqa: S608
        after = b""
        while True:
            rows = self.file.ask(query, (oid.raw, after, PLACES_AT_ONCE))
            yield from map(_place, rows)
            if len(rows) < PLACES_AT_ONCE:
                return
            after = rows[-1][0]

    def places_of(self, oids: Iterable[Oid], *, are_distinct: bool = False) -> list[tuple[Oid, Place]]:
        """The files of many blobs. With `are_distinct`, only one of those with the same blob and reasons."""
        query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE oid IN ({{}})"  # noqa: S608 - constant
        rows = self.file.ask_in(
            query + (" GROUP BY oid, reasons" if are_distinct else ""), list({oid.raw for oid in oids})
        )
        return [(Oid(row[8]), _place(row)) for row in rows]

    def reasons_at(self, paths: Iterable[str]) -> dict[tuple[str, Oid], Reasons]:
        """The reasons of the recorded files among some paths, by path and blob."""
        query = "SELECT path, oid, reasons FROM places WHERE path IN ({})"
        rows = self.file.ask_in(query, [os.fsencode(path) for path in paths])
        return {(os.fsdecode(path), Oid(raw)): decode_reasons(text) for path, raw, text in rows}

    def places_at_or_below(self, path: Path) -> list[tuple[Oid, Place]]:
        """The file at a path, or the files below it."""
        query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE path = ? OR (path > ? AND path < ?)"  # noqa: S608
        name = os.fsencode(path)
        return [(Oid(row[8]), _place(row)) for row in self.file.ask(query, (name, name + b"/", name + b"0"))]

    def places_with(self, is_wanted: Callable[[Reason], bool]) -> list[tuple[Oid, Place]]:
        """The files that have a wanted reason. Those that are only `PUBLIC` are left out."""
        query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE reasons != 'public' AND reasons = ?"  # noqa: S608
        texts = (
            row for row in self.file.ask(_DISTINCT_REASONS, ()) if any(map(is_wanted, decode_reasons(row[0])))
        )
        return [(Oid(row[8]), _place(row)) for text in texts for row in self.file.ask(query, text)]

    def special_reasons(self) -> set[Reason]:
        """The reasons of all files that are not only `PUBLIC`."""
        return {reason for (text,) in self.file.ask(_DISTINCT_REASONS, ()) for reason in decode_reasons(text)}

    def reasons_of(self, oids: Sequence[bytes]) -> list[tuple[Any, ...]]:
        """The raw oid, the path and the encoded reasons of each file of some blobs."""
        return self.file.ask_in("SELECT oid, path, reasons FROM places WHERE oid IN ({})", oids)

    def first_files(self, oids: Iterable[Oid]) -> dict[bytes, tuple[bytes, Stamp]]:
        """The path and stamp of each blob's first file, by raw oid. Suspect files are left out."""
        query = """SELECT blobs.oid, path, dev, ino, places.size, mtime_ns, ctime_ns FROM blobs CROSS JOIN places
            ON path = (SELECT min(path) FROM places WHERE oid = blobs.oid) WHERE blobs.oid IN ({}) AND NOT suspect"""
        rows = self.file.ask_in(query, [oid.raw for oid in oids])
        return {row[0]: (row[1], Stamp(*row[2:])) for row in rows}

    def good_files(self, paths: Sequence[bytes]) -> list[tuple[bytes, Oid, Stamp]]:
        """The path, blob and stamp of those files that are recorded and not suspect."""
        query = "SELECT path, oid, dev, ino, size, mtime_ns, ctime_ns FROM places WHERE path IN ({}) AND NOT suspect"
        return [(row[0], Oid(row[1]), Stamp(*row[2:])) for row in self.file.ask_in(query, paths)]

    def place_at(self, path: Path) -> tuple[Oid, Place] | None:
        """Which blob a file is recorded to hold."""
        query = f"SELECT {_PLACE_COLUMNS}, oid FROM places WHERE path = ?"  # noqa: S608 - constant
        rows = self.file.ask(query, (os.fsencode(path),))
        return (Oid(rows[0][8]), _place(rows[0])) if rows else None

    def place_of(self, oid: Oid, path: Path) -> Place | None:
        """The record of a file, if the file is recorded to hold this blob."""
        found = self.place_at(path)
        return found[1] if found is not None and found[0] == oid else None

    def oid_at(self, path: Path, stamp: Stamp, *, any_device: bool = False) -> Oid | None:
        """The blob of a good file that was recorded with exactly this stamp."""
        query = "SELECT oid, dev, ino, size, mtime_ns, ctime_ns FROM places WHERE path = ? AND NOT suspect"
        rows = self.file.ask(query, (os.fsencode(path),))
        is_same = rows and rows[0][2:] == stamp.fields()[1:] and (any_device or rows[0][1] == stamp.dev)
        return Oid(rows[0][0]) if is_same else None

    def below(self, directory: Path) -> list[tuple[Path, Oid]]:
        """The files below a directory that are recorded to hold a blob."""
        start = os.fsencode(directory) + b"/"
        query = "SELECT path, oid FROM places WHERE path > ? AND path < ? ORDER BY path"
        rows = self.file.ask(query, (start, start[:-1] + b"0"))  # "0" follows "/" in ASCII
        return [(Path(os.fsdecode(path)), Oid(oid)) for path, oid in rows]

    def has_below(self, directory: Path) -> bool:
        """Whether `below` would find a file."""
        start = os.fsencode(directory) + b"/"
        query = "SELECT 1 FROM places WHERE path > ? AND path < ? LIMIT 1"
        return bool(self.file.ask(query, (start, start[:-1] + b"0")))

    def ending_with(self, suffix: str) -> list[tuple[Any, ...]]:
        """The path and oid, as bytes, of each file whose path has a suffix."""
        query = "SELECT path, oid FROM places WHERE substr(path, -length(?1), length(?1)) = ?1"
        return self.file.ask(query, (os.fsencode(suffix),))

    def directories(self, is_wanted: Callable[[bytes], bool] = bool) -> dict[Path, Oid]:
        """The recorded directories with their trees; by default, all."""
        rows = self.file.ask("SELECT path, oid FROM directories ORDER BY path", ())
        return {Path(os.fsdecode(path)): Oid(oid) for path, oid in rows if is_wanted(path)}

    def directory_at(self, path: Path) -> Oid | None:
        """The tree whose files a directory was recorded to hold."""
        rows = self.file.ask("SELECT oid FROM directories WHERE path = ?", (os.fsencode(path),))
        return Oid(rows[0][0]) if rows else None

    def trees(self) -> list[Oid]:
        """Every tree that has a directory."""
        return [Oid(row[0]) for row in self.file.ask("SELECT DISTINCT oid FROM directories ORDER BY oid", ())]

    def unknown(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that have no record."""
        by_raw = {oid.raw: oid for oid in oids}
        known = self.file.ask_in("SELECT oid FROM blobs WHERE oid IN ({})", list(by_raw))
        return {by_raw[raw] for raw in by_raw.keys() - {raw for (raw,) in known}}

    def small_below(self, directory: Path, *, is_signed: bool) -> dict[bytes, tuple[Stamp, Oid | None]]:
        """The stamps of the good files below a directory, by path.

        A file's oid is included if the record log has its manifest; with `is_signed`, only if this host signs it.
        """
        start = os.path.join(os.fsencode(directory), b"")  # noqa: PTH118 - adds the slash
        query = """SELECT path, dev, ino, size, mtime_ns, ctime_ns,
            (SELECT oid FROM small_manifests WHERE oid = places.oid AND is_signed >= ?)
            FROM places WHERE path > ? AND path < ? AND NOT suspect"""
        rows = self.file.ask(query, (is_signed, start, start[:-1] + b"0"))
        return {row[0]: (Stamp(*row[1:6]), row[6] and Oid(row[6])) for row in rows}

    # Writing: inside `with index.change():`.

    @contextmanager
    def change(self, *oids: Oid) -> Iterator[None]:
        """One IMMEDIATE transaction; nested calls join it. The records of `oids` are written before its commit."""
        with self.file.transaction() as is_outermost:
            if is_outermost:
                self._changed, self._new, self._has_dropped = set(), None, False
            self._changed.update(oid.raw for oid in oids)
            yield
            if is_outermost and not self.file.is_filling and not self._root.is_read_only:
                self._write_records()

    @contextmanager
    def writing(self, *oids: Oid) -> Iterator[None]:
        """As `change`, but raises NotAuthorisedError for a read-only root."""
        self._root.check_writable()
        with self.change(*oids):
            yield

    @contextmanager
    def noting(self, *oids: Oid) -> Iterator[None]:
        """As `change`, for incidental observations. A read-only root does not persist them."""
        with nullcontext() if self._root.is_read_only else self.change(*oids):
            yield

    def _write_records(self) -> None:
        unfinished = self.file.note_changed(self._changed)
        self._changed |= unfinished  # this undoes the records of a transaction that never committed
        records = self.file.run(lambda connection: take_records(connection, self._changed, self._new))
        records = dict.fromkeys(unfinished) | records
        if records and self.log.append(records):
            self.compact()
        if records and (self._has_dropped or None in records.values()):
            self.log.sync()  # or a rebuild after a power cut could bring back an unpublished file
        for oid in self._changed:
            self._on_changed(Oid(oid), records.get(oid) is not None)

    def complete_log(self) -> None:
        """Logs the files that a damaged log has lost.

        A blob that the log calls forgotten stays so.
        """
        query = "SELECT oid, count(*) FROM places WHERE oid IN (SELECT oid FROM small_manifests) GROUP BY oid"
        with self.change():
            logged = {oid: len(record.places) for oid, record in self.log.read()}
            lost = {oid for oid, count in self.file.ask(query, ()) if count > logged.get(oid, 0)}
            self._changed |= lost - self.log.forgotten()

    def compact(self) -> None:
        """Compacts the record log, unless the index is in memory: then no lock may exclude other writers."""
        with self.change():
            if self.file.directory is not None:
                self.log.compact()

    def put_blob(self, oid: Oid, size: int, *, is_pinned: bool = False, added_s: int | None = None) -> None:
        """Adds a blob. An existing blob keeps its pin and its date."""
        added_s = time.time_ns() // 10**9 if added_s is None else added_s
        self.file.execute(
            "INSERT OR IGNORE INTO blobs VALUES (?, ?, ?, ?)", (oid.raw, size, int(is_pinned), added_s)
        )

    def put_place(self, oid: Oid, place: Place) -> None:
        """Records that a file holds a blob; a file holds one at a time. If it may have held another, drop it first."""
        row = (*place.stamp.fields(), place.is_suspect + place.is_refuted, encode_reasons(place.reasons))
        query = "INSERT OR REPLACE INTO places VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
        self.file.execute(query, (os.fsencode(place.path), oid.raw, *row))

    def set_reasons(self, oid: Oid, path: Path, reasons: Reasons) -> None:
        """Replaces the reasons of a blob's file."""
        self._changed.add(oid.raw)
        self._has_dropped = True
        query = "UPDATE places SET reasons = ? WHERE path = ? AND oid = ?"
        self.file.execute(query, (encode_reasons(reasons), os.fsencode(path), oid.raw))

    def put_small(self, files: Sequence[SmallFile]) -> None:
        """Records files of small blobs by path, with manifests for the record log."""
        changed, self._new = self.file.run(lambda connection: put_files(connection, files))
        self._changed |= changed

    def put_directory(self, oid: Oid, path: Path) -> None:
        """Records the directory of a tree's files. A directory holds one tree at a time."""
        self.file.execute("INSERT OR REPLACE INTO directories VALUES (?, ?)", (os.fsencode(path), oid.raw))

    def drop_directory(self, path: Path) -> None:
        """Forgets that a directory holds a tree."""
        self.file.execute("DELETE FROM directories WHERE path = ?", (os.fsencode(path),))

    def set_pinned(self, oid: Oid, *, is_pinned: bool) -> None:
        """Pins or unpins a blob."""
        self.file.execute("UPDATE blobs SET pinned = ? WHERE oid = ?", (int(is_pinned), oid.raw))

    def drop_place(self, path: Path) -> None:
        """Forgets that a file holds anything. Its blob counts as changed, since the caller may not know it."""
        self.drop_places([os.fsencode(path)])

    def drop_places(self, paths: Sequence[bytes]) -> set[Oid]:
        """As `drop_place`, for many files. Returns their blobs."""
        dropped = {oid for (oid,) in self.file.ask_in("SELECT oid FROM places WHERE path IN ({})", paths)}
        if dropped:
            self._changed |= dropped
            self._has_dropped = True
            self.file.ask_in("DELETE FROM places WHERE path IN ({})", paths)
        return set(map(Oid, dropped))

    def move_places(self, moves: Sequence[tuple[bytes, bytes, Stamp]]) -> None:
        """Gives records another path and stamp. Each move has the old path first."""
        paths = [path for move in moves for path in move[:2]]
        self._changed.update(
            oid for (oid,) in self.file.ask_in("SELECT oid FROM places WHERE path IN ({})", paths)
        )
        self._has_dropped = True
        query = """UPDATE OR REPLACE places SET path = ?, dev = ?, ino = ?, size = ?, mtime_ns = ?, ctime_ns = ?
            WHERE path = ?"""
        rows = [(new, *stamp.fields(), old) for old, new, stamp in moves]
        self.file.run(lambda connection: connection.executemany(query, rows))

    def drop_blob(self, oid: Oid) -> None:
        """Forgets a blob, its places and its manifests."""
        for table in ("places", "directories", "manifests", "blobs"):
            self.file.execute(f"DELETE FROM {table} WHERE oid = ?", (oid.raw,))  # noqa: S608 - constant names


def _grouped(rows: Iterable[tuple[Any, ...]]) -> dict[bytes, list[Any]]:
    """The values of each blob, in their order."""
    found: dict[bytes, list[Any]] = {}
    for oid, value in rows:
        found.setdefault(oid, []).append(value)
    return found


def _place(row: tuple[Any, ...]) -> Place:
    return Place(Path(os.fsdecode(row[0])), Stamp(*row[1:6]), decode_reasons(row[7]), row[6] > 0, row[6] > 1)
