"""Hashes a file while other threads write it, so that one read yields its SHA-256 and its manifest."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING

from megalfs.store.ingest import hash_file

if TYPE_CHECKING:
    from megalfs.formats.manifest_fields import EncodedManifest

# With more unhashed bytes, hashing takes a second thread. Parallel ranges arrive in bursts of about half this size.
BACKLOG_BYTES_MAX = 128 << 20
BACKLOG_SHARE_MAX = 1 / 8  # of the file, so that a short file on a fast link gets the second thread too

_hashing: set[ArrivingFile] = set()  # in this process


class ArrivingFile:
    """Thread-safe. `arrived` is the number of bytes that are written, from the start and without a gap."""

    def __init__(self, size: int) -> None:
        self.arrived = 0
        self._size = size
        self._awaited = 0
        self._failure: BaseException | None = None
        self._moved = threading.Condition()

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
        _hashing.add(self)
        try:
            return hash_file(fd, self._size, arrived=self._wait_for, keeps_up=self._keeps_up)
        finally:
            _hashing.remove(self)

    def _keeps_up(self) -> bool:
        """Whether one thread is enough. A second one takes 15 MB, and gains nothing if files occupy all cores."""
        backlog = self.arrived - self._awaited
        is_short = backlog <= min(BACKLOG_BYTES_MAX, BACKLOG_SHARE_MAX * self._size)
        return is_short or len(_hashing) >= (os.cpu_count() or 1)

    def _wait_for(self, offset: int) -> None:
        with self._moved:
            self._awaited = offset
            self._moved.wait_for(lambda: self.arrived >= offset or self._failure is not None)
        if self._failure is not None:
            raise self._failure
