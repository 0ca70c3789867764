"""The manifests that the index knows. Those of small blobs are in the index itself; the others are sidecars."""

from typing import TYPE_CHECKING, Any

from msgspec import Struct

from megalfs.engine.formats.ids import ManifestId, Oid

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.engine.store.index_file import IndexFile


class KnownManifest(Struct, frozen=True):
    """The record of a manifest. `is_computed` means that this machine hashed the bytes itself."""

    id: ManifestId
    oid: Oid
    chunks: int
    is_computed: bool = False
    is_refuted: bool = False


class ManifestTable:
    """The rows of manifests. Write inside `Index.change`."""

    def __init__(self, file: IndexFile) -> None:
        self._file = file

    def of(self, oid: Oid) -> list[KnownManifest]:
        """The manifests of a blob, those computed here first."""
        query = "SELECT id, oid, chunks, is_computed, is_refuted FROM all_manifests WHERE oid = ?"
        rows = self._file.ask(query + " ORDER BY is_computed DESC, id", (oid.raw,))
        return [_known(row) for row in rows]

    def get(self, manifest_id: ManifestId) -> KnownManifest | None:
        """One manifest by its id."""
        query = "SELECT id, oid, chunks, is_computed, is_refuted FROM all_manifests WHERE id = ?"
        rows = self._file.ask(query, (manifest_id.raw,))
        return _known(rows[0]) if rows else None

    def held(self) -> list[tuple[ManifestId, Oid]]:
        """The unrefuted manifests of held blobs with several chunks. Other files rarely contain a whole blob."""
        query = """SELECT id, oid FROM all_manifests WHERE NOT is_refuted AND chunks != 1
            AND EXISTS (SELECT 1 FROM places WHERE oid = all_manifests.oid AND NOT suspect AND size > 0)"""
        return [(ManifestId(row[0]), Oid(row[1])) for row in self._file.ask(query, ())]

    def logged(self, ids: Iterable[ManifestId]) -> dict[bytes, bytes]:
        """The encoded manifests by raw id. Those that the record log lacks are left out."""
        query, raw = "SELECT id, encoded FROM small_manifests WHERE id IN ({})", [each.raw for each in ids]
        return dict(self._file.ask_in(query, raw))

    def small(self, manifest_id: ManifestId) -> tuple[int, str, bytes] | None:
        """The last three fields of `ManifestRow`, for an unrefuted manifest of the record log."""
        query = "SELECT is_signed, signatures, encoded FROM small_manifests WHERE id = ?"
        query += " AND NOT EXISTS (SELECT 1 FROM manifests WHERE id = ? AND is_refuted)"
        rows = self._file.ask(query, (manifest_id.raw, manifest_id.raw))
        return rows[0] if rows else None

    def noted(self) -> list[tuple[ManifestId, Oid]]:
        """The manifests of `put_noted` whose blobs have not arrived."""
        rows = self._file.ask(
            "SELECT id, oid FROM small_manifests WHERE oid NOT IN (SELECT oid FROM blobs)", ()
        )
        return [(ManifestId(row[0]), Oid(row[1])) for row in rows]

    def put(self, known: KnownManifest) -> None:
        """Records a manifest. `is_computed` and `is_refuted` are never cleared."""
        row = (known.id.raw, known.oid.raw, known.chunks, int(known.is_computed), int(known.is_refuted))
        self._file.execute(
            "INSERT INTO manifests VALUES (?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET"
            " chunks = max(chunks, excluded.chunks), is_computed = max(is_computed, excluded.is_computed),"
            " is_refuted = max(is_refuted, excluded.is_refuted)",
            row,
        )

    def drop(self, manifest_id: ManifestId) -> None:
        """Forgets a manifest whose file is gone or damaged."""
        self._file.execute("DELETE FROM manifests WHERE id = ?", (manifest_id.raw,))

    def put_noted(self, known: KnownManifest, encoded: bytes) -> None:
        """Keeps the manifest of a small blob that is being pulled. The record log gets it with the blob."""
        query = "INSERT OR IGNORE INTO small_manifests VALUES (?, ?, ?, 0, 0, '', ?)"
        self._file.execute(query, (known.oid.raw, known.id.raw, known.chunks, encoded))

    def drop_noted(self, manifest_id: ManifestId) -> None:
        """Forgets a manifest of `put_noted`, unless its blob has arrived."""
        query = "DELETE FROM small_manifests WHERE id = ? AND oid NOT IN (SELECT oid FROM blobs)"
        self._file.execute(query, (manifest_id.raw,))

    def sign_small(self, manifest_id: ManifestId) -> None:
        """Notes that this host signs a manifest of the record log."""
        self._file.execute("UPDATE small_manifests SET is_signed = 1 WHERE id = ?", (manifest_id.raw,))


def _known(row: tuple[Any, ...]) -> KnownManifest:
    return KnownManifest(ManifestId(row[0]), Oid(row[1]), row[2], bool(row[3]), bool(row[4]))
