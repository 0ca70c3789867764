"""Resolves paths and asks what is there. `pathlib` is slower, or hides that a disk fails."""

import contextlib
import os
import stat
from pathlib import Path

from megalfs.engine.disk.libc import libc
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import (
    UsageError,
)

PATH_BYTES_MAX = 4096  # PATH_MAX of Linux


def real_path(path: Path | str) -> Path:
    """As `os.path.realpath`, at a fraction of its cost. That function makes Python calls for each component."""
    text = os.fspath(path)
    if (real := _resolved(text)) is not None:
        return path if real == text and isinstance(path, Path) else Path(real)
    directory, _, name = text.rpartition("/")
    if name != ".." and not os.path.lexists(text) and (real := _resolved(directory)) is not None:
        return Path(real, name)
    return Path(os.path.realpath(text))


def _resolved(path: str) -> str | None:
    """The C library's `realpath`. None unless the whole path exists."""
    import ctypes

    if "\0" in path:
        return None
    function = libc().realpath
    function.restype = ctypes.c_char_p
    buffer = ctypes.create_string_buffer(PATH_BYTES_MAX)
    return None if (real := function(os.fsencode(path), buffer)) is None else os.fsdecode(real)


def one_spelling(path: Path) -> Path:
    """The absolute path with `..` and symlinked parents resolved, so that all spellings find one record.

    A symlink in the last component is not resolved.
    """
    path = path.absolute()
    is_up = path.name == ".."
    # Path.resolve() fails on a symlink loop
    parent = Path(os.path.realpath(path if is_up else path.parent))
    return parent if is_up else parent / path.name


def has_bytes(path: Path) -> bool:
    """Whether a file exists and is not empty. A power cut can empty a file that was not synced."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return path.stat().st_size > 0
    return False


def entries(directory: Path) -> list[Path]:
    """The visible entries of a directory in order, if it exists. Raises OSError, which `Path.glob` would hide."""
    with contextlib.suppress(FileNotFoundError):
        return sorted(path for path in directory.iterdir() if not path.name.startswith("."))
    return []


def check_regular(path: Path) -> os.stat_result:
    """The stat result of a regular file. Symlinks are followed, as other Unix tools do.

    Raises:
        UsageError: the path is a FIFO, device, socket or directory. Reading it might never end.
        NotFoundError: the path does not exist.
    """
    with map_os_errors(f"cannot read {str(path)!r}"):
        found = path.stat()
    if stat.S_ISREG(found.st_mode):
        return found
    raise UsageError(f"not a regular file: {str(path)!r} is a {kind_of(found.st_mode)}")


def kind_of(mode: int) -> str:
    """The name of a file type, for messages."""
    kinds = {
        stat.S_IFDIR: "directory", stat.S_IFIFO: "FIFO", stat.S_IFCHR: "device", stat.S_IFBLK: "device",
        stat.S_IFSOCK: "socket", stat.S_IFLNK: "symlink", stat.S_IFREG: "file",
    }  # fmt: skip
    return kinds.get(stat.S_IFMT(mode), "special file")


def is_folder(path: Path) -> bool:
    """Whether a path leads to a directory that this user can reach."""
    return os.path.isdir(path)  # noqa: PTH112 - `on_disk.is_dir` raises without permission


def is_lost_and_found(path: os.PathLike[str]) -> bool:
    """Whether it is the directory that a file system keeps for `fsck`, which users cannot read."""
    return Path(path).name == "lost+found" and not os.access(path, os.R_OK | os.X_OK, effective_ids=True)
