"""Notes in a directory that say which files `pull hf://... -o DIR` wrote there. All machines that share it read them.

    .cache/huggingface/megalfs/<path>/<size>-<etag>-<repository><selection>

A git id of 64 digits has the prefix `git`, since it looks like an oid.
A note is an empty directory. Making one needs no lock, and git and tools that copy files skip it. A pull makes the note
before the file, so the note survives a kill. It counts only while the file has the noted bytes.
"""

import hashlib
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.paths import is_folder
from megalfs.engine.disk.takeover import remove_overtaken
from megalfs.engine.disk.target import Directory, check_target
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import is_index, is_weights
from megalfs.engine.protocol.pathrules import parents_of
from megalfs.engine.writing.link_file import is_own_link
from megalfs.errors import MegalfsError
from megalfs.hub.cache.notes import is_local_download
from megalfs.hub.core.values import HfFile, is_sha1

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.writing.originals import Originals

NOTES = ".cache/huggingface/megalfs"
_NOTE = re.compile(r"([0-9]+)-([0-9a-f]{40}|(?:git)?[0-9a-f]{64})-[0-9a-f]+\Z")


class HfDirectory:
    """The notes of one directory. Methods block. A note that cannot be written only makes later pulls more careful."""

    def __init__(self, store: Store, path: Path, selection: str = "", repo: str = "") -> None:
        """
        Args:
            selection: names the model, branch and files. Only pulls of one selection remove each other's files.
            repo: names the model. All its pulls remove each other's old weights.
        """
        self._store = store
        self.path = path.absolute()
        self._repo, self._selection = (
            hashlib.sha256(os.fsencode(each)).hexdigest()[:8] for each in (repo, selection)
        )

    def note(self, file: HfFile) -> None:
        """Notes that a pull writes a file."""
        prefix = "" if file.oid or is_sha1(file.etag) else "git"
        note = (
            self.path / NOTES / file.path / f"{file.size}-{prefix}{file.etag}-{self._repo}{self._selection}"
        )
        with suppress(OSError, MegalfsError), closing(Directory(self.path)) as directory:
            os.close(directory.open_parent(note / "inside"))

    def names(self) -> Iterator[str]:
        """The files that pulls have written here, or were about to write."""
        return (file.path for file in pulled_files(self.path))

    def has_note(self, file: HfFile) -> bool:
        """Whether a pull has written these bytes at this path, or is about to."""
        return any(each.etag == file.etag for _, each in _notes(self.path, file.path))

    def is_outdated(self, file: HfFile) -> bool:
        """Whether the path has another version that a pull wrote. An unknown file is hashed."""
        return any(
            each.etag != file.etag and self._is_there(each) for _, each in _notes(self.path, file.path)
        )

    def is_of_model(self, path: str) -> bool:
        """Whether a pull of this model has written the bytes at a path. An early note names no model."""
        notes = _notes(self.path, path)
        return any(
            name.rpartition("-")[2][:-8] in {self._repo, ""} and self._is_there(each) for name, each in notes
        )

    def is_own(self, path: str) -> bool:
        """Whether a pull has written a path, and `hf download --local-dir` has not taken it over."""
        return any(_notes(self.path, path)) and not is_local_download(self.path, path)

    def is_unedited(self, path: str) -> bool:
        """Whether a path has bytes that a pull wrote there."""
        return any(self._is_there(each) for _, each in _notes(self.path, path))

    def forget(self, path: str) -> None:
        """Removes the notes of a removed file."""
        for name, _ in _notes(self.path, path):
            self._remove_empty(f"{NOTES}/{path}/{name}")

    def forget_others(self, files: Iterable[HfFile]) -> None:
        """Removes the notes and partials of other versions, once files are in place."""
        others = [
            note for file in files for note in _notes(self.path, file.path) if note[1].etag != file.etag
        ]
        self._remove_partials(file for _, file in others)
        for name, file in others:
            self._remove_empty(f"{NOTES}/{file.path}/{name}")

    def _remove_partials(self, files: Iterable[HfFile]) -> None:
        targets = ((self.path / file.path, file.oid) for file in files if file.oid is not None)
        remove_overtaken(targets, self._store.root.owner())

    def dropped(
        self, paths: Collection[str], is_replaced: Callable[[str], bool], *, only_weights: bool
    ) -> list[tuple[str, HfFile]]:
        """The notes of the files that a new version with these paths makes obsolete.

        Those are the files of this selection, and this model's other weights for which `is_replaced` holds.
        """
        found = []
        for path in sorted(_noted_paths(self.path).difference(paths)):
            is_of_weights = is_weights(path) or is_index(path)
            for name, file in _notes(self.path, path) if is_of_weights or not only_weights else ():
                writer = name.rpartition("-")[2]
                if writer.endswith(self._selection) or (
                    is_of_weights and writer[:-8] == self._repo and is_replaced(path)
                ):
                    found.append((name, file))
        return found

    def present(self, notes: Iterable[tuple[str, HfFile]]) -> list[Path]:
        """The paths that still have the bytes of these notes."""
        return list({self.path / file.path: None for _, file in notes if self._is_there(file)})

    def remove_dropped(self, notes: Collection[tuple[str, HfFile]], originals: Originals) -> None:
        """Removes the unedited files of these notes, and the notes."""
        self._remove_partials(file for _, file in notes)
        for name, file in notes:
            with suppress(OSError, MegalfsError):
                self._remove(file, originals)
                self._remove_empty(f"{NOTES}/{file.path}/{name}")

    def _remove(self, file: HfFile, originals: Originals) -> None:
        place, store = self.path / file.path, self._store
        # A killed pull, or the user, may have removed it and left its record.
        if not (is_own_link(store, place) or self._is_there(file) or is_gone(place)):
            return
        with closing(Directory(self.path)) as directory:
            originals.remove_noted(directory, place)
        self._remove_empty(file.path.rpartition("/")[0])

    def _remove_empty(self, folder: str) -> None:
        """Removes a subdirectory and its parents, as far as they are empty."""
        with suppress(OSError, MegalfsError), closing(Directory(self.path)) as directory:
            for each in sorted(filter(None, {folder, *parents_of(folder)}), reverse=True):
                directory.remove(self.path / each, os.rmdir)

    def _is_there(self, file: HfFile) -> bool:
        """Whether the path has the noted bytes, and `hf download --local-dir` has not taken it over."""
        place = self.path / file.path
        with suppress(OSError, MegalfsError):
            if not is_local_download(self.path, file.path) and check_target(place):
                return holds_file(self._store, place, file)
        return False


