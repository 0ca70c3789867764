"""Records which files hold a blob, and forgets that again. The index and the sidecars are changed together.

A blob of up to 64 MiB is recorded as a line of the record log. Larger blobs, trees, and files that were published
individually have sidecars: links name their manifests, and the other hosts of a shared root read them.
"""

import os
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.paths import entries, one_spelling
from megalfs.engine.disk.stamp import ChangedError, Stamp
from megalfs.engine.disk.syncs import sync_noted
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.signing import format_signatures
from megalfs.engine.store.blob_access import BlobAccess
from megalfs.engine.store.index import Blob, Index, Place
from megalfs.engine.store.index_manifests import KnownManifest
from megalfs.engine.store.manifests import one_per_key
from megalfs.engine.store.reasons import Reasons, encode_reasons
from megalfs.engine.store.record_log import LOGGED_BYTES_MAX
from megalfs.engine.store.sidecars import Sidecars
from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.protocol.signing import ManifestSignature
    from megalfs.engine.store.manifests import Manifests
    from megalfs.engine.store.root import Root


class HashedFile(Struct, frozen=True, gc=False):
    """A file whose bytes were proven when it had this stamp. Its path is absolute."""

    path: str
    manifest: Manifest | EncodedManifest
    stamp: Stamp
    reasons: Reasons
    is_computed: bool = True
    signatures: str = ""


