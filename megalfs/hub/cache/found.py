"""Finds models that already exist on this machine, in the caches of the Hub's clients.

A large file is named after its SHA-256 there, so a scan reads only names. The file is hashed when it is first wanted,
and served in place. It stays the user's: megalfs never removes it, moves it or changes its mode.

All nodes get the files of a public model that the user has loaded through a node or named in a command. Members also
get the models that were pulled or kept, and those in `hub_caches`. Any other model is *personal*.

`ls` shows a model whose large files the user may not read as `not readable`. A model's size counts only its large
files, unless there are none. The caches in other libraries' variables are not searched for `--local-dir` downloads.
"""

import hashlib
import logging
import math
import os
import re
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain, filterfalse, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.foreign import REPO_FOLDER, is_in_cache
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.mounts import hangs, is_gone, thread_time, wait_for, waiting, watched
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_folder, real_path
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular, stamp_of
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.ingest import take_up
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.index import PLACES_AT_ONCE
from megalfs.engine.store.path_marks import HUB_ANSWERS, found_reasons, is_found, note_found, pulled_at
from megalfs.engine.store.reasons import HUB, Reasons
from megalfs.engine.writing.link_file import can_link
from megalfs.errors import MegalfsError
from megalfs.hub.cache.announced import Announced
from megalfs.hub.cache.cache import HfCache, small_unlinked_in
from megalfs.hub.cache.guesses import Guesses
from megalfs.hub.cache.search import (
    FoundFile,
    Model,
    Places,
    Unhashed,
    candidate_folders,
    directories_in,
    download_folders,
    large_files,
    models_in,
    repo_of,
    times_of,
)
from megalfs.hub.core.owners import is_reserved_folder
from megalfs.hub.core.values import CachedCommit, HfFile, HfRepo, best_of, merged

if TYPE_CHECKING:
    from megalfs.engine.store.blob_access import BlobAccess, Why
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

RESCAN_BYTES_MIN = 1 << 20  # a smaller file is cheaper to download than to search for
RESCAN_REST = 20  # the pause before such a search, as a multiple of the last scan's CPU time
REREAD_S_MIN = 10.0  # the pause after a failed read, or RESCAN_REST times its duration
KEPT_SUFFIX = ".megalfs"  # marks the second link that a node holds while a client may replace the file
LISTS_NAME = "hub-lists"  # in the root; see `note_list`
_WANTED = "hub-wanted-1.log"  # in the root: the `cached_id` of each model that was pulled or kept
_SHA256 = re.compile(r"[0-9a-f]{64}\Z")


class _Scan(NamedTuple):
    located: dict[Oid, FoundFile]
    files: dict[Oid, list[FoundFile]]
    unhashed: Unhashed
    model_ids: set[Oid]
    times: dict[Path, int | None]


def cached_id(folder: str) -> Oid:
    """The id under which a node tells its cluster's trackers that it has a repository in a cache."""
    return Oid(hashlib.sha256(b"megalfs:cached:v1\0" + os.fsencode(folder)).digest())


