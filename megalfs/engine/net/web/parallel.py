"""Reads ranges of one file from an origin in parallel, with one thread for each connection.

    read_in_ranges(Reader(origin, size, limiter), lambda offset, block: os.pwrite(fd, block, offset))

`RangeThreads` serves callers that choose the ranges themselves, such as a swarm.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from megalfs.buffers import read_buffer
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import READ_BYTES, CrowdedError, Origin
from megalfs.engine.protocol.meter import Meter
from megalfs.errors import TemporaryError

IDLE_S = 2.0  # then a thread ends, and other downloads may have its connection
RANGE_BYTES_MAX = 16 << 20
CUT_S = 0.25  # a download notices `Reader.cut` within this time


class RangeThreads[Job]:
    """Runs jobs in order, in as many threads as the origin's share of connections allows. Thread-safe."""

    def __init__(
        self, origin: Origin, worker: Callable[[Origin], AbstractContextManager[Callable[[Job], None]]]
    ) -> None:
        """
        Args:
            worker: called in each thread with its connection. Yields the function that does one job. That function
                raises only CrowdedError, which queues the job again.
        """
        self.is_serial = False
        """Set it to run the jobs that have not begun one after another."""
        self._latest = origin  # new connections start where its redirects led
        self._share = origin.share
        self._worker = worker
        self._changed = threading.Condition()
        self._jobs: deque[Job] = deque()
        self._origins: set[Origin] = set()
        self._busy = 0
        self._is_closed = False

    def put(self, job: Job) -> None:
        """Queues a job."""
        with self._changed:
            self._jobs.append(job)
            self._changed.notify()
        self.grow()

    def grow(self) -> None:
        """Starts threads for the jobs that wait. Long jobs call it now and then, since the share may have grown."""
        while self._jobs and (origin := self._another()) is not None:
            try:
                threading.Thread(target=self._run, args=(origin,), name="megalfs-origin", daemon=True).start()
            except RuntimeError:  # the system has no thread left
                self._leave(origin)
                if not self._origins:
                    raise
                return

    def close(self) -> None:
        """Drops the jobs that wait, and aborts the connections."""
        with self._changed:
            self._is_closed = True
            self._jobs.clear()
            self._changed.notify_all()
            for origin in self._origins:
                origin.cut()

    def _another(self) -> Origin | None:
        with self._changed:
            count = len(self._origins)
            is_needed = len(self._jobs) > count - self._busy and not (self.is_serial and count)
            if self._is_closed or not is_needed or not self._share.take():
                return None
            self._origins.add(origin := self._latest.duplicate())
            return origin

    def _run(self, origin: Origin) -> None:
        try:
            with self._worker(origin) as work:
                while jobs := self._take(origin):
                    try:
                        work(jobs[0])
                    except CrowdedError:
                        with self._changed:
                            self._jobs.appendleft(jobs[0])
                            self._changed.notify()
                    finally:
                        self._count_busy(-1)
                    self._latest = origin
        finally:
            origin.close()
            self._leave(origin)

    def _take(self, origin: Origin) -> list[Job]:
        """The next job of a thread. None is left for a thread that is idle, or one too many."""
        with self._changed:
            if not self._is_crowded():
                self._changed.wait_for(lambda: self._jobs or self._is_closed, IDLE_S)
            if self._is_closed or not self._jobs or self._is_crowded():
                self._leave(origin)
                return []
            self._count_busy(1)
            return [self._jobs.popleft()]

    def _is_crowded(self) -> bool:
        return len(self._origins) > (1 if self.is_serial else self._share.count)

    def _count_busy(self, change: int) -> None:
        with self._changed:
            self._busy += change
            self._share.count_busy(change)

    def _leave(self, origin: Origin) -> None:
        with self._changed:
            if origin in self._origins:
                self._origins.remove(origin)
                self._share.give_back()
                self._changed.notify()


def read_in_ranges(reader: Reader, write: Callable[[int, memoryview], object], *, start: int = 0) -> None:
    """Reads a file of known size from `start` on. Blocks. No hash is checked, but all ranges must have one ETag.

    Args:
        write: called from several threads with an offset and its bytes, in no order. An exception ends the download.

    Raises:
        NoRangeError: the server does not obey Range. `Reader.blocks` can read such a file.
        MegalfsError: as `Reader`.
    """
    _Download(reader, write).run(start)


class _Download:
    def __init__(self, reader: Reader, write: Callable[[int, memoryview], object]) -> None:
        assert reader.size is not None
        origin = reader.origin
        origin.demand_one_version()
        reader.close()  # a thread can take its connection
        self._first, self._share, self._size, self._write = reader, origin.share, reader.size, write
        self._threads = RangeThreads[range](origin, self._worker)
        self._changed = threading.Condition()
        self._rate = Meter(time.monotonic())
        self._open = self._writing = 0  # ranges; calls of `write`
        self._error: BaseException | None = None

    def run(self, at: int) -> None:
        with self._changed:
            try:
                while self._error is None and (at < self._size or self._open):
                    pipe = self._share.pipe()
                    if self._first.origin.is_cut.is_set():
                        raise TemporaryError("the pull has ended")
                    if at == self._size or self._open >= pipe.connections:
                        self._changed.wait(CUT_S)
                        continue
                    rate, left = self._rate.rate(time.monotonic()), self._size - at
                    size = min(pipe.range_bytes(rate, left=left, size_max=RANGE_BYTES_MAX), left)
                    self._threads.put(range(at, at + size))
                    at, self._open = at + size, self._open + 1
                if self._error is not None:
                    raise self._error
            finally:
                self._error = TemporaryError("the download has ended")
                self._threads.close()
                self._changed.wait_for(lambda: not self._writing)  # the caller may close its file

    def _worker(self, origin: Origin) -> AbstractContextManager[Callable[[range], None]]:
        buffer = read_buffer(READ_BYTES)

        def work(wanted: range) -> None:
            try:
                self._read(origin, wanted, buffer)
            except CrowdedError:
                raise
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                with self._changed:
                    self._error = self._error or error
            with self._changed:
                self._open -= 1
                self._changed.notify()

        return nullcontext(work)

    def _read(self, origin: Origin, wanted: range, buffer: memoryview) -> None:
        first = self._first
        reader = Reader(origin, self._size, first.limiter, patience=first.patience, may_skip=False)
        reader.seek(wanted.start, wanted.stop)
        for at in wanted[:: len(buffer)]:
            reader.fill(block := buffer[: wanted.stop - at])
            self._store(at, block)

    def _store(self, offset: int, block: memoryview) -> None:
        with self._changed:
            if self._error is not None:
                raise TemporaryError("the download has ended")
            self._writing += 1
        try:
            self._write(offset, block)
        finally:
            with self._changed:
                self._writing -= 1
                self._rate.add(len(block), time.monotonic())
                self._changed.notify()
        self._threads.grow()
