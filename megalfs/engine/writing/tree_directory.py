"""The target directory of trees: checks its content and free space, and removes files of old versions.

A version is recorded before its first file is created. So a later pull can resume a killed one, and an update can
remove the files that only earlier versions had. `originals.py` decides about each such file.
"""

import hashlib
import os
import stat
from bisect import bisect_left
from contextlib import closing, suppress
from functools import cache, cached_property
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, TreeEntry
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.takeover import is_own_file, is_temporary, remove_overtaken
from megalfs.engine.disk.target import Directory, check_target, in_the_way, make_parent, two_contents
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal, fold, is_set_aside, parents_of, paths_fault
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.store.name_history import has_named
from megalfs.engine.store.path_marks import (
    BY_NAME,
    forget_versions,
    last_versions,
    move_found,
    note_versions,
    trees_of,
)
from megalfs.engine.writing.mirror import walk
from megalfs.engine.writing.originals import Fate, Originals
from megalfs.engine.writing.switches import remove_unfinished
from megalfs.errors import MegalfsError, PolicyError, SpaceError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import FoundFiles

SHOWN_MAX = 3


class Selection(Struct, frozen=True):
    """Which files of a directory a pull looks after.

    Attributes:
        selects: whether a path is pulled. Other paths are never removed either. None selects all.
        delete: True removes all files that the tree lacks, False none, and None those of earlier versions.
    """

    selects: Callable[[str], bool] | None = None
    delete: bool | None = None

    def has(self, path: str) -> bool:
        """Whether a path below the directory is selected."""
        return self.selects is None or self.selects(path)


