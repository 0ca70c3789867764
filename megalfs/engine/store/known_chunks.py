"""Maps chunks to local blobs. The chunk ids of all manifests stay sorted in memory while the store is open.

A pull looks up all its chunks at once. Without this table, each pull opened every local manifest, so a thousand files
cost a million reads.
"""

import threading
import time
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from megalfs.engine.formats.columns import find_column
from megalfs.engine.formats.ids import DIGEST_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from numpy.typing import NDArray

    from megalfs.engine.formats.digests import Digests
    from megalfs.engine.formats.ids import ManifestId, Oid

# Each file of a pull lists the manifests. A store with more than this number pauses between listings.
ALWAYS_LISTED_MAX = 256
LISTING_SHARE = 0.02  # of the time, at most


class _Column(Struct, frozen=True):
    """The sorted 8-byte prefixes of chunk ids, each with its manifest's number. Ties are oldest first."""

    keys: NDArray[np.uint64]
    owners: NDArray[np.int32]

    @classmethod
    def of(cls, keys: NDArray[np.uint64], owners: NDArray[np.int32]) -> _Column:
        order = np.argsort(keys, kind="stable")
        return cls(keys[order], owners[order])

    def merged(self, newer: _Column) -> _Column:
        return _Column.of(
            np.concatenate((self.keys, newer.keys)), np.concatenate((self.owners, newer.owners))
        )


class KnownChunks:
    """The chunk table of one store. Thread-safe."""

    def __init__(
        self,
        held: Callable[[], Sequence[tuple[ManifestId, Oid]]],
        read: Callable[[Sequence[tuple[ManifestId, Oid]]], Iterable[tuple[ManifestId, bytes]]],
    ) -> None:
        """
        Args:
            held: lists the manifests of all blobs that are here.
            read: yields the encoded bytes of these manifests, and skips unreadable ones.
        """
        self._held, self._read = held, read
        self._list_at = 0.0
        self._lock = threading.Lock()
        self._manifests: list[ManifestId] = []  # by number
        self._listed: set[ManifestId] = set()
        # Each column is at least twice as long as the next, so few entries are sorted again.
        self._columns: list[_Column] = []

    def catch_up(self) -> None:
        """Adds the manifests of blobs that arrived since the last listing. Blocks."""
        with self._lock:
            if time.monotonic() < self._list_at:
                return
            cpu_s = time.thread_time()
            held = self._held()
            fresh = [each for each in held if each[0] not in self._listed]
            pause_s = (time.thread_time() - cpu_s) / LISTING_SHARE if len(held) > ALWAYS_LISTED_MAX else 0.0
            self._add(fresh)
            self._list_at = time.monotonic() + pause_s

    def _add(self, fresh: Sequence[tuple[ManifestId, Oid]]) -> None:
        keys, counts, first = [], [], len(self._manifests)
        for manifest_id, encoded in self._read(fresh):
            chunk_ids = find_column(encoded, "blake3")
            keys.append(memoryview(chunk_ids).cast("Q")[:: DIGEST_BYTES // 8].tobytes())
            counts.append(len(chunk_ids) // DIGEST_BYTES)
            self._manifests.append(manifest_id)
        self._listed.update(manifest_id for manifest_id, _ in fresh)
        if any(counts):
            owners = np.repeat(np.arange(first, len(self._manifests), dtype=np.int32), counts)
            self._columns.append(_Column.of(np.frombuffer(b"".join(keys), np.uint64), owners))
        while len(self._columns) > 1 and len(self._columns[-2].keys) < 2 * len(self._columns[-1].keys):
            newer = self._columns.pop()
            self._columns[-1] = self._columns[-1].merged(newer)

    def best_for(self, chunk_ids: Digests) -> ManifestId | None:
        """The manifest that has most of these chunks; None if no manifest has any."""
        wanted, found = _keys(chunk_ids), [np.zeros(0, np.int32)]
        with self._lock:
            for column in self._columns:
                slots = np.searchsorted(column.keys, wanted)
                slots[slots == len(column.keys)] = 0
                is_there = column.keys[slots] == wanted
                found.append(column.owners[slots[is_there]])
                wanted = wanted[~is_there]
            owners, counts = np.unique(np.concatenate(found), return_counts=True)
            return self._manifests[owners[counts.argmax()]] if len(owners) else None

    def forget(self, manifest_id: ManifestId) -> None:
        """Drops a manifest whose blob is gone. `catch_up` adds it again if the blob returns."""
        with self._lock:
            self._listed.discard(manifest_id)
            numbers = [number for number, each in enumerate(self._manifests) if each == manifest_id]
            kept = [~np.isin(column.owners, numbers) for column in self._columns]
            pairs = zip(self._columns, kept, strict=True)
            self._columns = [
                _Column(each.keys[stays], each.owners[stays]) for each, stays in pairs if stays.any()
            ]


def _keys(chunk_ids: Digests) -> NDArray[np.uint64]:
    return np.ascontiguousarray(chunk_ids[:, :8]).view(np.uint64).reshape(-1)
