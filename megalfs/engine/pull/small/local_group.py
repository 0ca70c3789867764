"""Small files that a pull copies or links from this disk. A group needs one disk sync, instead of two for each file."""

import time
from collections import Counter, deque
from hashlib import sha256
from itertools import dropwhile, islice
from typing import TYPE_CHECKING

from megalfs.engine.chunk.one_chunk import ONE_CHUNK_BYTES_MAX
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.syncs import fsync_dir
from megalfs.engine.disk.takeover import STAGED_SUFFIX
from megalfs.engine.store.read_group import FILES_MAX, ReadFile, read_group
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.pull.job import Job
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons
    from megalfs.engine.store.records import HashedFile

TRANSACTION_S_MAX = 1.0  # other writers wait meanwhile


class LocalGroup:
    """One group of jobs. Methods block."""

    def __init__(
        self, store: Store, copy_reasons: Callable[[Sequence[Job]], list[Reasons]], *, durable: bool
    ) -> None:
        self.linked_into: set[Path] = set()  # directories with names that are not synced yet
        self.absent: set[Oid] = set()  # blobs that were looked for on this disk in vain
        self.unknown: set[Oid] = set()  # blobs of a single job that the index lacks
        self.unrecorded: list[HashedFile] = []  # targets that were right already
        self._contents: dict[Oid, bytes] = {}  # of blobs whose first file has a fault
        self._unread: dict[Oid, None] = {}  # in the order of the jobs
        self._read: dict[Oid, ReadFile] = {}
        self._store = store
        self._copy_reasons = copy_reasons
        self._reasons: dict[Job, Reasons] = {}
        self._durable = durable
        self._copies: dict[Job, NewFile] = {}
        self._jobs: Sequence[Job] = ()

    def run(self, jobs: Sequence[Job], settle: Callable[[Job, LocalGroup | None], bool]) -> list[Job]:
        """Calls `settle` for each job in few transactions, then writes the copies. Returns the jobs that are left."""
        waiting, left = deque(jobs), []
        counts = Counter(job.wanted.oid for job in jobs)
        self.unknown = self._store.index.unknown(oid for oid, count in counts.items() if count == 1)
        self._unread = dict.fromkeys(oid for oid in counts if oid not in self.unknown)
        held = {oid for oid, _ in self._store.index.places_of(self._unread)}
        known = [job for job in jobs if job.wanted.oid in held]
        self._reasons = dict(zip(known, self._copy_reasons(known), strict=True))
        self._jobs = jobs
        while waiting:
            with self._store.index.change():
                commit_at = time.monotonic() + TRANSACTION_S_MAX
                while waiting and time.monotonic() < commit_at:
                    if not settle(job := waiting.popleft(), self):
                        left.append(job)
                self._store.records.adopt_small(self.unrecorded)
                self.unrecorded.clear()
                with map_os_errors("cannot sync what was pulled"):
                    for directory in self.linked_into if self._durable else ():
                        fsync_dir(directory)
                self.linked_into.clear()
        named, errors = write_group(self._store, list(self._copies.values()), durable=self._durable)
        record_group(self._store, named)
        for job, file in self._copies.items():
            if job.target not in errors:
                job.done(len(file.content))
            elif not settle(job, None):  # another pull may have just created the target
                left.append(job)
        return left

    def reasons_of(self, job: Job) -> Reasons:
        """The reasons of a copy. Those of equal files are chosen together, once their blob is recorded."""
        if job not in self._reasons:
            equal = [each for each in self._jobs if each.wanted.oid == job.wanted.oid]
            self._reasons.update(zip(equal, self._copy_reasons(equal), strict=True))
        return self._reasons[job]

    def copy(self, job: Job) -> bool:
        """Reads a file of a tree for copying. False for a larger one, which may get a reflink, or a damaged one.

        A staged file is about to be removed, so it is linked instead.
        """
        oid = job.wanted.oid
        if not _fits(job):
            return False
        if (file := self._first_file(oid)) is not None:
            may_link = file.path.endswith(STAGED_SUFFIX) and file.is_executable == job.is_executable
            return self._add(job, file.content, file.path if may_link else None)
        if oid not in self._contents:
            try:
                content = self._store.read_bytes(oid, bytes_max=ONE_CHUNK_BYTES_MAX, may_wait=False)
            except MegalfsError:
                return False
            if sha256(content).digest() != oid.raw:
                return False
            self._contents[oid] = content
        return self._add(job, self._contents[oid])

    def link(self, job: Job, unedited: Path) -> bool:
        """As `copy`, for a link between two files of a directory whose files are never edited."""
        inside = f"{unedited}/"
        file = self._first_file(job.wanted.oid) if _fits(job) and str(job.target).startswith(inside) else None
        if file is None or not file.path.startswith(inside) or file.is_executable != job.is_executable:
            return False
        return self._add(job, file.content, file.path)

    def _add(self, job: Job, content: bytes, source: str | None = None) -> bool:
        if len(content) != job.wanted.size:  # the tree is wrong, which the single job reports
            return False
        self._copies[job] = NewFile(
            job.target,
            job.wanted.oid,
            content,
            self.reasons_of(job),
            job.is_executable is True,
            lambda: False,
            job.below,
            source,
        )
        return True

    def _first_file(self, oid: Oid) -> ReadFile | None:
        """Reads and proves a blob together with those of the next jobs."""
        if oid in self._unread:
            oids = list(islice(dropwhile(oid.__ne__, self._unread), FILES_MAX))
            for each in oids:
                del self._unread[each]
            self._read |= read_group(self._store.index, oids, bytes_max=ONE_CHUNK_BYTES_MAX, proves_all=True)
        return self._read.get(oid)


def _fits(job: Job) -> bool:
    return job.is_executable is not None and (job.wanted.size or 0) <= ONE_CHUNK_BYTES_MAX
