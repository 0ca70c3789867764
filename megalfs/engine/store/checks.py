"""Hashes recorded files again, and records the results. A good file is offered again, and any other is withdrawn."""

from contextlib import closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.cpus import Work, side_by_side
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.batches import FILES_MAX
from megalfs.engine.store.damage import CHECKPOINTS, note_damage
from megalfs.engine.store.index import Blob, Index, Place
from megalfs.engine.store.path_marks import is_found, note_found
from megalfs.engine.store.state import FileState, place_state
from megalfs.engine.store.touched import SMALL_FILE_BYTES_MAX
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.store.manifests import Manifests
    from megalfs.engine.store.root import Root

UNRECORDED_BYTES_MAX = 32 << 20  # `verify` and `recheck` record their results after hashing this much

# A file that was hashed again: its blob, its old record, and its new one. That is None if it could not be read.
type _Check = tuple[Oid, Place, Place | None]


class Checks:
    """Hashes the recorded files of one host. Thread-safe."""

    def __init__(self, root: Root, index: Index, manifests: Manifests, holds: Callable[[Oid], bool]) -> None:
        """
        Args:
            holds: whether a file that does not hang holds a blob now.
        """
        self._root = root
        self._index = index
        self._manifests = manifests
        self._holds = holds

    def recheck(self, oid: Oid, *, progress: Callable[[int], None] | None = None) -> bool:
        """Hashes the files of a blob that changed; those that hold it are offered again.

        A file that holds other bytes is not hashed again before it changes once more.

        Args:
            progress: called with bytes hashed.

        Returns:
            Whether the blob is held now.
        """
        if (blob := self._index.blob(oid)) is not None:
            self.recheck_all([blob], progress=progress)
        return self._holds(oid)

    def recheck_all(self, blobs: Iterable[Blob], *, progress: Callable[[int], None] | None = None) -> None:
        """As `recheck`, for many blobs in few transactions."""
        list(self.verify_all(map(_with_suspects, blobs), progress=progress))

    def verify(self, oid: Oid, *, progress: Callable[[int], None] | None = None) -> dict[Path, bool]:
        """Hashes every file of a blob again; one that does not hold it is withdrawn.

        Raises:
            NotFoundError: the blob is not known here.
        """
        blob = self._index.blob(oid)
        if blob is None:
            raise NotFoundError(f"no blob {oid} here")
        return {path: is_good for _, path, is_good in self.verify_all([blob], progress=progress)}

    def verify_all(
        self, blobs: Iterable[Blob], *, progress: Callable[[int], None] | None = None
    ) -> Iterator[tuple[Oid, Path, bool]]:
        """As `verify`, for the `places` of many blobs in few transactions. Yields each result once it is recorded."""
        checks: list[_Check] = []
        size = 0
        with closing(side_by_side(self._works(blobs), progress)) as results:
            for blob, place, found in results:
                checks.append((blob.oid, place, found))
                size += blob.size
                if size >= UNRECORDED_BYTES_MAX or len(checks) == FILES_MAX:
                    yield from self._record_checks(checks)
                    checks, size = [], 0
        yield from self._record_checks(checks)

    def check_saved(
        self, oid: Oid, *, besides: Path | None = None, progress: Callable[[int], None] | None = None
    ) -> None:
        """Hashes the file from which a blob would be read, if it is a stored one; and the next, if it is damaged."""
        from megalfs.engine.store.verify import has_bytes

        def is_whole(place: Place) -> bool:
            return place_state(place, place.stamp.size, may_wait=False) is FileState.WHOLE

        for place in filter(is_whole, self._index.each_place(oid)):
            if place.path == besides or CHECKPOINTS not in place.path.parts:
                return
            if has_bytes(place.path, oid, progress=progress):
                return
            if is_whole(place):
                self.refute(oid, place.path)

    def refute(self, oid: Oid, path: Path) -> None:
        """Records that a file has returned other bytes than its blob's, and so have its hard links."""
        if (bad := self._index.place_of(oid, path)) is not None:
            inode = bad.stamp.dev, bad.stamp.ino
            for each in (
                each for each in self._index.places(oid) if (each.stamp.dev, each.stamp.ino) == inode
            ):
                self._record_checks([(oid, each, replace(each, is_suspect=True, is_refuted=True))])
                note_damage(self._root, each.path)

    def _works(self, blobs: Iterable[Blob]) -> Iterator[Work[tuple[Blob, Place, Place | None]]]:
        def check(
            blob: Blob, place: Place, manifest: Manifest | None, progress: Callable[[int], None]
        ) -> tuple[Blob, Place, Place | None]:
            return blob, place, _hashed(place, blob, manifest, progress)

        for blob in blobs:
            manifest = self._manifest_for_checks(blob) if blob.places else None
            for place in blob.places:
                yield blob.size, partial(check, blob, place, manifest)

    def _manifest_for_checks(self, blob: Blob) -> Manifest | None:
        """A manifest of a large blob. Loading that of a small one costs more than the SHA-256 of its file."""
        for manifest_id in blob.manifests if blob.size > SMALL_FILE_BYTES_MAX else ():
            with suppress(MegalfsError):
                return self._manifests.load(manifest_id, blob.oid)
        return None

    def _record_checks(self, checks: Sequence[_Check]) -> list[tuple[Oid, Path, bool]]:
        """Records the hashed files that differ from their records. Returns whether each holds its blob."""
        news = [(oid, place.path, found) for oid, place, found in checks if found and found != place]
        republished = set()
        with self._index.noting(*(oid for oid, _, _ in news)) if news else nullcontext():
            for oid, path, found in news:
                if (now := self._index.place_of(oid, path)) is None:
                    republished.add(path)
                    continue
                if found.path != path:  # the file was moved, and a symlink leads to it
                    if is_found(self._root, path):
                        note_found(self._root, found.path)
                    self._index.drop_place(path)
                    self._index.drop_place(found.path)
                self._index.put_place(oid, replace(found, reasons=now.reasons))
        return [
            (oid, place.path, found is not None and not found.is_suspect and place.path not in republished)
            for oid, place, found in checks
        ]


def _with_suspects(blob: Blob) -> Blob:
    """The blob with only those of its files that need hashing."""

    def is_due(place: Place) -> bool:
        if hangs(place.path):
            return False
        state = place_state(place, blob.size)
        return state is FileState.SUSPECT or (state is FileState.UNREADABLE and place.is_suspect)

    return replace(blob, places=tuple(filter(is_due, blob.places)))


def _hashed(
    place: Place, blob: Blob, manifest: Manifest | None, progress: Callable[[int], None] | None
) -> Place | None:
    """Checks a file by manifest or SHA-256, and returns its new record. None if it cannot be read."""
    from megalfs.engine.store.verify import holds_blob

    path = place.path
    with suppress(OSError):
        real = path.resolve(strict=True) if on_disk.is_symlink(path) else path
        if (read := holds_blob(real, blob, manifest, progress)) is not None:
            stamp, is_right = read
            return Place(real if is_right else path, stamp, place.reasons, not is_right, not is_right)
    return None
