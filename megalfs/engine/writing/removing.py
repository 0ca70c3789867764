"""Removes published and pulled files and directories. Found files and the user's edits stay."""

import os
import shlex
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, TreeEntry
from megalfs.engine.disk.foreign import is_cached, repo_folder
from megalfs.engine.disk.mounts import is_gone, real_unless_hanging
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_folder, one_spelling, real_path
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.disk.takeover import named_after
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.moves import moved_files, trees_around, trees_at
from megalfs.engine.store.batches import batches
from megalfs.engine.store.holdings import is_published_here
from megalfs.engine.store.path_marks import begun_versions, is_found
from megalfs.engine.store.root import is_root
from megalfs.engine.writing.gc import GcReport, HalfDone, half_done
from megalfs.engine.writing.journal import remove_left_behind
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.switches import remove_unfinished
from megalfs.errors import BusyError, NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import Download, ForeignOwner


def remove(
    store: Store,
    what: Oid | Path,
    owner: ForeignOwner,
    *,
    is_forced: bool = False,
    is_dry: bool = False,
    spares_earlier: bool = False,
) -> GcReport:
    """Removes a published or pulled file or directory, or the remains of its pull, and stops serving it.

    In a directory, only the files that were published or pulled with it are removed; the report's `places` lists them.
    A directory that merely contains published files, such as a home directory, is refused. In the Hub's cache, a blob
    is removed with its last link, and links are removed with their blob.

    Args:
        owner: knows the files of other programs. It is required, since `rm` would otherwise delete them.
        is_forced: also remove changed files, and every copy if an oid has several.
        is_dry: only report what would be removed.
        spares_earlier: if the update of a path is unfinished, remove only that. The report's `spared` says so.

    Raises:
        NotFoundError: the path or oid is unknown.
        PolicyError: a file has changed, or belongs to the Hub's clients; nothing was removed.
        UsageError: several paths have this oid, or the directory merely contains published files.
        BusyError: it is being pulled.
    """
    report = GcReport(is_dry)
    targets = [what.absolute()] if isinstance(what, Path) else _places_of(store, what)
    if isinstance(what, Oid) and len(targets) > 1 and not is_forced:
        listed = ", ".join(repr(str(path)) for path in targets)
        raise UsageError(
            f"{what} is stored at {len(targets)} paths: {listed}", hint="name one, or --force for all"
        )
    partials = [
        each
        for each in half_done(store.root)
        if each.oid == what or any(_is_below(each.target, target) for target in targets)
    ]
    chosen = _removable(store, owner, what, targets, partials, is_forced=is_forced)
    waiting = [(path, oid) for path, oid in chosen if named_after(path) != path]
    if spares_earlier and isinstance(what, Path) and _is_update(store, what, waiting, partials):
        chosen, report.spared = waiting, True
    with map_os_errors("cannot remove everything"):
        _remove_files(store, _remove_cache_links(owner, chosen, set(targets), report), report)
        if not (is_dry or report.spared):  # a spared version needs the notes of its paths
            for directory, name in _noted_files(store, owner, report.places).values():
                directory.forget(name)
        for each in partials:
            report.partials.append(each.part)
            report.remove(each.part)
            report.remove(each.state)
        for target in () if report.spared else targets:
            _remove_directories(store, owner, target, report.places, report)
    if isinstance(what, Oid):
        _forget_if_gone(store, what, report)
    return report


def _is_update(store: Store, path: Path, waiting: list[tuple[Path, Oid]], partials: list[HalfDone]) -> bool:
    """Whether unfinished files are meant to replace a version that still lies at a path."""
    unfinished = [*(each for each, _ in waiting), *(each.target for each in partials)]
    if any(os.path.lexists(named_after(each)) for each in unfinished):
        return True
    return bool(unfinished) and len(begun_versions(store.root, real_path(path))) > 1


def first_found_equal(store: Store, paths: Iterable[Path]) -> Path | None:
    """The first file that a pull has only found equal to its blob. A cache's files have rules of their own."""
    originals = Originals(store)
    for path in paths:
        is_exempt = is_cached(path) or path.is_relative_to(store.root.path)
        if not is_exempt and store.oid_at(path) and not originals.is_pulled(real_path(path)):
            return path
    return None


def first_of_other_root(store: Store, paths: Iterable[Path]) -> tuple[Path, Path] | None:
    """The first file that another root owns, and that root. A copied root has the records of its original.

    Such a file lies in the other root, or was recorded before this root was copied from it.
    """
    root, copied = store.root, store.root.copied_from()

    @cache
    def other_root(folder: Path) -> Path | None:
        found = next(filter(is_root, (real := real_path(folder), *real.parents)), None)
        return None if found is None or found.samefile(root.path) else found

    for path in filter(os.path.lexists, paths):
        if (other := other_root(path.parent)) is not None:
            return path, other
        if copied and (known := store.index.place_at(path)) and known[1].stamp.ctime_ns <= copied[1]:
            return path, copied[0]
    return None


