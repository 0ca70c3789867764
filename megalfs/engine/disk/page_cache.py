"""Drops large files from the page cache after their use, with the setting `drop_pages`.

Where the GPU shares the machine's memory, a full page cache can make its allocations fail. Linux drops only pages that
are on the disk and that no program has mapped. So this loses nothing, and never slows a loaded model down.
Nor does it drop pages that wait in a socket, so HTTP uses no `sendfile` with the setting.
"""

import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from megalfs.engine.disk.mounts import mount_of

KEPT_BYTES_MAX = 1 << 20  # a smaller file is not worth a thread


class PageCache:
    """What this process does about the page cache. Thread-safe, and no method waits for the disk."""

    def __init__(self) -> None:
        self.drops = False
        self._readers = Counter[Path]()
        self._lock = threading.Lock()

    def choose(self, *, drops: bool) -> None:
        """Sets the policy of this process."""
        self.drops = drops

    def drop(self, path: Path, size: int) -> None:
        """Drops the pages of a file that is complete. The process waits for that at its end, unless it may hang."""
        if self.drops and size > KEPT_BYTES_MAX:
            with suppress(RuntimeError):  # no thread is left
                threading.Thread(target=_drop, args=(path,), daemon=mount_of(path) is not None).start()

    @contextmanager
    def reading(self, fd: int) -> Iterator[None]:
        """Drops a file's pages after the block. A slow reader of a download has brought them back after its end."""
        own = os.dup(fd)
        try:
            yield
        finally:
            with suppress(OSError):  # a sandbox without /proc
                self.drop(Path(f"/proc/self/fd/{own}").readlink(), os.fstat(own).st_size)
            os.close(own)

    def opened(self, path: Path) -> None:
        """Notes that a file is being served."""
        with self._lock:
            self._readers[path] += 1

    def closed(self, path: Path, size: int) -> None:
        """Undoes `opened`. Only the last reader drops the pages, since the others need those that were read ahead."""
        with self._lock:
            self._readers[path] -= 1
            if self._readers[path]:
                return
            del self._readers[path]
        self.drop(path, size)


def _drop(path: Path) -> None:
    """Does not sync: Linux reports a lost write once, and the file's writer must get that report."""
    with suppress(OSError):
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)


page_cache = PageCache()
