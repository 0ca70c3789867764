"""Finds a chunk in any blob by its digest, using a sorted column of 8-byte prefixes per manifest.

A database row would cost 59 bytes and 7 microseconds per chunk. A sorted column costs 12 bytes per chunk, and is built
from the existing manifest. Prefixes collide only if an attacker intends it, so each hit is compared in full.
"""

import hashlib
import threading
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import numpy as np
from msgspec import Struct

from megalfs.engine.disk.files import pread_into
from megalfs.engine.disk.stamp import ChangedError
from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import ManifestId
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob

DigestKind = Literal["blake3", "sha256"]

ENTRIES_MAX = 4 << 20  # 12 bytes each: 48 MiB, the chunks of 1 TB at the default profile


class PrefixColumn(Struct, frozen=True):
    """Prefixes in order, and the chunk each belongs to."""

    prefixes: NDArray[np.uint64]
    chunks: NDArray[np.uint32]

    @classmethod
    def of(cls, digests: NDArray[np.uint8]) -> PrefixColumn:
        """Sorts the first eight bytes of (n, 32) digests."""
        prefixes = np.ascontiguousarray(digests[:, :8]).view("<u8").reshape(-1)
        order = np.argsort(prefixes, kind="stable")
        return cls(prefixes[order], order.astype(np.uint32))

    def candidates(self, digest: bytes) -> list[int]:
        """The chunks with this digest's prefix. Only duplicates and forgeries give more than one."""
        prefix = np.frombuffer(digest, "<u8", count=1)[0]
        first, last = (
            np.searchsorted(self.prefixes, prefix, "left"),
            np.searchsorted(self.prefixes, prefix, "right"),
        )
        return [int(chunk) for chunk in self.chunks[first:last]]


class PrefixCache:
    """The recently used columns."""

    def __init__(self, entries_max: int = ENTRIES_MAX) -> None:
        self._entries_max = entries_max
        self._columns: OrderedDict[tuple[ManifestId, DigestKind], PrefixColumn] = OrderedDict()

    def find(
        self, manifest_id: ManifestId, kind: DigestKind, digest: bytes, load: Callable[[], Manifest]
    ) -> tuple[int, int, int] | None:
        """Chunk, offset and length of the chunk with this digest; `load` is called only where it must be."""
        key = (manifest_id, kind)
        column = self._columns.pop(key, None)
        if column is None:
            column = PrefixColumn.of(_digests(load(), kind))
        self._columns[key] = column
        self._shrink()
        chunks = column.candidates(digest)
        if not chunks:
            return None
        manifest = load()
        digests = _digests(manifest, kind)
        for chunk in chunks:
            if digests[chunk].tobytes() == digest:
                return chunk, int(manifest.offsets[chunk]), int(manifest.lengths[chunk])
        return None

    def _shrink(self) -> None:
        while len(self._columns) > 1 and self._entries() > self._entries_max:
            self._columns.popitem(last=False)

    def _entries(self) -> int:
        return sum(len(column.chunks) for column in self._columns.values())


def _digests(manifest: Manifest, kind: DigestKind) -> NDArray[np.uint8]:
    return manifest.blake3 if kind == "blake3" else manifest.sha256


class ChunkFinder:
    """Searches the columns of a store's manifests; the list of blobs is read again when the store changed."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._columns = PrefixCache()
        self._lock = threading.Lock()
        self._version: tuple[int, int, int] | None = None
        self._known: list[Blob] = []

    def find(self, kind: DigestKind, digest: bytes) -> tuple[Blob, int, int] | None:
        """The blob that has a chunk, and the chunk's offset and length in it (bytes).

        A SHA-256 from another node's manifest is recomputed before it is trusted.
        """
        for blob in self._blobs():
            for manifest_id in blob.manifests:
                with suppress(NotFoundError):
                    extent = self._extent(blob, manifest_id, kind, digest)
                    if extent is not None:
                        return blob, *extent
        return None

    def _blobs(self) -> list[Blob]:
        version = self._store.version()
        with self._lock:
            if version != self._version:
                # Held blobs come first. The others can still be reported as known, and may return.
                self._known = sorted(self._store.blobs(), key=lambda blob: not blob.is_held)
                self._version = version
            return self._known

    def _extent(
        self, blob: Blob, manifest_id: ManifestId, kind: DigestKind, digest: bytes
    ) -> tuple[int, int] | None:
        with self._lock:
            found = self._columns.find(
                manifest_id, kind, digest, lambda: self._store.manifests.load(manifest_id, blob.oid)
            )
        if found is None:
            return None
        extent = found[1:]
        return extent if kind == "blake3" or self._is_true(blob, manifest_id, extent, digest) else None

    def _is_true(self, blob: Blob, manifest_id: ManifestId, extent: tuple[int, int], digest: bytes) -> bool:
        """Whether the chunk has this SHA-256. Hashes it now, unless this machine computed the manifest."""
        known = self._store.index.manifests.get(manifest_id)
        if known is not None and known.is_computed:
            return True
        buffer = bytearray(extent[1])
        with suppress(ChangedError, NotFoundError), self._store.open(blob.oid, may_wait=False) as opened:
            is_whole = pread_into(opened.fd, buffer, extent[0]) == extent[1]
            return is_whole and hashlib.sha256(buffer).digest() == digest
        return False