class Records:
    """Changes the records of one host. Thread-safe."""

    def __init__(
        self, root: Root, index: Index, sidecars: Sidecars, manifests: Manifests, access: BlobAccess
    ) -> None:
        self._root = root
        self._index = index
        self._sidecars = sidecars
        self._manifests = manifests
        self._access = access
        self._needs_sidecar: set[Oid] = set()  # in the running transaction, even if the record log has them

    def adopt(
        self,
        path: Path,
        manifest: Manifest | EncodedManifest,
        reasons: Reasons,
        *,
        stamp: Stamp | None = None,
        signatures: Iterable[ManifestSignature] = (),
        is_computed: bool = False,
        has_sidecars: bool = False,
    ) -> Blob:
        """Records that a file holds a blob, after its bytes were verified. The result lists only this file.

        Args:
            reasons: why it is served. They replace those of an earlier record of this path.
            stamp: the file's stamp at verification; None takes the current stamp.
            is_computed: this machine hashed every chunk itself, with SHA-256 as well.
            has_sidecars: write sidecars for a small blob too.
        """
        path = path.absolute()
        if stamp is None:
            with map_os_errors(f"cannot add {str(path)!r} to the index"):
                stamp = Stamp.of(path.lstat())
        if stamp.size != manifest.size:
            raise ChangedError(f"{str(path)!r} has {stamp.size} bytes, its manifest {manifest.size}")
        if manifest.size <= LOGGED_BYTES_MAX and not has_sidecars and not self._root.has_blob_at(path):
            text = ""
            if signatures := tuple(signatures):
                text = format_signatures(
                    one_per_key(*self._manifests.signatures(manifest.id, manifest.oid), *signatures)
                )
            with self._index.writing():
                self.adopt_small([HashedFile(str(path), manifest, stamp, reasons, is_computed, text)])
                blob = self._index.blob(manifest.oid, only=path)
            assert blob is not None
            return blob
        encoded = manifest.encode()
        known = KnownManifest(manifest.id, manifest.oid, manifest.chunk_count, is_computed)
        with self._index.change():  # `gc` and `forget` remove a manifest whose blob has no record
            self._sidecars.write_manifest(manifest.id, manifest.oid, encoded)
            self._sidecars.add_signatures(manifest.id, manifest.oid, signatures)
            return self.record(Place(path, stamp, reasons), manifest.oid, known)

    def adopt_small(self, files: Sequence[HashedFile], *, is_signed: bool = False) -> None:
        """As `adopt`, for many files of the record log in one transaction.

        Args:
            is_signed: this host signs their manifests. A signature is computed when it is asked for.
        """
        if not files:
            return
        from megalfs.engine.chunk.one_chunk import OneChunkManifest

        rows = []
        for file in files:
            manifest = file.manifest
            encoded = b"" if isinstance(manifest, OneChunkManifest) else manifest.encode()
            row = (
                manifest.id.raw,
                manifest.chunk_count,
                int(file.is_computed),
                int(is_signed),
                file.signatures,
                encoded,
            )
            rows.append(
                (os.fsencode(file.path), file.stamp, manifest.oid.raw, row, encode_reasons(file.reasons))
            )
        with self._index.writing():
            self._index.put_small(rows)
        for file in files if page_cache.drops else ():
            page_cache.drop(Path(file.path), file.stamp.size)

    def adopt_bare(self, path: Path, oid: Oid, reasons: Reasons, *, stamp: Stamp | None = None) -> Blob:
        """As `adopt`, for a blob whose SHA-256 was proven as a whole and that has no manifest."""
        path = path.absolute()
        if stamp is None:
            with map_os_errors(f"cannot add {str(path)!r} to the index"):
                stamp = Stamp.of(path.lstat())
        return self.record(Place(path, stamp, reasons), oid, None)

    def record(self, place: Place, oid: Oid, known: KnownManifest | None) -> Blob:
        """Adds a file and its manifest to the index. The manifest must already be stored.

        Returns:
            The blob. Its `places` has only this file.
        """
        with self._index.writing(oid):
            self.add_place(place, oid)
            if known is not None:
                self._index.manifests.put(known)
                self._needs_sidecar.add(oid)
            blob = self._index.blob(oid, only=place.path)
        assert blob is not None
        return blob

    def add_place(self, place: Place, oid: Oid) -> None:
        """Records one more file of a blob, without reading its other files."""
        with self._index.writing(oid):
            self._index.put_blob(oid, place.stamp.size)
            self._index.drop_place(place.path)
            self._index.put_place(oid, place)
        page_cache.drop(place.path, place.stamp.size)

    def record_directory(self, oid: Oid, directory: Path) -> None:
        """Records the directory that holds a tree's files. The tree blob does not contain this path."""
        directory = one_spelling(directory)
        previous = self._index.directory_at(directory)
        if previous != oid:
            with self._index.writing(oid, *([previous] if previous is not None else [])):
                self._index.put_directory(oid, directory)
                self._needs_sidecar.add(oid)

    def drop_directory(self, oid: Oid, directory: Path) -> None:
        """Forgets that a directory holds a tree's files."""
        with self._index.writing(oid):
            self._index.drop_directory(directory)

    def withdraw(self, oid: Oid, path: Path | None = None) -> None:
        """Stops offering a blob, or one file of it, until `recheck` hashed it again."""
        paths = [each.path for each in self._index.places(oid)] if path is None else [path]
        self.withdraw_all([(oid, each) for each in paths])

    def withdraw_all(self, files: Sequence[tuple[Oid, Path]]) -> None:
        """As `withdraw`, for many files in one transaction."""
        with self._index.noting(*(oid for oid, _ in files)) if files else nullcontext():
            for oid, path in files:
                if (place := self._index.place_of(oid, path)) is not None:
                    self._index.put_place(oid, Place(path, place.stamp, place.reasons, is_suspect=True))

    def drop_place(self, oid: Oid, path: Path) -> None:
        """Forgets that a file holds a blob."""
        with self._index.writing(oid):
            self._index.drop_place(path)

    def pin(self, oid: Oid) -> None:
        """Protects a blob's record from `gc`."""
        self._set_pinned(oid, is_pinned=True)

    def unpin(self, oid: Oid) -> None:
        """Undoes `pin`."""
        self._set_pinned(oid, is_pinned=False)

    def _set_pinned(self, oid: Oid, *, is_pinned: bool) -> None:
        if self._index.blob(oid) is None:
            raise NotFoundError(f"no blob {oid} here")
        with self._index.writing(oid):
            self._index.set_pinned(oid, is_pinned=is_pinned)

    def forget(self, oid: Oid) -> int:
        """Removes a blob's record and sidecars, but not the user's files. Returns the bytes freed."""
        freed = 0
        with self._index.writing():
            self._index.drop_blob(oid)
            self._sidecars.drop_blob(oid)
            if self._sidecars.has_shared_files(oid) and not self._is_used_by_other_host(oid):
                freed = self._sidecars.forget_manifests(oid)
                with suppress(FileNotFoundError):
                    owned = self._root.blob_path(oid)
                    freed += owned.stat().st_blocks * 512
                    owned.unlink()
        return freed

    def drop_root_copy(self, oid: Oid) -> None:
        """Removes the root's own copy of a blob. Its other files stay."""
        owned = self._root.blob_path(oid)
        with self._index.writing(oid):
            for place in self._index.places(oid):
                if self._root.has_blob_at(place.path):
                    self._index.drop_place(place.path)
            if not self._is_used_by_other_host(oid, besides=self._root.host):
                owned.unlink(missing_ok=True)

    def orphans(self) -> list[Oid]:
        """Blobs that have sidecars here, but no place record of any host of this root."""
        return [oid for oid in self._sidecars.oids() if not self._is_used_by_other_host(oid)]

    def _is_used_by_other_host(self, oid: Oid, *, besides: Path | None = None) -> bool:
        """Whether any host has a place record of the blob. Hosts of a root share manifests and small blobs."""
        hosts = self._root.path, *entries(self._root.path / "hosts")
        return any(host != besides and on_disk.exists(host / f"places/{oid}.json") for host in hosts)

    def write_sidecar(self, oid: Oid, is_logged: bool) -> None:
        """Writes a changed blob's sidecar before a commit. An existing one is always updated: it overrides the log."""
        sync_noted()
        if is_logged and oid not in self._needs_sidecar and not self._sidecars.has_blob(oid):
            return
        self._needs_sidecar.discard(oid)
        blob = self._index.blob(oid)
        if blob is None:
            self._sidecars.drop_blob(oid)
        else:
            computed = [known for known in self._index.manifests.of(oid) if known.is_computed]
            self._access.remember(oid, blob.places)
            self._sidecars.write_blob(blob, computed)
