"""Facts about paths that the index does not hold: the user unpublished a path, a pull created it, or it was found.

Each mark is one small file in the root, so marks survive `repair` and need no lock.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.errors import MegalfsError, UsageError
from megalfs.formats.ids import Oid
from megalfs.store.files import map_os_errors, one_spelling, read_json, write_atomic, write_json

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.store.root import Root

_UNPUBLISHED = "unpublished"
_PULLED = "pulled"
_FOUND = "found"


def spellings(path: Path) -> set[Path]:
    """The absolute path and, for a symlink, its target too."""
    return {one_spelling(path), Path(os.path.realpath(path))}


def mark_unpublished(root: Root, path: Path) -> None:
    """Keeps a path out of every directory that is published from now on."""
    with map_os_errors(f"cannot unpublish {str(path)!r}"):
        (root.host / _UNPUBLISHED).mkdir(mode=0o700, exist_ok=True)
        for each in spellings(path):
            write_atomic(_mark(root, _UNPUBLISHED, each), os.fsencode(each), durable=True)


def clear_unpublished(root: Root, path: Path) -> None:
    """Undoes `mark_unpublished`. Marks below the path stay."""
    for each in spellings(path):
        if (mark := _mark(root, _UNPUBLISHED, each)).exists():
            mark.unlink(missing_ok=True)


def unpublished_paths(root: Root) -> frozenset[str]:
    """All marked paths. An unreadable mark is an error, because ignoring it would publish the file."""
    paths = set()
    with map_os_errors("cannot read the list of unpublished files"):
        for mark in (root.host / _UNPUBLISHED).glob("[!.]*"):
            with suppress(FileNotFoundError):
                paths.add(os.fsdecode(mark.read_bytes()))
    return frozenset(paths)


def mark_pulled(root: Root, path: Path, oid: Oid) -> None:
    """Records that a pull puts a blob or a tree at a path. A lost mark only makes `rm` more careful."""
    with suppress(OSError):
        (root.host / _PULLED).mkdir(mode=0o700, exist_ok=True)
        write_json(_mark(root, _PULLED, path), {"path": str(path), "oid": str(oid)})


def unmark_pulled(root: Root, path: Path) -> None:
    """Undoes `mark_pulled`."""
    with suppress(OSError):
        _mark(root, _PULLED, path).unlink()


def pulled_at(root: Root, path: Path) -> Oid | None:
    """The blob or tree that was last pulled to a path."""
    with suppress(UsageError):
        return Oid.parse(str((read_json(_mark(root, _PULLED, path)) or {}).get("oid")))
    return None


def sweep_pulled(root: Root) -> None:
    """Removes the marks of pulled paths that no longer exist."""
    for mark in (root.host / _PULLED).glob("[!.]*"):
        if not os.path.lexists(str((read_json(mark) or {}).get("path", ""))):
            mark.unlink(missing_ok=True)


def note_found(root: Root, path: Path) -> None:
    """Notes that a file was there before megalfs. The note also covers later files that its user puts at the path."""
    with suppress(MegalfsError, OSError):
        (root.host / _FOUND).mkdir(mode=0o700, exist_ok=True)
        write_atomic(_mark(root, _FOUND, Path(os.path.realpath(path))), b"\n")


def note_writing(root: Root, path: Path) -> None:
    """Call before megalfs writes a path, so that the new file does not count as found.

    A found file stays found until it is replaced, so its note is narrowed to its inode. Any other note is removed,
    because the new file may get the inode number of a deleted one.
    """
    for note in _notes_of(root, path):
        with suppress(MegalfsError, OSError):
            if _covers(note, path):
                found = path.stat()
                write_atomic(note, f"{found.st_dev}:{found.st_ino}\n".encode())
            else:
                note.unlink(missing_ok=True)


def note_creating(root: Root, files: Iterable[tuple[str, str]]) -> None:
    """As `note_writing`, for many files that do not exist. Each is a directory and a name."""
    try:
        notes = {note.name: note for note in (root.host / _FOUND).iterdir()}
    except OSError:
        return
    spelled = cache(lambda directory: {str(Path(directory).absolute()), os.path.realpath(directory)})
    for directory, name in files:
        for each in spelled(directory):
            if (note := notes.get(_mark_name(f"{each}/{name}"))) is not None:
                with suppress(OSError):
                    note.unlink()


def is_found(root: Root, path: Path) -> bool:
    """Whether a file was there before megalfs, and megalfs has not replaced it."""
    return any(_covers(note, path) for note in _notes_of(root, path))


def _covers(note: Path, path: Path) -> bool:
    with suppress(OSError):
        return note.read_text("ascii").partition(":")[2].strip() in {"", str(path.stat().st_ino)}
    return False


def _notes_of(root: Root, path: Path) -> list[Path]:
    """The possible notes of a path. Its directory may have been moved and linked back since it was noted."""
    if not os.access(f"{root.host}/{_FOUND}", os.F_OK):  # this runs for each of many files
        return []
    return [_mark(root, _FOUND, each) for each in {path.absolute(), Path(os.path.realpath(path))}]


def _mark(root: Root, kind: str, path: Path) -> Path:
    return root.host / kind / _mark_name(path)


def _mark_name(path: Path | str) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()
