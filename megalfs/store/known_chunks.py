"""Maps chunks to local blobs. The chunk ids of all manifests stay sorted in memory while the store is open.

A pull looks up all its chunks at once. Without this table, each pull opened every local manifest, so a thousand files
cost a million reads.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from megalfs.core.manifest import Manifest
    from megalfs.formats.digests import Digests
    from megalfs.formats.ids import ManifestId, Oid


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
        load: Callable[[ManifestId, Oid], Manifest],
    ) -> None:
        """
        Args:
            held: lists the manifests of all blobs that are here.
            load: reads one; may raise NotFoundError.
        """
        self._held, self._load = held, load
        self._lock = threading.Lock()
        self._manifests: list[ManifestId] = []  # by number
        self._listed: set[ManifestId] = set()
        # Each column is at least twice as long as the next, so few entries are sorted again.
        self._columns: list[_Column] = []

    def catch_up(self) -> None:
        """Adds the manifests of blobs that arrived since the last call. Blocks."""
        with self._lock:
            fresh = [each for each in self._held() if each[0] not in self._listed]
            keys, owners = [], []
            for manifest_id, oid in fresh:
                self._listed.add(manifest_id)
                try:
                    column = _keys(self._load(manifest_id, oid).blake3)
                except NotFoundError:
                    continue
                keys.append(column)
                owners.append(np.full(len(column), len(self._manifests), np.int32))
                self._manifests.append(manifest_id)
            if keys:
                self._columns.append(_Column.of(np.concatenate(keys), np.concatenate(owners)))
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
