"""Notes of the access lists that came with bytes which have no record yet.

A pull may end after its first private byte, or between the rename and the record. The next pull finds those bytes on
the disk, and may ask no peer. A note applies only to pulls of the same blob to the same path, and only removes readers.

A download carries its reasons until it is recorded, and each sender's list narrows them before that sender's first
byte. Bytes that are private here prove nothing about a pull or a repository that names them: their copy gets no
further reader until a holder has sent them, and their chunks are withheld until the whole is proven. An older
release would serve files that are closed now, so `engine/store/upgrade.py` keeps them out of a converted root.
"""

import hashlib
import os
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries
from megalfs.engine.disk.syncs import fsync_dir
from megalfs.engine.store.reasons import NOBODY, Readers, common

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid

ANY_TARGET = ""


class _Note(Struct, frozen=True):
    keys: frozenset[str]
    files: frozenset[tuple[str, bytes]]  # oids and targets


class ArrivalNotes:
    """The directory `arriving` of one host. It is empty unless a private pull runs or has failed. Methods block."""

    def __init__(self, host: Path) -> None:
        self._directory = host / "arriving"
        self._read: dict[Path, _Note | None] = {}  # a note is named by its content; None is a damaged one

    def put(self, keys: frozenset[str], files: Iterable[tuple[Oid, Path | str]]) -> Path:
        """Notes a sender's list for some blobs and their targets. Returns the file of the note."""
        content = msgspec.json.encode(
            _Note(keys, frozenset((str(oid), os.fsencode(to)) for oid, to in files))
        )
        path = self._directory / hashlib.sha256(content).hexdigest()
        with map_os_errors("cannot store the access list of a download"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            write_atomic(path, content, durable=True)
            fsync_dir(self._directory)
        return path

    def keys_for(self, oid: Oid, target: Path | str) -> Readers:
        """The keys on all lists for a blob at a target. A damaged note may be for any blob."""
        if not (notes := self._notes()):
            return None
        wanted = {(str(oid), os.fsencode(each)) for each in (target, ANY_TARGET)}
        return common(
            NOBODY if note is None else note.keys
            for note in notes.values()
            if note is None or not wanted.isdisjoint(note.files)
        )

    def drop(self, oid: Oid, target: Path) -> None:
        """Removes the notes for this one download."""
        own = {(str(oid), os.fsencode(target))}
        for path, note in self._notes().items():
            if note is not None and note.files == own:
                with suppress(OSError):
                    path.unlink()

    def lists(self) -> list[tuple[str, frozenset[str]]]:
        """Each noted oid with a list."""
        return [(oid, note.keys) for note in filter(None, self._notes().values()) for oid, _ in note.files]

    def unneeded(self, is_needed: Callable[[str, str], bool]) -> list[Path]:
        """The notes that are damaged, or have no oid and target that is needed."""
        return [
            path
            for path, note in self._notes().items()
            if note is None or not any(is_needed(oid, os.fsdecode(target)) for oid, target in note.files)
        ]

    def _notes(self) -> dict[Path, _Note | None]:
        known, notes = self._read, {}
        with map_os_errors("cannot read the access lists of unfinished downloads"):
            for path in entries(self._directory):
                if not path.name.startswith("."):
                    with suppress(FileNotFoundError):
                        notes[path] = known[path] if path in known else _parse(path.read_bytes())
        self._read = notes
        return notes


def _parse(content: bytes) -> _Note | None:
    with suppress(msgspec.MsgspecError, UnicodeError):
        return msgspec.json.decode(content, type=_Note)
    return None
