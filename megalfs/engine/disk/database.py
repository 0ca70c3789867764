"""Opens SQLite files that cannot be rebuilt, on any file system.

On a file system without locks, SQLite mistakes the error for another process's lock. A lock file beside the database is
used there instead. A killed process's lock file is removed once no transaction can still need it.
"""

import fcntl
import os
import sqlite3
import threading
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from megalfs import on_disk
from megalfs.engine.disk.os_errors import NO_SYNC

LOCK_AGE_S_MAX = 60.0  # transactions take milliseconds
_probing = threading.Lock()
_can_sync: dict[tuple[int, int], bool] = {}  # for each file with locks, by device and inode


class Connection(sqlite3.Connection):
    """Closes without a warning when it is dropped. A thread that outlives its store may have opened it again."""

    def __del__(self) -> None:
        with suppress(sqlite3.Error):  # it never opened
            self.close()


def open_database(path: Path, *, busy_s: float) -> sqlite3.Connection:
    """Opens or makes a database; statements commit by themselves outside `BEGIN`. Raises sqlite3.Error."""
    try:
        with _probing:
            has_locks, syncs = _probe(path)
    except OSError as error:
        raise sqlite3.OperationalError(f"unable to open database file: {error.strerror}") from error
    if not has_locks:
        _remove_stale(path.with_name(f"{path.name}.lock"))
    vfs = "" if has_locks else "?vfs=unix-dotfile"
    database = sqlite3.connect(
        f"file://{quote(os.fsencode(path.absolute()))}{vfs}",  # `as_uri` imports much since Python 3.14
        uri=True,
        timeout=busy_s,
        isolation_level=None,
        check_same_thread=False,
        factory=Connection,
    )
    if not syncs:
        database.execute("PRAGMA synchronous = OFF")
    return database


def _probe(path: Path) -> tuple[bool, bool]:
    """Makes the file if it is missing. Returns whether it can be locked, and whether it can be synced.

    A file with locks is opened only once, before its first connection. Closing any descriptor of a file releases all
    POSIX locks that the process has on it, so other processes could write during a transaction.
    """
    with suppress(FileNotFoundError, KeyError):
        found = path.stat()
        return True, _can_sync[found.st_dev, found.st_ino]
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        found, syncs = os.fstat(fd), True
        try:
            os.fdatasync(fd)
        except OSError as error:
            syncs = error.errno not in NO_SYNC
        try:
            ask_for_locks(fd)
        except OSError:
            return False, syncs
        _can_sync[found.st_dev, found.st_ino] = syncs
        return True, syncs
    finally:
        os.close(fd)


def ask_for_locks(fd: int) -> None:
    """Tries both kinds of lock. Raises OSError if locks are unsupported."""
    for take in (fcntl.flock, fcntl.lockf):
        with suppress(BlockingIOError):
            take(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            take(fd, fcntl.LOCK_UN)


def _remove_stale(lock: Path) -> None:
    """Uses the file server's clock, since ours may differ. A lock from the future predates a step of that clock."""
    from megalfs.engine.disk.takeover import silence_s

    with suppress(OSError):
        if on_disk.exists(lock) and abs(silence_s(lock)) > LOCK_AGE_S_MAX:
            lock.rmdir()
