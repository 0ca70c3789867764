"""Tells quickly whether a file with a new stamp still holds its blob. A small file is hashed, a large one sampled."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular, settle
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.index import Place
from megalfs.engine.store.record_log import LOGGED_BYTES_MAX

if TYPE_CHECKING:
    from megalfs.engine.store.manifests import Manifests
    from megalfs.engine.store.root import Root

SMALL_FILE_BYTES_MAX = 1 << 20  # hashing such a file costs less than loading its manifest
SAMPLED_PATHS_MAX = 4096


class TouchedFiles:
    """Checks files with new stamps, and remembers the good ones. Thread-safe."""

    def __init__(self, root: Root, manifests: Manifests) -> None:
        self._root = root
        self._manifests = manifests
        self._sampled: dict[
            Path, Stamp
        ] = {}  # the stamps of touched files when they were last sampled or hashed

    def still_holds(self, oid: Oid, place: Place) -> bool:
        """Whether a small file with a new stamp holds its blob. It is hashed at once; a larger one is not."""
        with suppress(OSError, ChangedError), os.fdopen(open_regular(place.path)) as file:
            stamp = Stamp.of_fd(file.fileno())
            return self.is_quick(place.path, stamp) and self.is_same(oid, place.path, file.fileno(), stamp)
        return False

    def is_quick(self, path: Path, found: Stamp) -> bool:
        """Whether a touched file is hashed at once. Commands need the root's trees, also after a restore."""
        return found.size <= SMALL_FILE_BYTES_MAX or (
            found.size <= LOGGED_BYTES_MAX and self._root.has_blob_at(path)
        )

    def is_same(self, oid: Oid, path: Path, fd: int, found: Stamp) -> bool:
        """Whether a file that was touched still holds the blob. Of a large file, only a few chunks are checked."""
        if self._sampled.get(path) == found:
            return True
        from megalfs.engine.store.verify import ChunkReader, sample_runs, sha256_of_fd

        try:
            if self.is_quick(path, found):
                settle(os.fstat(fd))
                is_same = sha256_of_fd(fd)[0] == oid.raw
            elif manifests := self._manifests.of(oid):
                manifest = self._manifests.load(manifests[0], oid)
                reader = ChunkReader(fd, manifest)
                is_same = not any(reader.read(run)[1] for run in sample_runs(manifest))
            else:
                is_same = False
        except OSError:
            is_same = False
        if is_same:
            if len(self._sampled) >= SAMPLED_PATHS_MAX:
                self._sampled.clear()
            self._sampled[path] = found
        return is_same