def _removable(
    store: Store,
    owner: ForeignOwner,
    what: Oid | Path,
    targets: list[Path],
    partials: list[HalfDone],
    *,
    is_forced: bool,
) -> list[tuple[Path, Oid]]:
    """The files that `remove` deletes. Raises its errors."""
    for target in targets:
        _check_link(store, owner, target)
    chosen = [(path, oid) for target in targets for path, oid in _files_at(store, target)]
    paths = {*(path for path, _ in chosen), *(each.target for each in partials)}
    is_directory = isinstance(what, Path) and any(one_spelling(each) != one_spelling(what) for each in paths)
    listed: set[Path] = set()
    noted: dict[Path, tuple[Download, str]] = {}
    is_loose = False
    if is_directory or (isinstance(what, Oid) and any(map(is_folder, targets))):
        is_in_tree = not is_directory or _is_in_tree(store, targets[0])
        if is_in_tree:
            listed = _of_trees(store, targets, chosen)
        if is_directory:
            noted = _of_download(store, owner, targets[0], dict(chosen).keys() - listed)
        is_loose = not (listed or noted or (is_in_tree and (partials or not chosen)))
        if not is_loose:
            chosen = [(path, oid) for path, oid in chosen if path in noted or path in listed]
    links = {
        path for path in listed if on_disk.is_symlink(path) and not is_cached(path)
    }  # their targets stay
    _check_ours(store, owner, [path for path, _ in chosen if path not in links])
    for target in targets:
        if _belongs_to_cache(store, owner, target, is_known=bool(chosen or partials)):
            raise PolicyError(
                f"{str(target)!r} belongs to the Hugging Face cache", hint=owner.how_to_remove(target)
            )
    if not chosen and not partials and not _is_recorded(store, owner, what):
        raise NotFoundError(f"nothing at {str(what)!r} was published or pulled", hint="megalfs ls")
    if is_loose:
        raise UsageError(
            f"{str(what)!r} itself was not published or pulled, only files in it",
            hint="name them: megalfs ls",
        )
    if running := [each for each in partials if each.is_running]:
        raise BusyError(f"{str(running[0].target)!r} is being pulled", hint="stop that first")
    if not is_forced:
        _check_unchanged(store, chosen, noted)
    return chosen


def _check_ours(store: Store, owner: ForeignOwner, paths: Iterable[Path]) -> None:
    """Raises PolicyError if a file was there before megalfs."""
    for path in paths:
        if is_found(store.root, path):
            raise PolicyError(
                f"{str(path)!r} was here before megalfs or was moved here, and stays",
                hint=owner.how_to_remove(path),
            )


def _is_recorded(store: Store, owner: ForeignOwner, what: Oid | Path) -> bool:
    """Whether an oid is known, or a pull has begun in a directory. It may have ended before its first file."""
    if isinstance(what, Oid):
        return store.find(what) is not None
    if store.index.directory_at(what.absolute()) is not None:
        return True
    if not is_folder(what) or on_disk.is_symlink(what):
        return False
    here = (each for each in owner.downloads_around(store, what.absolute()) if each.path == what.absolute())
    noted = [what / name for each in here for name in each.names()]  # present ones may be another machine's
    return bool(trees_at(store, what) or (noted and all(map(is_gone, noted))))


def _of_trees(store: Store, targets: list[Path], files: list[tuple[Path, Oid]]) -> set[Path]:
    """Those of the files that are gone, wait for their names, or belong to a tree that is or contains a target."""
    resolved = cache(os.path.realpath)

    def spelled(path: str, oid: Oid) -> tuple[str, str, Oid]:
        folder, name = os.path.split(path)
        return resolved(folder), name, oid

    listed = {spelled(path, oid) for target in targets for path, oid in _listed_around(store, target)}
    return {
        path
        for path, oid in files
        if spelled(str(path), oid) in listed or named_after(path) != path or not os.path.lexists(path)
    }


def _listed_around(store: Store, target: Path) -> Iterator[tuple[str, Oid]]:
    """The files that are listed by the trees that are or contain a path, and by their unfinished versions."""
    above = {each: tree for each in (target, *target.parents) if (tree := store.index.directory_at(each))}
    for directory, tree in (trees_around(store, target) | above).items():
        for version in {tree, *begun_versions(store.root, real_path(directory))}:
            with suppress(NotFoundError, ChangedError):
                yield from ((f"{directory}/{each.path}", each.oid) for each in _entries(store, version))


