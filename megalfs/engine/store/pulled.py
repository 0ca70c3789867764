"""Notes in the table of paths which files a pull has written, and which of them were pointer files before.

A cell belongs to a path and an oid, so it says nothing about other bytes at that path. A pull notes a file before it
writes it, and adds the file's mtime when it ends. A lost cell only makes later pulls more careful, so a failing table
stops no pull.
"""

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.store.path_table import (
    POINTER,
    POINTER_DETAIL,
    WRITTEN,
    Column,
    PathTable,
    Writing,
    unsigned,
)
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store


# A pull that doubles the table compacts it, if it has this many bytes plus some eight cells for each blob of the index.
TABLE_BYTES_MIN, BLOB_BYTES_MAX = 1 << 20, 500
POINTER_DIGITS = 16
_COMING = Writing(None)


def is_untouched(writing: Writing, stamp: Stamp) -> bool:
    """Whether a file is still the one that was written."""
    return writing.mtime_ns in {None, unsigned(stamp.mtime_ns)}


class PulledFiles:
    """The written files of one root, as one command uses them. Thread-safe. Methods block."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._table = PathTable(store.root)
        self._first_bytes = 0  # of the table
        # The path, the key, and the mtime of the file that was there.
        self._expected: list[tuple[bytes, str, int | None]] = []
        # By key: the notes of files that were there. The repair of a damaged one may fail, and be tried again.
        self._earlier: dict[str, Writing] = {}

    def begin(self) -> None:
        """Call it before a pull changes the table."""
        with suppress(OSError):
            self._first_bytes = self._table.path.stat().st_size

    def expect(self, files: Sequence[tuple[Path, Oid]], *, are_absent: bool = False) -> None:
        """Notes files that are about to be written."""
        new = [
            (
                name := os.fsencode(str(path)),
                WRITTEN.key(name, oid.raw),
                None if are_absent else _mtime_ns(name),
            )
            for path, oid in files
        ]
        self._expected += new
        present = [key for _, key, before in new if before is not None]
        words = self._words(WRITTEN) if present else {}
        for key in present:
            if (earlier := WRITTEN.decode(words.get(key))) is not None and earlier != _COMING:
                self._earlier[key] = earlier
        self._put(WRITTEN, ((key, _COMING) for _, key, _ in new))

    def end(self) -> None:
        """Adds the times of the expected files, and puts back the earlier notes of those that have not come."""
        expected, self._expected = self._expected, []
        earlier, self._earlier = self._earlier, {}
        times = ((key, _mtime_ns(path), before) for path, key, before in expected)
        self._put(
            WRITTEN,
            ((key, earlier.get(key) if now == before else _written_at(now)) for key, now, before in times),
        )
        with suppress(OSError, MegalfsError):
            size = self._table.path.stat().st_size
            has_doubled = size > TABLE_BYTES_MIN and size.bit_length() > self._first_bytes.bit_length()
            if has_doubled and size > TABLE_BYTES_MIN + BLOB_BYTES_MAX * self._store.count():
                self.compact()

    def note(self, path: Path, oid: Oid, stamp: Stamp | None) -> None:
        """Gives a pulled file its present time. Without a stamp, the file no longer counts as pulled."""
        self._put(
            WRITTEN, [(WRITTEN.key(path, oid.raw), None if stamp is None else _written_at(stamp.mtime_ns))]
        )

    def writings(self, path: Path, oid: Oid) -> Iterator[Writing]:
        """The cells of a file. Those of other hosts count if they share its directory."""
        key = WRITTEN.key(path, oid.raw)
        if (own := WRITTEN.decode(self._words(WRITTEN).get(key))) is not None:
            yield own
        yield from (each for each in self._table.of_others(WRITTEN, key, path) if not each.is_inherited)

    def move(self, files: Iterable[tuple[Path, Path, Oid]]) -> None:
        """Gives the cells of moved files to their new paths."""
        moved = list(files)
        self._move(WRITTEN, ((old, new, oid.raw) for old, new, oid in moved))
        self._move(POINTER, ((old, new, POINTER_DETAIL) for old, new, _ in moved))

    def note_pointers(self, files: Iterable[tuple[Path, Oid | None]]) -> None:
        """Notes pointer files with their oids. None means that another pull takes the path."""
        cells = (
            (POINTER.key(path, POINTER_DETAIL), None if oid is None else _digits(oid)) for path, oid in files
        )
        self._put(POINTER, cells)

    def was_pointer(self, path: Path) -> bool:
        """Whether a pull has replaced a pointer file at an existing path, or below it."""
        if not os.path.isdir(path):  # noqa: PTH112 - never raises
            return os.path.lexists(path) and POINTER.key(path, POINTER_DETAIL) in self._words(POINTER)
        words = self._words(POINTER)
        tops = {path, real_path(path)} if words else ()
        return any(
            POINTER.decode(words.get(POINTER.key(file, POINTER_DETAIL))) == _digits(oid)
            and os.path.lexists(file)
            for top in tops
            for file, oid in self._store.index.below(top)
        )

    def compact(self) -> None:
        """Drops the cells of the files that the index has forgotten. Raises OSError or MegalfsError."""
        coming = WRITTEN.encode(_COMING)
        forgotten = {**self._table.words(WRITTEN), **self._table.words(POINTER)}
        for oid, path, _ in self._store.index.locations():
            if path is not None:
                forgotten.pop(WRITTEN.key(path, oid), None)
                forgotten.pop(POINTER.key(path, POINTER_DETAIL), None)
        self._table.compact(without={key: word for key, word in forgotten.items() if word != coming})

    def _move[T](self, column: Column[T], files: Iterable[tuple[Path, Path, bytes]]) -> None:
        words, cells = self._words(column), list[tuple[str, T | None]]()
        for old, new, detail in files if words else ():
            if (cell := column.decode(words.get(key := column.key(old, detail)))) is not None:
                cells += [(key, None), (column.key(new, detail), cell)]
        self._put(column, cells)

    def _words[T](self, column: Column[T]) -> Mapping[str, str]:
        with suppress(MegalfsError):
            return self._table.words(column)
        return {}

    def _put[T](self, column: Column[T], cells: Iterable[tuple[str, T | None]]) -> None:
        with suppress(OSError, MegalfsError):
            self._table.put_all(column, cells)


def _digits(oid: Oid) -> str:
    return str(oid)[:POINTER_DIGITS]


def _written_at(mtime_ns: int | None) -> Writing | None:
    return None if mtime_ns is None else Writing(unsigned(mtime_ns))


def _mtime_ns(path: bytes) -> int | None:
    try:
        return Stamp.of(os.lstat(path)).mtime_ns
    except OSError:
        return None
