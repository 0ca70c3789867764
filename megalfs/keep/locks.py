"""The locks that the program of `megalfs run` inherits. They end with its last process, whatever happens to `run`.

One lock on the version keeps it from being removed. One byte of the directory above tells that the lease is in use.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from pathlib import Path

from megalfs.engine.disk.byte_locks import is_locked, lock_bytes
from megalfs.engine.disk.mounts import hangs


@contextmanager
def held(path: Path, who: str) -> Iterator[bool]:
    """Locks a version for the programs that the block starts. Yields False if its file system has no locks."""
    with ExitStack() as stack:
        try:
            stack.callback(os.close, version := os.open(path, os.O_RDONLY))
            os.set_inheritable(version, True)
            fcntl.flock(version, fcntl.LOCK_SH)
            stack.callback(os.close, folder := os.open(path.parent, os.O_RDONLY))
            os.set_inheritable(folder, True)
            lock_bytes(folder, _byte_of(who))
            has_locks = True
        except OSError:
            has_locks = False
        yield has_locks


def has_locked(folder: Path, who: str) -> bool:
    """Whether a lease's program still runs with a version in a directory. True while the mount does not answer."""
    return hangs(folder) or is_locked(str(folder), _byte_of(who))


def _byte_of(who: str) -> int:
    return int.from_bytes(sha256(who.encode()).digest()[:7])
