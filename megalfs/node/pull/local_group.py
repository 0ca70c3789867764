"""Small files that a pull copies from this disk. A group needs one disk sync, instead of two for each file."""

from __future__ import annotations

import time
from collections import Counter, deque
from hashlib import sha256
from itertools import dropwhile, islice
from typing import TYPE_CHECKING

import megalfs_ext
from megalfs.core.one_chunk import ONE_CHUNK_BYTES_MAX
from megalfs.errors import MegalfsError
from megalfs.store.files import fsync_dir, map_os_errors
from megalfs.store.read_group import FILES_MAX, read_group
from megalfs.store.write_group import NewFile, record_group, write_group

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from megalfs.formats.ids import Oid
    from megalfs.node.pull.job import Job
    from megalfs.store.blobs import HashedFile, Store

TRANSACTION_S_MAX = 1.0  # other writers wait meanwhile


class LocalGroup:
    """One group of jobs. Methods block."""

    def __init__(self, store: Store, *, durable: bool) -> None:
        self.linked_into: set[Path] = set()  # directories with names that are not synced yet
        self.absent: set[Oid] = set()  # blobs that were looked for on this disk in vain
        self.unknown: set[Oid] = set()  # blobs of a single job that the index lacks
        self.unrecorded: list[HashedFile] = []  # targets that were right already
        self._contents: dict[Oid, bytes] = {}
        self._unread: dict[Oid, None] = {}  # in the order of the jobs
        self._store = store
        self._durable = durable
        self._copies: dict[Job, NewFile] = {}

    def run(self, jobs: Sequence[Job], settle: Callable[[Job, LocalGroup | None], bool]) -> list[Job]:
        """Calls `settle` for each job in few transactions, then writes the copies. Returns the jobs that are left."""
        waiting, left = deque(jobs), []
        counts = Counter(job.wanted.oid for job in jobs)
        self.unknown = self._store.index.unknown(oid for oid, count in counts.items() if count == 1)
        self._unread = dict.fromkeys(oid for oid in counts if oid not in self.unknown)
        while waiting:
            with self._store.index.change():
                commit_at = time.monotonic() + TRANSACTION_S_MAX
                while waiting and time.monotonic() < commit_at:
                    if not settle(job := waiting.popleft(), self):
                        left.append(job)
                self._store.adopt_small(self.unrecorded)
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

    def copy(self, job: Job) -> bool:
        """Reads a file of a tree for copying. False for a larger one, which may get a reflink, or a damaged one."""
        if job.is_executable is None or (job.wanted.size or 0) > ONE_CHUNK_BYTES_MAX:
            return False
        oid = job.wanted.oid
        if oid in self._unread:
            self._read_from(oid)
        if oid not in self._contents:
            try:
                content = self._store.read_bytes(oid, bytes_max=ONE_CHUNK_BYTES_MAX)
            except MegalfsError:
                return False
            if sha256(content).digest() != oid.raw:
                return False
            self._contents[oid] = content
        self._copies[job] = NewFile(
            job.target, oid, self._contents[oid], job.is_executable, lambda: False, job.below
        )
        return True

    def _read_from(self, first: Oid) -> None:
        """Reads and proves a blob together with those of the next jobs."""
        oids = list(islice(dropwhile(first.__ne__, self._unread), FILES_MAX))
        for oid in oids:
            del self._unread[oid]
        read = read_group(self._store.index, oids, bytes_max=ONE_CHUNK_BYTES_MAX)
        for (oid, content), digest in zip(read.items(), megalfs_ext.sha256_each(read.values()), strict=True):
            if digest == oid.raw:
                self._contents[oid] = content
