"""Keeps a second node of this machine out of a `keep_dir`. Each would remove the other's symlinks and versions."""

import fcntl
import os
from contextlib import ExitStack
from pathlib import Path

from megalfs.engine.disk.mounts import hangs
from megalfs.errors import BusyError


def claimed(keep_dir: Path) -> ExitStack:
    """Locks the directory until the result is closed. Raises BusyError. Blocks."""
    with ExitStack() as stack:
        try:
            if not hangs(keep_dir):
                keep_dir.mkdir(parents=True, exist_ok=True)
                fd = os.open(keep_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                stack.callback(os.close, fd)
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            hint = "give each node its own keep_dir, or use that node's root"
            raise BusyError(f"another node keeps models in {str(keep_dir)!r}", hint=hint) from error
        except OSError:  # the first kept name reports an unusable directory; some file systems have no locks
            pass
        return stack.pop_all()