def holds_file(store: Store, place: Path, file: HfFile) -> bool:
    """Whether a path has the bytes of a file. An unknown file is hashed."""
    with suppress(OSError, MegalfsError):
        if file.oid is not None:
            real = place.resolve() if on_disk.is_symlink(place) else place
            return store.oid_among(real, {file.oid: file.size}) is not None
        return place.stat().st_size == file.size and file.has_content(place.read_bytes())
    return False


def noted_directories(path: Path) -> list[Path]:
    """The directories with notes that are or contain a path. Pulls may have filled one inside another."""
    return [each for each in (path, *path.parents) if is_folder(each / NOTES)]


def pulled_together(directory: Path) -> list[str]:
    """The paths from pulls that wrote several files. People also collect single files in a directory."""
    by_selection: dict[str, set[str]] = {}
    top = f"{directory}/{NOTES}/"
    for folder, names, _ in os.walk(top):
        for name in filter(_NOTE.match, names):
            by_selection.setdefault(name.rpartition("-")[2], set()).add(folder.removeprefix(top))
    return sorted({path for paths in by_selection.values() if len(paths) > 1 for path in paths})


def pulled_files(directory: Path) -> Iterator[HfFile]:
    """The files that pulls have written in a directory, or were about to write."""
    return (file for path in sorted(_noted_paths(directory)) for _, file in _notes(directory, path))


def _noted_paths(directory: Path) -> set[str]:
    top = directory / NOTES
    return {Path(folder).relative_to(top).as_posix() for folder, names, _ in os.walk(top) if names}


def _notes(directory: Path, path: str) -> Iterator[tuple[str, HfFile]]:
    """The name and the file of each note for a path."""
    with suppress(OSError):
        for found in filter(None, (_NOTE.match(e.name) for e in (directory / NOTES / path).iterdir())):
            oid = Oid.parse(found[2]) if len(found[2]) == 64 else None
            yield found[0], HfFile(path, int(found[1]), found[2].removeprefix("git"), oid)
