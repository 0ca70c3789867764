"""Finds the records of files that were moved and linked back, and updates them.

The index records a file by its real path. When a symlink replaces a directory, the old path still leads to the file,
and nodes still serve it. But a command resolves the symlink, and so looks for another path.

`rm` follows a symlink only if the files were published or pulled under its name. Pulled files in a moved Hub cache
count as found.
"""

import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.foreign import is_cached
from megalfs.engine.disk.mounts import hangs, real_unless_hanging
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.batches import batches
from megalfs.engine.store.path_marks import begun_versions, move_marks
from megalfs.engine.store.pulled import PulledFiles

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store

_is_directory = os.path.isdir  # `on_disk.is_dir` raises without permission


def files_behind_symlinks(store: Store, path: Path) -> dict[Path, Oid]:
    """The files at or below a path that are recorded with a symlinked directory. Reads the whole index."""
    real = real_path(path)
    top = os.fsencode(real).rstrip(b"/") + b"/"

    @cache
    def resolved(folder: bytes) -> bytes:
        if hangs(folder + b"/", besides=path):
            return folder
        return os.fsencode(real_path(os.fsdecode(folder + b"/"))).rstrip(b"/")

    found = {}
    for recorded, oid in store.index.ending_with("" if _is_directory(real) else f"/{real.name}"):
        folder, _, name = recorded.rpartition(b"/")
        if (now := resolved(folder)) != folder and (b"%s/%s/" % (now, name)).startswith(top):
            found[Path(os.fsdecode(recorded))] = Oid(oid)
    return found


def moved_files(store: Store, path: Path) -> dict[Path, Oid]:
    """As `files_behind_symlinks`, without files of the root and the Hub's cache, which keep their configured paths."""
    if not (found := files_behind_symlinks(store, path)):
        return {}
    own = store.root.blobs, store.root.host / "repos"
    return {
        file: oid
        for file, oid in found.items()
        if not (is_cached(file) or any(map(file.is_relative_to, own)))
    }


def trees_at(store: Store, path: Path) -> dict[Path, Oid]:
    """The recorded directories that lead to the same directory as a path, with their trees."""
    if not _is_directory(real := real_path(path)):
        return {}
    inode = _inode(real)  # cheaper to compare than real paths
    found = store.index.directories(lambda each: not hangs(each, besides=path) and _inode(each) == inode)
    return {each: oid for each, oid in found.items() if real_path(each) == real}


def _inode(path: Path | bytes) -> int | None:
    try:
        return os.stat(path).st_ino  # noqa: PTH116 - a Path costs more than the call
    except OSError:
        return None


def trees_around(store: Store, path: Path) -> dict[Path, Oid]:
    """The real directories of trees that are or contain a path, the innermost first."""
    real = real_path(path)
    found = {real_unless_hanging(each, besides=path): oid for each, oid in store.index.directories().items()}
    return {
        each: store.index.directory_at(each) or found[each] for each in (real, *real.parents) if each in found
    }


def follow_move(store: Store, path: Path, *, is_download: bool = False) -> None:
    """Records a moved file or directory at its real path. Can be repeated after a crash.

    Args:
        is_download: `pull hf://` has filled the directory, so it has no tree that shows its old path.
    """
    index, real = store.index, real_path(path)
    recorded = trees_at(store, real)
    trees = {
        old: oid
        for old, oid in recorded.items()
        if old != real and (index.has_below(old) or begun_versions(store.root, old))
    }
    if not _is_directory(real):
        may_have_moved = os.path.lexists(real) and index.place_at(real) is None
    else:
        is_old_path = path.absolute() != real and index.has_below(path.absolute())
        # A tree that is recorded as a symlink does not show the old path of its files either.
        may_hide_path = is_download or bool(recorded.keys() - {real})
        may_have_moved = bool(trees) or is_old_path or (may_hide_path and not index.has_below(real))
    if not may_have_moved:
        return
    files = moved_files(store, real)
    above = {each for folder in {file.parent for file in files} for each in (folder, *folder.parents)}
    for old in trees.keys() | {each for each in above if each != real == real_path(each)}:
        move_marks(store.root, old, real)
    resolved = cache(real_path)
    _move_files(store, files, lambda old: resolved(old.parent) / old.name)
    for old, oid in trees.items():
        with index.change():
            store.records.drop_directory(oid, old)
            if index.directory_at(one_spelling(path)) is None:
                store.records.record_directory(oid, path)


def record_move(store: Store, old: Path, new: Path) -> None:
    """As `follow_move`, for a move that has left no symlink."""
    files = dict(store.index.below(old))
    if (found := store.index.place_at(old)) is not None:
        files[old] = found[0]
    move_marks(store.root, old, new)
    _move_files(store, files, lambda each: new / each.relative_to(old))
    if (oid := store.index.directory_at(old)) is not None:
        with store.index.change():
            store.records.record_directory(oid, new)
            store.records.drop_directory(oid, old)


def _move_files(store: Store, files: dict[Path, Oid], new_path: Callable[[Path], Path]) -> None:
    """The records keep their stamps. So a file that was copied to another disk is hashed again."""
    PulledFiles(store).move((old, new_path(old), oid) for old, oid in files.items())
    for batch in batches(files, files.__getitem__):
        with store.index.change():
            for old in batch:
                new = new_path(old)
                if (found := store.index.place_at(old)) is None:
                    continue  # another command was faster
                move_marks(store.root, old, new)
                if store.index.place_at(new) is None or store.oid_at(old) is not None:
                    store.records.add_place(replace(found[1], path=new), found[0])
                store.records.drop_place(found[0], old)
