"""Keeps a node's downloads from taking the room that their clients need, on the disk and in a quota.

A client in the node's cache has a second copy of a file only until that file is whole. Any other client keeps its
copies, as with `--local-dir`, and may write them to the same disk. So the node stores a file by three rules:

1. The other shards of its series still fit, if they fit at all.
2. For a client outside the cache, so do all other files of the commit.
3. If the commit would never fit, that client wants only a part of it. Then twice the size of the node's copies of the
   commit stays free.

By the third rule, a larger selection can still fill the disk. The node reads user and group quotas with
`/usr/bin/quota`, on NFS through `rquotad`. It sees no other quota, and no limit on the number of files.

With a full root, a node cannot share cached files that it has not hashed. It cannot start on a full btrfs, or on a
full root that it has never used.
"""

import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.quota import Quotas, Room
from megalfs.engine.disk.takeover import PART_SUFFIX
from megalfs.engine.pull.small.in_memory import FILE_BYTES_MAX
from megalfs.hub.cache.cache import unlinked_in
from megalfs.hub.core.values import series_of

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.core.values import HfFile, HfRepo
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

COMMIT = "/"  # the group of all files; no series has this name
FILE_BYTES = 8 << 10  # a file's last block, and the client's note
UNWRITTEN_BYTES_MAX = 160 << 20  # of files that only the node or only its client has written
QUOTA_S = 0.5  # small files reuse the answer about a quota this long
REUSE_SHARE, REUSE_S_MAX = 50, 10.0  # a count of missing files is reused for this multiple of its time


class Missing:
    """The files of a commit that the cache lacks, with their total and that of each series.

    Attributes:
        stored_bytes: of the commit's other files.
    """

    def __init__(
        self, files: Iterable[HfFile] = (), *, stored_bytes: int = 0, is_of_many: bool = False
    ) -> None:
        self.stored_bytes = stored_bytes
        self._files = {file.etag: file for file in files}
        self._totals: Counter[str] = Counter()
        self._unstored_bytes = 0  # of files that the node sends from memory
        for file in self._files.values():
            self._totals.update(dict.fromkeys(_groups(file.path), file.size))
            if file.oid is None or (is_of_many and file.size <= FILE_BYTES_MAX):
                self._unstored_bytes += file.size
        self._overhead_bytes = FILE_BYTES * len(self._files)

    @property
    def margin_bytes(self) -> int:
        """How far the totals may be off for a client outside the cache. It may still hold stored files in memory."""
        return min(self.stored_bytes + self._unstored_bytes, UNWRITTEN_BYTES_MAX) + self._overhead_bytes

    def __bool__(self) -> bool:
        return bool(self._files)

    def rest(self, group: str, *, plus: Collection[str], minus: Collection[str]) -> int:
        """The bytes of a series, or of COMMIT. `plus` and `minus` are the ETags of files to add and to leave out."""
        rest = self._totals[group]
        for file in filter(None, map(self._files.get, {*plus, *minus})):
            rest -= file.size if group in _groups(file.path) else 0
            rest += 0 if file.etag in minus else file.size
        return rest

    def remove(self, etag: str) -> None:
        """Counts a file as stored."""
        if (file := self._files.pop(etag, None)) is not None:
            self._totals.subtract(dict.fromkeys(_groups(file.path), file.size))
            self.stored_bytes += file.size


class Space(Struct, frozen=True):
    """The cache's disk before a download.

    Attributes:
        room: it includes the partial that the download would resume.
        missing: empty if the whole commit fits twice.
        begun_etags: the files that clients are writing in the cache. Empty if this client writes elsewhere.
        unfinished_bytes: the bytes that the unfinished copies of those files take already.
    """

    room: Room
    missing: Missing
    begun_etags: Collection[str] = ()
    unfinished_bytes: int = 0


