"""Bases are other versions of a blob that both peers have. Only the difference to a base is sent.

Bases are not trusted. A changed base yields wrong bytes, which fail the check of their chunk ids.
"""

from __future__ import annotations

import threading
from array import array
from bisect import bisect_right
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.chunk.alike import Alike, alike
from megalfs.engine.disk.files import pread_into
from megalfs.engine.protocol.codec import BASES_MAX
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob
    from megalfs.engine.store.open_blob import OpenBlob

LOOKED_AT_MAX = 100  # manifests; each costs 1 ms for a blob of a few GB
SIZE_MIN = 1 << 20  # smaller blobs are not worth asking for a difference
SHARE_MIN = 1 / 16  # a base must have this share of the blob


def similar(store: Store, manifest: Manifest) -> list[Oid]:
    """The local blobs that share tensors with this blob, ordered by nearest size, then newest first."""
    if manifest.size < SIZE_MIN or not manifest.tensors:
        return []
    lengths = dict(zip(_keys(manifest), (each.length for each in manifest.tensors), strict=True))
    found: list[Oid] = []
    for oid in store.index.blobs_like(manifest.size, count_max=LOOKED_AT_MAX):
        shared = sum(filter(None, map(lengths.get, _known_keys(store, oid))))
        if oid != manifest.oid and shared >= SHARE_MIN * manifest.size and _held(store, oid) is not None:
            found.append(oid)
        if len(found) == BASES_MAX:
            break
    return found


def _held(store: Store, oid: Oid) -> Blob | None:
    blob = store.index.blob(oid)
    return blob if blob is not None and blob.is_held else None


def _known_keys(store: Store, oid: Oid) -> Sequence[int]:
    if oid not in store.known_tensors and (blob := _held(store, oid)) is not None:
        for manifest in _manifests(store, [blob]):
            store.known_tensors[oid] = _keys(manifest)
    return store.known_tensors.get(oid, ())


def _keys(manifest: Manifest) -> Sequence[int]:
    """A hash of each tensor's name, type and shape. It is valid only in this process."""
    return array("q", [hash((each.name, each.dtype, each.shape)) for each in manifest.tensors or ()])


def _manifests(store: Store, blobs: Iterable[Blob]) -> Iterator[Manifest]:
    for blob in blobs:
        with suppress(MegalfsError):
            if blob.manifests:
                yield store.load_manifest(blob.manifests[0], blob.oid)


class Bases:
    """The bases of one blob. The first thread that needs a base opens them all. Thread-safe."""

    def __init__(self, store: Store, manifest: Manifest, oids: Iterable[Oid]) -> None:
        self._store = store
        self._manifest = manifest
        self._lock = threading.Lock()  # a descriptor closed during a read may be reused for another file
        self._wanted = list(oids)
        self._open: dict[Oid, OpenBlob] = {}
        self._alike: list[Alike] = []
        self._starts: list[int] = []

    @property
    def oids(self) -> tuple[Oid, ...]:
        """The bases that are believed to be present."""
        with self._lock:
            return (*self._open, *self._wanted)

    def find(self, offset: int, size: int) -> tuple[int, tuple[Oid, int] | None]:
        """Finds the base for the bytes at `offset`.

        Returns:
            The number of bytes, up to `size`, to which the answer applies; and the base with the offset in it, or None.
        """
        with self._lock:
            self._open_all()
            at = bisect_right(self._starts, offset)
            if at and offset < self._alike[at - 1].end:
                found = self._alike[at - 1]
                return min(size, found.end - offset), (found.base, found.base_offset + offset - found.offset)
            return (min(size, self._starts[at] - offset) if at < len(self._starts) else size), None

    def read(self, oid: Oid, offset: int, view: memoryview) -> bool:
        """Fills `view` from a base. False if the base is missing or has changed."""
        with self._lock:
            self._open_all()
            opened = self._open.get(oid)
            if opened is None:
                return False
            with suppress(MegalfsError, OSError):
                if pread_into(opened.fd, view, offset) == len(view):
                    opened.check()
                    return True
            self._close([oid])
            return False

    def let_go_below(self, directory: Path) -> None:
        """Closes the bases whose file is at or below a path."""
        with self._lock:
            self._close([oid for oid, each in self._open.items() if each.path.is_relative_to(directory)])

    def close(self) -> None:
        """Closes all bases for good."""
        with self._lock:
            self._wanted.clear()
            self._close(list(self._open))

    def _open_all(self) -> None:
        if not self._wanted:
            return
        blobs = [blob for oid in self._wanted if (blob := self._store.find(oid)) is not None]
        self._wanted.clear()
        manifests = []
        for manifest in _manifests(self._store, blobs):
            with suppress(MegalfsError):
                self._open[manifest.oid] = self._store.open(manifest.oid, may_wait=False)
                manifests.append(manifest)
        self._alike = alike(self._manifest, manifests)
        self._starts = [each.offset for each in self._alike]

    def _close(self, oids: list[Oid]) -> None:
        for oid in oids:
            self._open.pop(oid).close()
        self._alike = [each for each in self._alike if each.base in self._open]
        self._starts = [each.offset for each in self._alike]
