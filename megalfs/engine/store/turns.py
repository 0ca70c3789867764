"""Lets the writers of the index take turns.

SQLite has no queue. A waiting writer tries again ten times a second, so it misses the short gaps of a busy writer.
So writers queue with tickets. A ticket is a lock on one byte of a file, at an offset that is the time of arrival; the
kernel removes it when its process ends.
"""

import os
from contextlib import ExitStack, contextmanager, suppress
from time import monotonic_ns, sleep
from typing import TYPE_CHECKING

from megalfs.engine.disk.byte_locks import lock_bytes, other_lock, unlock_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

TICKET_NS_MAX = 10 * 10**9  # an older ticket is ignored, since its process may be stopped
POLL_S = 0.005


@contextmanager
def first_in_queue(path: Path) -> Iterator[None]:
    """Waits for all earlier writers. Later writers wait until the `with` block ends, so take the write lock in it."""
    with ExitStack() as closing:
        # Tickets only decide the order, so the file or this kind of lock may be missing.
        with suppress(OSError):
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            closing.callback(os.close, fd)
            ticket = monotonic_ns()
            lock_bytes(fd, ticket)
            closing.callback(unlock_bytes, fd)
            while other_lock(fd, max(0, monotonic_ns() - TICKET_NS_MAX), ticket) is not None:
                sleep(POLL_S)
        yield
