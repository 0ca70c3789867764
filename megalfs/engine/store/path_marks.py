"""Marks of paths: the user unpublished a path, a pull was asked to fill it, or its file was there before megalfs.

The last two are cells of the table of paths. An unpublished path is a rule of access, and has a synced file of its own.
"""

import hashlib
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import entries, is_folder, one_spelling, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.path_table import (
    FOUND_AT,
    PULLED,
    VERSIONS,
    PathTable,
    Pulled,
    Versions,
    latest,
    next_number,
)
from megalfs.engine.store.reasons import FOUND, HUB, Reasons, gated
from megalfs.errors import MegalfsError, UsageError
from megalfs.on_disk import ABSENT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from megalfs.engine.store.root import Root

_UNPUBLISHED = "unpublished"
HUB_ANSWERS = "hub-answers-1.log"  # the last word of the Hub about a found file, by oid
_BY_ANSWER = {"public": HUB, "gated": gated()}
ANY_INODE = "any"
# How a blob or tree was requested. These prefixes stand before a signed name, a file name and the key of its
# publisher, the endpoint of a peer, and the address of a catalog.
BY_NAME, BY_MEMBER, BY_PEER, BY_ADDRESS = "name:", "member:", "peer:", "address:"


def spellings(path: Path) -> set[Path]:
    """The absolute path and, for a symlink, its target too."""
    return {one_spelling(path), Path(os.path.realpath(path))}


def mark_unpublished(root: Root, path: Path) -> None:
    """Keeps a path out of every directory that is published from now on."""
    with map_os_errors(f"cannot unpublish {str(path)!r}"):
        (root.host / _UNPUBLISHED).mkdir(mode=0o700, exist_ok=True)
        for each in spellings(path):
            write_atomic(_unpublished_mark(root, each), os.fsencode(each), durable=True)


def clear_unpublished(root: Root, path: Path) -> None:
    """Undoes `mark_unpublished`. Marks below the path stay."""
    names = spellings(path)
    for each in map(Path, unpublished_paths(root)):
        if one_spelling(each) in names:
            _unpublished_mark(root, each).unlink(missing_ok=True)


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


def mark_pulled(root: Root, path: Path, oid: Oid, source: str = "") -> None:
    """Records that a pull puts a blob or a tree at a path. A lost mark only makes `rm` more careful."""
    with suppress(OSError, MegalfsError):
        PathTable(root).put(PULLED, PULLED.key(path), Pulled(bytes(path), str(oid), source))


def unmark_pulled(root: Root, path: Path) -> None:
    """Undoes `mark_pulled`."""
    with suppress(OSError, MegalfsError):
        PathTable(root).put(PULLED, PULLED.key(path), None)


def pulled_at(root: Root, path: Path) -> Oid | None:
    """The blob or tree that was last pulled to a path."""
    cell = PathTable(root).get(PULLED, PULLED.key(path))
    with suppress(UsageError):
        return None if cell is None else Oid.parse(cell.oid)
    return None


def pulled_source(root: Root, path: Path) -> str:
    """How the blob or tree of `pulled_at` was requested. Empty if that is unknown."""
    cell = PathTable(root).get(PULLED, PULLED.key(path))
    return "" if cell is None else cell.source


def last_versions(root: Root, directory: Path) -> Versions | None:
    """The versions that were begun in a directory, as the host that pulled there last has noted them."""
    return latest(PathTable(root).everywhere(VERSIONS, VERSIONS.key(directory), directory))


def note_versions(
    root: Root, directory: Path, name: str, trees: Iterable[Oid], sources: Mapping[Oid, str] | None = None
) -> None:
    """Notes the versions whose files a directory may have, and waits for the disk. Raises OSError or MegalfsError.

    Args:
        sources: how trees were requested. The others keep what was noted.
    """
    table, key = PathTable(root), VERSIONS.key(directory)
    last = last_versions(root, directory) if is_folder(directory) else None
    oids = tuple(map(str, trees))
    known = (last.sources if last else {}) | {str(oid): each for oid, each in (sources or {}).items() if each}
    kept = {oid: known[oid] for oid in oids if oid in known}
    cell = Versions(bytes(directory), os.fsencode(name), oids, next_number(last), kept)
    if last is None or table.get(VERSIONS, key) != replace(cell, number=last.number):
        table.put(VERSIONS, key, cell, durable=True)


def forget_versions(root: Root, directory: Path) -> None:
    """Forgets which versions were begun in a directory that is gone for good. On a full disk, `gc` does that later."""
    with suppress(OSError):
        PathTable(root).put(VERSIONS, VERSIONS.key(directory), None)


def begun_versions(root: Root, directory: Path) -> list[Oid]:
    """The versions that this host has begun in a directory."""
    return trees_of(PathTable(root).get(VERSIONS, VERSIONS.key(directory)))


def all_begun_versions(root: Root) -> set[Oid]:
    """The `begun_versions` of all existing directories. The next pull reads them to remove the files that it drops."""
    cells = PathTable(root).cells(VERSIONS).values()
    return {oid for cell in cells if not is_gone(cell.path) for oid in trees_of(cell)}


def trees_of(versions: Versions | None) -> list[Oid]:
    """The trees of a cell; none if it is damaged."""
    with suppress(UsageError):
        return [] if versions is None else list(map(Oid.parse, versions.trees))
    return []


def move_marks(root: Root, old: Path, new: Path) -> None:
    """Gives the marks of a pulled or found path to the real path that it leads to."""
    if (oid := pulled_at(root, old)) is not None and pulled_at(root, new) is None:
        mark_pulled(root, new, oid, pulled_source(root, old))
        unmark_pulled(root, old)
    move_found(root, old)
    table = PathTable(root)
    versions = table.get(VERSIONS, VERSIONS.key(old))
    if versions is not None and on_disk.is_dir(new) and not begun_versions(root, new):
        with suppress(OSError):
            moved = replace(versions, path=bytes(new))
            table.put_all(VERSIONS, [(VERSIONS.key(new), moved), (VERSIONS.key(old), None)])


def move_found(root: Root, path: Path) -> None:
    """Moves the note of a path that leads through a symlink to its real path. Raises as `note_found`."""
    if (name := FOUND_AT.key(path)) in _notes_of(root, path) and (real := real_path(path)) != path:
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
        _replace_note(root, FOUND_AT.key(real_path(path)), ANY_INODE)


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
    notes = set(PathTable(root).words(FOUND_AT))
    spelled = cache(lambda directory: {str(Path(directory).absolute()), os.path.realpath(directory)})
    for directory, name in files if notes else ():
        for note in notes.intersection(FOUND_AT.key(f"{each}/{name}") for each in spelled(directory)):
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
    logged = PathTable(root).words(FOUND_AT)
    if not logged:  # this runs for each of many files
        return {}
    names = {FOUND_AT.key(path.absolute()), FOUND_AT.key(real_path(path))}
    return {name: inode for name in names if (inode := FOUND_AT.decode(logged.get(name)))}


def _replace_note(root: Root, name: str, inode: str) -> None:
    """An empty inode removes the note."""
    PathTable(root).put(FOUND_AT, name, inode or None)


def _unpublished_mark(root: Root, path: Path) -> Path:
    return root.host / _UNPUBLISHED / hashlib.sha256(os.fsencode(path)).hexdigest()
