"""Marks a file itself as written by a pull, for pulls with other roots, such as the tasks of a job array.

The mark is an extended attribute with the file's inode number and mtime. So it is void in a copy, and after an edit.
Where the file system has no such attributes, only the root that has pulled a file knows that.
"""

import os
from contextlib import suppress
from pathlib import Path

from megalfs.engine.disk.file_systems import is_on_fuse
from megalfs.engine.disk.stamp import Stamp

_NAME = "user.megalfs"  # name and value fit into an inode of ext4 or XFS
_is_fuse: dict[int, bool] = {}  # by device; a mounted bucket copies a whole object to change an attribute


def mark_written(fd: int, stamp: Stamp) -> None:
    """Marks a complete new file, before it gets its name."""
    if stamp.dev not in _is_fuse:
        _is_fuse[stamp.dev] = is_on_fuse(fd)
    if not _is_fuse[stamp.dev]:
        with suppress(OSError):
            os.setxattr(fd, _NAME, _value(stamp))


def is_marked_written(path: Path, stamp: Stamp) -> bool:
    """Whether the file with this stamp has a valid mark."""
    with suppress(OSError):
        return os.getxattr(path, _NAME, follow_symlinks=False) == _value(stamp)
    return False


def _value(stamp: Stamp) -> bytes:
    return b"%x.%x" % (stamp.ino, stamp.mtime_ns)