def _of_download(
    store: Store, owner: ForeignOwner, target: Path, files: Iterable[Path]
) -> dict[Path, tuple[Download, str]]:
    """As `_noted_files`, for the download that is or contains the target. Those further down stay."""
    is_around = cache(lambda directory: _is_below(real_path(target), directory))
    return {path: each for path, each in _noted_files(store, owner, files).items() if is_around(each[0].path)}


def _noted_files(
    store: Store, owner: ForeignOwner, files: Iterable[Path]
) -> dict[Path, tuple[Download, str]]:
    """Those of the files that `pull hf:// -o DIR` wrote, each with DIR and its path there."""
    around = cache(lambda folder: owner.downloads_around(store, folder))
    return {
        file: (directory, name)
        for file in files
        for directory in around(file.parent)
        if directory.is_own(name := named_after(file).relative_to(directory.path).as_posix())
    }


def _check_unchanged(
    store: Store, files: Iterable[tuple[Path, Oid]], noted: Mapping[Path, tuple[Download, str]]
) -> None:
    """A file with a note must have the noted bytes, since the index also lists an edit that was published."""
    size_of = cache(lambda oid: next((blob.size for blob in store.blobs([oid])), None))

    def is_unchanged(path: Path, oid: Oid) -> bool:
        if path in noted and named_after(path) == path:  # a waiting file has no note yet
            return noted[path][0].is_unedited(noted[path][1])
        # The first call refreshes NFS's cache.
        if store.oid_at(path) == oid or store.seems_unchanged(oid, path):
            return True
        # A file that was touched, or moved to another disk, is hashed.
        return store.oid_among(real_path(path), {oid: size_of(oid)}) is not None

    if changed := [path for path, oid in files if os.path.lexists(path) and not is_unchanged(path, oid)]:
        more = f", and so did {len(changed) - 1} others" if len(changed) > 1 else ""
        raise PolicyError(
            f"{str(changed[0])!r} changed since it was published or pulled{more}",
            hint="--force removes it anyway",
        )


def _is_below(file: Path, path: Path) -> bool:
    return file.is_relative_to(path) or one_spelling(file).is_relative_to(real_path(path))


def _check_link(store: Store, owner: ForeignOwner, path: Path) -> None:
    """Refuses a symlink to a directory, unless its present files were published or pulled under the symlink's name."""
    if not (os.path.islink(path) and is_folder(path)) or store.index.has_below(path):  # noqa: PTH114 - never raises
        return
    real, tree = real_path(path), store.index.directory_at(path)
    resolved = cache(real_path)  # after a second move, the records have the path in between
    files = {(resolved(each.parent) / each.name, oid) for each, oid in _files_at(store, real)}
    if tree is not None and set(trees_at(store, real).values()) == {tree}:
        is_named = not files or any((real / each.path, each.oid) in files for each in _entries(store, tree))
    else:
        is_named = not files or owner.is_repository(path.name)  # the cache has its own refusal
    if not is_named:
        raise NotFoundError(
            f"{str(path)!r} is only a symlink, and was not published or pulled",
            hint=f"to delete the files, type: megalfs rm {shlex.quote(str(real))}",
        )


def _belongs_to_cache(store: Store, owner: ForeignOwner, path: Path, *, is_known: bool) -> bool:
    """Whether a path is a repository's directory in a cache, or something in it that is unknown or was published."""
    if is_cached(path) and any(is_published_here(store, oid) for _, oid in _files_at(store, path)):
        return True
    folders = [path] if is_known or not os.path.lexists(path) else [path, *path.parents]
    return any(owner.is_repository(each.name) and is_folder(each) for each in folders) and not _is_in_tree(
        store, path
    )


def _remove_cache_links(
    owner: ForeignOwner, files: Iterable[tuple[Path, Oid]], targets: set[Path], report: GcReport
) -> list[tuple[Path, Oid]]:
    """Removes the links of the targets that are files in the Hub's cache. Returns the files that are left to remove."""
    left = []
    for path, oid in files:
        folder = repo_folder(path) if path in targets else None
        if folder is None or (blob := real_path(path)).parent != real_path(folder / "blobs"):
            left.append((path, oid))
            continue
        links = list(owner.links_to(blob, folder))
        doomed = [path] if on_disk.is_symlink(path) else links
        for link in doomed:
            report.places.append(link)
            report.remove(link)
        if doomed == links:
            left.append((blob, oid))
    return left


