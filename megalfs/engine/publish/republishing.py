"""`seed --watch`: publishes a path again after its files have stopped changing.

It polls and compares stamps. So it needs no inotify, which misses other machines' writes on NFS, and it never compares
a file server's clock with ours.

A version that changes during hashing is skipped. The old version also stays if the directory is empty, unpublished,
or on another device. Its overwritten files cannot be served.
"""

import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.file_systems import is_network_file_system
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.writers import StillWrittenError
from megalfs.engine.formats.whole import IncompleteError
from megalfs.engine.publish.omissions import Omissions
from megalfs.engine.publish.publishing import PublishedPath, publish_path
from megalfs.engine.publish.rewriting import Shards
from megalfs.engine.publish.scan import BY_DEFAULT, Allowed, FileFound, scan
from megalfs.engine.store.path_marks import unpublished_paths
from megalfs.errors import CancelledByUserError, MegalfsError, NotFoundError, PolicyError

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

STILL_S = 10.0
# A little less than half: a trainer removes the older of two checkpoints, which may be slightly larger.
BYTES_SHARE_MIN = 0.45


class _View(Struct, frozen=True):
    """The state of the path at one poll: its files, or the reason why it cannot be read."""

    device: int = 0
    files: dict[str, Stamp] = {}
    fault: str = ""

    @property
    def size(self) -> int:
        return sum(stamp.size for stamp in self.files.values())


class Republisher:
    """Watches one path. Create it before the first publication, so that it misses no change. Methods block."""

    def __init__(
        self,
        store: Store,
        path: Path,
        exclude: Sequence[str] = (),
        *,
        allowed: Allowed = BY_DEFAULT,
        name: str | None = None,
        is_live: bool = False,
    ) -> None:
        self._name = name
        self._is_live = is_live
        self._allowed = allowed
        self._store = store
        self._path = path
        self._exclude = exclude
        self._published = self._seen = self._read()
        self._seen_at = 0.0
        self._warning = ""
        self._versions: list[Oid] = []  # the trees that this object published, oldest first

    def poll(
        self,
        clock: Callable[[], float],
        progress: Callable[[int], None] | None = None,
        finish: Callable[[PublishedPath], object] = lambda _: None,
    ) -> PublishedPath | None:
        """Publishes a new version if one is due, and returns it. Logs each reason for not publishing once.

        Args:
            finish: the last step of a publication, such as moving a name. If it fails, a later poll tries again.
        """
        started = clock()
        view = self._look()
        if view != self._seen:
            self._seen, self._seen_at = view, clock()
        if view == self._published:
            self._warning = ""
            return None
        if started - self._seen_at < STILL_S:
            return None
        try:
            self._check(view)
            self._confirm()
            entry = publish_path(
                self._store,
                self._path,
                exclude=self._exclude,
                progress=progress,
                confirm=self._confirm,
                allowed=self._allowed,
                name=self._name,
                live=self._name if self._is_live else None,
            )
            finish(entry)
        except CancelledByUserError:
            raise
        except (MegalfsError, OSError) as error:
            self._seen_at = clock()
            if not isinstance(error, StillWrittenError):
                self._warn(error.line if isinstance(error, IncompleteError) else str(error))
            return None
        self._published, self._warning = view, ""
        if entry.kind == "tree":
            self._versions = [*(oid for oid in self._versions if oid != entry.oid), entry.oid]
        return entry

    def _warn(self, why: str) -> None:
        if why != self._warning:
            self._warning = why
            log.warning("%s is not published again, the old version stays: %s", self._path, why)

    def forget_old_versions(self) -> None:
        """Keeps the last two trees, since a pull may just have got the previous link. Others would pile up."""
        old, self._versions = self._versions[:-2], self._versions[-2:]
        named = {signed.record.oid for signed in self._store.names.all()}
        for blob in filter(None, map(self._store.find, old)):
            if not (blob.directories or blob.is_pinned or blob.oid in named):
                self._store.records.forget(blob.oid)

    def _check(self, view: _View) -> None:
        """Refuses what looks like a lost mount, an accidental deletion or an unfinished save."""
        before = self._published
        if view.fault:
            raise PolicyError(view.fault)
        if not view.files:
            raise PolicyError("it is empty")
        again = "if that is intended, start seed again"
        if view.device != before.device:
            raise PolicyError(f"it is on another device than before; {again}")
        if "" not in view.files and view.size < BYTES_SHARE_MIN * before.size:
            raise PolicyError(f"it lost more than half of its {before.size} bytes; {again}")
        if not self._allowed.part:
            found = (FileFound(name, stamp, False, False) for name, stamp in view.files.items())
            Shards(self._store, self._path, found).check(needs_whole=True)

    def _confirm(self) -> None:
        """Raises unless all files are as at the last poll."""
        if is_network_file_system(self._path):  # NFS caches attributes for a minute; opening refreshes them
            names = {each for name in self._seen.files for each in (Path(name), *Path(name).parents)}
            for name in names:
                os.close(os.open(self._path / name, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))
        if self._look() != self._seen:
            raise StillWrittenError(f"{self._path} changed while it was hashed")

    def _look(self) -> _View:
        try:
            if self._is_unpublished():
                return _View(fault="it was unpublished")
            return self._read()
        except NotFoundError as error:
            return _View(fault=str(error) if on_disk.exists(self._path) else "it is gone")
        except MegalfsError as error:
            return _View(fault=str(error))

    def _is_unpublished(self) -> bool:
        """Whether the path was unpublished.

        A parent's mark counts only if the index lacks the path, since the user may have published the path again.
        """
        marks, real = unpublished_paths(self._store.root), Path(os.path.realpath(self._path))
        if str(real) in marks:
            return True
        own, index = one_spelling(self._path), self._store.index
        if marks.isdisjoint(map(str, (own, *own.parents, *real.parents))):
            return False
        return index.directory_at(own) is None and index.place_at(real) is None

    def _read(self) -> _View:
        with map_os_errors(f"cannot read {str(self._path)!r}"):
            stamp = Stamp.of(self._path.stat())
        if not on_disk.is_dir(self._path):
            return _View(stamp.dev, {"": stamp} if stamp.size else {})
        found = scan(self._path, self._exclude, Omissions.of(self._store.root), allowed=self._allowed)
        return _View(stamp.dev, {file.name: file.stamp for file in found.files})
