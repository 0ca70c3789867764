"""The files of a name's earlier versions. They are the best guess of a base for the version that is being pulled."""

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, listed_files
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.store.name_history import read_history
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from megalfs.engine.protocol.names import NameRecord
    from megalfs.engine.store.blobs import Store

VERSIONS_MAX = 3
RECORDS_MAX = 32  # of a name's history; checking a signature takes 0.1 ms
NAMES_MAX = 4  # that point to one version
DEPTH_MAX = 8  # of a file in its tree


class EarlierVersions:
    """Remembers the answer for the last version, since all files of a tree ask. Blocks, and is not thread-safe."""

    def __init__(self, store: Store, *, size_min: int) -> None:
        self._store = store
        self._size_min = size_min
        self._version: Oid | None = None
        self._files: list[dict[str, Oid]] = []

    def files(self, oid: Oid, target: Path) -> tuple[list[Oid], Iterator[Oid]]:
        """The earlier versions of a blob that is pulled to `target`, and all files of those versions. Newest first."""
        version, path, target = oid, "", target.absolute()
        for directory in islice(target.parents, DEPTH_MAX):
            if (tree := self._store.index.directory_at(directory)) is not None:
                version, path = tree, target.relative_to(directory).as_posix()
                break
        if version != self._version:
            self._version, self._files = version, self._read(version)
        versions = self._files
        if path and not versions:  # a blob with a name of its own may be pulled into a tree's directory
            versions, path = self._read(oid), ""
        same = [files[path] for files in versions if path in files]
        return same, (each for files in versions for each in files.values())

    def _read(self, version: Oid) -> list[dict[str, Oid]]:
        found: list[dict[str, Oid]] = []
        for encoded in self._store.index.names.pointing_to(version, count_max=NAMES_MAX):
            with suppress(MegalfsError):
                history = read_history(
                    self._store.root, SignedName.parse(encoded).record.name, last=RECORDS_MAX
                )
                records = {
                    each.record.oid: each.record for each in reversed(history) if each.record.oid != version
                }
                found += islice(filter(None, map(self._files_of, records.values())), VERSIONS_MAX)
        return found

    def _files_of(self, record: NameRecord) -> dict[str, Oid]:
        """The large files of a version by their paths. A single blob has the empty path."""
        if not self._store.holds(record.oid, may_wait=False):
            return {}
        if record.kind == "blob":
            return {"": record.oid}
        listed = listed_files(self._store.read_bytes(record.oid, bytes_max=TREE_BYTES_MAX, may_wait=False))
        return {
            path.decode(errors="replace"): Oid.parse(oid.decode())
            for oid, size, path in listed
            if int(size) >= self._size_min
        }