def _places_of(store: Store, oid: Oid) -> list[Path]:
    """The directories of a tree, or the files of another blob."""
    blob = store.find(oid)
    if blob is None:
        return []
    return list(blob.directories) or [
        place.path for place in blob.places if not store.root.has_blob_at(place.path)
    ]


def _files_at(store: Store, target: Path) -> Iterator[tuple[Path, Oid]]:
    """The files that were published or pulled at a path or below it, by the names that they have there."""
    if (found := store.index.place_at(target) or store.index.place_at(target.resolve())) is not None:
        yield target, found[0]
        return
    if on_disk.is_symlink(target) and not is_folder(target):
        return  # the file that it leads to must stay
    tree = store.index.directory_at(target)
    below = {} if tree is not None and store.index.has_below(target) else moved_files(store, target)
    for directory in {target, real_path(target)}:
        below.update(store.index.below(directory))
    yield from below.items()
    tree = tree or next(iter(trees_at(store, target).values()), None)
    for entry in () if tree is None else _entries(store, tree):
        path = target / entry.path
        if path not in below and on_disk.is_symlink(path):
            yield path, entry.oid


def _entries(store: Store, tree: Oid) -> Iterable[TreeEntry]:
    return Tree.decode(store.read_bytes(tree, bytes_max=TREE_BYTES_MAX)).entries


def _is_in_tree(store: Store, path: Path) -> bool:
    """Whether a directory or one of its parents was published or pulled as a tree."""
    return any(map(store.index.directory_at, (path, *path.parents))) or bool(trees_around(store, path))


def _remove_files(store: Store, files: list[tuple[Path, Oid]], report: GcReport) -> None:
    """Removes files, and then their records: on a full disk, the index needs their space.

    The target of a symlink stays on disk, but is no longer served.
    """
    removed: list[tuple[Path, Path, Oid]] = []
    if not report.is_dry:
        store.root.check_writable()
    with store.root.processes.removing():
        try:
            for path, oid in files:
                real = path.resolve()
                report.remove(path)
                report.places.append(path)
                removed.append((path, real, oid))
        finally:
            _drop_records(store, removed, report)


def _drop_records(store: Store, removed: list[tuple[Path, Path, Oid]], report: GcReport) -> None:
    for batch in batches(removed, lambda file: file[2]):
        with nullcontext() if report.is_dry else store.index.change():
            for path, real, oid in batch:
                # Another command may have put a new file there.
                for place in () if report.is_dry or store.oid_at(path) else {path, real}:
                    if store.index.place_at(place) is not None:
                        store.records.drop_place(oid, place)
                _forget_if_gone(store, oid, report)


def _forget_if_gone(store: Store, oid: Oid, report: GcReport) -> None:
    """Forgets a blob and its manifests if it has no file left, or a tree if it has no directory left."""
    if any(not store.root.has_blob_at(place.path) for place in store.index.each_place(oid)):
        return
    blob = store.find(oid)
    if blob is None or blob.directories:
        return
    report.forgotten.append(oid)
    if not report.is_dry:
        report.freed_bytes += store.records.forget(oid)


def _clear_unfinished(store: Store, owner: ForeignOwner, target: Path) -> set[Path]:
    """Removes temporary files, and the notes of missing files. Returns the directories that pulls have made."""
    remove_left_behind(store.root)
    remove_unfinished(store, real_path(target))
    made = set(map(Path, {path.rpartition("/")[0] for path, _ in _listed_around(store, target)}))
    for download in owner.downloads_around(store, top := real_path(target)):
        for name in download.names():
            if (path := download.path / name).is_relative_to(top) and is_gone(path):
                download.forget(name)
                made.add(path.parent)
    return made


def _remove_directories(
    store: Store, owner: ForeignOwner, target: Path, paths: Iterable[Path], report: GcReport
) -> None:
    """Removes the directories that are empty now. Forgets their trees last, so that a retry still finds them."""
    if report.is_dry:
        return
    top, parents = real_path(target), {path.parent for path in paths}
    if is_folder(target) or store.index.directory_at(target) is not None:
        parents |= _clear_unfinished(store, owner, target)
    above = {each for parent in (*parents, *map(real_path, parents)) for each in (parent, *parent.parents)}
    directories = {each for each in map(real_path, above) if each.is_relative_to(top)}
    for directory in sorted(directories - {top} if on_disk.is_symlink(target) else directories, reverse=True):
        with suppress(OSError):  # the directory is not empty
            directory.rmdir()
    for directory, tree in store.index.directories().items() if directories else ():
        real = real_unless_hanging(directory, besides=target)
        if real in directories and (real == top or not store.index.has_below(real)):
            store.records.drop_directory(tree, directory)
            _forget_if_gone(store, tree, report)
