"""Opens a log for appending, while another process of this host may compact it."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from megalfs.engine.disk.byte_locks import unlock
from megalfs.engine.disk.modes import leave_to_owner


@contextmanager
def appending(path: Path) -> Iterator[BinaryIO]:
    """Opens and locks a log. A compaction holds the lock while it replaces the file, so it loses no entry."""
    while True:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        with os.fdopen(os.open(path, flags, 0o600), "ab") as file:
            leave_to_owner(file.fileno(), path.parent)
            with suppress(OSError):  # the file system has no locks
                fcntl.flock(file, fcntl.LOCK_EX)
            try:
                if os.path.samestat(os.fstat(file.fileno()), path.stat()):  # else it was just compacted
                    yield file
                    file.flush()
                    return
            finally:
                unlock(file.fileno())
