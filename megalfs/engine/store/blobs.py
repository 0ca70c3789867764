"""The store finds the files of this host that hold a blob. Its parts have the other jobs of a root.

The store copies nothing: a blob is in one or more of the user's files. A file is trusted only while it has the stamp
that it had when it was hashed. A modified file is suspect, and is not served until it is hashed again: by
`checks.recheck`, or by `open` if it is small.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Self

from megalfs.engine.disk.files import pread_into
from megalfs.engine.disk.mounts import hangs, watched
from megalfs.engine.disk.nfs import is_on_nfs, refreshed
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular
from megalfs.engine.disk.syncs import sync_noted
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.blob_access import BlobAccess
from megalfs.engine.store.checks import Checks
from megalfs.engine.store.index import PLACES_AT_ONCE, Blob, Index, Place
from megalfs.engine.store.manifests import Manifests
from megalfs.engine.store.name_records import NameRecords
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.store.records import Records
from megalfs.engine.store.root import Root
from megalfs.engine.store.sidecars import Sidecars
from megalfs.engine.store.state import FileState, best_states, file_state, place_state
from megalfs.engine.store.touched import TouchedFiles
from megalfs.errors import MegalfsError, NotFoundError, PolicyError

GOOD_PATHS_MAX = 4096


@contextmanager
def store_for_pull(find_root: Callable[[], Path], warn: Callable[[str], None]) -> Iterator[Store]:
    """Opens the store for a pull. If the root is unusable, the pull gets a temporary root.

    Args:
        warn: called with a message if a temporary root is used.
    """
    from megalfs.engine.store.root import Root

    with ExitStack() as stack:
        found = None
        try:
            root = found = Root.open(find_root(), create=True)
            root.check_writable()
            root.check_room()
        except MegalfsError as error:
            import tempfile

            from megalfs.engine.store.borrowing import borrow_records

            warn(f"{error}; this pull uses a temporary root instead")
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="megalfs-"))
            root = Root.open(Path(directory), create=True)
            if found is not None:
                borrow_records(found, root)
        yield stack.enter_context(Store(root))


class Store:
    """The blobs of one root. Methods may be called from any thread; several processes may use one root.

    Attributes:
        records: adopts files, and forgets them.
        checks: hashes recorded files again.
        manifests, names: the manifests of blobs, and signed name records.
        access: who may read a blob.
    """

    def __init__(self, root: Root) -> None:
        """Opens the store of a root; a missing or damaged index is rebuilt on first use.

        Raises:
            BusyError: the root has an older format, and a process of that release has it open.
        """
        self.root = root
        self.sidecars = Sidecars(root)
        self.index = Index(root, self._rebuild, self._on_changed)
        self.manifests = Manifests(root, self.index, self.sidecars)
        self.names = NameRecords(root, self.index, self.sidecars)
        self._touched = TouchedFiles(root, self.manifests)
        self.access = BlobAccess(root, self.index, self._touched.still_holds)
        self.records = Records(root, self.index, self.sidecars, self.manifests, self.access)
        self.checks = Checks(root, self.index, self.manifests, partial(self.holds, may_wait=False))
        self._good_paths: dict[Oid, Path] = {}  # of blobs whose first files were gone or changed
        if not root.is_current:
            from megalfs.engine.store.upgrade import upgrade

            try:
                upgrade(self.access)
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        """Closes the index. All changes then survive a power cut."""
        sync_noted()
        self.access.close()
        self.index.file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def version(self) -> tuple[int, int, int]:
        """A value that changes when this or another process changes what the store holds."""
        return self.index.file.version()

    def find(self, oid: Oid) -> Blob | None:
        """The record of a blob. Its `is_held` says whether the blob can be opened."""
        return self.index.blob(oid)

    def blobs(self, oids: Iterable[Oid] | None = None) -> list[Blob]:
        """Every blob, oldest first; or the known ones among `oids`, in any order."""
        return self.index.blobs(oids)

    def count(self) -> int:
        """How many blobs are known."""
        return self.index.count()

    def holds(self, oid: Oid, *, at: Path | None = None, may_wait: bool = True) -> bool:
        """Whether any file, or the file `at`, holds the blob now. Costs a stat. `may_wait` is as for `open`."""
        if at is not None:
            place = self.index.place_of(oid, at)
            return place is not None and place_state(place, place.stamp.size) is FileState.WHOLE
        for tried, place in enumerate(self._hanging_last(oid, may_wait=may_wait)):
            if place_state(place, place.stamp.size) is FileState.WHOLE:
                self._prefer(oid, place.path, tried)
                return True
        return False

    def seems_unchanged(self, oid: Oid, path: Path) -> bool:
        """As `holds` for one file, and some of its bytes are checked. A program may have restored its mtime."""
        if not self.holds(oid, at=path):
            return False
        with suppress(OSError, ChangedError), os.fdopen(open_regular(path)) as file:
            return self._touched.is_same(oid, path, file.fileno(), Stamp.of_fd(file.fileno()))
        return True  # it is unreadable, so the stamp decides

    def hangs(self, oid: Oid) -> bool:
        """Whether a blob has a file on a mount that hangs, and no other."""
        return not self.holds(oid, may_wait=False) and any(hangs(each.path) for each in self._candidates(oid))

    def holds_all(self, files: Mapping[bytes, Oid]) -> bool:
        """As `holds`, for many files by path in few queries."""
        recorded = self.index.good_files(list(files))
        return len(recorded) == len(files) and all(
            oid == files[path] and file_state(path, stamp, 0, stamp.size) is FileState.WHOLE
            for path, oid, stamp in recorded
        )

    def _candidates(self, oid: Oid) -> Iterator[Place]:
        """The files of a blob. The one that `_prefer` has noted comes first."""
        good = self._good_paths.get(oid)
        if good is not None and (place := self.index.place_of(oid, good)) is not None:
            yield place
        yield from (place for place in self.index.each_place(oid) if place.path != good)

    def _hanging_last(self, oid: Oid, *, may_wait: bool) -> Iterator[Place]:
        """As `_candidates`. Files on a mount that hangs come last, and only with `may_wait`."""
        hanging = []
        for place in self._candidates(oid):
            if not hangs(place.path):
                yield place
            elif may_wait:
                hanging.append(place)
        yield from hanging

    def _prefer(self, oid: Oid, path: Path, tried: int) -> None:
        """Notes a good file that came after many others, such as the equal files of a deleted directory."""
        if tried >= PLACES_AT_ONCE:
            if len(self._good_paths) >= GOOD_PATHS_MAX:
                self._good_paths.clear()
            self._good_paths[oid] = path

    def states(self, oids: Iterable[Oid] | None = None) -> dict[Oid, FileState]:
        """The state of every blob, or of the known ones among `oids`. Checking takes about 10 microseconds per file."""
        files = self.index.files(oids)
        return watched(lambda: best_states(files, may_wait=False))

    def trees(self) -> list[Oid]:
        """The blobs that are directories here."""
        return self.index.trees()

    def in_root(self) -> list[Oid]:
        """The blobs that the root itself holds, such as trees."""
        directories = self.root.blobs, real_path(self.root.blobs)
        return list({oid: None for each in dict.fromkeys(directories) for _, oid in self.index.below(each)})

    def at(self, path: Path) -> Blob | None:
        """The blob that a file is recorded to hold, if the file's stamp is unchanged."""
        oid = self.oid_at(path)
        return None if oid is None else self.index.blob(oid)

    def oid_at(self, path: Path) -> Oid | None:
        """As `at`, for the oid alone: a stat, and one query if the file exists."""
        try:
            stamp = Stamp.of(refreshed(path, os.lstat(path)))
        except OSError:
            return None
        # An automounter gives NFS a new device number each time.
        return self.index.oid_at(path.absolute(), stamp, any_device=is_on_nfs(path, stamp.dev))

    def oid_among(
        self, path: Path, sizes: Mapping[Oid, int | None], progress: Callable[[int], None] | None = None
    ) -> Oid | None:
        """Which of some blobs a file holds. A file that is touched or unknown is hashed, but not recorded."""
        from megalfs.engine.store.verify import stamp_holding

        if (known := self.oid_at(path)) is not None:
            return known if known in sizes else None
        held = (oid for oid, size in sizes.items() if stamp_holding(path, oid, size=size, progress=progress))
        return next(held, None)

    def open(
        self, oid: Oid, *, changed: list[tuple[Oid, Path]] | None = None, may_wait: bool = True
    ) -> OpenBlob:
        """Opens the first file that holds a blob. Files that turn out to have changed are withdrawn.

        A small file with a new stamp is hashed at once. `checks.recheck_all` records such stamps later, many together.

        Args:
            changed: gets the changed files instead. A caller that opens many blobs withdraws them together.
            may_wait: if False, the files on a mount that hangs are skipped.

        Raises:
            NotFoundError: the blob is not known here.
            ChangedError: the blob is known, but no file holds it now.
        """
        own: list[tuple[Oid, Path]] = []
        for tried, place in enumerate(self._hanging_last(oid, may_wait=may_wait)):
            if place.is_suspect:
                continue
            opened = self._open_place(oid, place, own if changed is None else changed)
            if opened is not None:
                self._prefer(oid, place.path, tried)
                with ExitStack() as closing:
                    closing.enter_context(opened)
                    self.records.withdraw_all(own)
                    closing.pop_all()
                return opened
        self.records.withdraw_all(own)
        if self.index.blob(oid) is None:
            raise NotFoundError(f"no blob {oid} here")
        raise ChangedError(
            f"the files of {oid} changed or are gone", hint="run megalfs publish on them again"
        )

    def _open_place(self, oid: Oid, place: Place, changed: list[tuple[Oid, Path]]) -> OpenBlob | None:
        """Opens one file of a blob. A file that has changed is added to `changed`."""

        def withdraw() -> None:
            self.records.withdraw(oid, place.path)

        def is_same(found: Stamp) -> bool:
            return self._touched.is_same(oid, place.path, fd, found)

        try:
            fd = open_regular(place.path)
        except OSError, ChangedError:
            return None  # moved or unmounted: not withdrawn, since it may return unchanged
        try:
            stamp = Stamp.of_fd(fd)
        except OSError:
            with suppress(OSError):
                os.close(fd)
            return None
        is_small = (
            stamp != place.stamp
            and stamp.size == place.stamp.size
            and self._touched.is_quick(place.path, stamp)
        )
        if stamp != place.stamp and not ((is_small or place.stamp.is_untouched(stamp)) and is_same(stamp)):
            os.close(fd)
            changed.append((oid, place.path))
            return None
        # Only the device changed. For a small file, a transaction would cost more than hashing it after each start.
        if stamp != place.stamp and stamp.ctime_ns == place.stamp.ctime_ns and not is_small:
            with self.index.noting(oid):
                if (now := self.index.place_of(oid, place.path)) is not None:  # else it was republished
                    self.index.put_place(oid, Place(place.path, stamp, now.reasons))
        return OpenBlob(fd, oid, place.path, stamp, withdraw, is_same)

    def read_bytes(
        self,
        oid: Oid,
        *,
        bytes_max: int,
        changed: list[tuple[Oid, Path]] | None = None,
        may_wait: bool = True,
    ) -> bytes:
        """A small blob as a whole. `changed` and `may_wait` are as for `open`.

        Raises:
            NotFoundError, ChangedError: as `open`.
            PolicyError: it is larger than `bytes_max`.
        """
        with self.open(oid, changed=changed, may_wait=may_wait) as opened:
            if opened.size > bytes_max:
                raise PolicyError(f"{oid} has {opened.size} bytes; the limit is {bytes_max}")
            buffer = bytearray(opened.size)
            try:
                filled = pread_into(opened.fd, buffer, 0)
            except OSError:
                opened.spoil()
                filled = 0
            opened.check()
        if filled != len(buffer):
            raise ChangedError(f"{oid} was truncated while it was read")
        return bytes(buffer)

    def repair(self) -> int:
        """Throws the index away and builds it from the sidecars; returns how many blobs it has."""
        with suppress(MegalfsError, OSError), self.index.writing(*self.sidecars.emptied()):
            self.index.complete_log()
        self.index.file.rebuild()
        return self.count()

    def _on_changed(self, oid: Oid, is_logged: bool) -> None:
        self.records.write_sidecar(oid, is_logged)

    def _rebuild(self, index: Index) -> None:
        from megalfs.engine.store.sidecars import fill_index

        fill_index(index, self.sidecars)
