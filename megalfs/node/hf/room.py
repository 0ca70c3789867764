"""Keeps a node's downloads from taking the room that their clients need, on the disk and in a quota.

A client in the node's cache has a second copy of a file only until that file is whole. Any other client keeps its
copies, as with `--local-dir`, and may write them to the same disk. The node does not know which further files a client
wants. So it guesses, and leaves room for each guess that fits the disk at all.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.core.hf import series_of
from megalfs.node.pull.in_memory import FILE_BYTES_MAX, FILES_MIN
from megalfs.store.claim import PART_SUFFIX
from megalfs.store.hf_cache import unlinked_in
from megalfs.store.quota import Quotas, Room

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.core.hf import HfRepo
    from megalfs.node.hf.wanted import WantedFile
    from megalfs.store.hf_cache import HfCache

log = logging.getLogger(__name__)

FILE_BYTES = 8 << 10  # a file's last block, and the client's note
UNWRITTEN_BYTES_MAX = 160 << 20  # of small files that only the node or only its client has written
QUOTA_S = 0.5  # small files reuse the answer about a quota this long
FLOOR_SHARE, FLOOR_S_MAX = 50, 10.0  # a floor holds for this multiple of the time that it took


class Space(Struct, frozen=True):
    """The cache's disk before a download.

    Attributes:
        room: it includes the partial that the download would resume.
        guesses: sets of missing files that the client may want, with their sizes by ETag.
        unfinished_bytes: the bytes that unfinished copies take already. None if the client writes them elsewhere.
        margin_bytes: what the client may need beyond the sizes of a guess.
    """

    room: Room
    guesses: Sequence[Mapping[str, int]] = ()
    unfinished_bytes: int | None = 0
    margin_bytes: int = 0


class ClientRoom:
    """One for each node. Thread-safe; all methods but `allows` block."""

    def __init__(self, cache: HfCache) -> None:
        self._cache = cache
        self._quotas = Quotas()
        # The free bytes that a commit needed when it was refused. The cache never shows the files that were passed to
        # a client elsewhere, so later guesses count them again, and may seem not to fit at all.
        self._needed: dict[tuple[HfRepo, str], int] = {}
        # A data set's list is too long to read for each file. A floor is a number of free bytes that suffices for
        # all guesses of a commit and a series of shards. Each has the time at which it expires.
        self._floors: dict[tuple[HfRepo, str, str | None], tuple[int, float]] = {}

    def measure(self, wanted: WantedFile, blobs: Path, coming_bytes: int) -> Space:
        """Looks at the disk of a model's `blobs` directory."""
        room = self._quotas.room(blobs)
        if self._is_ample(wanted, room, coming_bytes):
            return Space(room)
        names = _names_in(blobs)
        unfinished = {name for name in names if name.endswith((".incomplete", PART_SUFFIX))}
        own = {name for name in unfinished if name.startswith(f".{wanted.file.etag}.")}
        room = room.plus(_taken(blobs, own))
        begun_etags = {name.partition(".")[0] for name in unfinished}
        if wanted.file.etag not in begun_etags:
            return self._elsewhere(wanted, room, blobs)
        likely = self._guess(wanted, room, names, begun_etags).guesses[:1]
        return Space(room, likely, unfinished_bytes=_taken(blobs, unfinished - own))

    def allows(self, wanted: WantedFile, space: Space, coming: Mapping[str, int]) -> bool:
        """Whether the node may store a file, beside its running downloads with their sizes by ETag."""
        size, commit = wanted.file.size, (wanted.repo, wanted.commit.id)
        needed, room = 2 * (size + sum(coming.values())), space.room.plus(space.unfinished_bytes or 0)
        if space.unfinished_bytes is None and room.soft < self._needed.get(commit, 0):
            return False
        for files in space.guesses:
            rest = sum(files.values()) - sum(files.get(etag, 0) for etag in {wanted.file.etag, *coming})
            if rest and rest + size <= room.hard and room.soft < rest + needed + space.margin_bytes:
                if space.unfinished_bytes is None:
                    self._needed[commit] = rest + needed + space.margin_bytes
                return False
        return space.room.soft >= needed

    def allows_small(self, files: Sequence[WantedFile], blobs: Path) -> bool:
        """Whether the node may store files of one commit from memory. Their clients may write them elsewhere."""
        wanted, coming = files[0], {each.file.etag: each.file.size for each in files[1:]}
        room = self._quotas.room(blobs, age_s_max=QUOTA_S)
        is_ample = self._is_ample(wanted, room, sum(coming.values()))
        if self.allows(wanted, Space(room) if is_ample else self._elsewhere(wanted, room, blobs), coming):
            return True
        _warn_of_small(wanted.repo, self._cache.directory)
        return False

    def _is_ample(self, wanted: WantedFile, room: Room, coming_bytes: int) -> bool:
        """Whether no guess is needed."""
        floor, until = self._floors.get(_floor_key(wanted), (0, 0.0))
        if (began := time.monotonic()) >= until:
            floor = 2 * sum(file.size + FILE_BYTES for file in wanted.listed)
            self._keep_floor(wanted, floor, began)
        needed = self._needed.get((wanted.repo, wanted.commit.id), 0)
        return room.soft >= max(needed, floor + 2 * (wanted.file.size + coming_bytes))

    def _keep_floor(self, wanted: WantedFile, floor: int, began: float) -> None:
        if len(wanted.listed) >= FILES_MIN:
            now = time.monotonic()
            floors = {key: each for key, each in self._floors.items() if now < each[1]}
            floors[_floor_key(wanted)] = floor, now + min(FLOOR_SHARE * (now - began), FLOOR_S_MAX)
            self._floors = floors

    def _elsewhere(self, wanted: WantedFile, room: Room, blobs: Path) -> Space:
        """The space for a client that does not write to the cache."""
        if room.soft < self._needed.get((wanted.repo, wanted.commit.id), 0):
            return Space(room, unfinished_bytes=None)
        return self._guess(wanted, room, _names_in(blobs))

    def _guess(
        self, wanted: WantedFile, room: Room, names: Collection[str], begun_etags: Collection[str] = ()
    ) -> Space:
        """Guesses the begun files with the other shards of the wanted one, and then all missing files."""
        began, series = time.monotonic(), series_of(wanted.file.path)
        snapshot = self._cache.snapshot(wanted.repo, wanted.commit.id)
        unlinked = {str(each.path).removeprefix(f"{snapshot}/") for each in unlinked_in(snapshot.parents[1])}
        likely, missing, small_bytes = {}, {}, 0
        for file in wanted.listed:
            if (etag := file.etag) not in names and file.path not in unlinked:
                missing[etag] = file.size
                if etag in begun_etags or (series is not None and series_of(file.path) == series):
                    likely[etag] = file.size
                if file.oid is None or (wanted.is_of_many and file.size <= FILE_BYTES_MAX):
                    small_bytes += file.size
        margin = min(small_bytes, UNWRITTEN_BYTES_MAX) + FILE_BYTES * len(missing)
        fitting = [size for each in (likely, missing) if (size := sum(each.values())) <= room.hard]
        self._keep_floor(wanted, max(fitting, default=0) + margin, began)
        return Space(room, (likely, missing), unfinished_bytes=None, margin_bytes=margin)


def _floor_key(wanted: WantedFile) -> tuple[HfRepo, str, str | None]:
    return wanted.repo, wanted.commit.id, series_of(wanted.file.path)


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
