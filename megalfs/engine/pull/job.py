"""The jobs of a pull command. Each has a wanted blob, a target and its progress."""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import Stamp, stamp_of
from megalfs.engine.disk.target import Directory, among_other_pulls, check_target, in_the_way
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import MegalfsError

SMALL_BYTES_MAX = 64 << 20
THIS_DISK = ""


class FileFetcher(Protocol):
    """Fetches one file."""

    notes: list[str]
    bytes_kept: int
    """Bytes left on disk after a failed fetch."""

    async def run(self) -> Path:
        """Returns the target once the file is there; raises MegalfsError."""

    def tally(self) -> Tally:
        """The byte counts so far."""

    def snapshot(self) -> Snapshot:
        """The current progress."""


class Switchable(Protocol):
    """What a job knows of the `Update` of its directory."""

    def cover(self, jobs: list[Job]) -> None:
        """Names all jobs of the new version."""

    def switch(self, *, may_drop: bool) -> list[Job]:
        """Gives the waiting files their names, and returns the jobs that must run again."""


class Job(Struct, eq=False):
    """One file to pull: its blob and target, its running pull, and finally its byte counts by source."""

    wanted: Wanted
    target: Path
    is_pointer: bool
    is_executable: bool | None = None  # None: not specified
    tree: Oid | None = None  # the tree that lists this file
    below: Directory | None = None  # that tree's directory
    shown: Path | None = None  # its path in a snapshot of the Hub's cache
    found: Path | None = None  # a local file that may be this blob
    refusal: MegalfsError | None = None  # raised unless `found` is this blob: the target is the user's
    on_write: Callable[[], None] | None = None  # called before the target is created or replaced
    on_downloaded: Callable[[], None] | None = None  # blocks; not called for local copies or bulk transfers
    pull: FileFetcher | None = None
    final: Tally | str | None = None  # the `source` of `done`
    error: MegalfsError | None = None
    size: int = 0
    jobs: Jobs | None = None  # the totals that count it
    typed: Path | None = None  # the target by way of the symlink that the user named
    planned: Stamp | None = None  # the stamp of the target when `is_pointer` was decided
    named: Path | None = (
        None  # the file's name after its update's switch; until then, `target` is a hidden one
    )
    update: Switchable | None = None  # of its directory
    is_excerpt: bool = False  # it has only chosen tensors of the file with its name

    @property
    def is_expendable(self) -> bool:
        """Whether the target may be replaced without a record. A file that was saved during the download may not."""
        return self.named is not None or self.is_expendable_at(self.target)

    def is_expendable_at(self, path: Path) -> bool:
        """As `is_expendable`, for the file's final path."""
        if not self.is_pointer or self.planned is None or (now := stamp_of(path)) is None:
            return self.is_pointer
        return (now.size, now.mtime_ns) == (self.planned.size, self.planned.mtime_ns)

    @property
    def is_overtaken(self) -> bool:
        """Whether another pull has put a file at the final path of a waiting one. Blocks."""
        now = None if self.named is None else stamp_of(self.named)
        return now is not None and not (self.planned and self.planned.is_untouched(now))

    @property
    def has_arrived(self) -> bool:
        """Whether the file has its name, once all jobs have ended."""
        return self.error is None and self.named is None

    def stop_waiting(self) -> None:
        """Makes the final path the target."""
        self.target, self.named = self.named or self.target, None

    @property
    def path(self) -> Path:
        """The path shown to the user."""
        return self.shown or self.typed or self.named or self.target

    @property
    def is_settled(self) -> bool:
        """Whether the job is done or has failed."""
        return self.final is not None or self.error is not None

    def done(self, size: int, source: Tally | str = THIS_DISK) -> None:
        """Records that the file is at its target. The name of a single source takes less memory than a tally."""
        self.size, self.final = size, source
        if self.jobs is not None:
            self.jobs.watch(self)

    def tally(self) -> Tally:
        """The byte counts so far."""
        if self.final == THIS_DISK:
            return Tally(bytes_reused=self.size)
        if self.final is not None:
            return Tally(by_peer={self.final: self.size}) if isinstance(self.final, str) else self.final
        return self.pull.tally() if self.pull is not None else Tally()

    def snapshot(self) -> Snapshot:
        """The current progress."""
        if self.final is None:
            return (
                self.pull.snapshot() if self.pull is not None else Snapshot(bytes_total=self.wanted.size or 0)
            )
        return _finished(self.size, self.tally())

    @property
    def bytes_kept(self) -> int:
        """Bytes of this file that are on disk after the job has ended."""
        if self.final is not None:
            return self.size
        return self.pull.bytes_kept if self.pull is not None else 0

    def facts(self) -> dict[str, object]:
        """Describes a finished file for scripts."""
        return {"oid": str(self.wanted.oid), "path": str(self.path), "size": self.size}


def is_small(job: Job) -> bool:
    """Whether a file is small enough for a bulk request."""
    return job.wanted.size is not None and job.wanted.size <= BULK_BYTES_MAX


