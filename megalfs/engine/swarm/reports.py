"""Delivers reports from lane threads to the event loop, in order, with one wake-up for all lanes.

If each of 64 lanes woke the loop for every granule, wake-ups would use up its time. At 3 GB/s there would be 2,900 a
second, and each runs the scheduler. So pieces are reported immediately only if none have arrived for
`REPORT_INTERVAL_S`, and otherwise once per interval. Reports that are not urgent wait until the loop wakes for another
reason.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct

from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.peer.sinks import REPORT_INTERVAL_S

Part = tuple[Session, int, int]
"""Verified pieces: the sender's session, the first piece, and the count."""


class _Verified[S](Struct):
    swarm: S
    session: Session
    first: int
    count: int


class Reports[S]:
    """The queue between lanes and the loop. Made on the loop; `put` and `verified` are for any thread."""

    def __init__(self, tell_verified: Callable[[S, list[Part]], None]) -> None:
        """
        Args:
            tell_verified: called on the loop with all pieces of one swarm that came since it was called last.
        """
        self._tell_verified = tell_verified
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._waiting: list[_Verified[S] | Callable[[], None]] = []
        self._unfinished: dict[tuple[S, Session, int], _Verified[S]] = {}  # waiting runs, by their next piece
        self._is_awaited = False  # a flush is already scheduled
        self._told_at = self._loop.time() - REPORT_INTERVAL_S

    def verified(self, swarm: S, session: Session, first: int, count: int, *, may_wait: bool = False) -> None:
        """Reports pieces that are verified and written.

        Args:
            may_wait: as for `put`. More of the run follows, and joins this report while it waits.
        """
        with self._lock:
            if (report := self._unfinished.pop((swarm, session, first), None)) is None:
                self._waiting.append(report := _Verified(swarm, session, first, 0))
            report.count += count
            if may_wait:
                self._unfinished[swarm, session, first + count] = report
                return
        self._wake()

    def put(self, report: Callable[[], None], *, may_wait: bool = False) -> None:
        """Queues a report for the loop, after all earlier reports.

        Args:
            may_wait: defer the report until `catch_up` or the next urgent report.
        """
        with self._lock:
            self._waiting.append(report)
        if not may_wait:
            self._wake()

    def _wake(self) -> None:
        with self._lock:
            if self._is_awaited:
                return
            self._is_awaited = True
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._arrange)

    def catch_up(self) -> None:
        """Delivers deferred reports. Call it on the loop when the loop is awake anyway."""
        if self._waiting and not self._is_awaited:
            self._flush()

    def _arrange(self) -> None:
        due = self._told_at + REPORT_INTERVAL_S
        if self._loop.time() >= due:
            self._flush()
        else:
            self._loop.call_at(due, self._flush)

    def _flush(self) -> None:
        with self._lock:
            reports, self._waiting = self._waiting, []
            self._unfinished.clear()
            self._is_awaited = False
        parts: dict[S, list[Part]] = {}
        for report in reports:
            if isinstance(report, _Verified):
                parts.setdefault(report.swarm, []).append((report.session, report.first, report.count))
            else:
                self._tell(parts)
                self._call(report)
        self._tell(parts)

    def _tell(self, parts: dict[S, list[Part]]) -> None:
        while parts:
            self._told_at = self._loop.time()
            self._call(self._tell_verified, *parts.popitem())

    def _call(self, function: Callable[..., None], *arguments: object) -> None:
        """Handles an error as the loop does for a callback. Other pulls still get their reports."""
        try:
            function(*arguments)
        except Exception as error:  # noqa: BLE001 - logged by the loop
            self._loop.call_exception_handler({"message": "a lane's report failed", "exception": error})
