"""The files from which the index can be rebuilt: manifests, signatures, place records, name records.

A manifest file is named by its SHA-256, which is checked on each read. A damaged manifest is removed, and the blob is
published or requested again. A place record is a copy of the index rows of one blob on this host. Small blobs need none
of these files: `record_log.py` has their records.

`fill_index` builds an index from the sidecars, for `repair` and to replace a damaged or older database.
"""

import hashlib
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.json_files import Json, read_json, write_json
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.disk.paths import entries, has_bytes
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import fsync_dir, sync_later
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.protocol.signing import (
    SIGNATURES_MAX,
    ManifestSignature,
    format_signatures,
    parse_signatures,
)
from megalfs.engine.store.index import Blob, Index, Place
from megalfs.engine.store.index_manifests import KnownManifest
from megalfs.engine.store.reasons import decode_reasons, encode_reasons
from megalfs.errors import NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from megalfs.engine.store.root import Root

_HEX = re.compile(r"[0-9a-f]{64}\Z")


class Sidecars:
    """Reads and writes the sidecars of one root."""

    def __init__(self, root: Root) -> None:
        self._root = root
        self._places = str(root.places)  # as text: a Path for each of 100,000 blobs is slow
        self._shared = str(root.manifests), str(root.blobs)

    # Manifests, shared by all hosts of a root.

    def write_manifest(self, manifest_id: ManifestId, oid: Oid, encoded: bytes) -> None:
        """Keeps an encoded manifest under its id."""
        path = self._manifest_path(manifest_id, oid)
        with map_os_errors("cannot store the manifest"):
            if not self.has_manifest(manifest_id, oid):
                path.parent.mkdir(mode=0o700, exist_ok=True)
                write_atomic(path, encoded)
                sync_later(path)

    def read_manifest(self, manifest_id: ManifestId, oid: Oid) -> bytes:
        """The encoded manifest.

        Raises:
            NotFoundError: the manifest is missing or damaged. A damaged file is removed.
        """
        path = self._manifest_path(manifest_id, oid)
        with map_os_errors(f"no manifest {manifest_id} of {oid}"):
            encoded = path.read_bytes()
        if hashlib.sha256(encoded).digest() != manifest_id.raw:
            with suppress(OSError):
                path.unlink()
            raise NotFoundError(
                f"the manifest {manifest_id} was damaged on disk", hint="publish the file again"
            )
        return encoded

    def mark_refuted(self, manifest_id: ManifestId, oid: Oid) -> None:
        """Replaces a manifest that was proven wrong by an empty marker file."""
        path = self._manifest_path(manifest_id, oid)
        with map_os_errors("cannot mark a manifest as refuted"):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            path.with_suffix(".refuted").touch(mode=0o600)
            path.unlink(missing_ok=True)
            path.with_suffix(".sig").unlink(missing_ok=True)

    def manifests(self) -> Iterator[tuple[Oid, ManifestId, bool]]:
        """Every manifest on disk, and whether it is refuted."""
        for directory in _hex_entries(self._root.manifests):
            for path in sorted(directory.iterdir()):
                if _HEX.match(path.stem) and path.suffix in ("", ".refuted"):
                    yield Oid.parse(directory.name), ManifestId.parse(path.stem), path.suffix == ".refuted"

    def oids(self) -> list[Oid]:
        """Every blob that has a manifest here, or a file in the root's `blobs` directory."""
        paths = [*_hex_entries(self._root.manifests), *_hex_entries(self._root.blobs)]
        return [Oid.parse(name) for name in sorted({path.name for path in paths})]

    def has_shared_files(self, oid: Oid) -> bool:
        """Whether `oids` lists a blob."""
        return any(os.access(f"{directory}/{oid}", os.F_OK) for directory in self._shared)

    def files_of(self, oid: Oid) -> list[Path]:
        """A blob's files in the root: manifests, signatures, marks, and the small blob itself."""
        with suppress(OSError):
            return [*(self._root.manifests / str(oid)).iterdir(), self._root.blob_path(oid)]
        return [self._root.blob_path(oid)]

    def forget_manifests(self, oid: Oid) -> int:
        """Removes all manifests of a blob; returns the bytes freed."""
        directory, freed = self._root.manifests / str(oid), 0
        with suppress(FileNotFoundError):
            for path in directory.iterdir():
                freed += path.stat().st_blocks * 512
                path.unlink(missing_ok=True)
            with suppress(OSError):  # another process just added one
                directory.rmdir()
        return freed

    def signatures(self, manifest_id: ManifestId, oid: Oid) -> tuple[ManifestSignature, ...]:
        """Signatures of a manifest, as stored: nothing here checks them."""
        try:
            return parse_signatures(self._signature_path(manifest_id, oid).read_text(encoding="ascii"))
        except OSError, UnicodeDecodeError, UsageError:
            return ()

    def add_signatures(
        self, manifest_id: ManifestId, oid: Oid, signatures: Iterable[ManifestSignature]
    ) -> None:
        """Adds signatures, one per key."""
        signatures = tuple(signatures)
        if not signatures:
            return
        known = {signature.key: signature for signature in self.signatures(manifest_id, oid)}
        merged = known | {signature.key: signature for signature in signatures}
        if merged != known:
            text = format_signatures(list(merged.values())[:SIGNATURES_MAX]) + "\n"
            with map_os_errors("cannot store a signature"):
                write_atomic(path := self._signature_path(manifest_id, oid), text.encode("ascii"))
            sync_later(path)

    def has_manifest(self, manifest_id: ManifestId, oid: Oid) -> bool:
        """Whether the file of a manifest is there."""
        return has_bytes(self._manifest_path(manifest_id, oid))

    def _signature_path(self, manifest_id: ManifestId, oid: Oid) -> Path:
        return self._manifest_path(manifest_id, oid).with_suffix(".sig")

    def _manifest_path(self, manifest_id: ManifestId, oid: Oid) -> Path:
        return self._root.manifests / str(oid) / str(manifest_id)

    # Place records, of this host.

    def write_blob(self, blob: Blob, computed: list[KnownManifest]) -> None:
        """Writes the place record of a blob."""
        places: list[Json] = [
            {
                "path": str(place.path),
                "stamp": list(place.stamp.fields()),
                "suspect": place.is_suspect,
                "refuted": place.is_refuted,
                "reasons": encode_reasons(place.reasons),
            }
            for place in blob.places
        ]
        directories: list[Json] = [str(path) for path in blob.directories]
        document: dict[str, Json] = {
            "oid": str(blob.oid), "size": blob.size, "pinned": blob.is_pinned, "added": blob.added_s,
            "places": places, "directories": directories,
            "computed": {str(entry.id): entry.chunks for entry in computed},
        }  # fmt: skip
        with map_os_errors("cannot write the record of a blob"):
            write_json(self._place_path(blob.oid), document)

    def has_blob(self, oid: Oid) -> bool:
        """Whether a blob has a place record."""
        return os.access(f"{self._places}/{oid}.json", os.F_OK)

    def emptied(self) -> list[Oid]:
        """The blobs whose place records a power cut has emptied."""
        paths = on_disk.glob(self._root.places, "*.json")
        return [Oid.parse(path.stem) for path in paths if _HEX.match(path.stem) and not has_bytes(path)]

    def drop_blob(self, oid: Oid) -> None:
        """Removes the record of a blob."""
        if self.has_blob(oid):
            self._place_path(oid).unlink(missing_ok=True)

    def blobs(self) -> Iterator[tuple[Blob, list[KnownManifest]]]:
        """Every valid place record, with the manifests that were computed here."""
        for path in entries(self._root.places):
            document = read_json(path) if path.suffix == ".json" else None
            found = _blob_of(document) if document is not None else None
            if found is not None and path.stem == str(found[0].oid):
                yield found

    def _place_path(self, oid: Oid) -> Path:
        return self._root.places / f"{oid}.json"

    # Name records, of this host: rollback protection must not depend on what another host wrote.

    def write_name(self, key: bytes, name: str, record: bytes) -> None:
        """Stores a signed name record so that it survives a power cut. Losing its seq would admit an old record."""
        with map_os_errors("cannot store the name record"):
            write_atomic(self._name_file(key, name), record, durable=True)
            fsync_dir(self._root.names)

    def touch_name(self, key: bytes, name: str) -> None:
        """Tells the root's nodes, which watch these files, that the index has a name's new record."""
        with suppress(OSError):
            os.utime(self._name_file(key, name))

    def name_stored_at(self, key: bytes, name: str) -> float:
        """When a name's record was stored, in seconds since 1970; 0 without one."""
        with optional_file(path := self._name_file(key, name)):
            return path.stat().st_mtime
        return 0.0

    def remove_name(self, key: bytes, name: str) -> None:
        """Undoes `write_name`."""
        with map_os_errors("cannot remove the name record"):
            self._name_file(key, name).unlink(missing_ok=True)
            fsync_dir(self._root.names)

    def _name_file(self, key: bytes, name: str) -> Path:
        return self._root.names / hashlib.sha256(key + b"\0" + name.encode()).hexdigest()

    def names(self) -> Iterator[bytes]:
        """The bytes of every name record; the reader checks them."""
        for path in _hex_entries(self._root.names):
            with optional_file(path):
                yield path.read_bytes()


