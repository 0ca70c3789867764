"""Stops serving files without deleting them, and tells originals from pulled copies."""

import os
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.mounts import hangs, is_gone, real_unless_hanging, waiting
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.takeover import named_after
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.moves import files_behind_symlinks
from megalfs.engine.store.batches import batches
from megalfs.engine.store.holdings import is_published_here, tree_of
from megalfs.engine.store.path_marks import mark_unpublished, pulled_at, spellings, unpublished_paths
from megalfs.engine.store.reasons import PUBLIC, Reason, Reasons
from megalfs.engine.store.snapshots import copies_of, original_of
from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Place


class Unpublished(Struct, frozen=True):
    """The result of `unpublish`.

    Attributes:
        files: the files that are no longer served.
        copies: other files on this machine that have the same bytes and are still served, and symlinks in
            other published directories whose targets are still served.
        parents: published directories whose links still list some of `files`.
        snapshots: the paths in snapshots that stand for `path`. `files` includes their files.
    """

    path: Path
    files: tuple[Path, ...]
    copies: tuple[Path, ...]
    parents: tuple[Path, ...]
    snapshots: frozenset[Path] = frozenset()


@waiting()  # a skipped file would stay published
def unpublish(store: Store, path: Path, *, is_dry: bool = False) -> Unpublished:
    """Forgets every file at an absolute path or below it, and keeps the path out of later versions of its parents.

    Raises:
        NotFoundError: nothing is published at the path, below it or around it.
    """
    snapshots = frozenset(copies_of(store.root, spellings(path)))
    names = spellings(path) | snapshots
    files: dict[Path, Oid] = {}
    for name in names:
        files.update(store.index.below(name))
        if (found := store.index.place_at(name)) is not None:
            files[name] = found[0]
    moved = files_behind_symlinks(store, path)
    files = {one_spelling(file) if file in moved else file: oid for file, oid in (moved | files).items()}
    trees, parents, inside, directories = {}, [], set(files), store.index.directories()
    for directory, oid in directories.items():
        real = Path(os.path.realpath(directory))
        if any(each.is_relative_to(name) for name in names for each in (directory, real)):
            trees[directory] = oid
        elif any(name.is_relative_to(real) for name in names):
            parents.append(directory)
        else:
            continue
        listed = {
            file: blob
            for file, blob in _files_of(store, oid, real).items()
            if file not in files and any(map(file.is_relative_to, names))
        }
        files |= _link_targets(store, listed)
    others = {directory: oid for directory, oid in directories.items() if directory not in trees}
    users = list(_users_of(store, others, files, names))
    kept = {target for _, _, target in users} - inside  # another directory needs these link targets
    files = {file: oid for file, oid in files.items() if file not in kept}
    parents += [directory for directory, _, target in users if target in inside]
    is_known = files or trees or (parents and os.path.lexists(path))
    if not is_known and str(path) not in unpublished_paths(store.root):
        raise NotFoundError(f"nothing at {str(path)!r} was published or pulled", hint="megalfs ls")
    copies = set()
    for oid in set(files.values()):
        for place in (each for each in store.index.places(oid) if each.path not in files):
            if real_path(place.path) in files:  # a symlink may have replaced the file itself
                moved[place.path] = oid
            elif place.stamp.size and store.holds(oid, at=place.path):
                copies.add(place.path)
    copies = copies - kept | {link for _, link, target in users if target in kept}
    if not is_dry:
        mark_unpublished(store.root, path)
        earlier = earlier_versions(store, list(map(real_path, trees)), files) if trees else []
        forget_files(store, moved | files)
        for directory, oid in trees.items():
            store.records.drop_directory(oid, directory)
        with store.index.change():
            for oid in {*trees.values(), *earlier} - set(store.trees()):
                store.records.forget(oid)
        _end_reasons(store, names, files, trees.values())
    listing = tuple(dict.fromkeys(original_of(store.root, each) for each in parents)) if files or kept else ()
    return Unpublished(path, tuple(sorted(files)), tuple(sorted(copies)), listing, snapshots)


def _end_reasons(store: Store, names: Set[Path], files: Mapping[Path, Oid], trees: Iterable[Oid]) -> None:
    """Takes the reasons that an unpublished path gave from the files that stay: copies, link targets and trees."""
    index, trees = store.index, set(trees)

    def is_ended(reason: Reason) -> bool:
        return reason.kind in {"path", "public", "closed"} and any(
            map(Path(reason.name).is_relative_to, names)
        )

    others = index.places_of(files.values())
    has_original = {
        (oid, reason.name) for oid, place in others for reason in place.reasons if reason.kind == "path"
        and place.path.is_relative_to(real_path(reason.name))
    }  # fmt: skip

    def change(oid: Oid, place: Place) -> Reasons:
        left = {each for each in place.reasons if not is_ended(each)}
        if oid in trees and (blob := store.find(oid)) is not None:
            # Another directory has the same files. If it was pulled, no reason names it.
            named = [real_path(each.name) for each in left if each.name]
            if all(any(map(real_path(each).is_relative_to, named)) for each in blob.directories):
                return frozenset(each for each in left if each.name)
            return frozenset(left) | (
                PUBLIC if any(each.kind == "public" for each in place.reasons - left) else left
            )
        # A local copy of an unpublished file has taken over the reason of its directory.
        above = (
            each
            for each in left
            if each.kind == "path" and any(name.is_relative_to(each.name) for name in names)
        )
        is_copy = oid in unpublished
        return frozenset(
            left.difference([each for each in above if is_copy and (oid, each.name) not in has_original])
        )

    unpublished = set(files.values())
    store.access.rewrite(others + index.places_of(trees) + index.places_with(is_ended), change)


