"""Finds out whether a program of this host has a file open or mapped."""

import fcntl
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.nfs import is_on_nfs
from megalfs.engine.disk.own_opens import note_open


def is_any_open(files: Iterable[Path]) -> bool:
    """Asks the kernel for a write lease on each file, which it refuses while any process has the file open.

    That test needs neither root nor /proc, and also detects processes in containers. Where it is unavailable, /proc
    shows the processes that this user may inspect.
    """
    unknown = set()
    for path in files:
        with suppress(OSError):
            found = path.lstat()
            is_open = None if is_on_nfs(path, found.st_dev) else _refuses_lease(path)
            if is_open:
                return True
            if is_open is None:
                unknown.add((os.fsencode(path.name), found.st_ino))
    return bool(unknown) and not unknown.isdisjoint(_in_use({name for name, _ in unknown}))


def is_closed(path: Path) -> bool:
    """Whether the kernel says that no process of this host has a file open. False if it cannot tell."""
    with suppress(OSError):
        return not is_on_nfs(path, path.lstat().st_dev) and _refuses_lease(path) is False
    return False


def _refuses_lease(path: Path) -> bool | None:
    """None if the file system has no leases, or the file is another user's."""
    note_open(path)
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        # An open during the lease sends us a signal. SIGIO would end this process; SIGURG is ignored.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except BlockingIOError:
        return True
    except OSError:
        return None
    finally:
        os.close(fd)
    return False


def _in_use(names: set[bytes]) -> Iterator[tuple[bytes, int]]:
    """The name and inode of open and mapped files with these names. Directory and device differ in a container."""
    for process in on_disk.glob(Path("/proc"), "[0-9]*"):
        with suppress(OSError):
            for line in (process / "maps").read_bytes().splitlines():
                if (name := line.rpartition(b"/")[2]) in names:
                    yield name, int(line.split()[4])
            for fd in (process / "fd").iterdir():
                with suppress(OSError):
                    if (name := os.fsencode(fd.readlink().name)) in names:  # other mounts may hang in `stat`
                        yield name, fd.stat().st_ino