def _hex_entries(directory: Path) -> list[Path]:
    return [path for path in entries(directory) if _HEX.match(path.name)]


def _blob_of(document: dict[str, Json]) -> tuple[Blob, list[KnownManifest]] | None:
    """Parses and validates a place record, which a user may have edited."""
    match document:
        case {
            "oid": str(oid_text), "size": int(size), "pinned": bool(pinned), "added": int(added),
            "places": list(places), "computed": dict(computed), **others,
        } if _HEX.match(oid_text) and size >= 0:  # fmt: skip
            oid = Oid.parse(oid_text)
            directories = others.get("directories")
            paths = (
                [Path(path) for path in directories if isinstance(path, str)]
                if isinstance(directories, list)
                else []
            )
            blob = Blob(
                oid, size, pinned, added, tuple(filter(None, map(_place_of, places))), (), tuple(paths)
            )
            return blob, [
                KnownManifest(ManifestId.parse(text), oid, chunks, is_computed=True)
                for text, chunks in computed.items()
                if _HEX.match(text) and isinstance(chunks, int)
            ]
    return None


def _place_of(entry: Json) -> Place | None:
    match entry:
        case {
            "path": str(path),
            "stamp": [int(dev), int(ino), int(size), int(mtime_ns), int(ctime_ns)],
            "suspect": bool(suspect),
            **others,
        }:
            stamp = Stamp(dev, ino, size, mtime_ns, ctime_ns)
            reasons = decode_reasons(str(others.get("reasons", "")))
            return Place(Path(path), stamp, reasons, suspect, others.get("refuted") is True)
        case _:
            return None


