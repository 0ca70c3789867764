"""Lets git-lfs push objects that this clone lacks, because the server may have them.

Plain git-lfs asks the server first, and needs a file only if the server lacks the object. With a standalone agent, it
refuses each object that has no file of the right size. It looks after the agents have answered `init`.

So the first agent puts a symlink to a sparse file at the path of each absent object. The symlink leads through
`/proc/self/task/PID`, which exists only for the pushing git-lfs, and through a descriptor of the agent. Every other
process sees a missing object, even after a crash. git-lfs never reads the file: it passes the path to an agent, and the
node then asks the server.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

_PRIVATE = "/proc/self/task/"


@contextmanager
def placeholders(
    sizes: Mapping[str, int], git_lfs_pid: int, make_directory: Callable[[str], None]
) -> Iterator[None]:
    """Shows git-lfs a file of the given size at each path. If that fails, git-lfs reports the object as missing."""
    directory = tempfile.mkdtemp(prefix="megalfs-push-")
    fd = os.open(directory, os.O_RDONLY)
    prefix = f"{_PRIVATE}{git_lfs_pid}/../../../{os.getpid()}/fd/{fd}/"
    try:
        for path, size in sizes.items():
            with suppress(OSError, OverflowError):
                with open(f"{directory}/{size}", "wb") as file:
                    file.truncate(size)
                parent = os.path.dirname(path)
                for each in (os.path.dirname(os.path.dirname(parent)), os.path.dirname(parent), parent):
                    make_directory(each)
                _remove(path, _PRIVATE)  # a killed agent may have left one
                os.symlink(f"{prefix}{size}", path)
        yield
    finally:
        for path in sizes:
            _remove(path, prefix)
        os.close(fd)
        shutil.rmtree(directory, ignore_errors=True)


def _remove(path: str, prefix: str) -> None:
    """Removes a placeholder. The real object may have replaced it."""
    with suppress(OSError):
        if os.readlink(path).startswith(prefix):
            os.unlink(path)
