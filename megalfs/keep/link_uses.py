"""Tells from a link's access time whether a program has just come through it.

Linux updates that time at each use while the link's mtime lies in the future. `readlink` is a use too.
"""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

FOLLOWED_S = 2.0  # from the use of a link until its event is read
AHEAD_S = 3600.0  # of a link's mtime

_locks: dict[int, threading.Lock] = {}  # by device, since a thread may be stuck on a mount that hangs


def _lock_of(link: Path | str) -> threading.Lock:
    """No thread may see the access time of another's `readlink`. Raises OSError."""
    return _locks.setdefault(os.lstat(link).st_dev, threading.Lock())


def read_link(link: Path | str) -> str:
    """As `os.readlink`, but the link keeps its access time."""
    with _lock_of(link):
        before, target = os.lstat(link), os.readlink(link)  # noqa: PTH115 - it runs for every kept name
        with suppress(OSError):  # the link is gone, or its mount is read-only
            if (after := os.lstat(link)).st_atime_ns != before.st_atime_ns and after.st_ino == before.st_ino:
                os.utime(link, ns=(before.st_atime_ns, before.st_mtime_ns), follow_symlinks=False)
    return target


def time_uses(link: Path) -> None:
    """Makes a link record the time of each use, if its mount records access times."""
    now = time.time()  # noqa: TID251 - compared with the times of files
    with suppress(OSError), _lock_of(link):  # the link is gone, or its mount is read-only
        os.utime(link, (link.lstat().st_atime, now + AHEAD_S), follow_symlinks=False)


def was_followed(link: Path) -> bool:
    """Whether a link has just been used, after `time_uses`."""
    with suppress(OSError), _lock_of(link):  # the link is gone
        return time.time() < link.lstat().st_atime + FOLLOWED_S  # noqa: TID251 - compared with the time of a file
    return False