class TreeDirectory:
    """One directory and the trees that it is to hold. Methods block, and are called in their order."""

    def __init__(
        self,
        store: Store,
        originals: Originals,
        path: Path,
        name: str,
        trees: Mapping[Oid, Tree],
        selection: Selection,
        sources: Mapping[Oid, str] | None = None,
    ) -> None:
        """Merges the trees. It changes nothing on the disk.

        Args:
            name: the trees' name. Only trees of the same name count as versions of each other.
            sources: how each tree was requested. A pull removes only files of earlier trees with one of these sources.

        Raises:
            PolicyError: the trees have different contents at one path.
        """
        self.path = one_spelling(path) if os.path.isfile(path) else real_path(path)  # noqa: PTH113 - never raises
        self.typed = path.absolute()
        self.trees = trees
        self.directory: Directory | None = None  # held open from `begin` to `close`
        self.files: dict[str, TreeEntry] = {}
        for entry in (each for tree in trees.values() for each in tree.entries if selection.has(each.path)):
            first = self.files.setdefault(entry.path, entry)
            if first is not entry and (first.oid, first.size) != (entry.oid, entry.size):
                raise two_contents(self.path / entry.path)
        if len(trees) > 1 and (fault := paths_fault(self.files)) is not None:
            raise PolicyError(f"the trees for {str(self.path)!r} cannot be merged: {fault}")
        self._store = store
        self._originals = originals
        self._name = name
        self.sources = sources or {}
        self._selection = selection
        self._paths = sorted(self.files)
        # What has the wrong kind for its path, with the outdated files behind it. "" is the directory itself.
        self._obstacles: dict[str, list[tuple[Path, Oid]]] = {}
        self._doomed: dict[str, Path] = {}  # obstacles that are set aside until `--delete` removes them

    def check(self, *, may_mix: bool, keeps_links: bool) -> None:
        """Finds what has the wrong kind for its path. The files at the trees' own paths are checked by their jobs.

        Args:
            may_mix: allow unrelated files.
            keeps_links: a symlink may be one of the files.

        Raises:
            PolicyError: the directory holds unrelated files, or an original must make way.
        """
        follow_move(self._store, self.typed)
        for path in self._paths if self.typed != self.path else ():
            move_found(self._store.root, self.typed / path)  # also of files that the index lacks
        earlier = self._earlier()
        if not (earlier or may_mix or self._selection.delete is not None):
            self._check_related()
        self._check_sources(earlier)
        self._check_obstacles(self._find_obstacles(keeps_links=keeps_links), earlier)
        for file in self._strays(self.path) if self._selection.delete else ():
            if self._originals.is_spared(file):
                raise PolicyError(
                    f"--delete would remove {str(file)!r}, which was published here, not pulled",
                    hint="--exclude spares it, --force removes it",
                )

    def is_behind_obstacle(self, path: str) -> bool:
        """Whether `begin` clears a file's path, whatever is there now."""
        return bool(self._obstacles) and bool(self._obstacles_at(path))

    def has_other_version(self) -> bool:
        """Whether another version was begun here."""
        return any(oid not in self.trees for oid in self._earlier())

    def dropped(self) -> list[Path]:
        """The pulled files of earlier versions that this one lacks, unless the user wants them to stay."""
        return [] if self._selection.delete is False else list(self._pulled_only_for(self._earlier()))

    def rehearse(self) -> None:
        """Tells a dry run's `Originals` what `begin` and `finish` would do."""
        with map_os_errors(f"cannot use {str(self.path)!r}"):
            self._clear_top()
            if "" in self._obstacles or not on_disk.is_dir(self.path):
                return
            self.directory = Directory(self.path)
        if self._selection.delete:
            self._originals.remove_asked(self.directory, self._strays(self.path))
            return
        self._clear_obstacles()
        self._remove_dropped(self._outdated(self._earlier()))

    def begin(self, found: FoundFiles | None) -> None:
        """Creates the directory and its subdirectories.

        Args:
            found: its files count as held, although they may not be hashed yet.

        Raises:
            SpaceError: the files do not fit on the disk.
            PolicyError: a symlink or a file has just taken the place of a directory.
        """
        self._check_space(found)
        earlier = self._earlier()
        with map_os_errors(f"cannot make the directory {str(self.path)!r}"):
            self._clear_top()
            self._write([*(oid for oid in earlier if oid not in self.trees), *self.trees])
            self.path.mkdir(parents=True, exist_ok=True)
            self.directory = Directory(self.path)
        self._clear_obstacles()
        for path in {path.rpartition("/")[0]: path for path in self._paths}.values():
            make_parent(self.path, path)

    def finish(self) -> list[str]:
        """Removes files after all have arrived, as `Selection.delete` says. Returns a warning about extra files."""
        outdated = self._outdated(self._earlier())
        self._remove_dropped(outdated)
        if self._selection.delete:
            self._remove_strays()
        extra = list(self._extra())
        if not all(map(_is_users_file, extra)):
            begun = [(path, oid) for path, oids in outdated.items() for oid in oids]
            begun += [(entry.path, entry.oid) for entry in self.files.values()]  # some came from this disk
            remove_overtaken(((self.path / path, oid) for path, oid in begun), self._store.root.owner())
            remove_unfinished(self._store, self.path, self._selection.has)
        if self._selection.delete is not False and all(map(self._selection.has, outdated)):
            self._write(self.trees)  # otherwise a later pull has files of the earlier versions to remove
        if any("/" in path for path in self._paths):
            self._unregister_directories()
        others = sorted(path for path in extra if _is_users_file(path) and self._selection.has(path))
        if not others or self._selection.delete is False:
            return []
        shown = ", ".join(f"'{escape_for_terminal(each)}'" for each in others[:SHOWN_MAX])
        more = ", ..." if len(others) > SHOWN_MAX else ""
        return [f"{self.path.name} also has files that are not in this version: {shown}{more}"]

    def close(self) -> None:
        """Closes the directory. It names the obstacles that `--delete` has not removed."""
        for path, aside in self._doomed.items():
            if os.path.lexists(aside):
                self._originals.tell_aside(self.path / path)
        self._doomed = {}
        if self.directory is not None:
            self.directory.close()

    def give_way_to_file(self, oid: Oid) -> None:
        """Removes or sets aside a directory without trees, since its next version is one file."""
        with map_os_errors(f"cannot use {str(self.path)!r}"), closing(Directory(self.path.parent)) as above:
            self._clear("", oid, above)
            if self._originals.is_dry:
                return
            forget_versions(self._store.root, self.path)
        if (tree := self._store.index.directory_at(self.path)) is not None:
            self._store.records.drop_directory(tree, self.path)

    def check_gives_way(self) -> None:
        """Raises PolicyError unless `give_way_to_file` may be called."""
        if not (earlier := self._earlier()):
            check_target(self.path)
        self._check_sources(earlier)
        self._check_obstacles([""], earlier)

    # Obstacles.

    def _check_related(self) -> None:
        if (other := next(filter(_is_users_file, self._extra()), None)) is not None:
            inside = escape_for_terminal(str(self.path / self._name))
            raise PolicyError(
                f"{str(self.path)!r} holds unrelated files, such as '{escape_for_terminal(other)}'",
                hint=f"-o {inside} puts it in there; --no-delete or --force mixes them",
            )

    def _check_sources(self, earlier: Iterable[Oid]) -> None:
        """Refuses to remove the files of a tree that only has the same name, as the ranks of a checkpoint do."""
        if (
            self._selection.delete is not None
            or (versions := last_versions(self._store.root, self.path)) is None
        ):
            return
        own = set(filter(None, self.sources.values()))
        names = [each.removeprefix(BY_NAME) for each in own if each.startswith(BY_NAME)]
        others = [
            oid
            for oid in earlier
            if versions.sources.get(str(oid)) not in own
            and not any(has_named(self._store.root, name, oid) for name in names)
        ]
        for path, sizes in self._outdated(others).items():
            self._originals.earlier[self.path / path] = sizes
        if (lost := next(self._pulled_only_for(others), None)) is not None:
            raise PolicyError(
                f"the pull would remove {str(lost)!r}, which came by another name, address or peer",
                hint="--no-delete keeps such files; --delete with -o DIR removes them",
            )

    def _pulled_only_for(self, trees: Iterable[Oid]) -> Iterator[Path]:
        unwanted = (self.path / path for path in self._outdated(trees) if self._is_unwanted(path))
        return filter(self._originals.is_pulled, unwanted)

    def _find_obstacles(self, *, keeps_links: bool) -> Iterator[str]:
        if os.path.lexists(self.path) and not os.path.isdir(self.path):  # noqa: PTH112 - never raises
            yield ""
        waiting = [""]
        while waiting:
            above = waiting.pop()
            found: list[os.DirEntry[str]] = []
            with suppress(OSError):  # the jobs report it
                found = list(os.scandir(self.path / above))
            for entry in found:
                path, is_folder = above + entry.name, entry.is_dir(follow_symlinks=False)
                if path in self.files:
                    is_file = entry.is_file(follow_symlinks=False) or (keeps_links and entry.is_symlink())
                    if is_folder or (self._selection.delete and not is_file):
                        yield path
                elif self._is_folder(path):
                    if is_folder:
                        waiting.append(f"{path}/")
                    else:
                        yield path

    def _obstacles_at(self, path: str) -> list[str]:
        return [each for each in ("", *parents_of(path), path) if each in self._obstacles]

    def _check_obstacles(self, obstacles: Iterable[str], earlier: Iterable[Oid]) -> None:
        self._obstacles = {path: [] for path in obstacles}
        for path, sizes in self._outdated(earlier).items():
            self._originals.earlier[self.path / path] = sizes
            for obstacle in self._obstacles_at(path):
                self._obstacles[obstacle] += [(self.path / path, oid) for oid in sizes]
        for path in self._obstacles:
            self._check_obstacle(path)

    def _is_in_the_way(self, path: str) -> bool:
        """Whether an obstacle is still there. Another pull may have put the right thing in its place."""
        with suppress(OSError):
            mode = (self.path / path).lstat().st_mode
            return not (stat.S_ISREG(mode) if path in self.files or not self.trees else stat.S_ISDIR(mode))
        return False

    def _check_obstacle(self, path: str) -> None:
        place, originals = self.path / path, self._originals
        if path and self._selection.delete:
            return
        if on_disk.is_symlink(place) and not originals.is_pulled(place):
            raise PolicyError(f"will not write below {str(place)!r}: it is a symlink")
        for file in _files_at(place):
            if not (originals.is_pulled(file) or on_disk.is_symlink(file) or originals.may_replace(file)):
                refusal = in_the_way(file)
                if file == self.path:  # as for any other DEST that is no directory
                    raise UsageError(f"{refusal}; the tree needs a directory there", hint=refusal.hint)
                raise refusal

    def _clear_top(self) -> None:
        if "" in self._obstacles and self._is_in_the_way(""):
            with closing(Directory(self.path.parent)) as above:
                self._clear("", next(iter(self.trees)), above)

    def _clear_obstacles(self) -> None:
        assert self.directory is not None
        for path in filter(self._is_in_the_way, filter(None, self._obstacles)):
            place, tree = self.path / path, next(iter(self.trees))
            if not self._selection.delete:
                self._clear(path, tree, self.directory)
            else:
                self._originals.put_aside(place, tree, self.directory, is_told=False)
                if place in self._originals.set_aside:
                    self._doomed[path] = self._originals.set_aside[place]

    def _clear(self, path: str, oid: Oid, above: Directory) -> None:
        """Removes the pulled files of an obstacle, and sets aside what is left. `oid` names a directory then."""
        originals, place, unwanted = self._originals, self.path / path, self._obstacles[path]
        files = list(_files_at(place))
        if self._selection.delete is not False:
            is_forced = (
                files == [place] and not on_disk.is_symlink(place) and originals.fate(place) is Fate.REPLACE
            )
            (originals.remove_asked if is_forced else originals.remove_pulled)(above, files)
        if originals.is_dry:
            is_left = not set(files) <= set(originals.removed)
        else:
            remove_overtaken(unwanted, self._store.root.owner())
            originals.remove_pulled(above, {file for file, _ in unwanted if not os.path.lexists(file)})
            _remove_empty(above, [place, *(Path(entry) for _, entry in walk(place))])
            is_left = self._is_in_the_way(path)
        if is_left:
            originals.put_aside(place, originals.blob_at(place) or oid, above)

    # Removing.

    def _remove_dropped(self, outdated: Mapping[str, Mapping[Oid, int]]) -> None:
        """Removes the pulled files and the partials of earlier versions, and the directories that become empty."""
        assert self.directory is not None
        if self._selection.delete is False:
            return
        paths = [path for path in outdated if self._is_unwanted(path) and not self.is_behind_obstacle(path)]
        self._originals.remove_pulled(self.directory, (self.path / path for path in paths))
        if not self._originals.is_dry:
            unwanted = ((self.path / path, oid) for path in paths for oid in outdated[path])
            remove_overtaken(unwanted, self._store.root.owner())
            folders = {folder for path in paths for folder in parents_of(path) if not self._is_folder(folder)}
            _remove_empty(self.directory, (self.path / folder for folder in folders))

    def _remove_strays(self) -> None:
        """Makes the directory equal to the trees. A removed obstacle is listed under its old path."""
        assert self.directory is not None
        originals = self._originals
        for path, top in [*self._doomed.items(), ("", self.path)]:
            before = len(originals.removed)
            originals.remove_asked(self.directory, self._strays(top, path))
            originals.removed[before:] = [
                self.path / path / file.relative_to(top) for file in originals.removed[before:]
            ]
            folders = [
                Path(entry)
                for each, entry in walk(top, path and f"{path}/")
                if entry.is_dir(follow_symlinks=False)
                and not self._is_folder(each)
                and self._selection.has(each)
            ]
            _remove_empty(self.directory, [*folders, top] if path else folders)
            if path and not os.path.lexists(top):
                del originals.set_aside[self.path / path]

    def _strays(self, top: Path, path: str = "") -> Iterator[Path]:
        """The files that `--delete` removes from the directory, or from the obstacle that was at `path`."""
        if path and (on_disk.is_symlink(top) or not on_disk.is_dir(top)) and self._selection.has(path):
            yield top
        for each, entry in walk(top, path and f"{path}/"):
            is_obstacle = self._originals.is_dry and each in self._obstacles and self._selection.has(each)
            if not entry.is_dir(follow_symlinks=False) and (is_obstacle or self._is_unwanted(each)):
                yield Path(entry)

    def _is_unwanted(self, path: str) -> bool:
        """Whether a selected path is none of the files. A disk may ignore case, or the Unicode form."""
        if path in self.files or not self._selection.has(path):
            return False
        if (listed := self._folded.get(fold(path))) is None:
            return True
        with suppress(OSError):
            mine, other = (self.path / path).lstat(), (self.path / listed).lstat()
            return not os.path.samestat(mine, other)
        return True

    @cached_property
    def _folded(self) -> dict[str, str]:
        return {fold(path): path for path in self._paths}

    def _unregister_directories(self) -> None:
        """Removes the root's note of each subdirectory that had partials and has none now."""
        for note in on_disk.glob(self._store.root.partials, "*"):
            with suppress(OSError):
                directory = Path(os.fsdecode(note.read_bytes()))
                if self.path in directory.parents and not any(
                    is_own_file(each.name) for each in directory.iterdir()
                ):
                    note.unlink()

    def _is_folder(self, path: str) -> bool:
        """Whether the tree has files below a path. Bisects, since a set of all parents needs too much memory."""
        inside = f"{path}/"
        at = bisect_left(self._paths, inside)
        return at < len(self._paths) and self._paths[at].startswith(inside)

    def _earlier(self) -> list[Oid]:
        """The versions that were begun here, the latest last."""
        versions = last_versions(self._store.root, self.path) if on_disk.is_dir(self.path) else None
        if versions is None or not (os.fsdecode(versions.name) == self._name or self._selection.delete):
            return []
        return trees_of(versions)

    def _write(self, oids: Iterable[Oid]) -> None:
        note_versions(self._store.root, self.path, self._name, oids, self.sources)

    def _extra(self) -> Iterator[str]:
        """Files below the directory that this tree does not name, including partials, but not those set aside."""
        for folder, folders, files in os.walk(self.path):
            folders[:] = sorted(filterfalse(is_set_aside, folders))
            prefix = "".join(f"{part}/" for part in Path(folder).relative_to(self.path).parts)
            for name in sorted(files):
                path = prefix + name
                if path not in self.files and not is_set_aside(name):
                    yield path

    def _check_space(self, models: FoundFiles | None) -> None:
        existing = next(each for each in (self.path, *self.path.parents) if on_disk.is_dir(each))
        with map_os_errors(f"cannot use {str(existing)!r}"):
            found = os.statvfs(existing)
        free = found.f_bavail * found.f_frsize
        if sum(entry.size for entry in self.files.values()) <= free:
            return
        begun = sum(
            (Path(folder) / name).lstat().st_blocks * 512
            for folder, _, files in os.walk(self.path)
            for name in files
        )
        holds = cache(
            lambda oid: self._store.holds(oid, may_wait=False) or (models is not None and models.has(oid))
        )
        needed = sum(entry.size for entry in self.files.values() if not holds(entry.oid)) - begun
        if needed > free:
            raise SpaceError(
                f"no space for {str(self.path)!r}: {needed} bytes are needed, {free} are free",
                hint="free some space and run the same command again",
            )

    def _outdated(self, earlier: Iterable[Oid]) -> dict[str, dict[Oid, int]]:
        """The paths that have other blobs in earlier versions than in this one, with those blobs and their sizes."""
        found: dict[str, dict[Oid, int]] = {}
        for oid in set(earlier).difference(self.trees):
            with suppress(MegalfsError, OSError):
                for entry in self._entries(oid):
                    if entry.path not in self.files or self.files[entry.path].oid != entry.oid:
                        found.setdefault(entry.path, {})[entry.oid] = entry.size
        return found

    def _entries(self, tree: Oid) -> Iterable[TreeEntry]:
        """The files of an earlier version. The tree of another host is in the root, but not in this host's index."""
        if self._store.holds(tree) or not self._store.root.is_shared:
            return Tree.decode(self._store.read_bytes(tree, bytes_max=TREE_BYTES_MAX)).entries
        content = self._store.root.blob_path(tree).read_bytes()
        return Tree.decode(content).entries if hashlib.sha256(content).digest() == tree.raw else ()


def _is_users_file(path: str) -> bool:
    return not is_temporary(path.rpartition("/")[2])


def _files_at(place: Path) -> Iterator[Path]:
    """A file, or the files below a directory."""
    if os.path.lexists(place) and (on_disk.is_symlink(place) or not on_disk.is_dir(place)):
        yield place
    yield from (Path(entry) for _, entry in walk(place) if not entry.is_dir(follow_symlinks=False))


def _remove_empty(directory: Directory, folders: Iterable[Path]) -> None:
    for folder in sorted(folders, reverse=True):
        with suppress(OSError, MegalfsError):
            directory.remove(folder, os.rmdir)
