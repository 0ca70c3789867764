"""The owners and modes of the files that megalfs makes."""

import contextlib
import os
import stat
from pathlib import Path

from megalfs.engine.disk.os_errors import UNSUPPORTED


def leave_to_owner(fd: int, directory: Path) -> None:
    """If the superuser created a file in another user's directory, makes that user its owner.

    The user's programs could not read the file otherwise. This happens with `sudo`, and in containers that mount a home
    directory. A file with a second hard link keeps its owner, since it could be any user's file.
    """
    if os.geteuid() != 0:
        return
    owner, made = directory.stat(), os.fstat(fd)
    if owner.st_uid and not made.st_uid and (made.st_nlink == 1 or stat.S_ISDIR(made.st_mode)):
        with contextlib.suppress(PermissionError):  # some containers restrict the superuser
            os.fchown(fd, owner.st_uid, owner.st_gid)


def make_executable(fd: int) -> bool:
    """Sets the x bits of a new file. False if its file system gives all files the same mode."""
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    try:
        os.fchmod(fd, mode_with_x(mode, is_executable=True))
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
    return bool(os.fstat(fd).st_mode & ~mode & stat.S_IXUSR)


def read_only_mode(mode: int) -> int:
    """Clears all w bits, and sets all r bits."""
    return mode & 0o555 | 0o444


def mode_with_x(mode: int, *, is_executable: bool) -> int:
    """Sets the x bit wherever the r bit is set, or clears all x bits."""
    return mode & ~0o111 | ((mode & 0o444) >> 2 if is_executable else 0)
