"""The target directory of a tree: checks its content and free space, and removes files of old versions.

A version is recorded before its first file is created. So a later pull can resume a killed one, and an update can
remove the files that only earlier versions had.
"""

from __future__ import annotations

import hashlib
import os
from bisect import bisect_left
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, TreeEntry
from megalfs.engine.disk.claim import is_own_file, is_temporary, remove_overtaken
from megalfs.engine.disk.files import (
    Json,
    is_network_file_system,
    map_os_errors,
    read_json,
    real_path,
    write_json,
)
from megalfs.engine.disk.foreign import is_of_client
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.target import Directory, make_parent
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal, parents_of
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.store.batches import batches
from megalfs.engine.store.path_marks import is_found, move_found, versions_note
from megalfs.engine.writing.link_file import is_own_link
from megalfs.errors import MegalfsError, PolicyError, SpaceError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import FoundFiles
    from megalfs.engine.store.root import Root

SHOWN_MAX = 3


class TreeDirectory:
    """One directory and the tree that it is to hold. Methods block."""

    def __init__(self, store: Store, path: Path, name: str, oid: Oid, tree: Tree) -> None:
        """Prepares to pull a tree into `path`.

        Args:
            name: the tree's name. Only trees of the same name count as versions of each other.
        """
        self.path = real_path(path)
        self._typed = path.absolute()
        self.tree = tree
        self._store = store
        self._name = name
        self.oid = oid
        self.directory: Directory | None = None  # held open from `begin` to `close`
        self._replaceable: list[Path] = []  # our entries in `Store.outdated`
        self._files = {entry.path: entry for entry in tree.entries}
        self._paths = sorted(self._files)
        self._note = versions_note(store.root, self.path)

    def begin(self, *, may_mix: bool, found: FoundFiles | None) -> None:
        """Creates the directory, or checks that it holds no unrelated files.

        Args:
            may_mix: allow unrelated files.
            found: its files count as held, although they may not be hashed yet.

        Raises:
            PolicyError: the directory holds files that are not in this tree.
            SpaceError: the files do not fit on the disk.
        """
        follow_move(self._store, self._typed)
        for path in self._paths if self._typed != self.path else ():
            move_found(self._store.root, self._typed / path)  # also of files that the index lacks
        earlier = self._earlier()
        other = None if earlier or may_mix else next(filter(_is_users_file, self._extra()), None)
        if other is not None:
            raise PolicyError(
                f"{str(self.path)!r} holds unrelated files, such as '{escape_for_terminal(other)}'",
                hint=f"-o {escape_for_terminal(str(self.path / self._name))} puts it in there; --force mixes them",
            )
        self._check_space(found)
        with map_os_errors(f"cannot make the directory {str(self.path)!r}"):
            self._write([*(oid for oid in earlier if oid != self.oid), self.oid])
            self.path.mkdir(parents=True, exist_ok=True)
            self.directory = Directory(self.path)
        obstacles = dict(self._obstacles(earlier))
        # Replace these files later. Removing them now could delete a file that another host has just pulled.
        for path in obstacles.keys() & self._files.keys() if self._is_shared() else ():
            file, sizes = self.path / path, obstacles.pop(path)
            with suppress(OSError, MegalfsError):
                stamp = Stamp.of(refreshed(file, file.lstat()))
                if self._pulled_at(file, sizes) is not None:
                    self._store.outdated[file] = stamp
                    self._replaceable.append(file)
        self._remove(obstacles.items())

    def make_targets(self) -> list[Path]:
        """Makes the subdirectories. Returns the path of each file, in the order of the tree.

        Raises:
            PolicyError: a symlink or a file is in the place of a directory.
        """
        parents: dict[str, Path] = {}
        targets = []
        for entry in self.tree.entries:
            folder, _, name = entry.path.rpartition("/")
            if folder not in parents:
                parents[folder] = make_parent(self.path, entry.path).parent
            targets.append(parents[folder] / name)
        return targets

    def finish(self) -> list[str]:
        """Removes files that only earlier versions had, after the pull. Returns a warning about extra files."""
        outdated = self._outdated(self._earlier())
        self._remove(each for each in outdated.items() if each[0] not in self._files)
        extra = list(self._extra())
        if not all(map(_is_users_file, extra)):
            begun = [(path, oid) for path, oids in outdated.items() for oid in oids]
            begun += [(entry.path, entry.oid) for entry in self.tree.entries]  # some came from this disk
            remove_overtaken(((self.path / path, oid) for path, oid in begun), self._store.root.owner())
        self._write([self.oid])
        if any("/" in path for path in self._paths):
            self._unregister_directories()
        others = sorted(filter(_is_users_file, extra))
        if not others:
            return []
        shown = ", ".join(f"'{escape_for_terminal(each)}'" for each in others[:SHOWN_MAX])
        more = ", ..." if len(others) > SHOWN_MAX else ""
        return [f"{self.path.name} also has files that are not in this version: {shown}{more}"]

    def close(self) -> None:
        """Closes the directory."""
        for file in self._replaceable:
            self._store.outdated.pop(file, None)
        if self.directory is not None:
            self.directory.close()

    def _unregister_directories(self) -> None:
        """Removes the root's note of each subdirectory that had partials and has none now."""
        for note in self._store.root.partials.glob("*"):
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

    def _is_shared(self) -> bool:
        """Whether the other hosts of the root see this directory too."""
        return self._store.root.is_shared and is_network_file_system(self.path)

    def _last_note(self) -> Path:
        """The note of the host that pulled here last."""
        written = {self._note: 0}
        for host in self._store.root.host.parent.iterdir() if self._is_shared() else ():
            with suppress(OSError):
                # Listing a directory refreshes NFS's cache of missing names.
                if self._note.name in os.listdir(notes := host / self._note.parent.name):  # noqa: PTH208
                    note = notes / self._note.name
                    written[note] = refreshed(note, note.stat()).st_mtime_ns
        return max(written, key=written.__getitem__)

    def _earlier(self) -> list[Oid]:
        """The versions that were begun here, the latest last."""
        document = read_json(self._last_note()) or {}
        oids = document.get("trees")
        if document.get("name") != self._name or not isinstance(oids, list) or not self.path.is_dir():
            return []
        return [Oid.parse(str(oid)) for oid in oids]

    def _write(self, oids: Iterable[Oid]) -> None:
        self._note.parent.mkdir(mode=0o700, exist_ok=True)
        trees: list[Json] = list(map(str, oids))
        write_json(self._note, {"path": str(self.path), "name": self._name, "trees": trees}, durable=True)

    def _extra(self) -> Iterator[str]:
        """Files below the directory that this tree does not name, including partials."""
        for folder, folders, files in os.walk(self.path):
            folders.sort()
            prefix = "".join(f"{part}/" for part in Path(folder).relative_to(self.path).parts)
            for name in sorted(files):
                path = prefix + name
                if path not in self._files:
                    yield path

    def _check_space(self, models: FoundFiles | None) -> None:
        existing = next(each for each in (self.path, *self.path.parents) if each.is_dir())
        with map_os_errors(f"cannot use {str(existing)!r}"):
            found = os.statvfs(existing)
        free = found.f_bavail * found.f_frsize
        if self.tree.total_size <= free:
            return
        begun = sum(
            (Path(folder) / name).lstat().st_blocks * 512
            for folder, _, files in os.walk(self.path)
            for name in files
        )
        holds = cache(
            lambda oid: self._store.holds(oid, may_wait=False) or (models is not None and models.has(oid))
        )
        needed = sum(entry.size for entry in self.tree.entries if not holds(entry.oid)) - begun
        if needed > free:
            raise SpaceError(
                f"no space for {str(self.path)!r}: {needed} bytes are needed, {free} are free",
                hint="free some space and run the same command again",
            )

    def _obstacles(self, earlier: Iterable[Oid]) -> Iterator[tuple[str, Mapping[Oid, int]]]:
        """The outdated files that a pull could not replace."""
        for path, sizes in self._outdated(earlier).items():
            if path in self._files:  # a killed pull may have written it without a record
                if (recorded := self._store.index.place_at(self.path / path)) is not None:
                    sizes.pop(recorded[0], None)
                if sizes:
                    yield path, sizes
            elif self._is_folder(path) or not self._files.keys().isdisjoint(parents_of(path)):
                yield path, sizes  # a file is where a directory must be now, or the other way round

    def _outdated(self, earlier: Iterable[Oid]) -> dict[str, dict[Oid, int]]:
        """The paths that have other blobs in earlier versions than in this one, with those blobs and their sizes."""
        found: dict[str, dict[Oid, int]] = {}
        for oid in set(earlier) - {self.oid}:
            with suppress(MegalfsError, OSError):
                for entry in self._entries(oid):
                    if entry.path not in self._files or self._files[entry.path].oid != entry.oid:
                        found.setdefault(entry.path, {})[entry.oid] = entry.size
        return found

    def _entries(self, tree: Oid) -> Iterable[TreeEntry]:
        """The files of an earlier version. The tree of another host is in the root, but not in this host's index."""
        if self._store.holds(tree) or not self._store.root.is_shared:
            return Tree.decode(self._store.read_bytes(tree, bytes_max=TREE_BYTES_MAX)).entries
        content = self._store.root.blob_path(tree).read_bytes()
        return Tree.decode(content).entries if hashlib.sha256(content).digest() == tree.raw else ()

    def _pulled_at(self, file: Path, sizes: Mapping[Oid, int]) -> Oid | None:
        """Which of some blobs a file holds, unless the file is the user's."""
        oid = self._store.oid_among(file, sizes)
        return None if oid is None or self._is_users(file) else oid

    def _is_users(self, file: Path) -> bool:
        """Whether a file was found, or a Hub client has written it since the last pull."""
        return is_found(self._store.root, file) or (self._store.oid_at(file) is None and is_of_client(file))

    def _remove(self, dropped: Iterable[tuple[str, Mapping[Oid, int]]]) -> None:
        """Removes the unchanged files and the partials of earlier versions, and the directories that become empty."""
        assert self.directory is not None
        removed, folders, unwanted = [], set[str](), list[tuple[Path, Oid]]()
        for path, sizes in dropped:
            file = self.path / path
            with suppress(OSError, MegalfsError):
                if path not in self._files and is_own_link(self._store, file):
                    self.directory.remove(file, os.unlink)
                elif (oid := self._pulled_at(file, sizes)) is not None:
                    self.directory.remove(file, os.unlink)
                    removed.append((file, oid))
                elif is_gone(file):  # a killed pull, or the user, has removed it and left its record
                    removed += [(file, oid) for oid in sizes if self._store.index.place_of(oid, file)]
            folders.update(parents_of(path))  # also if a killed or a simultaneous pull has removed the file
            if path not in self._files:
                unwanted += [(file, oid) for oid in sizes]
        remove_overtaken(unwanted, self._store.root.owner())
        for folder in sorted(folders, reverse=True):
            with suppress(OSError, MegalfsError):
                if not self._is_folder(folder):
                    self.directory.remove(self.path / folder, os.rmdir)
        for batch in batches(removed, lambda file: file[1]):
            with suppress(MegalfsError), self._store.index.change():
                for file, oid in batch:
                    self._store.drop_place(oid, file)


def _is_users_file(path: str) -> bool:
    return not is_temporary(path.rpartition("/")[2])


def forget_directory(root: Root, path: Path) -> None:
    """Forgets which versions were begun in a directory that is gone for good."""
    versions_note(root, path).unlink(missing_ok=True)