class Jobs:
    """The jobs of one command, with running totals. A snapshot visits only those that run or have just ended."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clear()

    def _clear(self) -> None:
        self._all: list[Job] = []
        self._waiting: set[Job] = set()
        self._watched: dict[Job, None] = {}
        self._ended = Snapshot()  # the sum of the jobs that are no longer watched
        self._waiting_bytes = 0
        self._first_open = 0  # all jobs before it are settled

    def __iter__(self) -> Iterator[Job]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    def extend(self, jobs: Iterable[Job]) -> None:
        """Adds jobs in any state."""
        with self._lock:
            for job in jobs:
                job.jobs = self
                self._all.append(job)
                if job.pull is None and job.final is None:
                    self._waiting.add(job)
                    self._waiting_bytes += job.wanted.size or 0
                else:
                    self._watched[job] = None

    def recount(self, without: Collection[Job] = ()) -> None:
        """Starts the totals anew, after ended jobs were opened again or dropped. No job may be running."""
        jobs = [job for job in self._all if job not in without]
        self._clear()
        self.extend(jobs)

    def watch(self, job: Job) -> None:
        """Notes that a job has got its pull, or is done. Thread-safe."""
        with self._lock:
            if job in self._waiting:
                self._waiting.remove(job)
                self._waiting_bytes -= job.wanted.size or 0
                self._watched[job] = None

    def snapshot(self) -> Snapshot:
        """The combined progress of all jobs, under the name of the first running one."""
        with self._lock:
            ended = [job for job in self._watched if job.is_settled]
            for job in ended:
                del self._watched[job]
            done = _finished(
                sum(job.size for job in ended if job.final is not None),
                Tally.sum(job.tally() for job in ended if job.final is not None),
            )
            self._ended = sum_snapshots(
                [self._ended, done, *(job.snapshot() for job in ended if job.final is None)]
            )
            running = [job.snapshot() for job in self._watched]
            while self._first_open < len(self._all) and self._all[self._first_open].is_settled:
                self._first_open += 1
            if any(each.phase == "fetching" for each in running):
                phase = "fetching"
            elif self._first_open < len(self._all):
                phase = self._all[self._first_open].snapshot().phase
            else:
                phase = "done" if self._all else "finding"
            return replace(
                sum_snapshots([self._ended, Snapshot(bytes_total=self._waiting_bytes), *running]),
                name=next((job.wanted.name for job in self._watched), ""),
                phase=phase,
                peer_count=max((each.peer_count for each in running), default=0),
            )


def _finished(size: int, tally: Tally) -> Snapshot:
    return Snapshot.of(tally, "done", total=size, verified=size)


def sum_snapshots(snapshots: list[Snapshot]) -> Snapshot:
    """The combined progress, without a name."""
    return Snapshot(
        bytes_total=sum(each.bytes_total for each in snapshots),
        bytes_verified=sum(each.bytes_verified for each in snapshots),
        bytes_fetched=sum(each.bytes_fetched for each in snapshots),
        bytes_wire=sum(each.bytes_wire for each in snapshots),
        bytes_reused=sum(each.bytes_reused for each in snapshots),
        bytes_origin=sum(each.bytes_origin for each in snapshots),
    )


def small_job(
    target: Path,
    read: Callable[[], tuple[bytes, Tally]],
    is_right: Callable[[bytes], bool],
    *,
    may_replace: Callable[[], bool],
    on_write: Callable[[Oid], None] = lambda _: None,
    durable: bool = True,
) -> Job:
    """Writes a small file immediately, unless the target already has the right content. Blocks.

    Args:
        read: returns the content, and counts it by source.
        on_write: called right before the file is written. It may set the target aside.

    Raises:
        PolicyError: the target has other content, and may not be replaced.
    """
    read_once = cache(read)

    def write() -> tuple[bytes, Tally]:
        before, stands = stamp_of(target), check_target(target)
        if stands and target.stat().st_size <= SMALL_BYTES_MAX:
            with map_os_errors(f"cannot read {str(target)!r}"):
                found = target.read_bytes()
            if is_right(found):
                return found, Tally(bytes_reused=len(found))
        if stands and not may_replace():
            raise in_the_way(target)
        content, tally = read_once()
        if stamp_of(target) != before:  # another pull was faster, and has recorded its file
            raise in_the_way(target)
        on_write(Oid(sha256(content).digest()))
        with map_os_errors(f"cannot write {str(target)!r}"):
            if stands:
                write_atomic(target, content, mode=0o644, durable=durable)
            elif not write_new(target, content, mode=0o644, durable=durable):
                raise in_the_way(target)
        return content, tally

    content, tally = among_other_pulls(target, write)
    job = Job(
        Wanted(oid=Oid(sha256(content).digest()), name=target.name, size=len(content)),
        target,
        is_pointer=False,
    )
    job.done(len(content), tally)
    return job
