"""One table says what is known about a path: who wrote it, and for which version. The index says what it holds now.

    column      a cell belongs to               and says
    written     a path and a blob               that a pull wrote these bytes there, and when
    pointer     a path                          that a pull replaced a pointer file there
    found       a path                          that the file was there before megalfs
    pulled      a path                          which blob or tree a pull was last asked to put there, and its source
    versions    a directory                     the name, the trees and the sources of the pulls into it
    listed      a directory and a revision      the commit of the Hub that was last pulled into it
    series      a directory                     when each of its shards was written, as of its last publication

Each host appends its cells to one `KeyLog`, so the table survives `repair` and a kill, and a writer reads nothing. A
reader decodes only the columns that it asks for. For a path on a network file system, the other hosts of the root may
have cells too.

Two notes travel with the files instead, for pulls with other roots: `engine/disk/written.py` and
`hub/cache/directory.py`.
"""

import hashlib
import os
import time
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import Struct

from megalfs.engine.disk.file_systems import is_network_file_system
from megalfs.engine.disk.key_log import KeyLog, key_log
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.paths import entries
from megalfs.engine.disk.syncs import fsync_dir, sync_files
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path

    from megalfs.engine.store.root import Root


TABLE_NAME = "paths-1.log"  # the number is the version of the format
KEY_DIGITS = 24
POINTER_DETAIL = b"pointer"  # in the key of a `POINTER` cell


class Column[T]:
    """The name of a column, and the type of its cells. A cell is JSON, so a Struct may gain fields with defaults."""

    def __init__(self, name: str, kind: type[T]) -> None:
        self.prefix = f"{name}:"
        self._decoder = msgspec.json.Decoder(kind)

    def encode(self, cell: T | None) -> str:
        """The word of a cell in the log. None removes the cell."""
        return "" if cell is None else msgspec.json.encode(cell).decode().replace(";", r"\u003b")

    def decode(self, word: str | None) -> T | None:
        """None for a cell that is missing or damaged."""
        with suppress(msgspec.DecodeError):
            return self._decoder.decode(word) if word else None
        return None

    def key(self, path: Path | str | bytes, *details: bytes) -> str:
        """The key of a cell. `details` are what else the cell belongs to."""
        digest = hashlib.sha256(b"\0".join((os.fsencode(path), *details))).hexdigest()
        return self.prefix + digest[:KEY_DIGITS]


class Writing(Struct, frozen=True, array_like=True, gc=False):
    """A pull wrote a blob at a path.

    Attributes:
        mtime_ns: None while the pull runs, and after it was killed.
        is_inherited: a release without such notes has recorded the file. It may have been published instead.
    """

    mtime_ns: int | None
    is_inherited: bool = False


class Located(Struct, frozen=True):
    """A cell that names its path, so that `sweep` can drop it when the path is gone."""

    path: bytes


class Pulled(Located, frozen=True):
    """The blob or tree that a pull puts at a path. `source` is as in `Wanted`."""

    oid: str
    source: str = ""


class Versions(Located, frozen=True):
    """The versions that pulls have begun in a directory, the latest last.

    Attributes:
        name: only trees of the same name count as versions of each other.
        number: among the cells of several hosts, the highest counts.
        sources: how each tree was requested, as in `Wanted`.
    """

    name: bytes
    trees: tuple[str, ...]
    number: int
    sources: dict[str, str] = {}


class Listed(Located, frozen=True):
    """The commit that `pull hf://... -o DIR` last used.

    Attributes:
        commit: its id and files, encoded by `hub/cache/lists.py`.
        client_lists_ns: a list that a client stores in the directory after this time outranks the cell.
        number: as for `Versions`.
    """

    commit: bytes
    client_lists_ns: int
    number: int


class Series(Located, frozen=True):
    """The mtimes of a directory's shards at its last publication. `number` is as for `Versions`."""

    mtimes_ns: dict[str, int]
    number: int


WRITTEN = Column("written", Writing)
POINTER = Column("pointer", str)  # the first digits of the pointer's oid
FOUND_AT = Column("found", str)  # the file's inode, or `ANY_INODE`
PULLED = Column("pulled", Pulled)
VERSIONS = Column("versions", Versions)
LISTED = Column("listed", Listed)
SERIES = Column("series", Series)

_LOCATED: tuple[Column[Any], ...] = (PULLED, VERSIONS, LISTED, SERIES)


def unsigned(mtime_ns: int) -> int:
    """A time as a cell has it."""
    return mtime_ns & (1 << 64) - 1


