"""The manifests of a root and their signatures.

The manifest of a large blob is a file. That of a small blob is in the record log, or follows from the blob's bytes.
"""

import hashlib
import os
import threading
from collections import OrderedDict
from contextlib import suppress
from functools import cached_property
from itertools import batched
from typing import TYPE_CHECKING

from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.stamp import ChangedError, open_regular
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.signing import SIGNATURES_MAX, parse_signatures, sign_manifest
from megalfs.engine.store.index import Index
from megalfs.engine.store.index_manifests import KnownManifest
from megalfs.engine.store.record_log import LOGGED_BYTES_MAX
from megalfs.engine.store.sidecars import Sidecars
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.protocol.signing import ManifestSignature
    from megalfs.engine.store.known_chunks import KnownChunks
    from megalfs.engine.store.root import Root

READ_AT_ONCE = 256  # manifests in one query
CACHED_MANIFESTS_MAX = 256
CACHED_CHUNKS_MAX = 256 << 10  # manifests kept decoded: 256 Ki chunks are some 20 MB


class Manifests:
    """The manifests of one root. Thread-safe."""

    def __init__(self, root: Root, index: Index, sidecars: Sidecars) -> None:
        self._root = root
        self._index = index
        self._sidecars = sidecars
        self._lock = threading.RLock()
        self._decoded: OrderedDict[ManifestId, Manifest] = OrderedDict()

    @cached_property
    def known_chunks(self) -> KnownChunks:
        """Which blob has which chunk."""
        from megalfs.engine.store.known_chunks import KnownChunks

        return KnownChunks(self._index.manifests.held, self._each_encoded)

    def of(self, oid: Oid) -> list[ManifestId]:
        """The unrefuted manifests of a blob, locally computed ones first."""
        return [known.id for known in self._index.manifests.of(oid) if not known.is_refuted]

    def load(self, manifest_id: ManifestId, oid: Oid) -> Manifest:
        """A decoded manifest; the last few stay in memory.

        Raises:
            NotFoundError: there is none, or it was damaged on disk (and is forgotten).
        """
        with self._lock:
            if manifest_id in self._decoded:
                self._decoded.move_to_end(manifest_id)
                return self._decoded[manifest_id]
        # Without the lock: this needs the index, and a thread inside a transaction may be loading a manifest too.
        found = self._read(manifest_id, oid)
        with self._lock:
            found = self._decoded.setdefault(manifest_id, found)
            while len(self._decoded) > 1 and self._is_cache_full():
                self._decoded.popitem(last=False)
            return found

    def _is_cache_full(self) -> bool:
        cached = self._decoded.values()
        return (
            len(cached) > CACHED_MANIFESTS_MAX or sum(each.chunk_count for each in cached) > CACHED_CHUNKS_MAX
        )

    def _read(self, manifest_id: ManifestId, oid: Oid) -> Manifest:
        from megalfs.engine.chunk.manifest import Manifest

        try:
            return Manifest.decode(self.encoded(manifest_id, oid), oid=oid)
        except NotFoundError:
            is_small = self._index.manifests.small(manifest_id) is not None  # it returns with its file
            if not is_small and any(each.id == manifest_id for each in self._index.manifests.of(oid)):
                with self._index.noting(oid):
                    self._index.manifests.drop(manifest_id)
            raise

    def encoded(self, manifest_id: ManifestId, oid: Oid) -> bytes:
        """The bytes of a manifest, to be sent on."""
        small = self._index.manifests.small(manifest_id)
        if small is not None:
            for encoded in [small[2]] if small[2] else self._derived_manifests(oid):
                if hashlib.sha256(encoded).digest() == manifest_id.raw:
                    return encoded
        return self._sidecars.read_manifest(manifest_id, oid)

    def _each_encoded(self, wanted: Sequence[tuple[ManifestId, Oid]]) -> Iterator[tuple[ManifestId, bytes]]:
        """As `encoded`, for thousands. Those that cannot be read are left out."""
        for some in batched(wanted, READ_AT_ONCE, strict=False):
            logged = self._index.manifests.logged(manifest_id for manifest_id, _ in some)
            for manifest_id, oid in some:
                encoded = logged.get(manifest_id.raw, b"")
                is_right = hashlib.sha256(encoded).digest() == manifest_id.raw
                with suppress(MegalfsError):
                    yield manifest_id, encoded if is_right else self.encoded(manifest_id, oid)

    def _derived_manifests(self, oid: Oid) -> Iterator[bytes]:
        """The manifests that follow from the present bytes of each file of a blob."""
        from megalfs.engine.chunk.one_chunk import ONE_CHUNK_BYTES_MAX, one_chunk_manifest

        for place in self._index.each_place(oid):
            if hangs(place.path):
                continue
            with suppress(OSError, ChangedError), os.fdopen(open_regular(place.path), "rb") as file:
                yield one_chunk_manifest(file.read(ONE_CHUNK_BYTES_MAX)).encode()

    def signatures(self, manifest_id: ManifestId, oid: Oid) -> tuple[ManifestSignature, ...]:
        """The signatures of a manifest, not checked."""
        is_signed, others, _ = self._index.manifests.small(manifest_id) or (False, "", b"")
        key = self._root.identity.load_key() if is_signed else None
        own = [] if key is None else [sign_manifest(key, manifest_id)]
        return one_per_key(*own, *self._sidecars.signatures(manifest_id, oid), *parse_signatures(others))

    def add(self, manifest: Manifest, signatures: Iterable[ManifestSignature] = ()) -> bool:
        """Stores a manifest from another node. False if it was refuted here before."""
        known = self._index.manifests.get(manifest.id)
        if known is not None and known.is_refuted:
            return False
        self._sidecars.write_manifest(manifest.id, manifest.oid, manifest.encode())
        self._sidecars.add_signatures(manifest.id, manifest.oid, signatures)
        with self._index.writing(manifest.oid):
            self._index.manifests.put(KnownManifest(manifest.id, manifest.oid, manifest.chunk_count))
        return True

    def note(self, manifest: Manifest) -> None:
        """Keeps the manifest of an unfinished pull. For a small blob, this adds no file to the root."""
        if manifest.size > LOGGED_BYTES_MAX:
            self.add(manifest)
            return
        with self._index.writing(manifest.oid):
            self._index.manifests.put_noted(
                KnownManifest(manifest.id, manifest.oid, manifest.chunk_count), manifest.encode()
            )

    def is_refuted(self, manifest_id: ManifestId) -> bool:
        """Whether this manifest was proven wrong."""
        known = self._index.manifests.get(manifest_id)
        return known is not None and known.is_refuted

    def refute(self, manifest_id: ManifestId, oid: Oid) -> None:
        """Records that a manifest is wrong. It is never used or offered again."""
        self._sidecars.mark_refuted(manifest_id, oid)
        with self._lock:
            self._decoded.pop(manifest_id, None)
        with self._index.writing(oid):
            self._index.manifests.drop_noted(manifest_id)
            self._index.manifests.put(KnownManifest(manifest_id, oid, 0, is_refuted=True))


def one_per_key(*signatures: ManifestSignature) -> tuple[ManifestSignature, ...]:
    """The last signature of each key, up to the limit."""
    return tuple({signature.key: signature for signature in signatures}.values())[:SIGNATURES_MAX]