class FoundModels:
    """The models that one store can use. Thread-safe; methods block unless they use the last scan."""

    def __init__(self, store: Store, places: Places, owners: Callable[[], Sequence[str]] = tuple) -> None:
        """The folders of the reserved `owners` are left out: they have copies of names, which keep their readers."""
        self._is_reserved: Callable[[str], bool] = lambda folder: is_reserved_folder(owners(), folder)
        self._store = store
        self._places = places
        self.announced = Announced()
        searched = (each for place in places.searched for each in (place, place / "hub"))
        self._caches = list(map(HfCache, dict.fromkeys((*searched, *places.caches))))
        self._lists = HfCache(store.root.host / LISTS_NAME)
        self._lock = threading.Lock()
        self._files: dict[Oid, list[FoundFile]] = {}
        self._located: dict[Oid, FoundFile] = {}  # by `look_for`
        self._guesses = Guesses(store)
        self._guessed: set[tuple[Oid, Path]] = set()
        self._local_small: dict[str, list[Path]] = {}  # the small files of `--local-dir` downloads, by git id
        self._model_ids: set[Oid] = set()
        self._is_scanned = False
        self._scanned_ids: set[Oid] = set()
        self._watched: dict[Path, int | None] = {}  # directories, and their times before the last scan
        self._rescan_at = self._refresh_at = 0.0
        self._rescanning = threading.Lock()
        self._hashing: dict[Oid, threading.Lock] = {}
        # Each holds until the stamp changes, or the time comes.
        self._rejected: dict[tuple[Oid, Path], tuple[Stamp, float]] = {}
        self._unlinked: dict[Path, tuple[list[int], dict[str, list[Path]]]] = {}  # see `_small_unlinked`

    def models(self) -> list[Model]:
        """The models by name."""
        return watched(partial(models_in, self._places))

    def names(self) -> list[str]:
        """The names of the models."""
        return [model.name for model in self.models()]

    def scan(self) -> set[Oid]:
        """Lists the directories again. Returns the ids to announce: all large files, and `cached_id` of each model."""
        with self._lock:
            began = thread_time()
            self._located, files, unhashed, ids, times = watched(partial(self._list_all, dict(self._located)))
            # A removed file keeps its key, and so stays private until the announcer has dropped it.
            unseen = self._files.keys() - files.keys()
            hanging = {oid: [each for each in self._files[oid] if hangs(each.path)] for oid in unseen}
            self._files, self._is_scanned = hanging | files, True
            self._model_ids |= ids
            self._unlinked, self._local_small = {}, unhashed.small
            self._guesses = Guesses(self._store, unhashed.unnamed)
            self._rescan_at = time.monotonic() + RESCAN_REST * (thread_time() - began)
            self._watched, self._scanned_ids = times, ids | files.keys()
            return self._scanned_ids

    def _list_all(self, located: dict[Oid, FoundFile]) -> _Scan:
        located = {
            oid: each for oid, each in located.items() if hangs(each.path) or os.access(each.path, os.R_OK)
        }
        files = {oid: [each] for oid, each in located.items()}
        times = times_of(cache.directory for cache in self._caches)
        unhashed = Unhashed()
        candidates = [
            each for each in candidate_folders(self._places, unhashed) if not self._is_reserved(each.name)
        ]
        times = times_of(chain.from_iterable(map(download_folders, candidates))) | times
        for folder in candidates:
            for oid, found in large_files(folder, self._lists, unhashed):
                files.setdefault(oid, []).append(found)
        # Tokenizers and the code of models have repositories without large files.
        folders = {each for each in candidates if is_folder(each / "snapshots")}
        folders |= {found.model for each in files.values() for found in each}
        return _Scan(located, files, unhashed, {cached_id(folder.name) for folder in folders}, times)

    def _caches_of(self, repo: HfRepo, blob: str = "") -> Iterator[HfCache]:
        """The caches in which a repository does not hang. Waits for the first, since a download needs it anyway."""
        for cache in () if self._is_reserved(repo.folder) else self._caches:
            path = f"{cache.directory}/{repo.folder}/blobs/{blob}"
            if cache is self._caches[0]:
                wait_for(path)
            elif hangs(path):
                continue
            yield cache

    def would_wait(self, repo: HfRepo) -> bool:
        """Whether the methods that take this repository would wait for a mount."""
        return hangs(self._caches[0].directory / repo.folder / "blobs")

    def _scan_once(self) -> None:
        if not self._is_scanned:
            self.scan()

    def look_for(self, repo: HfRepo, commit: str, file: HfFile) -> None:
        """Finds a large file that the last scan missed: it is new, or nothing on the disk names its SHA-256."""
        self._scan_once()
        if file.oid is None or self.has(file.oid) or self._is_reserved(repo.folder):
            return
        for cache in self._caches_of(repo, file.etag):
            if (path := cache.find(repo, commit, file)) is not None:
                self._locate(file.oid, FoundFile(path, cache.directory / repo.folder))
        if file.size < RESCAN_BYTES_MIN or self.has(file.oid):
            return
        # Only a scan finds it in another model, or in a `--local-dir` download.
        if not self._store.holds(file.oid, may_wait=False):
            with self._rescanning:
                if time.monotonic() >= self._rescan_at:
                    self.scan()
        if not self.has(file.oid) and (path := self._guesses.guess(repo, file)) is not None:
            self._guessed.add((file.oid, path))
            self._locate(file.oid, FoundFile(path, path.parent))

    def _locate(self, oid: Oid, found: FoundFile) -> None:
        with self._lock:
            self._located[oid] = found
            if found not in (files := self._files.setdefault(oid, [])):
                files.append(found)

    def refresh(self) -> set[Oid]:
        """As `scan`, but reuses the last result unless a download has changed a directory. It misses some changes."""
        with self._rescanning:
            if time.monotonic() >= max(self._rescan_at, self._refresh_at):
                began, times = thread_time(), self._watched
                if watched(partial(times_of, times)) != times:
                    self.scan()
                else:
                    self._refresh_at = time.monotonic() + RESCAN_REST * (thread_time() - began)
        return self._scanned_ids

    def note_list(self, repo: HfRepo, commit: str, files: Iterable[HfFile]) -> None:
        """Keeps the list of a commit's large files, so that a scan recognises them in a snapshot without symlinks.

        The list is kept in the root. In the cache, it would make offline clients refuse a partly downloaded model.
        """
        if large := [file for file in files if file.oid is not None]:
            with suppress(MegalfsError, OSError):
                self._lists.directory.mkdir(mode=0o700, exist_ok=True)
                self._lists.set_files(repo, commit, large)

    def drop_unused_lists(self) -> None:
        """Removes the lists of commits that no cache has. No download may run, since it notes its list first."""
        with suppress(OSError):
            for path in on_disk.glob(self._lists.directory, "*/trees/*.json"):
                snapshot = Path(path.parents[1].name, "snapshots", path.stem)
                if all(is_gone(cache.directory / snapshot) for cache in self._caches):
                    path.unlink()

    def listing(self, repo: HfRepo, revision: str, *, besides: HfCache | None = None) -> CachedCommit | None:
        """A revision's commit in the first cache that has it, with the files of all caches but `besides`."""
        caches = (
            cache
            for cache in self._caches_of(repo)
            if besides is None or cache.directory != besides.directory
        )
        return merged(cache.listing(repo, revision) for cache in caches)

    def best_listing(
        self, repo: HfRepo, revision: str, *, besides: HfCache | None = None
    ) -> CachedCommit | None:
        """As `listing`. If the first cache lacks files, the commit of another one may be likelier to load."""
        commits = {cache.commit(repo, revision) for cache in self._caches_of(repo)}
        if (first := self.listing(repo, revision, besides=besides)) is None:
            return None
        others = sorted(filter(None, commits - {first.id}))
        if not others or any(cache.loadable_commit(repo, first.id) for cache in self._caches_of(repo)):
            return first
        listings = [first, *(self.listing(repo, commit, besides=besides) for commit in others)]
        return best_of([self.counted(repo, each) for each in listings if each is not None])

    def counted(self, repo: HfRepo, commit: CachedCommit) -> CachedCommit:
        """Looks for the large files of a commit, and sets its `absent_bytes`."""
        absent = 0
        for file in commit.files:
            if file.oid is not None and not self.has(file.oid):
                self.look_for(repo, commit.id, file)
                if not (self.has(file.oid) or self._store.holds(file.oid, may_wait=False)):
                    absent += file.size
        return replace(commit, absent_bytes=absent)

    def read_small(self, repo: HfRepo, commit: str, file: HfFile) -> bytes | None:
        """The verified content of a small file, if a cache has it."""
        for cache in self._caches_of(repo, file.etag):
            with suppress(OSError):
                path = cache.find(repo, commit, file)
                if path is not None and file.has_content(content := path.read_bytes()):
                    return content
        return None

    def read_blob(self, repo: HfRepo, git_id: str, *, bytes_max: int) -> bytes | None:
        """As `read_small`, for a file that is known only by its git id."""
        for cache in self._caches_of(repo, git_id):
            with suppress(OSError):
                size = (cache.directory / repo.folder / "blobs" / git_id).stat().st_size
                if size <= bytes_max:
                    return self.read_small(repo, "", HfFile("", size, git_id))
        unlinked = (self._small_unlinked(cache.directory / repo.folder) for cache in self._caches_of(repo))
        return _read_first((path for each in unlinked for path in each.get(git_id, ())), git_id, bytes_max)

    def read_local(self, git_id: str, *, bytes_max: int) -> bytes | None:
        """As `read_blob`, from any `--local-dir` download. Its model is unknown, and may be private."""
        self._scan_once()
        return _read_first(self._local_small.get(git_id, ()), git_id, bytes_max)

    def _small_unlinked(self, folder: Path) -> dict[str, list[Path]]:
        """As `small_unlinked_in`. The result is reused until the next scan, or until a snapshot's directory changes."""
        try:
            times_ns = [each.stat().st_mtime_ns for each in (folder / "snapshots").iterdir()]
        except OSError:
            return {}
        known = self._unlinked.get(folder)
        if known is None or known[0] != times_ns:
            known = self._unlinked[folder] = times_ns, small_unlinked_in(folder)
        return known[1]

    def own_folders(self) -> list[Path]:
        """The repositories' directories in the cache that downloads go to."""
        return [each for each in directories_in(self._caches[0].directory) if REPO_FOLDER.match(each.name)]

    def sweep(self) -> None:
        """Removes the links that killed nodes left. A file that has no other name gets its own back."""
        for path, blob in _kept_in(self._caches[0].directory):  # the other caches are only read
            with suppress(OSError):
                with suppress(FileExistsError):
                    os.link(path, blob)
                path.unlink()

    def _candidates(self, oid: Oid, *, besides: Path | None = None) -> Iterator[tuple[Path, Stamp]]:
        """The regular files that may hold a blob, and do not hang. `besides` is as for `hangs`."""
        for found in self._files.get(oid, ()):
            if not hangs(found.path, besides=besides) and (usable := self._usable(oid, found)) is not None:
                yield usable

    def _usable(self, oid: Oid, found: FoundFile) -> tuple[Path, Stamp] | None:
        path = real_path(found.path)
        if (oid, path) in self._guessed and self._guesses.is_unpublished(path):
            return None
        with suppress(OSError):
            stamp, (rejected, until) = Stamp.of(path.stat()), self._rejected.get((oid, path), (None, 0.0))
            if on_disk.is_file(path) and (stamp != rejected or time.monotonic() >= until):
                return path, stamp
        return None

    def has_model(self, repo: HfRepo) -> bool:
        """Whether a cache has a directory for the repository."""
        return any(is_folder(cache.directory / repo.folder) for cache in self._caches_of(repo))

    def has(self, oid: Oid) -> bool:
        """Whether a file from the last scan may hold the blob."""
        return any(self._candidates(oid))

    def among(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that `take_up` would look at. Blocks."""
        self._scan_once()
        with self._lock:
            return self._files.keys() & oids

    def large_files(self, *, count_max: int) -> list[tuple[Oid, Path, Stamp]]:
        """One file for each blob of a model. Data sets are left out. Blocks."""
        self._scan_once()
        with self._lock:
            oids = [
                oid
                for oid, files in self._files.items()
                if not all(each.model.name.startswith("datasets--") for each in files)
            ]
        return [(oid, *each) for oid in oids[:count_max] for each in islice(self._candidates(oid), 1)]

    def can_link(self, oid: Oid, directory: Path) -> bool:
        """Whether a blob needs no room in a directory, because its file can be linked there."""
        return any(can_link(path, directory) for path, _ in self._candidates(oid))

    def foreign_files(self, oid: Oid) -> list[Path]:
        """The files that may hold a blob and that megalfs did not write, hashed or not."""
        self._scan_once()
        return [path for path, _ in self._candidates(oid) if is_foreign(self._store, path)]

    def take_up(
        self, oid: Oid, progress: Callable[[int], None] | None = None, *, may_wait: bool = True
    ) -> bool:
        """Hashes the file of a blob and starts serving it. False if no file holds the blob. Blocks.

        Args:
            progress: called with bytes hashed; it may raise to stop the hashing.
            may_wait: for a thread that hashes the same blob. False in a transaction, since that thread needs the index.
        """
        self._scan_once()
        if oid not in self._files:
            return False
        candidates = partial(self._candidates, oid, besides=self._caches[0].directory)
        if not any(candidates()):  # the thread that has the turn may hang
            return self._is_served(oid)
        with self._lock:
            turn = self._hashing.setdefault(oid, threading.Lock())
        with turn if may_wait else nullcontext():
            if self._is_served(oid):
                return True
            return any(self._hash(oid, path, stamp, progress) for path, stamp in candidates())

    def _is_served(self, oid: Oid) -> bool:
        return self._store.holds(oid, may_wait=False) and bool(self._store.manifests.of(oid))

    def _hash(self, oid: Oid, path: Path, stamp: Stamp, progress: Callable[[int], None] | None) -> bool:
        """As `take_up`, for one file. It gets another try later if it cannot be read to its end."""
        began, unread = time.monotonic(), stamp.size

        def count(size: int) -> None:
            nonlocal unread
            unread -= size
            if progress is not None:
                progress(size)

        before = found_reasons(self._store.root, [oid])[oid]
        if take_up_found(self._store, path, oid, count, given(before)):
            if (
                after := found_reasons(self._store.root, [oid])[oid]
            ) != before:  # the Hub has answered meanwhile
                self._store.access.follow_hub([oid], after)
            return True
        if unread:
            log.warning("%s cannot be read now, and is not used", path)
            now = time.monotonic()
            self._rejected[oid, path] = stamp, now + max(REREAD_S_MIN, RESCAN_REST * (now - began))
        else:
            self._reject(oid, path, stamp)
        return False

    def read(self, oid: Oid, *, bytes_max: int) -> bytes | None:
        """The proven bytes of a short blob. Hashing it for each reader costs less than a record."""
        for path, stamp in self._candidates(oid):
            if stamp.size <= bytes_max:
                with suppress(OSError, ChangedError), os.fdopen(open_regular(path), "rb") as file:
                    if hashlib.sha256(content := file.read(stamp.size)).digest() == oid.raw:
                        return content
                    self._reject(oid, path, stamp)
        return None

    def _reject(self, oid: Oid, path: Path, stamp: Stamp) -> None:
        if (oid, path) in self._guessed:
            self._guesses.note_wrong(oid, path)
            self._located.pop(oid, None)  # or the node would go on announcing it
        else:
            log.warning("%s is damaged, and is not used", path)
        self._rejected[oid, path] = stamp, math.inf

    def reasons(self, oids: Iterable[Oid]) -> dict[Oid, Reasons]:
        """The reasons of those ids that `scan` has returned. They count until a blob is recorded."""
        found = [oid for oid in oids if oid in self._files or oid in self._model_ids]
        return found_reasons(self._store.root, found) if found else {}

    def is_shared(self, oid: Oid) -> bool:
        """Whether the Hub has said that a found file is public."""
        return found_reasons(self._store.root, [oid])[oid] == HUB

    def note_wanted(self, repo: HfRepo) -> None:
        """Notes that the user pulls or keeps a model, which so is no longer personal."""
        with suppress(OSError, MegalfsError):  # the model then stays personal
            if not self._store.root.is_read_only:
                key_log(self._store.root.host, _WANTED).put(str(cached_id(repo.folder)), "1")

    def is_for_members(self, model: Path) -> bool:
        """Whether the directory of a model lies in `hub_caches`, or megalfs has brought that model."""
        if any(map(model.is_relative_to, self._places.searched[1:])):
            return True
        return str(cached_id(model.name)) in key_log(self._store.root.host, _WANTED).read()

    def is_offered(self, model: Model) -> bool:
        """Whether a running node serves a model to anyone. Needs no scan."""
        is_brought = self._has_written([model.path])
        return is_brought or self.is_for_members(model.path) or any(map(self.is_shared, model.files))

    def _has_written(self, folders: Iterable[Path]) -> bool:
        recorded = (path for each in folders for path, _ in self._store.index.below(real_path(each)))
        return not all(is_found(self._store.root, path) for path in recorded)

    def offers(self, repo: HfRepo) -> bool:
        """Whether members get the list and the small files of a repository that is not known to be public."""
        folders = [cache.directory / repo.folder for cache in self._caches_of(repo)]
        return any(self.is_for_members(each) for each in folders if is_folder(each)) or self._has_written(
            folders
        )

    def personal(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs that only a personal model has."""
        return {oid for oid in oids if self._files.get(oid) and self._is_personal(oid)}

    def _is_personal(self, oid: Oid) -> bool:
        if self.is_shared(oid) or any(self.is_for_members(each.model) for each in self._files.get(oid, ())):
            return False
        return all(
            {each.kind for each in place.reasons} <= {"found", "gated"}
            and (hangs(place.path) or is_found(self._store.root, place.path))
            for place in self._store.index.each_place(oid)
        )

    def is_unshared(self, oid: Oid) -> bool:
        """Whether a file was here before megalfs, and is not known to be public. True if its mount hangs."""
        if self.is_shared(oid):
            return False
        places = list(islice(self._store.index.each_place(oid), PLACES_AT_ONCE))
        if (oid in self._files and not places) or any(hangs(place.path) for place in places):
            return True
        with waiting():
            return any(is_found(self._store.root, path) for path, _ in self._candidates(oid))

    def note_answer(self, oids: Iterable[Oid], *, is_public: bool) -> bool:
        """Notes the Hub's word on those blobs that are found, or were noted before. Returns whether it is news."""
        self._scan_once()
        answers, word = key_log(self._store.root.host, HUB_ANSWERS), "public" if is_public else "gated"
        words = answers.read()
        news = [oid for oid in oids if words.get(str(oid), "" if oid in self._files else word) != word]
        with map_os_errors("cannot store the Hub's answer"):
            for oid in () if self._store.root.is_read_only else news:
                answers.put(str(oid), word)
        return bool(news)

    def note_public_download(self, oid: Oid) -> None:
        """Notes that a coming blob is public. A client may move its file, which is then found without a record."""
        with suppress(OSError, MegalfsError):  # only the cluster then gets the moved file
            answers = key_log(self._store.root.host, HUB_ANSWERS)
            if not self._store.root.is_read_only and str(oid) not in answers.read():
                answers.put(str(oid), "public")

    def shared_models(self) -> list[tuple[Model, bool]]:
        """Each model, and whether any of its files is known to be public. Needs no scan."""
        return [(model, any(map(self.is_shared, model.files))) for model in self.models()]


def _read_first(paths: Iterable[Path], git_id: str, bytes_max: int) -> bytes | None:
    """The content of the first file that has this git id."""
    for path in filterfalse(hangs, paths):
        with suppress(OSError):
            size = path.stat().st_size
            if size <= bytes_max and HfFile("", size, git_id).has_content(content := path.read_bytes()):
                return content
    return None


def take_up_found(store: Store, path: Path, oid: Oid, progress: Callable[[int], None], why: Why) -> bool:
    """As `ingest.take_up`, for a file that the user keeps owning."""

    def noted(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
        if not _is_written_here(store, path, oid):
            note_found(store.root, path)
        return why(access, files)

    return take_up(store, path, oid, progress=progress, why=noted)


def _is_written_here(store: Store, path: Path, oid: Oid) -> bool:
    """Whether a pull is about to record this file, or the index has it. A pull removes its mark after the record."""
    if is_in_cache(path) and pulled_at(store.root, path) == oid:
        return True
    known, stamp = store.index.place_at(path), stamp_of(path)
    return known is not None and stamp is not None and known[0] == oid and known[1].stamp.is_untouched(stamp)


# --- kept links -----------------------------------------------------------------------------------------------------


def left_in(place: Path) -> Iterator[Path]:
    """The extra hard links that killed nodes left. Removing a running node's link only costs a rehash."""
    return (
        path for path, blob in _kept_in(place) if os.path.lexists(blob) and os.access(path.parent, os.W_OK)
    )


def _kept_in(place: Path) -> Iterator[tuple[Path, Path]]:
    """The links of `hub/proxy/kept_copy.py`, each with the path of its blob."""
    for folder in directories_in(place):
        if REPO_FOLDER.match(folder.name):
            with suppress(OSError):
                for path in on_disk.glob(folder / "blobs", f".{'[0-9a-f]' * 64}*{KEPT_SUFFIX}"):
                    yield path, path.with_name(path.name[1:65])


def restore_name(blob: Path) -> None:
    """Gives a blob its name back, if a node has freed it for a client."""
    with suppress(OSError):
        for path in second_links(blob):
            os.link(path, blob)


def second_links(blob: Path) -> list[Path]:
    """The links of `hub/proxy/kept_copy.py` for one blob."""
    return on_disk.glob(blob.parent, f".{blob.name}.*{KEPT_SUFFIX}") if _SHA256.match(blob.name) else []


# --- ownership ------------------------------------------------------------------------------------------------------


def is_foreign(store: Store, path: Path) -> bool:
    """Whether a file exists that megalfs did not write, whatever its content."""
    if not os.path.lexists(path):
        return False
    return is_found(store.root, path) or store.index.place_at(path.absolute()) is None


def is_users_blob(store: Store, file: HfFile, place: Path) -> bool:
    """Whether a blob is the user's if it differs from the Hub's file. The index also lists published edits."""
    if is_foreign(store, place):
        return True
    if file.oid is None:  # damage would have changed the stamp since the record
        return store.oid_at(place) is not None
    known = store.index.place_at(real_path(place))
    return known is not None and known[0] != file.oid and os.path.lexists(place)


def how_to_remove(path: Path) -> str:
    """A hint that names the command which removes a found file."""
    folder = next((each for each in (path, *path.parents) if REPO_FOLDER.match(each.name)), Path())
    if (repo := repo_of(folder.name)) is None:
        return "hf cache rm removes models" if is_in_cache(path) else "rm removes it"
    where = "" if folder.parent.name == "hub" else f" --cache-dir {shlex.quote(str(folder.parent))}"
    return f"hf cache rm {repo.kind.removesuffix('s')}/{repo.name}{where} removes it"
