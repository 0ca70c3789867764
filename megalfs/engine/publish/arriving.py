"""Hashes a file while other threads write it, so that one read yields its SHA-256 and its manifest.

Files that mostly wait for their bytes take turns at hashing. They then need one slot together, instead of one each.
"""

import os
import threading
import time
from typing import TYPE_CHECKING

from megalfs.engine.publish.ingest import hash_file

if TYPE_CHECKING:
    from megalfs.engine.formats.manifest_fields import EncodedManifest

# With more unhashed bytes, hashing takes a second thread. Parallel ranges arrive in bursts of about half this size.
BACKLOG_BYTES_MAX = 128 << 20
BACKLOG_SHARE_MAX = 1 / 8  # of the file, so that a short file on a fast link gets the second thread too
TURN_WAIT_S_MAX = 0.5  # a turn takes milliseconds, unless a disk hangs


class _Hashing:
    """The lock with which the arriving files of this process take turns."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.turn = threading.Lock()


_hashing = _Hashing()
os.register_at_fork(after_in_child=_hashing.reset)


class ArrivingFile:
    """Thread-safe. `arrived` is the number of bytes that are written, from the start and without a gap."""

    def __init__(self, size: int) -> None:
        self.arrived = 0
        self.size = size
        self._awaited = 0
        self._failure: BaseException | None = None
        self._moved = threading.Condition()
        self._spare_s = 0.0  # the time spent waiting for bytes, minus all other time
        self._woke_at = 0.0
        self._has_turn = False

    def advance(self, arrived: int) -> None:
        """Reports a new value of `arrived`."""
        with self._moved:
            self.arrived = arrived
            if arrived >= self._awaited:
                self._moved.notify_all()

    def fail(self, error: BaseException) -> None:
        """Makes `hash` raise this error."""
        with self._moved:
            self._failure = error
            self._moved.notify_all()

    def hash(self, fd: int) -> EncodedManifest:
        """Blocks until the whole file has arrived and is hashed."""
        self._woke_at = time.monotonic()
        try:
            return hash_file(fd, self.size, arrived=self._wait_for, keeps_up=self._keeps_up)
        finally:
            self._end_turn()

    def _keeps_up(self) -> bool:
        """Whether one thread is enough. A second one needs more slots."""
        share = 1 if self._spare_s > 0 else BACKLOG_SHARE_MAX
        return self.arrived - self._awaited <= min(BACKLOG_BYTES_MAX, share * self.size)

    def _wait_for(self, offset: int) -> None:
        """Waits for bytes. Then it waits for its turn, but only with time to spare."""
        self._end_turn()
        began_at = time.monotonic()
        self._spare_s -= began_at - self._woke_at
        with self._moved:
            self._awaited = offset
            self._moved.wait_for(lambda: self.arrived >= offset or self._failure is not None)
        if self._failure is not None:
            raise self._failure
        self._woke_at = time.monotonic()
        self._spare_s += self._woke_at - began_at
        self._has_turn = _hashing.turn.acquire(timeout=min(max(0, self._spare_s), TURN_WAIT_S_MAX))

    def _end_turn(self) -> None:
        if self._has_turn:
            self._has_turn = False
            _hashing.turn.release()