class ClientRoom:
    """One for each node. Thread-safe; all methods but `admits` block."""

    def __init__(self, cache: HfCache) -> None:
        self._cache = cache
        self._quotas = Quotas()
        self._warning = threading.Lock()
        # The free bytes that a commit needed when it was refused, for each kind of client. Files that were passed
        # through appear in the cache late or never. Later counts include them again, and may seem not to fit at all.
        self._needed: dict[tuple[HfRepo, str, bool], int] = {}
        self._counts: dict[tuple[HfRepo, str], tuple[Missing, float]] = {}  # each with its expiry

    def measure(self, wanted: WantedFile, blobs: Path, coming_bytes: int) -> Space:
        """Looks at the disk of a model's `blobs` directory."""
        room = self._quotas.room(blobs)
        if not (missing := self._missing(wanted, blobs, room.soft - 2 * coming_bytes)):
            return Space(room, missing)
        unfinished = {name for name in _names_in(blobs) if name.endswith((".incomplete", PART_SUFFIX))}
        own = {name for name in unfinished if name.startswith(f".{wanted.file.etag}.")}
        room, begun_etags = room.plus(_taken(blobs, own)), {name.partition(".")[0] for name in unfinished}
        if wanted.file.etag not in begun_etags:
            return Space(room, missing)
        return Space(room, missing, begun_etags, _taken(blobs, unfinished - own))

    def admits(self, wanted: WantedFile, space: Space, coming: Mapping[str, int]) -> bool:
        """Whether the node may store a file, beside its running downloads with their sizes by ETag."""
        file, is_elsewhere = wanted.file, not space.begun_etags
        download = wanted.repo, wanted.commit.id, is_elsewhere
        needed, room = 2 * (file.size + sum(coming.values())), space.room.plus(space.unfinished_bytes)
        if room.soft < self._needed.get(download, 0):
            return False
        margin, etags = space.missing.margin_bytes if is_elsewhere else 0, {file.etag, *coming}
        for group in _groups(file.path) if is_elsewhere else [series_of(file.path) or ""]:
            rest = space.missing.rest(group, plus=space.begun_etags, minus=etags)
            if rest + file.size - margin <= room.hard:
                least = rest + needed + margin if rest else 0
            else:
                least = 2 * space.missing.stored_bytes + needed * 3 // 2 if group == COMMIT else 0
            if room.soft < least:
                self._needed[download] = least
                return False
        if space.room.soft < needed:
            return False
        for etag in etags:
            space.missing.remove(etag)
        return True

    def admits_small(self, files: Sequence[WantedFile], blobs: Path) -> bool:
        """Whether the node may store files of one commit from memory. Their clients may write them elsewhere."""
        wanted, coming = files[0], {each.file.etag: each.file.size for each in files[1:]}
        room = self._quotas.room(blobs, age_s_max=QUOTA_S)
        if not (
            is_admitted := self.admits(wanted, Space(room, self._missing(wanted, blobs, room.soft)), coming)
        ):
            with self._warning:  # threads that miss the function's cache together would all warn
                _warn_of_small(wanted.repo, self._cache.directory)
        return is_admitted

    def _missing(self, wanted: WantedFile, blobs: Path, free: int) -> Missing:
        """Counts the missing files. A data set's list is too long to read for each of them."""
        commit, began = (wanted.repo, wanted.commit.id), time.monotonic()
        if (recent := self._counts.get(commit)) is not None and began < recent[1]:
            return recent[0]
        missing = Missing()
        if free < 2 * sum(file.size + FILE_BYTES for file in wanted.listed):
            snapshot, names = self._cache.snapshot(*commit), _names_in(blobs)
            shown = {str(each.path).removeprefix(f"{snapshot}/") for each in unlinked_in(snapshot.parents[1])}
            absent = [file for file in wanted.listed if file.etag not in names and file.path not in shown]
            stored_bytes = sum(file.size for file in wanted.listed) - sum(file.size for file in absent)
            missing = Missing(absent, stored_bytes=stored_bytes, is_of_many=wanted.is_of_many)
        now = time.monotonic()
        counts = {key: each for key, each in self._counts.items() if now < each[1]}
        self._counts = counts | {commit: (missing, now + min(REUSE_SHARE * (now - began), REUSE_S_MAX))}
        return missing


def _groups(path: str) -> list[str]:
    """The series of a file, if it is a shard, and COMMIT."""
    series = series_of(path) if "-of-" in path else None
    return [COMMIT] if series is None else [series, COMMIT]


def _names_in(blobs: Path) -> set[str]:
    return set(os.listdir(blobs))  # noqa: PTH208 - a Path for each blob costs more than the call


def _taken(blobs: Path, names: Iterable[str]) -> int:
    total = 0
    for name in names:
        with suppress(OSError):  # it may be whole by now
            total += (blobs / name).lstat().st_blocks * 512
    return total


@lru_cache
def _warn_of_small(repo: HfRepo, cache: Path) -> None:
    """Warns once, although a data set has many files."""
    log.warning("cannot store the small files of %s: its clients need the room in %s", repo.path, cache)
