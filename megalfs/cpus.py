"""Spreads hashing over the cores that this process may use.

All callers share one count of threads. So a file that is verified beside thirty others gets one thread, and the last
file gets them all. The count also bounds the memory, since a work holds about 9 MiB of buffers at most.
"""

import math
import os
import queue
import resource
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import chain, pairwise
from pathlib import Path

from megalfs.errors import CancelledByUserError

Progress = Callable[[int], None]
type Work[T] = tuple[int, Callable[[Progress], T]]
"""The bytes to hash, and the function that does it. The function reports its progress in bytes."""

THREADS_MAX = 32  # they hash 50 GB/s or more
INLINE_BYTES_MAX = 1 << 20  # less work than this is mostly Python's
RESULTS_MAX = 256  # that wait behind a long file
# A thread of our choice may take this much of a limit. That leaves most to the threads and files that are needed.
LIMITS = {resource.RLIMIT_AS: 128 << 20, resource.RLIMIT_NPROC: 8, resource.RLIMIT_NOFILE: 8}
CGROUPS, OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
OWN_MOUNTS = Path("/proc/self/mountinfo")


def cores() -> int:
    """The cores that this process may use, by its affinity and its cgroups' limits on CPU time."""
    return spare_threads(math.ceil(min(len(os.sched_getaffinity(0)), _quota())))


