"""Keeps a node's downloads from taking the disk space that their clients need.

A client in the node's cache has a second copy of a file only until that file is whole. Any other client keeps its
copies, as with `--local-dir`, and may write them to the same disk. The node does not know which further files a client
wants. So it guesses, and leaves room for each guess that fits the disk at all.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.core.hf import series_of
from megalfs.store.claim import PART_SUFFIX

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.core.hf import HfRepo
    from megalfs.formats.ids import Oid
    from megalfs.node.hf.wanted import WantedFile
    from megalfs.store.hf_cache import HfCache

LISTED_MAX = 2000  # each download looks for all of these files in the cache


class Space(Struct, frozen=True):
    """The cache's disk before a download.

    Attributes:
        free: in bytes, including the partial that the download would resume.
        guesses: sets of missing files that the client may want, with their sizes.
        unfinished_bytes: the bytes that unfinished copies take already. None if the client writes them elsewhere.
    """

    free: int
    guesses: Sequence[Mapping[Oid, int]] = ()
    unfinished_bytes: int | None = 0


class ClientRoom:
    """One for each node. Owned by the event loop, except for `measure`."""

    def __init__(self, cache: HfCache) -> None:
        self._cache = cache
        # The free bytes that a commit needed when it was refused. The cache never shows the files that were passed to
        # a client elsewhere, so later guesses count them again, and may seem not to fit at all.
        self._needed: dict[tuple[HfRepo, str], int] = {}

    def measure(self, wanted: WantedFile, blobs: Path, coming_bytes: int) -> Space:
        """Looks at the disk of a model's `blobs` directory. Blocks."""
        free, listed = shutil.disk_usage(blobs).free, wanted.listed
        if len(listed) > LISTED_MAX or free >= 2 * (coming_bytes + sum(file.size for file in listed)):
            return Space(free)
        own = set(blobs.glob(f".{wanted.file.etag}.*{PART_SUFFIX}"))
        free += sum(map(_taken, own))
        unfinished = list(blobs.glob("*.incomplete"))
        begun_etags = {path.name.partition(".")[0] for path in unfinished}
        series, missing, likely = series_of(wanted.file.path), {}, {}
        for file in listed:
            if file.oid is not None and self._cache.find(wanted.repo, wanted.commit.id, file) is None:
                missing[file.oid] = file.size
                if file.etag in begun_etags or (series is not None and series_of(file.path) == series):
                    likely[file.oid] = file.size
        if wanted.file.etag not in begun_etags:
            return Space(free, (likely, missing), unfinished_bytes=None)
        unfinished += set(blobs.glob(f".*{PART_SUFFIX}")) - own
        return Space(free, (likely,), unfinished_bytes=sum(map(_taken, unfinished)))

    def allows(self, wanted: WantedFile, space: Space, coming: Mapping[Oid, int]) -> bool:
        """Whether the node may store a file, beside the sizes of its running downloads."""
        size, commit = wanted.file.size, (wanted.repo, wanted.commit.id)
        needed, room = 2 * (size + sum(coming.values())), space.free + (space.unfinished_bytes or 0)
        if space.unfinished_bytes is None and room < self._needed.get(commit, 0):
            return False
        for files in space.guesses:
            rest = sum(each for oid, each in files.items() if oid != wanted.oid and oid not in coming)
            if rest and rest + size <= room < rest + needed:
                if space.unfinished_bytes is None:
                    self._needed[commit] = rest + needed
                return False
        return space.free >= needed


def _taken(path: Path) -> int:
    with suppress(OSError):  # it may be whole by now
        return path.lstat().st_blocks * 512
    return 0
