"""Says what an `OSError` means, and converts it into one of our errors, once, at the boundary."""

import contextlib
import errno
import os
import re
from pathlib import Path

from megalfs import on_disk
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    SpaceError,
    StoreError,
    UsageError,
    shortage,
)
from megalfs.on_disk import ABSENT

_FREE_SPACE = "free some space and run the same command again: it resumes"
_SPACE_HINTS = {
    errno.ENOSPC: _FREE_SPACE,
    errno.EDQUOT: f"a quota limits bytes or the number of files; {_FREE_SPACE}",
    errno.EFBIG: "ulimit -f or the file system limits a file's size; FAT32 allows 4 GiB",
}
# Impossible requests: a file in a directory's place, a name that is too long, a symlink loop.
_NONSENSE = frozenset({errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG, errno.ELOOP})
NO_SYNC = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS, errno.EBADF})
# Each file system has its own errors: ESHUTDOWN on Lustre, ECOMM on BeeGFS, EKEYEXPIRED with Kerberos. So every error
# counts, unless it describes the file, the request or this process. NFS reports ESTALE for a removed file.
DISK_FAILURES = frozenset(errno.errorcode).difference(
    ABSENT,
    _NONSENSE,
    _SPACE_HINTS,
    NO_SYNC,
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ESTALE, errno.ENXIO, errno.EILSEQ, errno.EOVERFLOW},
    {errno.EINTR, errno.ENOMEM, errno.EMFILE, errno.ENFILE},
)
# How a file system refuses links or modes if it has none. rclone reports EIO.
UNSUPPORTED = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EIO})


class map_os_errors:  # noqa: N801 - used like a function; a generator would take four times as long for each file
    """Converts an `OSError` to a `MegalfsError`, once, at the boundary.

    The exit code is 6 for a full disk, 7 for denied access, 3 for a missing file and 2 for an impossible request. Other
    errors count as disk failures.
    """

    __slots__ = ("_what",)

    def __init__(self, what: str) -> None:
        self._what = what

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, OSError):
            raise mapped_error(error, self._what) from error


class optional_file:  # noqa: N801 - as `map_os_errors`
    """Suppresses an `OSError`, such as that of a missing file, unless the file may be intact and usable later.

    Raises:
        StoreError: the disk fails, or the process lacks descriptors or memory.
    """

    __slots__ = ("_path",)

    def __init__(self, path: Path | str) -> None:
        self._path = path

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, OSError) and (error.errno in DISK_FAILURES or shortage(error)):
            raise mapped_error(error, f"cannot use {str(self._path)!r}") from error
        return isinstance(error, OSError)


def mapped_error(error: OSError, what: str) -> MegalfsError:
    """The error that `map_os_errors` raises."""
    line = f"{what}: {(error.strerror or str(error)).lower()}"
    if error.errno == errno.ENOSPC and _lacks_inodes(error, what):
        return SpaceError(
            f"{what}: the file system has no free inodes, so it takes no more files",
            hint="delete some files (df -i counts them) and run the same command again: it resumes",
        )
    if error.errno in _SPACE_HINTS:
        return SpaceError(line, hint=_SPACE_HINTS[error.errno])
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return NotAuthorisedError(line)
    if error.errno in (errno.ENOENT, errno.ENOTDIR):
        return NotFoundError(line)
    if error.errno in _NONSENSE:
        return _dangling_link(error, what) or UsageError(line)
    return StoreError(line, hint=short.hint if (short := shortage(error)) else None)


def _dangling_link(error: OSError, what: str) -> UsageError | None:
    """Explains the "file exists" of a directory that cannot be made, since a broken symlink has its name."""
    if error.errno == errno.EEXIST and isinstance(error.filename, str) and not error.filename2:
        with contextlib.suppress(OSError):
            if (link := Path(error.filename)).is_absolute() and not on_disk.exists(link):
                text = f"{what}: {str(link)!r} leads to {str(link.readlink())!r}, which does not exist"
                return UsageError(text, hint="mount its disk, or remove the symlink")
    return None


def _lacks_inodes(error: OSError, what: str) -> bool:
    """Whether the file system has space, but hardly any inodes: a failed write has already freed a few.

    Calls with `dir_fd` name no directory, so the path that the message quotes comes first.
    """
    quoted = re.search(r"""(['"])(.+)\1""", what)
    named = quoted[2] if quoted else error.filename
    if not isinstance(named, str | Path):
        return False
    for path in (Path(named), *Path(named).parents):
        with contextlib.suppress(OSError):
            found = os.statvfs(path)
            return found.f_files > 0 and found.f_favail * found.f_blocks < found.f_bavail * found.f_files // 8
    return False
