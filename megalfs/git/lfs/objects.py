"""Moves objects between the node's store and git-lfs's storage by links, so no byte is stored twice."""

import asyncio
import errno
import functools
import os
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.disk.takeover import silence_s
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.publish.ingest import Published, publish, publish_many
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.index import Place
from megalfs.engine.store.reasons import CLUSTER, PUBLIC, Reason, Reasons
from megalfs.engine.writing.link_file import LinkMode, link_file
from megalfs.errors import IntegrityError, MegalfsError
from megalfs.git.lfs.setup import git
from megalfs.git.lfs_settings import storage_at

if TYPE_CHECKING:
    from megalfs.engine.store.blob_access import BlobAccess, Why
    from megalfs.engine.store.blobs import Store

HASHED_AT_ONCE = 2  # for large objects; each one occupies a core
GATHER_S = 0.003  # the wait for more objects from the agents of one git-lfs run
OUT_SUFFIX = ".out"
INCOMING_SUFFIX = ".incoming"
ABANDONED_S = 3600.0  # long before this, git-lfs takes its file and a writer gives up on a silent sender
PUSHED = frozenset({Reason("pushed")})
_PUSHED, _IMPORTED = "1", "imported"  # the words of the log; see `note_pushed` and `retain`


class Objects:
    """The directory `lfs` of a root."""

    def __init__(
        self, store: Store, of_copies: Callable[[Sequence[Oid]], set[Oid]] = lambda _: set()
    ) -> None:
        """`of_copies` is as `SharedRepos.fetched_for_copies`."""
        self.of_copies = of_copies
        self._store = store
        self._pushed = key_log(store.root.host, "pushed-1.log")
        self._releasing = threading.Lock()
        self.directory = real_path(configured := store.root.path / "lfs")
        self.directory.mkdir(mode=0o700, exist_ok=True)
        if self.directory != configured:
            with suppress(MegalfsError):  # a read-only root serves its objects by their old paths
                follow_move(store, configured)

    def target(self, oid: Oid, storage: Path) -> Path:
        """The target path of a pull. It is in our own directory if git-lfs's storage can link to files there."""
        return (self.directory if self.is_near(storage) else self._beside(storage)) / str(oid)

    def is_near(self, storage: Path) -> bool:
        """Whether a storage of git-lfs is on our file system."""
        return self.directory.stat().st_dev == self._beside(storage).stat().st_dev

    def hand_over(self, oid: Oid, storage: Path) -> Path | None:
        """Links or copies an object to git-lfs's file system, and returns the path for git-lfs to move.

        Returns None if the object is not here.

        Raises:
            StoreError, SpaceError: the object could not be linked or copied.
        """
        source = self.directory / str(oid)
        is_ours = self._store.holds(oid, at=source)
        if not is_ours:
            try:
                with self._store.open(oid) as opened:
                    source = opened.path
            except MegalfsError:
                return None
        return self.link_out(source, oid, storage, is_ours=is_ours)

    def link_out(self, source: Path, oid: Oid, storage: Path, *, is_ours: bool) -> Path:
        """As `hand_over`, for a known file. Only a file of this directory (`is_ours`) may be hard-linked."""
        directory = self._beside(storage)
        self.sweep(directory)
        out = directory / f"{oid}.{secrets.token_hex(4)}{OUT_SUFFIX}"
        # Files named by their oid in our directories are never edited, here or in a clone's storage.
        is_ours = is_ours or (source.name == str(oid) and source.parent.name == directory.name)
        link_file(source, out, mode="auto", to_work_tree=not is_ours, replace=False)
        return out

    def keep(self, oid: Oid, *, may_copy: bool) -> bool:
        """Whether an object has a file in this directory, where no user moves, edits or deletes it. Blocks.

        If the store has the object in another file, that file is reflinked or else copied here.

        Args:
            may_copy: False if a waiting client could upload the object instead.
        """
        own = self.directory / str(oid)
        if self._store.holds(oid, at=own):
            return True
        try:
            with self._store.open(oid) as opened:
                reasons = self._store.access.for_new([oid], PUBLIC)[oid]
                mode: LinkMode = "auto" if may_copy else "reflink"
                link_file(
                    opened.path,
                    own,
                    mode=mode,
                    to_work_tree=True,
                    replace=True,
                    stamp=opened.stamp,
                    durable=True,
                    root=self._store.root,
                )
                opened.check()
        except MegalfsError:
            return False
        self._store.records.record(Place(own, Stamp.of(own.lstat()), reasons), oid, None)
        return True

    def give(self, oid: Oid, storage: Path) -> None:
        """Puts an object into a git-lfs storage, if the store has it and that storage does not.

        Raises:
            StoreError: a file operation failed.
        """
        target = object_path(storage, oid)
        if not on_disk.exists(target) and (out := self.hand_over(oid, storage)) is not None:
            with map_os_errors(f"cannot hand {oid} to git-lfs"):
                target.parent.mkdir(parents=True, exist_ok=True)
                out.rename(target)

    def is_kept(self, oid: Oid) -> bool:
        """Whether an object is in this directory, and can be served in chunks."""
        own = self.directory / str(oid)
        blob = self._store.find(oid) if on_disk.exists(own) else None
        return blob is not None and bool(blob.manifests) and self._store.holds(oid, at=own)

    def retain(self, oid: Oid) -> bool:
        """As `is_kept`, and marks a kept object so that no copy releases it."""
        if not self.is_kept(oid):
            return False
        with self._releasing, suppress(OSError):
            if not self.is_pushed(oid):
                self._pushed.put(str(oid), _IMPORTED)
        return on_disk.exists(self.directory / str(oid))

    def take_in(
        self, path: Path, oid: Oid, reasons: Reasons, *, progress: Callable[[int], None] | None = None
    ) -> None:
        """Publishes a git-lfs object under a path in this directory, which outlives the clone.

        It gets `reasons` unless its bytes are private here.

        Raises:
            IntegrityError: the file's content does not match its oid.
        """
        if (error := self.take_all({oid: path}, {oid: reasons}, progress=progress).get(oid)) is not None:
            raise error

    def take_all(
        self,
        files: Mapping[Oid, Path],
        reasons: Mapping[Oid, Reasons],
        *,
        progress: Callable[[int], None] | None = None,
    ) -> dict[Oid, MegalfsError]:
        """As `take_in`, for many objects at once; returns the errors by oid."""
        errors: dict[Oid, MegalfsError] = {}
        fresh: list[Path] = []
        for oid, path in files.items():
            own = self.directory / str(oid)
            if self.retain(oid):
                continue
            try:
                if path.parent == self.directory:  # an upload
                    with map_os_errors(f"cannot keep {oid}"):
                        sync_files([path])  # the client may delete its own copy after our answer
                        path.replace(own)
                else:
                    link_file(path, own, mode="auto", to_work_tree=False, replace=True)
                fresh.append(own)
            except MegalfsError as error:
                errors[oid] = error
        # All files are linked first, because hashing waits for a file whose ctime is too recent.
        for own, published in self._publish(fresh, named_by_oid(reasons), errors, progress):
            oid = Oid.parse(own.name)
            if published.oid != oid:
                self._store.records.drop_place(published.oid, own)
                own.unlink(missing_ok=True)
                errors[oid] = IntegrityError(
                    f"{str(files[oid])!r} has the wrong SHA-256 {published.oid}", hint="git lfs fsck"
                )
        if fresh:
            self._store.index.file.sync()
        return errors

    def _publish(
        self,
        paths: Sequence[Path],
        why: Why,
        errors: dict[Oid, MegalfsError],
        progress: Callable[[int], None] | None,
    ) -> list[tuple[Path, Published]]:
        """Publishes the files together. After a failure it publishes them singly, to find each file's error."""
        with suppress(MegalfsError):
            found = list(publish_many(self._store, paths, is_signed=True, progress=progress, why=why))
            return list(zip(paths, found, strict=True))
        done = []
        for path in paths:
            try:
                done.append((path, publish(self._store, path, is_signed=True, progress=progress, why=why)))
            except MegalfsError as error:
                errors[Oid.parse(path.name)] = error
        return done

    def remove(self, oid: Oid, storage: Path, *, is_in_copy: bool = False) -> None:
        """Removes an object from git-lfs's storage. Our link goes too, unless a client or a copy relies on it."""
        with self._releasing:
            if not self.is_pushed(oid):
                if not is_in_copy:
                    self._remove(oid, self.directory / str(oid))
                    self._remove(oid, self._beside(storage) / str(oid))
                with suppress(OSError):
                    self._pushed.put(str(oid), "")
        self._remove(oid, object_path(storage, oid))

    def release(self, oid: Oid) -> None:
        """Removes our link to an object, unless it was pushed to or from this node. git-lfs keeps its own."""
        with self._releasing:
            if str(oid) not in self._pushed.read():
                self._remove(oid, self.directory / str(oid))

    def note_pushed(self, oid: Oid) -> None:
        """Records that a client relies on this node as the server of an object. Blocks."""
        with self._releasing, suppress(OSError):
            self._pushed.put(str(oid), _PUSHED)

    def give_to_tokens(self, oid: Oid) -> None:
        """Lets the holders of this node's tokens read an object that one of them has supplied. Blocks."""
        if (place := self._store.index.place_of(oid, self.directory / str(oid))) is not None:
            self._store.access.rewrite([(oid, place)], lambda _, place: place.reasons | PUSHED)

    def is_for_tokens(self, oid: Oid) -> bool:
        """See `give_to_tokens`. Blocks."""
        place = self._store.index.place_of(oid, self.directory / str(oid))
        return place is not None and place.reasons >= PUSHED

    def is_pushed(self, oid: Oid) -> bool:
        """See `note_pushed`."""
        return self._pushed.read().get(str(oid)) == _PUSHED

    def _remove(self, oid: Oid, path: Path) -> None:
        blob = self._store.find(oid)
        for place in blob.places if blob is not None else ():
            if place.path == path:
                self._store.records.drop_place(oid, path)
        path.unlink(missing_ok=True)

    @staticmethod
    def _beside(storage: Path) -> Path:
        """Our directory in git-lfs's storage, which git-lfs does not sweep."""
        directory = storage / "megalfs"
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    @staticmethod
    def sweep(directory: Path, remove: Callable[[Path], None] = Path.unlink) -> None:
        """Removes old temporary files, which a killed git-lfs or node left. Blocks."""
        with suppress(OSError):
            for name in os.listdir(directory):  # noqa: PTH208 - a Path for every object is slow
                if name.endswith((OUT_SUFFIX, INCOMING_SUFFIX)):
                    with suppress(OSError):
                        if _is_abandoned(directory / name):
                            remove(directory / name)


