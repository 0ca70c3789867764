"""Web seeds: a plain HTTP server with Range as a source of pieces (the idea of BEP 19).

An origin is asked for runs like a peer, and its bytes pass the same verification.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial

from msgspec import Struct

from megalfs.engine.chunk.growing import Growing
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.sinks import Fill, GranuleBuffer, LaneReporter, Receiver, Sink
from megalfs.engine.net.web.parallel import RangeThreads
from megalfs.engine.net.web.webseed import READ_BYTES, CrowdedError, NoRangeError, Origin
from megalfs.engine.protocol.bitfield import Run
from megalfs.errors import MegalfsError, TemporaryError

SKIPPED_COPIES_MAX = 3  # limits the bytes discarded at a server without Range, in blob sizes


class _ForwardReader:
    """Reads ranges from a server without Range: it skips ahead in one answer, and starts over to go back."""

    def __init__(self, origin: Origin, total: int) -> None:
        self.origin = origin
        self._total = total
        self._read: Fill | None = None
        self._at = self._skipped = 0

    def fill_at(self, offset: int, pace: Callable[[int], None]) -> Fill:
        """As `Origin.fill_range`. `pace` is called with the size of each block that is skipped."""
        if self._read is None or offset < self._at:
            if self._skipped + offset > SKIPPED_COPIES_MAX * self._total:
                raise NoRangeError(f"{self.origin.name} ignores Range")
            self.origin.close()
            self._read = None
            response = self.origin.fetch_range(0, self._total, self._total)
            self._read, self._at = self.origin.fill_from(response), 0
        scratch = memoryview(bytearray(min(READ_BYTES, offset - self._at)))
        while block := scratch[: offset - self._at]:
            pace(len(block))
            self._fill(block, lambda _: None)
            self._skipped += len(block)
        return self._fill

    def _fill(self, view: memoryview, progressed: Callable[[int], None]) -> None:
        read, self._read = self._read, None  # a failure leaves the position unknown
        assert read is not None
        read(view, progressed)
        self._read, self._at = read, self._at + len(view)


class WebSeedReports(Struct, frozen=True):
    """The callbacks of a web seed's threads.

    Attributes:
        arriving, failed: a run begins, or the rest of it will not come.
        widened: `WebSeed.pipe` has more connections than before.
    """

    progress: LaneReporter
    arriving: Callable[[int, int], None]
    failed: Callable[[int, int, MegalfsError], None]
    widened: Callable[[], None] = lambda: None


class WebSeed:
    """A plain HTTP server that has the whole blob of a pull.

    Attributes:
        pipe: the round trip, and how many runs are read at once. The seed's threads update it.
    """

    def __init__(
        self,
        url: str,
        *,
        proxies: Mapping[str, str],
        headers: Mapping[str, str],
        sink: Sink,
        reports: WebSeedReports,
        limiter: Limiter,
        is_beside_peers: bool = False,
    ) -> None:
        """
        Args:
            headers: sent only to this server.
            is_beside_peers: also use a server without Range. Without peers, one plain stream reads it better.
        """
        origin = Origin(url, proxies=proxies, headers=headers)
        self._share = origin.share
        self.pipe = self._share.pipe()
        self._sink = sink
        self._reports = reports
        self._limiter = limiter
        self._threads = RangeThreads[Run](origin, self._worker)
        self._unwanted: set[Run] = set()
        self._stopping = threading.Event()
        may_skip = is_beside_peers and not isinstance(sink.manifest, Growing)
        self._forward = _ForwardReader(origin.duplicate(), sink.manifest.size) if may_skip else None
        self._turn = threading.Lock()  # at the forward reader

    def fetch(self, run: Run) -> None:
        """Queues a run."""
        self._unwanted.discard(run)
        self._threads.put(run)

    def cancel(self, run: Run) -> None:
        """Cancels a queued run. No more of it is read."""
        self._unwanted.add(run)

    def close(self) -> None:
        """Aborts the connections. Queued and active runs either fail or are never reported."""
        self._stopping.set()
        self._threads.close()
        if self._forward is not None:
            self._forward.origin.cut()
            self._close_forward()

    def _close_forward(self) -> None:
        """Closes the forward reader after the end, unless a thread reads. That thread then calls this again."""
        if self._forward is not None and self._stopping.is_set() and self._turn.acquire(blocking=False):
            self._forward.origin.close()
            self._turn.release()

    @contextmanager
    def _worker(self, origin: Origin) -> Iterator[Callable[[Run], None]]:
        with closing(GranuleBuffer()) as buffer:
            yield partial(self._work, origin, Receiver(buffer, self._reports.progress))
        self._close_forward()

    def _work(self, origin: Origin, receiver: Receiver, run: Run) -> None:
        forward = self._forward if self._threads.is_serial else None
        try:
            if run in self._unwanted:
                return
            if forward is None:
                self._fetch(origin, receiver, run, None)
            else:
                with self._turn:
                    self._fetch(origin, receiver, run, forward)
        except CrowdedError:
            self._measure()
            raise
        except MegalfsError as error:
            origin.close()
            if isinstance(error, NoRangeError) and forward is None and self._forward is not None:
                self._threads.is_serial = True
                self._threads.put(run)
            elif run not in self._unwanted:
                self._reports.failed(*run, error)

    def _fetch(self, origin: Origin, receiver: Receiver, run: Run, forward: _ForwardReader | None) -> None:
        manifest = self._sink.manifest
        offset, size = manifest.parts.extent(*run)
        self._reports.arriving(*run)

        def pace(count: int) -> None:
            if self._stopping.is_set() or run in self._unwanted:
                raise TemporaryError("the run was cancelled")
            self._measure()
            self._limiter.wait(count, self._stopping)

        read = (
            origin.fill_range(offset, size, manifest.size)
            if forward is None
            else forward.fill_at(offset, pace)
        )

        def fill(view: memoryview, progressed: Callable[[int], None]) -> None:
            pace(len(view))
            read(view, progressed)

        if not receiver.receive(fill, self._sink, *run, has_proofs=False):
            origin.close()

    def _measure(self) -> None:
        latest, before = self._share.pipe(), self.pipe.connections
        self.pipe.measured(latest.round_trip_s)
        self.pipe.connections = latest.connections
        self._threads.grow()
        if latest.connections > before:
            self._reports.widened()
