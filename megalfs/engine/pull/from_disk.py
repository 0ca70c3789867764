"""Finishes a job without the network: its target is right already, or another file of this disk has the blob."""

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.file_systems import refresh_attributes
from megalfs.engine.disk.files import drop_link
from megalfs.engine.disk.foreign import is_in_cache, is_of_client
from megalfs.engine.disk.modes import mode_with_x
from megalfs.engine.disk.mounts import wait_for
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import ChangedError, Stamp, stamp_of
from megalfs.engine.disk.takeover import STAGED_SUFFIX
from megalfs.engine.disk.target import TRIES_MAX, among_other_pulls, check_target, held_target, in_the_way
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.publish.ingest import take_up
from megalfs.engine.pull.conflicts import Conflicts, is_kept_link
from megalfs.engine.pull.job import Job, is_small
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.batches import BLOBS_MAX
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.holdings import is_published_here
from megalfs.engine.store.index import Place
from megalfs.engine.store.path_marks import is_found, note_creating, note_found, note_writing
from megalfs.engine.store.reasons import EVERYONE, NO_SHARE, Reasons
from megalfs.engine.writing.link_file import has_modes, has_one_name, is_own_link, link_file
from megalfs.errors import IntegrityError, MegalfsError, NotFoundError, PolicyError, StoreError

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.pull.small.local_group import LocalGroup
    from megalfs.engine.pull.targets import Wanted
    from megalfs.engine.store.blob_access import BlobAccess
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import Foreign
    from megalfs.engine.writing.originals import Originals