def _is_abandoned(path: Path) -> bool:
    """Whether a file is old by our clock and by that of its file system, which may be on another host."""
    if time.time() - path.lstat().st_ctime <= ABANDONED_S:  # noqa: TID251 - a new link has an old mtime
        return False
    try:
        return silence_s(path) > ABANDONED_S
    except OSError as error:  # a full disk has no room for the file that shows its clock
        return error.errno in {errno.ENOSPC, errno.EDQUOT}


class Intake:
    """Imports objects into the store. Small ones are grouped, so the index syncs once per group."""

    def __init__(self, objects: Objects) -> None:
        self.directory = objects.directory
        self._objects = objects
        self._slots = asyncio.Semaphore(HASHED_AT_ONCE)
        self._waiting: dict[Oid, Path] = {}
        self._reasons: dict[Oid, Reasons] = {}  # of `_waiting`
        self._group: asyncio.Task[dict[Oid, MegalfsError]] | None = None  # will import `_waiting`
        self._taking: dict[Oid, asyncio.Task[dict[Oid, MegalfsError]]] = {}

    async def take_in(
        self,
        path: Path,
        oid: Oid,
        reasons: Reasons,
        *,
        size: int,
        progress: Callable[[int], None] | None = None,
    ) -> None:
        """As `Objects.take_in`."""
        if await asyncio.to_thread(self._objects.retain, oid):
            return
        if size > BULK_BYTES_MAX:
            async with self._slots:
                await asyncio.to_thread(self._objects.take_in, path, oid, reasons, progress=progress)
        elif (error := (await self.take_all({oid: path}, {oid: reasons})).get(oid)) is not None:
            raise error

    async def take_all(
        self, files: Mapping[Oid, Path], reasons: Mapping[Oid, Reasons]
    ) -> dict[Oid, MegalfsError]:
        """As `Objects.take_all`, for small objects. Concurrent callers share one import of each object."""
        for oid in files.keys() - self._taking.keys():
            if self._group is None:
                self._group = asyncio.create_task(self._take_group())
            self._taking[oid] = self._group
            self._waiting[oid], self._reasons[oid] = files[oid], reasons[oid]
        errors: dict[Oid, MegalfsError] = {}
        for task in {self._taking[oid] for oid in files}:
            errors |= await asyncio.shield(task)
        return errors

    async def _take_group(self) -> dict[Oid, MegalfsError]:
        await asyncio.sleep(GATHER_S)
        group, self._waiting, self._group = self._waiting, {}, None
        reasons, self._reasons = self._reasons, {}
        try:
            return await asyncio.to_thread(self._objects.take_all, group, reasons)
        finally:
            for oid in group:
                del self._taking[oid]


