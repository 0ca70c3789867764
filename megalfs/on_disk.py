"""Tests what a path is, lists directories, and raises OSError if the disk does not tell.

The methods of `Path` return False or nothing in that case. A file on a failed mount would then count as deleted, and
a missing mark can free a checkpoint or open a file.
"""

import errno
import fnmatch
import os
import stat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})  # after other errors, a path may still exist


def exists(path: Path) -> bool:
    """Whether a path leads to anything."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    """Whether a path is a symlink, also a broken one."""
    return stat.S_ISLNK(_mode(path, follows=False) or 0)


def glob(directory: Path, pattern: str) -> list[Path]:
    """The paths below a directory that match a pattern without `**`. It skips what this user may not list."""
    first, _, rest = pattern.partition("/")
    try:
        found = [directory / name for name in fnmatch.filter(os.listdir(directory), first)]  # noqa: PTH208
    except OSError as error:
        _skip_or_raise(error)
        return []
    return [inner for each in found for inner in glob(each, rest)] if rest else found


def rglob(directory: Path, pattern: str) -> list[Path]:
    """As `glob`, for names at any depth. It follows no symlink."""
    walk = directory.walk(on_error=_skip_or_raise)
    return [top / name for top, folders, files in walk for name in fnmatch.filter(folders + files, pattern)]


def _skip_or_raise(error: OSError) -> None:
    if error.errno not in ABSENT and not isinstance(error, PermissionError):
        raise error


def _mode(path: Path, *, follows: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follows).st_mode
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return None
    except ValueError:  # a zero byte
        return None
