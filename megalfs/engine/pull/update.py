"""Makes the first pull and each update of a directory all or nothing.

A changed file is pulled to a hidden name beside its target, and waits there. The name depends only on the target and
the content. So the same command resumes, and the pulls of several machines share one copy. When all files have
arrived, `engine/writing/switches.py` gives them their names.
"""

import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.disk.takeover import is_own_file, waiting_path
from megalfs.engine.disk.target import in_the_way
from megalfs.engine.store.path_marks import note_creating, note_writing
from megalfs.engine.writing.link_file import is_own_link
from megalfs.engine.writing.partial import register_directory
from megalfs.engine.writing.switches import Step, remove_waiting, switch
from megalfs.errors import SpaceError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.pull.job import Job
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import FoundFiles
    from megalfs.engine.writing.originals import Originals

log = logging.getLogger(__name__)

IN_PLACE = "free some space; or pull --in-place replaces file by file, and may leave a mixture if it fails"


class Update:
    """The update of one directory. Methods block, and are called in their order.

    Attributes:
        jobs: all jobs of the directory. If one fails, no file gets its name.
    """

    def __init__(
        self,
        store: Store,
        found: Callable[[], FoundFiles | None],
        originals: Originals,
        directory: Path,
        dropped: Callable[[], Iterable[Path]],
    ) -> None:
        """
        Args:
            dropped: lists the files that go with the old version.
        """
        self._jobs: list[Job] = []
        self._store = store
        self._found = found
        self._originals = originals
        self._directory = directory
        self._dropped = dropped
        self._folders: set[str] = set()

    def check_room(self, sizes: Mapping[Path, tuple[Oid | None, int]]) -> None:
        """Raises SpaceError unless the changed files fit beside the old ones. Copies may need no room."""
        with map_os_errors(f"cannot use {str(self._directory)!r}"):
            disk = os.statvfs(self._directory)
        if sum(size for _, size in sizes.values()) <= (free := disk.f_bavail * disk.f_frsize):
            return
        store, found = self._store, self._found()
        needed = sum(
            size
            for oid, size in sizes.values()
            if oid is None or not (store.holds(oid, may_wait=False) or (found and found.has(oid)))
        )
        for folder in {path.parent for path in sizes}:
            with suppress(OSError):
                begun = (each for each in folder.iterdir() if is_own_file(each.name))
                needed -= sum(each.lstat().st_blocks * 512 for each in begun if not store.oid_at(each))
        if needed > free:
            raise SpaceError(
                f"no space for both versions of {str(self._directory)!r}: {needed} bytes are needed, {free} are free",
                hint=IN_PLACE,
            )

    def waiting_path(self, target: Path, content: object) -> Path:
        """The hidden path of a target's new file. `content` is any id of its bytes."""
        if (folder := str(target).rpartition("/")[0]) not in self._folders:
            self._folders.add(folder)
            with suppress(OSError):  # `gc` then misses it
                register_directory(self._store.root, target.parent)
        return waiting_path(target, content)

    def cover(self, jobs: list[Job]) -> None:
        """Names all jobs of the new version. The held files get their names only if none of these fails."""
        self._jobs = jobs

    def hold_back(self, job: Job) -> None:
        """Makes a job's file wait."""
        job.planned = job.planned if job.is_pointer else stamp_of(job.target)
        content = job.wanted.oid.raw, job.is_executable is True
        job.update, job.named, job.target = self, job.target, self.waiting_path(job.target, content)

    def switch(self, *, may_drop: bool) -> list[Job]:
        """Gives the files their names if all have arrived.

        Returns:
            The jobs that must run again, since another pull has been at their files.
        """
        held = [job for job in self._jobs if job.named is not None]
        if not held:
            return []
        # Each file of a first pull is new, and needs none of the checks that protect the user's files.
        new = {
            job
            for job in held
            if not (job.error or os.access(str(job.named), os.F_OK, follow_symlinks=False))
        }
        if not self._is_ready(job for job in held if job not in new):
            log.warning(
                "%s stays as it was; the same command resumes",
                self._directory,
            )
            return []
        store, waiting, steps = self._store, [job.target for job in held], list[Step]()
        dropped = list(self._dropped()) if may_drop else []
        coming: list[tuple[Path, Oid]] = []
        for job, path in zip(held, waiting, strict=True):
            job.stop_waiting()
            if job in new:
                steps.append(Step(bytes(job.target), os.fsencode(path.name), None))
            elif job.error is None and os.path.lexists(path) and self._make_way(job):
                note_writing(store.root, job.target)
                steps.append(Step.of(job.target, path))
            else:
                continue
            coming.append((job.target, job.wanted.oid))
        note_creating(store.root, (str(job.target).rpartition("/")[::2] for job in new))
        self._originals.pulled.expect(coming)
        moved = switch(store, self._directory, [*map(Step.of, dropped), *steps])
        self._originals.removed += (path for path in dropped if not os.path.lexists(path))
        left = {
            job: path
            for job, path in zip(held, waiting, strict=True)
            if moved.get(bytes(job.target)) != job.wanted.oid
        }
        remove_waiting(store, filter(os.path.lexists, left.values()))
        return [job for job in left if job.error or not self._is_recorded(job)]

    def _is_ready(self, held: Iterable[Job]) -> bool:
        """Whether all files have arrived, and none of their targets was edited meanwhile."""
        if any(job.error and not (job.named and self._holds(job, job.named)) for job in self._jobs):
            return False
        for job in held:
            assert job.named is not None
            if not (
                job.is_expendable_at(job.named) or self._may_replace(job.named) or self._holds(job, job.named)
            ):
                job.error = in_the_way(job.named)
                return False
        return True

    def _may_replace(self, path: Path) -> bool:
        return (
            is_own_link(self._store, path) if on_disk.is_symlink(path) else self._originals.may_replace(path)
        )

    def _holds(self, job: Job, path: Path) -> bool:
        return self._store.oid_among(real_path(path), {job.wanted.oid: job.wanted.size}) is not None

    def _make_way(self, job: Job) -> bool:
        if on_disk.is_symlink(job.target):
            return self._may_replace(job.target)
        return job.is_expendable or self._originals.make_way(job.target, job.wanted.oid, job.below)

    def _is_recorded(self, job: Job) -> bool:
        return self._store.oid_at(job.target) == job.wanted.oid
