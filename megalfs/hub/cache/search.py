"""Searches directories for models: the caches of the Hub's clients, and downloads made with `--local-dir`.

A search reads only names and the clients' notes. It is bounded, and skips mounts that hang.

Below the first level, the search skips hidden directories and those with over 1,000 entries. It warns and ends
after 10,000 entries.
"""

import logging
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import filterfalse, islice
from pathlib import Path
from typing import Self

from msgspec import Struct

from megalfs.engine.disk.foreign import REPO_FOLDER, SHARED_MARKER, has_notes
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError
from megalfs.hub.cache.cache import SMALL_BYTES_MAX, HfCache, unlinked_in
from megalfs.hub.cache.notes import note_folders, noted_files
from megalfs.hub.core.values import HfRepo, is_sha1

log = logging.getLogger(__name__)

SEARCH_DEPTH_MAX = 4  # levels below a place; `ORG/NAME` is two
SEARCH_ENTRIES_MAX = 10_000  # for one place
DIRECTORY_ENTRIES_MAX = 1000  # a larger directory holds data, and would use up the search
_SHA256 = re.compile(r"[0-9a-f]{64}\Z")


class Places(Struct, frozen=True):
    """The directories that hold models.

    Attributes:
        searched: caches, directories with a cache in `hub`, and directories with `--local-dir` downloads.
            The first is the cache that downloads go to.
        caches: more caches. Nothing else is sought there, since users point them at `/tmp` or a scratch disk.
    """

    searched: Sequence[Path]
    caches: Sequence[Path] = ()

    @classmethod
    def of(cls, cache: HfCache, hub_caches: Iterable[str]) -> Self:
        """A user's caches, and the directories of the setting."""
        return cls([cache.directory, *map(Path, hub_caches)], cache.others)


class FoundFile(Struct, frozen=True):
    """A large file, and the directory of its model."""

    path: Path
    model: Path


class Model(Struct, frozen=True):
    """One repository in a cache, or one directory that `hf download --local-dir` filled."""

    name: str  # `hf://org/name`, or the directory's path below its place
    path: Path
    size: int  # the total of its large files, or of its small files if it has no large one, in bytes
    files: Mapping[Oid, Path]
    at_s: int  # the time of its newest file, in seconds since 1970


def models_in(places: Places) -> list[Model]:
    """The models in these directories, the oldest first."""
    models = []
    for path, name in candidate_folders(places).items():
        files = {oid: file.path for oid, file in large_files(path)}
        # Without symlinks and without a list, only the Hub knows a file's SHA-256.
        unnamed = [
            each.path for each in unlinked_in(path) if each.listed is None and each.size > SMALL_BYTES_MAX
        ]
        if stats := _stats([*files.values(), *unnamed]) or _stats(_small_files(path)):
            size, at_s = sum(each.st_size for each in stats), max(int(each.st_mtime) for each in stats)
            models.append(Model(hub_name(path) or name, path, size, files, at_s))
    return sorted(models, key=lambda model: model.at_s)


def _stats(paths: Iterable[Path]) -> list[os.stat_result]:
    found = []
    for path in paths:
        with suppress(OSError):
            if not hangs(path):
                found.append(path.stat())
    return found


class Unhashed(Struct):
    """The files of a search whose SHA-256 is unknown."""

    small: dict[str, list[Path]] = {}  # the files of `--local-dir` downloads, by git id
    unnamed: list[str] = []  # the paths of files that may lack a note, a list and a symlink


def candidate_folders(places: Places, unhashed: Unhashed | None = None) -> dict[Path, str]:
    """The directories that may hold one model each, with their names."""
    unnamed = [] if unhashed is None else unhashed.unnamed
    found: dict[Path, str] = {}
    for place in filterfalse(hangs, dict.fromkeys(places.searched)):
        near = directories_in(place, unnamed)
        for folder in (place, *near, *directories_in(place / "hub")):
            found.setdefault(folder, folder.name)
        for folder in _downloads_below(place, near, unnamed):
            found.setdefault(folder, folder.relative_to(place).as_posix())
    for folder in (each for cache in places.caches for each in directories_in(cache)):
        if REPO_FOLDER.match(folder.name):
            found.setdefault(folder, folder.name)
    return found


