"""A file's stamp changes whenever its bytes may have changed. It is checked before and after serving.

Any program can restore size and mtime (`touch -r`), but not ctime. ctime has the resolution of the kernel's tick, so a
write in the same tick as the stamp would leave no trace. `settle` waits until that tick is over. Git calls such entries
racily clean.
"""

import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.own_opens import note_open
from megalfs.engine.disk.paths import kind_of
from megalfs.errors import StoreError

# The coarsest tick of a Linux kernel (CONFIG_HZ=100) is 10 ms; since 6.13 inodes have finer clocks.
SETTLE_NS = 12_000_000
READ_FLAGS = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
_SIGNED_MAX = (1 << 63) - 1  # SQLite's integers are signed; some FUSE file systems have 64-bit inode numbers


class ChangedError(StoreError):
    """A file is not the one that was hashed: it was edited, truncated or replaced."""


class Stamp(Struct, frozen=True):
    """Device, inode, size in bytes, and the two times in nanoseconds since 1970."""

    dev: int
    ino: int
    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, found: os.stat_result) -> Self:
        """The stamp that a stat call saw."""
        dev, ino = found.st_dev & _SIGNED_MAX, found.st_ino & _SIGNED_MAX
        mtime, ctime = found.st_mtime_ns, found.st_ctime_ns
        if abs(mtime) > _SIGNED_MAX or abs(ctime) > _SIGNED_MAX:  # before 1677, or after 2262
            mtime, ctime = mtime & _SIGNED_MAX, ctime & _SIGNED_MAX
        return cls(dev, ino, found.st_size, mtime, ctime)

    @classmethod
    def of_fd(cls, fd: int) -> Self:
        """The stamp of an open file."""
        return cls.of(os.fstat(fd))

    def again(self, fd: int) -> Stamp:
        """The current stamp of the open file that had this one. It keeps its inode number, which rclone does not."""
        return replace(self.of_fd(fd), ino=self.ino)

    def is_untouched(self, found: Stamp) -> bool:
        """Whether the current stamp `found` has the same inode, size and mtime. Ignores ctime and device.

        A link, a backup, chmod and a rename change ctime but not the content. A reboot renumbers devices. A program
        that writes and then restores mtime also changes only ctime. So `Store.open` samples a few chunks, and peers
        verify all that they receive.
        """
        return (self.ino, self.size, self.mtime_ns) == (found.ino, found.size, found.mtime_ns)

    def unread(self) -> Stamp:
        """The stamp to record after a read error. It matches no file, so the file never counts as changed."""
        return replace(self, ctime_ns=0)

    def fields(self) -> tuple[int, int, int, int, int]:
        """The fields as records store them, in the order of `Stamp`'s arguments."""
        return self.dev, self.ino, self.size, self.mtime_ns, self.ctime_ns


def stamp_of(path: Path) -> Stamp | None:
    """The stamp of the file that a path leads to, if there is one."""
    with suppress(OSError):
        return Stamp.of(path.stat())
    return None


def settle(found: os.stat_result) -> None:
    """Waits until any later change must show in ctime. Returns at once for a file older than 12 ms."""
    age_ns = time.time_ns() - found.st_ctime_ns
    if 0 <= age_ns < SETTLE_NS:
        time.sleep((SETTLE_NS - age_ns) / 1e9)


def open_regular(path: Path | str, *, dir_fd: int | None = None) -> int:
    """Opens a regular file for reading, following no symlink and never waiting for a FIFO's writer.

    Raises:
        OSError: the file is missing or unreadable.
        ChangedError: the path is no longer a regular file.
    """
    note_open(path)
    fd = os.open(path, READ_FLAGS, dir_fd=dir_fd)
    try:
        mode = os.fstat(fd).st_mode
    except OSError:
        os.close(fd)
        raise
    if not stat.S_ISREG(mode):
        os.close(fd)
        raise ChangedError(f"not a regular file any more: {str(path)!r} is a {kind_of(mode)}")
    return fd
