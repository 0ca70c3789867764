"""Detects a file that a program is still writing, even if hashing it would fit between two writes."""

import errno
import fcntl
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

from megalfs.engine.disk.nfs import is_on_nfs, refreshed
from megalfs.engine.disk.stamp import SETTLE_NS, ChangedError, Stamp
from megalfs.errors import BusyError

SECOND_NS = 1_000_000_000
PAUSE_NS = SECOND_NS  # a writer that pauses this long counts as finished
POLL_S = 0.05


class StillWrittenError(BusyError, ChangedError):
    """A file changed while it was published. The same command may succeed later."""


def check_not_written(directory: Path, files: Iterable[tuple[str, Stamp]]) -> None:
    """Watches, for up to a second, the files that changed a moment ago and may still be open for writing.

    On a file system that stores whole seconds, it also waits until the next write would change their stamps.

    Raises:
        StillWrittenError: one of them changed again.
    """
    now_ns = time.time_ns()
    for name, stamp in files:
        if not stamp.mtime_ns % SECOND_NS and not stamp.ctime_ns % SECOND_NS:
            _await_tick(stamp.mtime_ns, now_ns)
        if abs(now_ns - stamp.mtime_ns) > PAUSE_NS:
            continue
        path = directory / name
        while is_on_nfs(path, stamp.dev) or _has_writer(path):
            if _has_changed(path, stamp):
                raise StillWrittenError(
                    f"cannot publish {str(path)!r}: a program is still writing it",
                    hint="publish it when it is complete; --exclude leaves it out of a directory",
                )
            if time.time_ns() > min(now_ns, stamp.mtime_ns) + PAUSE_NS:
                break
            time.sleep(POLL_S)


def _await_tick(mtime_ns: int, began_ns: int) -> None:
    """FAT stores only even seconds. A time in the future comes from another clock, and waiting would not help."""
    tick_ns = SECOND_NS if mtime_ns // SECOND_NS % 2 else 2 * SECOND_NS
    if mtime_ns <= began_ns + SECOND_NS and (left_ns := mtime_ns + tick_ns + SETTLE_NS - time.time_ns()) > 0:
        time.sleep(left_ns / SECOND_NS)


def _has_changed(path: Path, stamp: Stamp) -> bool:
    try:
        return not stamp.is_untouched(Stamp.of(refreshed(path, path.stat())))
    except OSError:  # the writer has renamed its temporary file
        return True


def _has_writer(path: Path) -> bool:
    """Linux refuses a read lease while any process has the file open for writing."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False  # hashing reports it
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO, the default for a broken lease, would kill us
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)  # a forked process may keep the file open
    except OSError as error:
        return error.errno in {errno.EAGAIN, errno.EACCES}  # another user's file may have a writer
    finally:
        os.close(fd)
    return False