def _downloads_below(place: Path, directories: Iterable[Path], files: list[str]) -> Iterator[Path]:
    """The `--local-dir` downloads below the directories of a place, nearest first. Adds each file to `files`."""
    waiting, left = deque((each, 1) for each in directories), SEARCH_ENTRIES_MAX
    seen = {(each.st_dev, each.st_ino) for each in _stats([place])}
    while waiting:
        directory, depth = waiting.popleft()
        if directory.name.startswith(".") or REPO_FOLDER.match(directory.name):
            continue
        if depth > 1 and has_notes(directory):
            yield directory
        if depth == SEARCH_DEPTH_MAX:
            continue
        if left <= 0:
            _warn_of_size(place)
            continue
        left -= 1
        with suppress(OSError):
            found = directory.stat()
            if (found.st_dev, found.st_ino) in seen or os.path.lexists(directory / SHARED_MARKER):
                continue
            seen.add((found.st_dev, found.st_ino))  # a symlink may lead here again
            with os.scandir(directory) as listed:
                entries = list(islice(listed, DIRECTORY_ENTRIES_MAX + 1))
            left -= len(entries)
            if len(entries) <= DIRECTORY_ENTRIES_MAX:
                waiting.extend((each, depth + 1) for each in _directories_among(entries, files))


@lru_cache
def _warn_of_size(place: Path) -> None:
    """Warns once, although a node scans again and again."""
    log.warning("%s is too large to search for all models; name their directories in hub_caches", place)


def download_folders(folder: Path) -> list[Path]:
    """The directories of a model that a client's download changes."""
    if REPO_FOLDER.match(folder.name):
        return [folder / "blobs"]
    return [folder, *note_folders(folder)]


def times_of(paths: Iterable[Path]) -> dict[Path, int | None]:
    """The time of each path's last change; None if it is missing."""
    return {path: next((each.st_ctime_ns for each in _stats([path])), None) for path in paths}


def large_files(
    folder: Path, lists: HfCache | None = None, unhashed: Unhashed | None = None
) -> Iterator[tuple[Oid, FoundFile]]:
    """The files of a model whose SHA-256 is known. `lists` is as for `unlinked_in`."""
    unhashed = unhashed or Unhashed()
    if REPO_FOLDER.match(folder.name):
        return _blobs(folder, lists, unhashed.unnamed)
    return _copied(folder, unhashed.small)


def _small_files(folder: Path) -> Iterator[Path]:
    """The files of a model that has no large one, such as a tokenizer. The ETag of a small file is its git id."""
    if REPO_FOLDER.match(folder.name):
        with suppress(OSError):
            yield from (path for path in (folder / "blobs").iterdir() if is_sha1(path.name))
        yield from (each.path for each in unlinked_in(folder))
    else:
        yield from (path for _, path in noted_files(folder))


def _blobs(folder: Path, lists: HfCache | None, unnamed: list[str]) -> Iterator[tuple[Oid, FoundFile]]:
    """The large files of a repository in a cache. Without symlinks, clients move each blob into its snapshot."""
    with suppress(OSError), os.scandir(folder / "blobs") as entries:
        for entry in entries:
            if _SHA256.match(entry.name):
                yield Oid.parse(entry.name), FoundFile(Path(entry.path), folder)
    for each in unlinked_in(folder, lists):
        oid = each.listed.oid if each.listed is not None and each.listed.size == each.size else None
        if oid is not None and not os.path.lexists(folder / "blobs" / str(oid)):
            yield oid, FoundFile(each.path, folder)
        elif each.listed is None:
            unnamed.append(str(each.path))


def _copied(directory: Path, small: dict[str, list[Path]]) -> Iterator[tuple[Oid, FoundFile]]:
    """The large files of a `--local-dir` download. Adds the others to `small`, so that each note is read once."""
    for etag, path in noted_files(directory):
        if _SHA256.match(etag):
            yield Oid.parse(etag), FoundFile(path, directory)
        small.setdefault(etag, []).append(path)  # a git id may have 64 digits too


def directories_in(place: Path, files: list[str] | None = None) -> list[Path]:
    """The directories in a directory. Adds its other entries to `files`."""
    if hangs(place):
        return []
    try:
        with os.scandir(place) as entries:
            return _directories_among(entries, [] if files is None else files)
    except OSError:
        return []


def _directories_among(entries: Iterable[os.DirEntry[str]], files: list[str]) -> list[Path]:
    """Skips those that hang. Only symlinks cost a `stat`."""
    found = []
    for entry in entries:
        with suppress(OSError):
            if entry.is_symlink() or entry.is_dir():
                deepest = f"{entry.path}/blobs" if REPO_FOLDER.match(entry.name) else entry.path
                if hangs(deepest):
                    continue
                if entry.is_dir():
                    found.append(Path(entry))
                    continue
            files.append(entry.path)
    return sorted(found)


def repo_of(folder: str) -> HfRepo | None:
    """The repository that has this directory in a cache."""
    if (found := REPO_FOLDER.match(folder)) is not None:
        with suppress(UsageError):
            return HfRepo.parse(f"{found[1]}/{found[2].replace('--', '/')}")
    return None


def hub_name(folder: Path) -> str | None:
    """`hf://org/name` for a repository's directory. A download directory does not record its model."""
    repo = repo_of(folder.name)
    return None if repo is None else f"hf://{repo.path}"