def latest[Numbered: (Versions, Listed, Series)](cells: Iterable[Numbered]) -> Numbered | None:
    """The cell of the host that pulled last."""
    return max(cells, key=lambda cell: cell.number, default=None)


def next_number(last: Versions | Listed | Series | None) -> int:
    """The number of a cell that replaces `last`. It is the time, unless another host's clock is ahead."""
    return max(time.time_ns(), 0 if last is None else last.number + 1)


class PathTable:
    """The table of one root. Thread-safe. Methods block.

    Reading raises MegalfsError, and writing OSError too. An object serves one command: it lists the hosts once.
    """

    def __init__(self, root: Root) -> None:
        self._root = root
        self._remote: dict[str, list[KeyLog]] = {}

    @property
    def path(self) -> Path:
        """This host's file."""
        return self._root.host / TABLE_NAME

    def words[T](self, column: Column[T]) -> Mapping[str, str]:
        """This host's encoded cells of a column, by key. Other threads may change the result."""
        return self._log(column).read()

    def get[T](self, column: Column[T], key: str) -> T | None:
        """This host's cell."""
        return column.decode(self.words(column).get(key))

    def cells[T](self, column: Column[T]) -> dict[str, T]:
        """This host's cells of a column, by key."""
        return _decoded(column, self.words(column))

    def of_others[T](self, column: Column[T], key: str, path: Path) -> Iterator[T]:
        """The cells of the other hosts, if they see the same path."""
        cells = (column.decode(words.get(key)) for words in self._words_of_others(column, path))
        return (cell for cell in cells if cell is not None)

    def everywhere[T](self, column: Column[T], key: str, path: Path) -> list[T]:
        """This host's cell, and those of `of_others`."""
        own = self.get(column, key)
        return [*([] if own is None else [own]), *self.of_others(column, key, path)]

    def cells_everywhere[T](self, column: Column[T], path: Path) -> list[T]:
        """All cells of a column, of this host and of the others that see a path."""
        hosts = (self.words(column), *self._words_of_others(column, path))
        return [cell for words in hosts for cell in _decoded(column, words).values()]

    def put[T](self, column: Column[T], key: str, cell: T | None, *, durable: bool = False) -> None:
        """Sets a cell, unless that would change nothing. None removes it.

        Args:
            durable: wait for the disk now, instead of before the next commit of the index.
        """
        self._log(column).put(key, column.encode(cell))
        if durable:
            sync_files([self.path])
            fsync_dir(self._root.host)

    def put_all[T](self, column: Column[T], cells: Iterable[tuple[str, T | None]]) -> None:
        """Sets cells without reading the table."""
        self._log(column).put_all((key, column.encode(cell)) for key, cell in cells)

    def sweep(self) -> None:
        """Drops the cells that name a path which no longer exists. On a full disk they stay."""
        gone = {
            key: word
            for column in _LOCATED
            for key, word in dict(self.words(column)).items()
            if (cell := column.decode(word)) is None or is_gone(cell.path)
        }
        if gone:
            with suppress(OSError):
                self.compact(without=gone)

    def compact(self, *, without: Mapping[str, str]) -> None:
        """Rewrites the file without replaced cells, and without the given ones unless they have changed."""
        KeyLog(self.path, prefix="[a-z]+:").compact(lambda key, word: without.get(key) != word)

    def _log[T](self, column: Column[T]) -> KeyLog:
        return key_log(self._root.host, TABLE_NAME, column.prefix)

    def _words_of_others[T](self, column: Column[T], path: Path) -> Iterator[Mapping[str, str]]:
        """Skips a host whose file cannot be read, since a missing cell only makes a pull more careful."""
        if not (self._other_files and is_network_file_system(path)):
            return
        if column.prefix not in self._remote:
            logs = [KeyLog(each, prefix=column.prefix, is_remote=True) for each in self._other_files]
            self._remote[column.prefix] = logs
        for log in self._remote[column.prefix]:
            with suppress(MegalfsError):
                yield log.read()

    @cached_property
    def _other_files(self) -> list[Path]:
        """Listing a directory refreshes NFS's cache of missing names."""
        files = []
        for host in self._root.other_hosts():
            with suppress(OSError):
                files += [each for each in entries(host) if each.name == TABLE_NAME]
        return files


def _decoded[T](column: Column[T], words: Mapping[str, str]) -> dict[str, T]:
    return {key: cell for key, word in dict(words).items() if (cell := column.decode(word)) is not None}