def fill_index(index: Index, sidecars: Sidecars) -> None:
    """Fills an empty index from the sidecars. Skips damaged ones, but raises if the disk fails."""
    with index.change():
        _fill_blobs(index, sidecars)
        for oid, manifest_id, is_refuted in sidecars.manifests():
            index.manifests.put(KnownManifest(manifest_id, oid, 0, is_refuted=is_refuted))
        _fill_names(index, sidecars)


def _fill_blobs(index: Index, sidecars: Sidecars) -> None:
    now_s = time.time_ns() // 10**9  # a record with a future date would always stay the newest
    for blob, computed in sidecars.blobs():
        index.put_blob(blob.oid, blob.size, is_pinned=blob.is_pinned, added_s=min(blob.added_s, now_s))
        for place in blob.places:
            index.put_place(blob.oid, place)
        for directory in blob.directories:
            index.put_directory(blob.oid, directory)
        for known in computed:
            if sidecars.has_manifest(known.id, known.oid):
                index.manifests.put(known)


def _fill_names(index: Index, sidecars: Sidecars) -> None:
    records = list(sidecars.names())
    if not records:
        return
    from megalfs.engine.protocol.names import SignedName

    for record in records:
        with suppress(UsageError, PolicyError):
            signed = SignedName.parse(record)
            index.names.put(signed.key.raw, signed.record.name, signed.record.seq, record)