class FromDisk:
    """Serves the jobs of one command. Methods block."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        access: NodeAccess,
        foreign: Foreign,
        options: PullOptions,
        stop: StopSignal,
        originals: Originals,
        conflicts: Conflicts,
    ) -> None:
        self._originals = originals
        self._conflicts = conflicts
        self._store = store
        self._settings = settings
        self._access = access
        self._foreign = foreign
        self._options = options
        self.stop = stop
        self._in_root = f"{store.root.path}/", f"{real_path(store.root.path)}/"  # prefixes of paths
        self._has_modes: dict[int, bool] = {}  # by device
        self._found_files: dict[Oid, list[Path]] = {}  # a blob may have thousands of files to look at
        self._noted: set[Path] = set()  # the targets that `prepare_missing` has noted for `settle`

    def wanted_reasons(self, wanted: Wanted) -> Reasons:
        """The reasons of a file whose blob is new here, before the lists of its senders."""
        reasons = wanted.reasons or self._options.reasons
        return reasons if self._settings.share else reasons | NO_SHARE

    def copy_reasons(self, jobs: Sequence[Job]) -> list[Reasons]:
        """The reasons of files that get their bytes from this disk."""
        return self._access.for_all(
            [(job.wanted.oid, self.wanted_reasons(job.wanted), EVERYONE) for job in jobs]
        )

    def keep_unchanged(self, jobs: Sequence[Job]) -> None:
        """Finishes the files of trees that have their recorded stamps and the right mode.

        This replaces `settle` for most files of a repeated pull, and takes no write lock.
        """
        index = self._store.index
        for batch in batched(jobs, BLOBS_MAX, strict=False):
            self.stop.go_on()
            by_path = {os.fsencode(job.target): job for job in batch}
            for path, oid, stamp in index.good_files(list(by_path)):
                job = by_path[path]
                with suppress(OSError):
                    found = refreshed(job.target, os.lstat(path))
                    has_mode = job.is_executable == bool(found.st_mode & stat.S_IXUSR)
                    if (
                        (oid, stamp.size) == (job.wanted.oid, job.wanted.size)
                        and has_mode
                        and Stamp.of(found) == stamp
                    ):
                        job.done(stamp.size)

    def prepare_missing(self, jobs: Sequence[Job]) -> list[Job]:
        """Notes that the absent targets will be written. Returns the jobs that need `settle`, since this disk may help.

        This lists each directory only once.
        """
        store, models = self._store, self._foreign.found
        names_in = cache(_names_in)
        absent: dict[Job, tuple[str, str]] = {}
        for job in jobs:
            directory, _, name = str(job.target).rpartition("/")
            if not (
                job.found or job.refusal or (listed := names_in(directory)) is None or name.lower() in listed
            ):
                absent[job] = directory, name
        note_creating(store.root, absent.values())
        self._originals.pulled.expect([(job.target, job.wanted.oid) for job in absent], are_absent=True)
        may_be_here = {job.wanted.oid for job in jobs if job not in absent}
        unknown = store.index.unknown(job.wanted.oid for job in jobs if job.wanted.oid not in may_be_here)
        if unknown and models is not None:
            unknown -= models.among(unknown)
        for job in absent:
            if job.wanted.oid not in unknown:
                self._noted.add(job.target)
            elif job.on_write is not None:
                job.on_write()
        return [job for job in jobs if job.wanted.oid not in unknown]

    def settle(self, job: Job, group: LocalGroup | None = None) -> bool:
        """Tries to finish a job without the network. Returns True if it is done or has failed."""
        try:
            if job.is_overtaken and self._is_switched(job):
                job.stop_waiting()
            if not self._is_here(job, group):
                return False
            if job.is_settled:  # else the group copies it
                self._fit_mode(job)
        except FileNotFoundError:  # another pull may have renamed the waiting file just now
            if not (job.is_overtaken and self._is_switched(job)):
                raise
            job.stop_waiting()
            return self.settle(job, group)
        except MegalfsError as error:
            job.error = error
        return True

    def _is_switched(self, job: Job) -> bool:
        """Whether another pull has given a waiting file's blob its name."""
        assert job.named is not None
        return not self._conflicts.differs(replace(job, target=job.named, named=None))

    def make_way(self, job: Job) -> bool:
        """Whether a job's complete file may replace what is at its target. It may set that aside."""
        return job.is_expendable or self._originals.make_way(job.target, job.wanted.oid, job.below)

    def _is_here(self, job: Job, group: LocalGroup | None) -> bool:
        """Whether the target needs no network: it is already correct, or the blob is elsewhere on this disk."""
        target = job.target
        if (arrived := _arrived(job)) is not None and self._is_cached(job, arrived):
            return self._found_here(job, job.wanted.size or 0)
        if job.found is not None and self._is_cached(job, job.found):
            if job.found in {real_path(place) for place in (target, job.path)}:
                return self._found_here(job, job.wanted.size or 0)
        elif job.refusal is not None:
            raise job.refusal
        elif job.is_pointer and job.shown is not None and (job.found is not None or self._options.force):
            drop_link(target)  # or cached bytes that other models use would be written over
        if self._settings.link == "sym":
            return among_other_pulls(target, lambda: self._keeps_link(job) or self._fill(job, group))
        return self._fill(job, group)

    def _keeps_link(self, job: Job) -> bool:
        """Whether the target is a symlink to the blob. Removes an outdated symlink that `link = "sym"` has made."""
        store, target = self._store, job.target
        try:
            goal = target.readlink()
        except OSError:
            return False
        real, sizes = real_path(target), {job.wanted.oid: job.wanted.size}
        is_own = is_own_link(store, target)
        needs_copy = is_own and (_is_in_own_tree(job, goal) or _needs_own_mode(job, real))
        if not needs_copy and store.oid_among(real, sizes, self.stop.go_on) is not None:
            return self._found_here(job, real.stat().st_size)
        if is_own and (job.tree is not None or not on_disk.exists(real) or on_disk.is_file(real)):
            with held_target(target, job.below) as place, map_os_errors(f"cannot replace {str(target)!r}"):
                place.unlink(missing_ok=True)
        return False

    def _fill(self, job: Job, group: LocalGroup | None) -> bool:
        """As `_is_here`, for a target that is absent or a regular file."""
        target = job.target
        if not check_target(target):
            self._note_writing(job, is_noted=target in self._noted)
            self._noted.discard(target)
            try:
                return self._link_from_disk(job, group, stands=False)
            except PolicyError:
                if not check_target(target):  # else another pull has just created it
                    raise
        return among_other_pulls(target, lambda: self._keep_or_replace(job, group))

    def _keep_or_replace(self, job: Job, group: LocalGroup | None) -> bool:
        """As `_is_here`, for a target that is a regular file."""
        store, target, oid = self._store, job.target, job.wanted.oid
        if store.oid_at(target) == oid:
            return self._found_here(job, target.stat().st_size)
        if job.wanted.size in {None, target.stat().st_size}:
            known = None if target in self._conflicts.equal else self._originals.blob_at(target)
            is_touched = known == oid and store.oid_at(target) == oid
            if is_touched or (known in {None, oid} and self._holds(job, group)):
                return self._found_here(job, target.stat().st_size)
        if job.is_expendable or self._originals.may_replace(target):
            self._note_writing(job)
            return self._link_from_disk(job, group, stands=True)
        if not is_kept_link(target, self._options.unedited):
            raise in_the_way(target)
        with map_os_errors(f"cannot replace {str(target)!r}"):
            target.unlink()  # the file was edited through its other hard link, which keeps the edit
        return self._fill(job, group)

    def _note_writing(self, job: Job, *, is_noted: bool = False) -> None:
        if not is_noted:
            note_writing(self._store.root, job.target)
            self._originals.pulled.expect([(job.target, job.wanted.oid)])
        if job.on_write is not None:
            job.on_write()

    def _link_from_disk(self, job: Job, group: LocalGroup | None, *, stands: bool) -> bool:
        """Links or copies the blob from another file of this disk; False if there is none."""
        has_failed = False
        for _ in range(TRIES_MAX):
            try:
                return self._link_once(job, group, stands=stands)
            except NotFoundError, ChangedError:
                pass  # the source may be replaced at any time, also by this pull if a new version renames files
            except StoreError:  # a soft NFS mount fails single calls
                if has_failed:
                    raise
                has_failed = True
            wait_for(job.target)  # the source may have been skipped, and be on the same mount
        return False

    def _link_once(self, job: Job, group: LocalGroup | None, *, stands: bool) -> bool:
        store, target, oid = self._store, job.target, job.wanted.oid
        if group is not None and oid in group.absent:
            return False
        is_known = (group is None or oid not in group.unknown) and store.manifests.of(oid)
        if is_known and self._settings.cluster_secret:
            store.checks.check_saved(oid, progress=self.stop.go_on)  # a pull of a checkpoint is a restore
        if is_known and group is not None and not stands and self._joins(job, group):
            return True
        if not is_known or not (
            store.holds(oid, may_wait=False) or store.checks.recheck(oid, progress=self.stop.go_on)
        ):
            models = self._foreign.found
            if models is None or not models.take_up(oid, self.stop.go_on, may_wait=group is None):
                if group is not None:
                    group.absent.add(oid)
                return False
        with store.open(oid, may_wait=False) as opened:
            source, size = opened.path, opened.size
        _check_size(job, size)
        if store.oid_at(target) == oid:  # another pull has just finished it
            return self._found_here(job, size)
        # A file outside the root may be edited, so it must not share an inode with a published file.
        is_ours = str(target).startswith(self._in_root)
        is_cached = is_in_cache(source) and is_in_cache(target)  # no program edits either
        unedited = self._options.unedited
        if unedited is not None:
            is_unedited = source.is_relative_to(unedited) or self._is_model_data(job, source)
            is_ours = target.is_relative_to(unedited) and is_unedited
        # `link = "hard"` would make the source read-only.
        keeps_mode = self._settings.link == "hard" and self._has_found_inode(oid, source)
        mode = "auto" if unedited is not None or keeps_mode else self._settings.link
        if mode == "sym" and _is_in_own_tree(job, source):
            mode = "auto"
        if source.name.endswith(STAGED_SUFFIX):  # it is about to be removed, so one target may have its inode
            mode, is_ours = "auto", is_ours or has_one_name(source)
        if _needs_own_mode(job, source):
            mode = "copy"
        if group is not None:
            is_copy = mode == "copy" or (mode == "auto" and not (is_ours or is_cached))
            if is_copy and not stands and group.copy(job):
                return True
            group.linked_into.add(target.parent)
        reasons = self.copy_reasons([job])[0] if group is None else group.reasons_of(job)
        with held_target(target, job.below) as place, self._doubting(oid, source):
            stamp = link_file(
                source,
                place,
                mode=mode,
                to_work_tree=not (is_ours or is_cached),
                replace=stands and partial(self.make_way, job),
                stamp=opened.stamp,
                durable=self._settings.durable,
                syncs_name=group is None,
                root=store.root,
                progress=self.stop.go_on,
            )
        page_cache.drop(source, size)
        if mode != "sym":
            store.records.add_place(Place(target.absolute(), stamp, reasons), oid)
        return self._found_here(job, size)

    @contextmanager
    def _doubting(self, oid: Oid, source: Path) -> Iterator[None]:
        """Raises ChangedError if a copy has failed because of its source. The pull then takes another source."""
        try:
            yield
        except ChangedError:
            raise
        except StoreError as error:
            store = self._store
            blobs = filter(None, [store.index.blob(oid, only=source)])
            if all(is_good for _, _, is_good in store.checks.verify_all(blobs, progress=self.stop.go_on)):
                raise
            raise ChangedError(str(error)) from error

    def _joins(self, job: Job, group: LocalGroup) -> bool:
        """Hands the group a link between two kept versions, or a target that gets a copy wherever its source is."""
        if self._options.unedited is not None:
            return group.link(job, self._options.unedited)
        may_link = str(job.target).startswith(self._in_root) or is_in_cache(job.target)
        return self._settings.link in {"auto", "copy"} and not may_link and group.copy(job)

    def _is_model_data(self, job: Job, source: Path) -> bool:
        """Whether a file is a large file of a found or cached model. Users edit small ones, such as `config.json`."""
        models = self._foreign.found
        if is_small(job) and (models is None or not models.has(job.wanted.oid)):
            return False
        return is_in_cache(source) or is_found(self._store.root, source)

    def _has_found_inode(self, oid: Oid, source: Path) -> bool:
        """Whether a file is a found file, or a hard link to one, such as a kept copy."""
        store, models = self._store, self._foreign.found
        if is_found(store.root, source) or (is_in_cache(source) and is_published_here(store, oid)):
            return True
        try:
            own = source.stat()
        except OSError:
            return False
        if own.st_nlink == 1:
            return False
        if oid not in self._found_files:
            paths = (place.path for place in store.index.each_place(oid))
            self._found_files[oid] = [path for path in paths if is_found(store.root, path)]
        for path in self._found_files[oid] + ([] if models is None else models.foreign_files(oid)):
            with suppress(OSError):
                if os.path.samestat(own, path.stat()):
                    return True
        return False

    def _is_cached(self, job: Job, found: Path) -> bool:
        """Whether a file in a Hub client's cache is the wanted blob. The client still owns it."""
        store, oid, owner = self._store, job.wanted.oid, self._foreign.owner
        assert owner is not None  # only its scheme makes such jobs
        read = 0

        def count(size: int) -> None:
            nonlocal read
            read += size
            self.stop.go_on()

        for _ in range(TRIES_MAX):
            if stamp_of(found) is None:
                owner.restore_name(found)
            before = stamp_of(found)
            if owner.take_up(store, found, oid, count, given(self.wanted_reasons(job.wanted))):
                return True
            if stamp_of(found) == before:
                if job.refusal and before and read < before.size and os.access(found, os.R_OK):
                    job.refusal = StoreError(
                        f"cannot read {str(found)!r}", hint="check its disk, and run the same command again"
                    )
                break
        return False

    def _fit_mode(self, job: Job) -> None:
        """Sets the executable bits of an existing file as its tree specifies."""
        target = job.target
        if job.is_executable is None:
            return
        with suppress(OSError):
            if job.is_executable == bool(target.lstat().st_mode & stat.S_IXUSR):
                return
        with (
            held_target(target, job.below) as place,
            map_os_errors(f"cannot set the mode of {str(target)!r}"),
        ):
            refresh_attributes(place)  # a mount may have cached the number of links
            found = place.lstat()
            is_wrong = job.is_executable != bool(found.st_mode & stat.S_IXUSR)
            if not is_wrong or not stat.S_ISREG(found.st_mode) or is_found(self._store.root, target):
                return
            if found.st_dev not in self._has_modes:
                self._has_modes[found.st_dev] = has_modes(place.parent)
            if not self._has_modes[found.st_dev]:
                return
            if found.st_nlink > 1:  # the other hard links keep their mode
                if not _needs_own_mode(job, place):
                    return
                if self._originals.is_pulled(target):
                    self._originals.pulled.expect([(target, job.wanted.oid)])
                durable, go_on = self._settings.durable, self.stop.go_on
                link_file(
                    place,
                    place,
                    mode="copy",
                    to_work_tree=True,
                    replace=True,
                    durable=durable,
                    progress=go_on,
                    root=self._store.root,
                )
            place.chmod(mode_with_x(stat.S_IMODE(found.st_mode), is_executable=job.is_executable))
        store, oid = self._store, job.wanted.oid
        [reasons] = given(self.wanted_reasons(job.wanted))(store.access, [(str(target.absolute()), oid)])
        store.records.adopt_bare(target, oid, reasons)  # its ctime has changed

    def _holds(self, job: Job, group: LocalGroup | None) -> bool:
        """Hashes an unknown target, and records it if it is the blob. A Hub client's file stays the user's."""
        store, oid = self._store, job.wanted.oid

        def why(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
            # `_is_cached` decides for a pull into the cache.
            if job.shown is None and is_of_client(job.target):
                note_found(store.root, job.target)
            return given(self.wanted_reasons(job.wanted))(access, files)

        # The record can wait, unless another job needs the blob, or a new mode will change the stamp.
        unrecorded = None
        if group is not None and oid in group.unknown and not _needs_own_mode(job, job.target):
            unrecorded = group.unrecorded
        return take_up(
            store,
            job.target,
            oid,
            progress=self.stop.go_on,
            why=why,
            unrecorded=unrecorded,
            hashed=self._conflicts.equal.pop(job.target, None),
        )

    @staticmethod
    def _found_here(job: Job, size: int) -> bool:
        _check_size(job, size)
        job.done(size)
        return True


def _check_size(job: Job, size: int) -> None:
    """Refuses a tree whose size for a file is not that of the blob on this disk."""
    if job.tree is not None and job.wanted.size != size:
        shown = escape_for_terminal(job.wanted.in_tree)
        raise IntegrityError(f"the tree says that '{shown}' has {job.wanted.size} bytes, but it has {size}")


def _names_in(directory: str) -> set[str] | None:
    """The entries of a directory in lower case, since some file systems ignore case. None if it cannot be listed."""
    with suppress(OSError):
        return {name.lower() for name in os.listdir(directory)}  # noqa: PTH208 - paths take much longer
    return None


def _arrived(job: Job) -> Path | None:
    """The file that a client or another pull has put into the Hub's cache since the job was made."""
    if job.shown is None or job.found is not None or job.refusal is not None or not is_in_cache(job.target):
        return None
    stamp = stamp_of(job.target)
    return real_path(job.target) if stamp and stamp.size == job.wanted.size else None


def _is_in_own_tree(job: Job, path: Path) -> bool:
    """Whether a path is in the directory of a job's tree. A symlink to it could go wrong with the next version."""
    return job.below is not None and path.is_relative_to(job.below.path)


def _needs_own_mode(job: Job, source: Path) -> bool:
    """Whether a file cannot share its source's mode. A needless executable bit is not worth a large copy."""
    with suppress(OSError):
        is_different = job.is_executable not in {None, bool(source.stat().st_mode & stat.S_IXUSR)}
        return is_different and (job.is_executable or is_small(job))
    return False
