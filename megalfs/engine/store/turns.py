"""Lets the writers of the index take turns.

SQLite has no queue. A waiting writer tries again ten times a second, so it misses the short gaps of a busy writer.
So writers queue with tickets. A ticket is a lock on one byte of a file, at an offset that is the time of arrival; the
kernel removes it when its process ends. Release 0.1.0 takes no tickets, so a busy writer also pauses now and then.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager, suppress
from time import monotonic, monotonic_ns, sleep
from typing import TYPE_CHECKING

from megalfs.engine.disk.byte_locks import lock_bytes, other_lock, unlock_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PAUSE_S = 0.11  # longer than the interval of a waiting writer
TURN_S_MAX = 2.0
TICKET_NS_MAX = 10 * 10**9  # an older ticket is ignored, since its process may be stopped
POLL_S = 0.005


@contextmanager
def first_in_queue(path: Path) -> Iterator[None]:
    """Waits for all earlier writers. Later writers wait until the `with` block ends, so take the write lock in it."""
    with ExitStack() as closing:
        # Tickets only decide the order, so the file or this kind of lock may be missing.
        with suppress(OSError, AttributeError):
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            closing.callback(os.close, fd)
            ticket = monotonic_ns()
            lock_bytes(fd, ticket)
            closing.callback(unlock_bytes, fd)
            while other_lock(fd, max(0, monotonic_ns() - TICKET_NS_MAX), ticket) is not None:
                sleep(POLL_S)
        yield


class Turns:
    """Measures how long this process has held the write lock without a pause. Its holder calls `begin` and `end`."""

    def __init__(self) -> None:
        self._began_at = self._ended_at = self._held_s = 0.0

    def begin(self) -> None:
        """Notes that a transaction has got the lock."""
        self._began_at = monotonic()
        if self._began_at - self._ended_at >= PAUSE_S:
            self._held_s = 0.0

    def end(self) -> bool:
        """Notes a commit. Returns whether a pause is due."""
        self._ended_at = monotonic()
        self._held_s += self._ended_at - self._began_at
        return self._held_s >= TURN_S_MAX

    @staticmethod
    def pause() -> None:
        """Waits until every waiting writer has tried again."""
        sleep(PAUSE_S)
