"""Writes a file to the disk while it arrives, so that the sync at its end has little left to do.

By default, Linux keeps written data in memory for 30 s, or until it fills a tenth of the memory. The disk would idle
during a pull, and the network during the sync.

A process cannot end while one of its threads waits for the disk. So the thread submits one window at a time, and syncs
only when it has caught up. That sync also empties the caches below the kernel, such as that of a virtual disk.
"""

import ctypes
import os
import threading
from contextlib import ExitStack, suppress

from megalfs.engine.disk.file_systems import file_system_of
from megalfs.engine.disk.libc import call_libc
from megalfs.engine.disk.syncs import drop_cached, sync

BATCH_BYTES = 32 << 20  # a smaller file never starts a thread
WINDOW_BYTES = 8 << 20
LAG_BYTES_MAX = 128 << 20  # with more unsubmitted bytes, the thread does not sync
# The statfs f_type of ext4 and XFS. On btrfs the syncs slow a pull down. Other file systems were not measured.
FILE_SYSTEMS = frozenset({0xEF53, 0x58465342})
_SYNC_FILE_RANGE_WRITE = 2


class WriteBehind:
    """One for each file. Thread-safe; `wrote` never waits for the disk.

    Linux reports a failed write to one sync only. So the thread's error is kept, and `wrote` and `finish` raise it.
    """

    def __init__(self, fd: int) -> None:
        """`fd` must stay open until `close`."""
        self._fd = fd
        self._wake = threading.Condition()
        self._windows: set[int] = set()  # written to since the last batch
        self._size = 0
        self._thread: threading.Thread | None = None
        self._error: OSError | None = None
        self._is_stopped = False

    def wrote(self, offset: int, size: int) -> None:
        """Reports written bytes. Raises OSError if earlier ones did not reach the disk."""
        self._check()
        with self._wake:
            self._windows.update(range(offset // WINDOW_BYTES, -(-(offset + size) // WINDOW_BYTES)))
            self._size += size
            if self._size >= BATCH_BYTES and not self._is_stopped:
                if self._thread is None:
                    self._start()
                self._wake.notify()

    def flush(self) -> None:
        """Syncs the bytes so far. Raises OSError if any were lost."""
        self._sync(self._fd)
        self._check()

    def finish(self) -> None:
        """Waits until all bytes are on the disk. Raises OSError."""
        self._stop()
        self._sync(self._fd)
        if self._thread is not None:
            self._thread.join()
        self._check()

    def close(self) -> None:
        """Stops the thread. After an error, drops the cached pages, so that a resumed pull checks what the disk has."""
        self._stop()
        if self._error is not None:
            drop_cached(self._fd)

    def _stop(self) -> None:
        with self._wake:
            self._is_stopped = True
            self._wake.notify()

    def _check(self) -> None:
        if self._error is not None:
            raise self._error

    def _start(self) -> None:
        """The thread gets a descriptor of its own, since `close` does not wait for it."""
        if file_system_of(self._fd) not in FILE_SYSTEMS:
            self._is_stopped = True
            return
        with suppress(OSError, RuntimeError), ExitStack() as stack:  # at a limit, `finish` does the work
            stack.callback(os.close, fd := os.dup(self._fd))
            thread = threading.Thread(target=self._run, args=(fd,), name="megalfs-disk", daemon=True)
            thread.start()
            self._thread = thread
            stack.pop_all()

    def _run(self, fd: int) -> None:
        while windows := self._take():
            for window in windows:
                if not self._is_stopped:
                    _submit(fd, window)
            if self._size <= LAG_BYTES_MAX and not self._is_stopped:
                self._sync(fd)
        if self._error is not None:  # it may have come after `close`
            drop_cached(fd)
        os.close(fd)

    def _take(self) -> list[int]:
        """Waits for a full batch, and returns its windows in the order of the file. Returns none after a stop."""
        with self._wake:
            self._wake.wait_for(lambda: self._size >= BATCH_BYTES or self._is_stopped)
            if self._is_stopped:
                return []
            windows, self._windows, self._size = self._windows, set(), 0
        return sorted(windows)

    def _sync(self, fd: int) -> None:
        try:
            sync(fd)
        except OSError as error:
            self._error = error


def _submit(fd: int, window: int) -> None:
    """Starts the writes of one window. Blocks while the disk's queue is full, and leaves errors to the next sync."""
    extent = ctypes.c_int64(window * WINDOW_BYTES), ctypes.c_int64(WINDOW_BYTES)
    call_libc("sync_file_range", fd, *extent, _SYNC_FILE_RANGE_WRITE)
