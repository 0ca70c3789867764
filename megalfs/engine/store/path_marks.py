"""Facts about paths that the index does not hold: the user unpublished a path, a pull created it, or it was found.

Marks are files in the root, so they survive `repair` and need no lock. A data set has too many found files for that, so
they share one log.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import (
    ABSENT,
    entries,
    map_os_errors,
    one_spelling,
    read_json,
    real_path,
    write_atomic,
    write_json,
)
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.reasons import FOUND, HUB, Reasons, gated
from megalfs.errors import MegalfsError, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from megalfs.engine.store.root import Root

_UNPUBLISHED = "unpublished"
_PULLED = "pulled"
FOUND_LOG = "found-1.log"
HUB_ANSWERS = "hub-answers-1.log"  # the last word of the Hub about a found file, by oid
_BY_ANSWER = {"public": HUB, "gated": gated()}
ANY_INODE = "any"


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
    names = spellings(path)
    for each in map(Path, unpublished_paths(root)):
        if one_spelling(each) in names:
            _mark(root, _UNPUBLISHED, each).unlink(missing_ok=True)


def unpublished_paths(root: Root) -> frozenset[str]:
    """All marked paths, and the new paths of those whose directories were moved and linked back.

    An unreadable mark is an error, because ignoring it would publish the file.
    """
    paths = set()
    with map_os_errors("cannot read the list of unpublished files"):
        for mark in entries(root.host / _UNPUBLISHED):
            with suppress(FileNotFoundError):
                paths.add(os.fsdecode(mark.read_bytes()))
    resolved = cache(os.path.realpath)
    moved = (f"{resolved(folder).rstrip('/')}/{name}" for folder, name in map(os.path.split, paths))
    return frozenset(paths).union(moved)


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
        if is_gone(str((read_json(mark) or {}).get("path", ""))):
            mark.unlink(missing_ok=True)


def versions_note(root: Root, directory: Path) -> Path:
    """The file that lists the versions which were pulled into a directory."""
    return root.host / "trees" / f"{_mark_name(directory)[:16]}.json"


def begun_versions(root: Root, directory: Path) -> list[Oid]:
    """The trees in a directory's `versions_note`."""
    return _trees_in(read_json(versions_note(root, directory)) or {})


def all_begun_versions(root: Root) -> set[Oid]:
    """The `begun_versions` of all existing directories. The next pull reads them to remove the files that it drops."""
    notes = filter(None, map(read_json, entries(root.host / "trees")))
    return {oid for note in notes if not is_gone(str(note.get("path"))) for oid in _trees_in(note)}


def _trees_in(note: Mapping[str, object]) -> list[Oid]:
    with suppress(UsageError):
        if isinstance(oids := note.get("trees"), list):
            return [Oid.parse(str(oid)) for oid in oids]
    return []


def move_marks(root: Root, old: Path, new: Path) -> None:
    """Gives the marks of a pulled or found path to the real path that it leads to."""
    if (oid := pulled_at(root, old)) is not None and pulled_at(root, new) is None:
        mark_pulled(root, new, oid)
        unmark_pulled(root, old)
    move_found(root, old)
    if new.is_dir() and not versions_note(root, new).exists():
        with suppress(OSError):
            versions_note(root, old).rename(versions_note(root, new))


def move_found(root: Root, path: Path) -> None:
    """Moves the note of a path that leads through a symlink to its real path. Raises as `note_found`."""
    if (name := _mark_name(path)) in _notes_of(root, path) and (real := real_path(path)) != path:
        if is_noted := is_found(root, path):
            note_found(root, real)
        if is_found(root, real) == is_noted:  # else the root is read-only
            with suppress(MegalfsError, OSError):
                _replace_note(root, name, "")


def note_found(root: Root, path: Path) -> None:
    """Notes that a file was there before megalfs. The note also covers later files that its user puts at the path.

    Raises:
        MegalfsError: the note cannot be written. `rm` would delete a file that is recorded without its note.
    """
    if root.is_read_only:  # the file gets no record either
        return
    with map_os_errors(f"cannot write to the root {str(root.path)!r}"):
        _replace_note(root, _mark_name(real_path(path)), ANY_INODE)


def found_reasons(root: Root, oids: Iterable[Oid]) -> dict[Oid, Reasons]:
    """The reasons of found files before their first record. Only the Hub's answer gives them readers."""
    words = key_log(root.host, HUB_ANSWERS).read()
    return {oid: _BY_ANSWER.get(words.get(str(oid), ""), FOUND) for oid in oids}


def note_writing(root: Root, path: Path) -> None:
    """Call before megalfs writes a path, so that the new file does not count as found.

    A found file stays found until it is replaced, so its note is narrowed to its inode. Any other note is removed,
    because the new file may get the inode number of a deleted one.
    """
    for name, noted in _notes_of(root, path).items():
        with suppress(MegalfsError, OSError):
            _replace_note(root, name, _inode(path) if _covers(noted, path) else "")


def note_creating(root: Root, files: Iterable[tuple[str, str]]) -> None:
    """As `note_writing`, for many files that do not exist. Each is a directory and a name."""
    notes = set(key_log(root.host, FOUND_LOG).read())
    spelled = cache(lambda directory: {str(Path(directory).absolute()), os.path.realpath(directory)})
    for directory, name in files if notes else ():
        for note in notes.intersection(_mark_name(f"{each}/{name}") for each in spelled(directory)):
            with suppress(OSError):
                _replace_note(root, note, "")


def is_found(root: Root, path: Path) -> bool:
    """Whether a file was there before megalfs, and megalfs has not replaced it."""
    return any(_covers(noted, path) for noted in _notes_of(root, path).values())


def was_found(root: Root, path: Path) -> bool:
    """As `is_found`, for a file that is gone."""
    return ANY_INODE in _notes_of(root, path).values()


def _inode(path: Path) -> str:
    """Empty for a missing file. If the disk fails, the file may have any inode."""
    try:
        return str(path.stat().st_ino)
    except OSError as error:
        return "" if error.errno in ABSENT else ANY_INODE


def _covers(noted: str, path: Path) -> bool:
    return bool(inode := _inode(path)) and (inode == noted or ANY_INODE in {inode, noted})


def _notes_of(root: Root, path: Path) -> dict[str, str]:
    """The inodes in the notes of a path, by name. Its directory may have been moved and linked back since."""
    logged = key_log(root.host, FOUND_LOG).read()
    if not logged:  # this runs for each of many files
        return {}
    names = {_mark_name(path.absolute()), _mark_name(real_path(path))}
    return {name: inode for name in names if (inode := logged.get(name))}


def _replace_note(root: Root, name: str, inode: str) -> None:
    """An empty inode removes the note."""
    key_log(root.host, FOUND_LOG).put(name, inode)


def _mark(root: Root, kind: str, path: Path) -> Path:
    return root.host / kind / _mark_name(path)


def _mark_name(path: Path | str) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()
