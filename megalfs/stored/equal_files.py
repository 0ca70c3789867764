"""Equal files of all saves on this machine are hard links to one file, so they take their room once."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.batches import batches
from megalfs.engine.store.index import Place
from megalfs.engine.store.snapshots import live_directory
from megalfs.engine.store.state import FileState, place_state
from megalfs.engine.store.verify import has_bytes
from megalfs.engine.writing.link_file import hard_link

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons
    from megalfs.stored.messages import StoredFile
    from megalfs.stored.saves import Saves


class EqualFiles:
    """Methods block, and raise MegalfsError. A `folder` is that of one save."""

    def __init__(self, store: Store, saves: Saves) -> None:
        self._store = store
        self._saved = f"{saves.directory}/"

    def among(self, oids: Iterable[bytes]) -> list[bytes]:
        """Those of some blobs that a save has whole."""
        return [each for each in oids if self.place_of(Oid(each)) is not None]

    def new_bytes(self, files: Iterable[StoredFile]) -> int:
        """The room that some files would take."""
        sizes = {each.oid: each.size for each in files}
        return sum(sizes.values()) - sum(sizes[each] for each in self.among(sizes))

    def place_of(self, oid: Oid, *, besides: Path | None = None, or_live: bool = False) -> Place | None:
        """A whole file of a blob in a save, or in a live snapshot. Nobody edits either."""
        folders = (self._saved, f"{live_directory(self._store.root)}/") if or_live else self._saved
        for place in self._store.index.each_place(oid):
            if place.path != besides and str(place.path).startswith(folders) and _is_whole(place):
                return place
        return None

    def link(self, folder: Path, files: Sequence[StoredFile]) -> set[str]:
        """Gives a save those files that this machine has for another version, unread. Returns their names."""
        linked = set()
        for some in batches(files, lambda file: Oid(file.oid)):
            with self._store.index.change():
                for file in some:
                    twin = self.place_of(Oid(file.oid), or_live=True)
                    if twin and self._link(Oid(file.oid), twin.path, folder / file.name, twin.reasons):
                        linked.add(file.name)
        if linked:
            _sync([folder])
        return linked

    def share(self, folder: Path, files: Sequence[StoredFile]) -> None:
        """Replaces new, recorded files by links to equal ones. If those are damaged, the new ones replace them."""
        index, has_linked = self._store.index, False
        for file in files:
            oid, path = Oid(file.oid), folder / file.name
            twin, own = self._sound_twin(oid, path), index.place_of(oid, path)
            if twin is not None and own is not None:
                has_linked |= self._link(oid, twin.path, path, own.reasons)
        if has_linked:
            _sync([folder])
        self.mend(folder, files)

    def _sound_twin(self, oid: Oid, path: Path) -> Place | None:
        """Another file with the same bytes. Those that turn out to be damaged are recorded as such."""
        while (twin := self.place_of(oid, besides=path)) is not None:
            if has_bytes(twin.path, oid):
                return twin
            if _is_whole(twin):  # else its save has just been freed
                self._store.checks.refute(oid, twin.path)
            if self.place_of(oid, besides=path) == twin:
                break
        return None

    def mend(self, folder: Path, files: Sequence[StoredFile]) -> None:
        """Replaces the damaged files of all saves that should be equal to some sound ones."""
        sound, mended = {Oid(each.oid): folder / each.name for each in files}, set()
        for oid, place in self._store.index.places_of(sound):
            if not (place.is_suspect and str(place.path).startswith(self._saved)) or place.path == sound[oid]:
                continue
            if on_disk.exists(place.path) and self._link(oid, sound[oid], place.path, place.reasons):
                mended.add(place.path.parent)
        _sync(list(mended))

    def _link(self, oid: Oid, source: Path, target: Path, reasons: Reasons) -> bool:
        """False if the disk has no such link, or one of the two saves has just been freed."""
        beside = target.with_name(f".{nonce()}")
        with map_os_errors(f"cannot write {str(target)!r}"):
            try:
                if not hard_link(source, beside):
                    return False
                beside.replace(target)
                stamp = Stamp.of(target.lstat())
            except FileNotFoundError:
                return False
            finally:
                beside.unlink(missing_ok=True)  # a rename over another name of the same file does nothing
        self._store.records.add_place(Place(target, stamp, reasons), oid)
        return True


def _is_whole(place: Place) -> bool:
    return place_state(place, place.stamp.size) is FileState.WHOLE


def _sync(folders: Sequence[Path]) -> None:
    with map_os_errors("cannot sync a save"):
        sync_files(folders)
