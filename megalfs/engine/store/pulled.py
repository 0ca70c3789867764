"""Records which files a pull has written, and which of them were pointer files before.

The record is a `KeyLog` of the host. A key is the hash of a path and an oid, so an entry says nothing about other bytes
at that path. A pull notes a file before it writes it, and adds the file's mtime when it ends. A lost entry only makes
later pulls more careful, so a failing log stops no pull.

Earlier releases had no such log. It begins with all files of the index, marked as `is_inherited`.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.files import entries, is_network_file_system, real_path
from megalfs.engine.disk.key_log import KeyLog
from megalfs.engine.disk.stamp import Stamp
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store

PULLED_LOG = "pulled-1.log"
# The log is compacted when it has this many bytes, plus some eight entries for each blob of the index.
LOG_BYTES_MIN, BLOB_BYTES_MAX = 1 << 20, 400
_COMING, _INHERITED, _POINTER = "unfinished", "z", b"pointer"
_TIME_MASK = (1 << 64) - 1  # a word has no minus sign


class Writing(Struct, frozen=True):
    """What the log says about a blob at a path.

    Attributes:
        mtime_ns: None while the pull runs, and after it was killed.
        is_inherited: an earlier release has recorded the file. It may have been published instead.
    """

    mtime_ns: int | None
    is_inherited: bool = False

    def is_of(self, stamp: Stamp) -> bool:
        """Whether a file is the one that was written, untouched."""
        return self.mtime_ns in {None, stamp.mtime_ns & _TIME_MASK}


class PulledLog:
    """The log of one root, as one command uses it. Thread-safe. Methods block."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._log = KeyLog(store.root.host / PULLED_LOG)
        self._expected: list[
            tuple[bytes, str, int | None]
        ] = []  # path, key, mtime of the file that was there

    def begin(self) -> None:
        """Creates the log. Call it before a pull records any file that it has only found equal."""
        if not os.path.lexists(self._log.path):
            files = (row for row in self._store.index.files() if row[2] is not None)
            with suppress(OSError, MegalfsError):
                self._log.create((_key(row[2], row[0]), _INHERITED + _word(row[6])) for row in files)

    def expect(self, files: Sequence[tuple[Path, Oid]], *, are_absent: bool = False) -> None:
        """Notes files that are about to be written."""
        new = [
            (name := os.fsencode(str(path)), _key(name, oid.raw), None if are_absent else _mtime_ns(name))
            for path, oid in files
        ]
        self._expected += new
        self._put((key, _COMING) for _, key, _ in new)

    def end(self) -> None:
        """Adds the times of the expected files, and withdraws the notes of those that have not come."""
        expected, self._expected = self._expected, []
        if not expected:
            return
        self._put(
            (key, "" if (now := _mtime_ns(path)) is None or now == before else _word(now))
            for path, key, before in expected
        )
        with suppress(OSError, MegalfsError):
            size = self._log.path.stat().st_size
            if size > LOG_BYTES_MIN and size > LOG_BYTES_MIN + BLOB_BYTES_MAX * self._store.count():
                self.compact()

    def note(self, path: Path, oid: Oid, stamp: Stamp | None) -> None:
        """Gives a pulled file its present time. Without a stamp, the file no longer counts as pulled."""
        self._put([(_key(path, oid.raw), "" if stamp is None else _word(stamp.mtime_ns))])

    def writings(self, path: Path, oid: Oid) -> Iterator[Writing]:
        """The entries of a file. Those of other hosts count if they share its directory."""
        key = _key(path, oid.raw)
        yield from _writing(_words(self._log).get(key))
        for log in self._others if self._others and is_network_file_system(path) else ():
            yield from (each for each in _writing(_words(log).get(key)) if not each.is_inherited)

    def move(self, files: Iterable[tuple[Path, Path, Oid]]) -> None:
        """Gives the entries of moved files to their new paths."""
        words, moved = _words(self._log), []
        for old, new, oid in files if words else ():
            for what in (oid.raw, _POINTER):
                if word := words.get(key := _key(old, what)):
                    moved += [(key, ""), (_key(new, what), word)]
        self._put(moved)

    def note_pointers(self, files: Iterable[tuple[Path, Oid | None]]) -> None:
        """Notes pointer files with their oids. None means that another pull takes the path."""
        self._put((_key(path, _POINTER), "" if oid is None else str(oid)[:16]) for path, oid in files)

    def was_pointer(self, path: Path) -> bool:
        """Whether a pull has replaced a pointer file at an existing path, or below it."""
        if not os.path.isdir(path):  # noqa: PTH112 - never raises
            return os.path.lexists(path) and _key(path, _POINTER) in _words(self._log)
        files = [file for each in {path, real_path(path)} for file in self._store.index.below(each)]
        words = _words(self._log) if files else {}
        return any(
            words.get(_key(file, _POINTER)) == str(oid)[:16] and os.path.lexists(file) for file, oid in files
        )

    def compact(self) -> None:
        """Drops the entries of the files that the index has forgotten. Raises OSError or MegalfsError."""
        files = [(path, oid) for oid, path, _ in self._store.index.locations() if path is not None]
        known = {_key(path, what) for path, oid in files for what in (oid, _POINTER)}
        self._log.compact(lambda key, word: key in known or word == _COMING)

    @cached_property
    def _others(self) -> list[KeyLog]:
        root, hosts = self._store.root, []
        with suppress(OSError):
            hosts = entries(root.host.parent) if root.is_shared else []
        return [KeyLog(host / PULLED_LOG, is_remote=True) for host in hosts if host != root.host]

    def _put(self, words: Iterable[tuple[str, str]]) -> None:
        with suppress(OSError, MegalfsError):
            self._log.put_all(words)


def _words(log: KeyLog) -> Mapping[str, str]:
    with suppress(MegalfsError):
        return log.read()
    return {}


def _writing(word: str | None) -> Iterator[Writing]:
    if word is not None:
        with suppress(ValueError):  # the log is damaged
            mtime_ns = None if word == _COMING else int(word.removeprefix(_INHERITED), 16)
            yield Writing(mtime_ns, is_inherited=word.startswith(_INHERITED))


def _key(path: Path | bytes, what: bytes) -> str:
    return hashlib.sha256(os.fsencode(path) + b"\0" + what).hexdigest()[:24]


def _word(mtime_ns: int) -> str:
    return f"{mtime_ns & _TIME_MASK:x}"


def _mtime_ns(path: bytes) -> int | None:
    try:
        return Stamp.of(os.lstat(path)).mtime_ns
    except OSError:
        return None