def spare_threads(wanted: int) -> int:
    """How many of the wanted threads fit into the limits of `ulimit`, with their buffers and sockets. At least 1."""
    limits = [(resource.getrlimit(kind)[0], each) for kind, each in LIMITS.items()]
    return max(
        1, min([wanted, *(limit // each for limit, each in limits if limit != resource.RLIM_INFINITY)])
    )


@cache
def _quota() -> float:
    """The lowest limit of our cgroup and those above it, in cores. In a container, only the top directory may exist."""
    quotas = [math.inf]
    for group, is_v1 in _cgroups("cpu"):
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_v1 else ("cpu.max",)
        with suppress(OSError, ValueError):  # no limit is "max" or -1
            quota, period = map(int, " ".join((group / each).read_text() for each in files).split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas)


def memory_bytes() -> int:
    """The memory of this machine, or the lowest limit of this process's cgroups."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for group, is_v1 in _cgroups("memory"):
        with suppress(OSError, ValueError):  # no limit is "max"
            limits.append(int((group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).read_text()))
    return min(limits)


def _cgroups(controller: str) -> Iterator[tuple[Path, bool]]:
    """The directories of our cgroups for a controller, each with whether it is of version 1."""
    with suppress(OSError):  # a sandbox may hide the list
        for line in OWN_CGROUPS.read_text(errors="replace").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                for group in _directories(controllers, controller, Path(name)):
                    yield group, bool(controllers)


def _directories(controllers: str, controller: str, group: Path) -> Iterator[Path]:
    """Where a cgroup and those above it may be. A mount may lie anywhere, and may show only a part of the tree."""
    mounts = [(Path("/"), CGROUPS / each) for each in {controllers, controllers and controller}]
    with suppress(OSError):
        rows = map(str.split, OWN_MOUNTS.read_text(errors="replace").splitlines())
        kind = "cgroup" if controllers else "cgroup2"
        mounts += [
            (Path(row[3]), Path(row[4]))
            for row in rows
            if kind in row[-3:-2] and (not controllers or controller in row[-1].split(","))
        ]
    for top, place in mounts:
        own = group.relative_to(top) if group.is_relative_to(top) else Path()
        yield from (place / each for each in (own, *own.parents))


class Load:
    """Measures how busy the cores of this process are."""

    def __init__(self) -> None:
        self._before = self._times()

    def shares(self) -> tuple[float, float]:
        """The shares that this process and all processes have used since the last call."""
        before, self._before = self._before, self._times()
        took_s, own_s, idle_s = (now - then for now, then in zip(self._before, before, strict=True))
        return own_s / took_s / cores(), 1 - idle_s / took_s

    @staticmethod
    def _times() -> tuple[float, float, float]:
        """The clock, this process's CPU time, and the mean idle time of its processors."""
        names, idle = {f"cpu{number}" for number in os.sched_getaffinity(0)}, []
        with suppress(OSError):  # a sandbox may hide it; the processors then count as idle
            rows = [line.split(maxsplit=6) for line in Path("/proc/stat").read_text().splitlines()]
            idle = [(int(row[4]) + int(row[5])) / os.sysconf("SC_CLK_TCK") for row in rows if row[0] in names]
        now = time.monotonic()
        return now, time.process_time(), sum(idle) / len(idle) if idle else now


class _Threads:
    """The count of this process's working threads."""

    def __init__(self) -> None:
        self._count, self._lock = 0, threading.Lock()

    def take(self) -> bool:
        most = min(cores(), THREADS_MAX)
        with self._lock:
            is_free = self._count < most and most > 1
            self._count += is_free
        return is_free

    def give_back(self) -> None:
        with self._lock:
            self._count -= 1


_threads = _Threads()
os.register_at_fork(after_in_child=_threads.__init__)  # type: ignore[misc]  # a child has none of them


class _Job[T]:
    """One piece of work, until its result is delivered."""

    def __init__(self, function: Callable[[Progress], T]) -> None:
        self.function = function
        self.result: T
        self.error: BaseException | None = None
        self.thread: threading.Thread | None = None  # while it runs in one


class _Crew[T]:
    """The jobs of one caller, in order. Their threads report through a queue."""

    def __init__(self, progress: Progress) -> None:
        self.jobs: deque[_Job[T]] = deque()
        self.running = 0
        self._progress = progress
        self._news: queue.SimpleQueue[int | _Job[T]] = queue.SimpleQueue()
        self._is_stopped = False

    def add(self, job: _Job[T], *, wants_thread: bool) -> None:
        """Starts a job in a thread, or runs it if the cores are busy with other callers' work."""
        while wants_thread and not (has_thread := _threads.take()) and self.running:
            self.hear()
        if not (wants_thread and has_thread):
            job.result = job.function(self._progress)
        else:
            job.thread = threading.Thread(target=self._run, args=(job,), name="megalfs-hash", daemon=True)
            try:
                job.thread.start()
            except RuntimeError:  # the system allows no further thread
                _threads.give_back()
                job.thread, job.result = None, job.function(self._progress)
            self.running += job.thread is not None
        self.jobs.append(job)

    def hear(self) -> None:
        """Waits for one report of a thread."""
        if isinstance(news := self._news.get(), int):
            self._progress(news)
        else:
            self.running, news.thread = self.running - 1, None

    def results(self, *, left_max: int) -> Iterator[T]:
        """Yields the results that are next in order. Waits for them while there are more than `left_max` jobs."""
        while self.jobs:
            if self.jobs[0].thread is None:
                if (job := self.jobs.popleft()).error is not None:
                    raise job.error
                yield job.result
            elif len(self.jobs) > left_max or not self._news.empty():
                self.hear()
            else:
                return

    def stop(self) -> None:
        """Ends the threads at their next report, and waits for them. They may read the caller's files."""
        self._is_stopped = True
        for job in self.jobs:
            if job.thread is not None:
                job.thread.join()

    def _run(self, job: _Job[T]) -> None:
        try:
            job.result = job.function(self._report)
        except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
            job.error = error
        _threads.give_back()
        self._news.put(job)

    def _report(self, size: int) -> None:
        if self._is_stopped:
            raise CancelledByUserError("stopped", exit_code=143)
        self._news.put(size)


def side_by_side[T](works: Iterable[Work[T]], progress: Progress | None = None) -> Generator[T]:
    """Does the works on the free cores, and yields their results in order. A single work needs no thread.

    Only the works' functions run in other threads. `works` and `progress` run in the caller's, and an error of either
    stops all work. A caller that does not read to the end must close the iterator.
    """
    crew: _Crew[T] = _Crew(progress or (lambda _: None))
    try:
        for work, following in pairwise(chain(works, [None])):
            assert work is not None
            is_alone = following is None and not crew.running
            crew.add(_Job(work[1]), wants_thread=work[0] > INLINE_BYTES_MAX and not is_alone)
            yield from crew.results(left_max=RESULTS_MAX)
        yield from crew.results(left_max=0)
    finally:
        crew.stop()