def forget_files(store: Store, files: Mapping[Path, Oid]) -> None:
    """Removes files from the index, and their blobs too unless another file holds them."""
    for batch in batches(files.items(), lambda file: file[1]):
        with store.index.change():
            for path, oid in batch:
                store.records.drop_place(oid, path)
                if not any(store.index.each_place(oid)):
                    store.records.forget(oid)


def _files_of(store: Store, oid: Oid | None, directory: Path) -> dict[Path, Oid]:
    """The files that a tree puts into a directory; empty for any other blob."""
    blob = None if oid is None else store.find(oid)
    tree = None if blob is None else tree_of(store, blob)
    return {} if tree is None else {directory / entry.path: entry.oid for entry in tree.entries}


def _link_targets(store: Store, links: Mapping[Path, Oid]) -> dict[Path, Oid]:
    """The index knows a symlinked file by its target, which may be outside of the directory."""
    places = cache(lambda oid: {real_path(place.path) for place in store.index.places(oid)})
    found = {}
    for link, oid in links.items():
        if (known := store.index.place_at(target := real_path(link))) is not None:
            found[target] = known[0]
        elif target in places(oid):
            found[target] = oid
    return found


def _users_of(
    store: Store, directories: Mapping[Path, Oid], files: Mapping[Path, Oid], names: Set[Path]
) -> Iterator[tuple[Path, Path, Path]]:
    """Yields (directory, entry, file) for each entry of these directories that resolves to one of `files`.

    Entries below `names` do not count, nor do those that were unpublished earlier.
    """
    oids, marks = set(files.values()), list(map(Path, unpublished_paths(store.root)))
    for directory, tree in directories.items() if files else ():
        real = Path(os.path.realpath(directory))
        stopped = {*names, *(mark for mark in marks if real in mark.parents)}
        for entry, oid in _files_of(store, tree, real).items():
            is_candidate = oid in oids and stopped.isdisjoint((entry, *entry.parents))
            if is_candidate and (target := Path(os.path.realpath(entry))) in files:
                yield directory, entry, target


def earlier_versions(store: Store, directories: list[Path], files: Mapping[Path, Oid]) -> list[Oid]:
    """Replaced trees that list some of these files. They would go on serving names and hashes."""
    replaced = set(store.in_root()) - set(store.trees())
    return [
        oid
        for oid in replaced
        if any(_files_of(store, oid, directory).items() & files.items() for directory in directories)
    ]


def served_besides(store: Store, paths: Sequence[Path]) -> list[str]:
    """The directories and single files that a node of this root serves outside of `paths`."""
    names = {name for path in paths for name in spellings(path)}
    own = tuple(f"{name}/" for name in names | copies_of(store.root, names))
    directories = {f"{each}/": oid for each, oid in store.index.directories().items() if not is_gone(each)}
    whole = (*directories, f"{store.root.blobs}/", f"{store.root.host / 'repos'}/")
    covered = (*own, *whole, *(f"{real_unless_hanging(Path(each))}/" for each in whole))
    files = {
        Path(each)
        for _, _, held in store.index.paths()
        for each in held
        if not f"{each}/".startswith(covered)
    }
    for directory, oid in directories.items() if files else ():
        listed = _files_of(store, oid, Path(directory))
        files -= {real_path(each) for each in listed if not hangs(each) and os.path.islink(each)}  # noqa: PTH114 - never raises
    others = [each for each in directories if not each.startswith(own)]
    return sorted(others) + sorted(str(each) for each in files if not is_gone(each))


def first_original(store: Store, paths: Iterable[Path]) -> Path | None:
    """The first of these files that was published here and was not pulled."""

    @cache
    def pulled_into(directory: Path) -> dict[Path, Oid]:
        return _files_of(store, pulled_at(store.root, directory), directory)

    for path in paths:
        found = store.index.place_at(path)
        if (
            found is None or not on_disk.exists(path) or named_after(path) != path
        ):  # only a pull makes waiting files
            continue
        oid = found[0]
        if (
            any(pulled_into(each).get(path) == oid for each in path.parents)
            or pulled_at(store.root, path) == oid
        ):
            continue
        if is_published_here(store, oid):
            return path
    return None