def named_by_oid(reasons: Mapping[Oid, Reasons]) -> Why:
    """As `given`, for files that should hold these objects. A file with other bytes gets no reader."""

    def why(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
        groups: dict[Reasons, list[tuple[str, Oid]]] = {}
        for path, oid in files:
            groups.setdefault(reasons.get(oid, CLUSTER), []).append((path, oid))
        chosen = {
            file: each
            for wanted, group in groups.items()
            for file, each in zip(group, given(wanted)(access, group), strict=True)
        }
        return [chosen[file] for file in files]

    return why


def object_path(storage: Path, oid: Oid) -> Path:
    """Where git-lfs keeps an object."""
    name = str(oid)
    return storage / "objects" / name[:2] / name[2:4] / name


def storage_of(repository: Path) -> Path:
    """Where git-lfs keeps the objects of a repository, which may be bare. Blocks."""
    inside = repository / ".git"
    git_dir = inside if on_disk.is_dir(inside) else repository
    return _storage_of(str(git_dir), _changed_at(git_dir / "config"))


@functools.lru_cache(maxsize=64)
def _storage_of(git_dir: str, _: int) -> Path:
    """The second argument invalidates the cache when the repository's configuration changes."""
    found: list[str] = []
    with suppress(MegalfsError):
        bare = ("-c", "safe.bareRepository=all")  # --git-dir would also skip the check of the owner
        found = git(*bare, "config", "--get", "lfs.storage", cwd=Path(git_dir)).splitlines()
    return Path(storage_at(git_dir, found))


def _changed_at(path: Path) -> int:
    return path.stat().st_mtime_ns if on_disk.is_file(path) else 0
