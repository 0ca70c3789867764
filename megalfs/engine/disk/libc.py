"""Calls the functions of the C library that Python lacks.

conda builds Python with old system headers, so its `os` also lacks some that other builds have.
"""

import errno
import os
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ctypes import CDLL

AT_FDCWD = -100
_MFD_CLOEXEC = 1
_RWF_NOWAIT = 8
_PR_SET_CHILD_SUBREAPER = 36


def call_libc(name: str, *arguments: object) -> int:
    """Makes a system call of Linux that Python lacks. Returns 0 or errno; ENOSYS if the C library lacks it too."""
    function = getattr(libc(), name, None)
    if function is None:
        return errno.ENOSYS
    if not function(*arguments):
        return 0
    import ctypes

    return ctypes.get_errno()


def memfd_create(name: str) -> int:
    """Opens a file that exists only in memory."""
    return _checked("memfd_create", name.encode(), _MFD_CLOEXEC)


def copy_file_range(source: int, target: int, count: int, offset: int) -> int:
    """Copies bytes to the same offset, inside the kernel. Returns their number. `count` is below 2 GiB."""
    from ctypes import byref, c_int64, c_size_t

    read_at, write_at = byref(c_int64(offset)), byref(c_int64(offset))
    return _checked("copy_file_range", source, read_at, target, write_at, c_size_t(count), 0)


def is_cached(fd: int, offset: int) -> bool:
    """Whether the page cache has this byte. False if the file system cannot tell."""
    from ctypes import addressof, c_char, c_int64, c_size_t

    octet = c_char()
    vector = (c_size_t * 2)(addressof(octet), 1)
    return bool(libc().preadv2(fd, vector, 1, c_int64(offset), _RWF_NOWAIT) == 1)


def adopt_orphans() -> None:
    """Makes this process the parent of every descendant whose own parent ends."""
    from ctypes import c_ulong

    call_libc("prctl", _PR_SET_CHILD_SUBREAPER, *map(c_ulong, (1, 0, 0, 0)))


def _checked(name: str, *arguments: object) -> int:
    from ctypes import get_errno

    while (result := int(getattr(libc(), name)(*arguments))) < 0:
        if (code := get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return result


@cache
def libc() -> CDLL:
    """The C library. Loading `ctypes` takes a millisecond, so it waits for the first call."""
    import ctypes

    return ctypes.CDLL(None, use_errno=True)
