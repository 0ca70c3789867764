"""A blob opened for serving: a file descriptor and the stamp that the file must keep.

The file belongs to the store, or is the partial of a running pull. The descriptor survives a rename, so a pull keeps
serving the file under its final name.
"""

import errno
import os
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Self

from megalfs.engine.disk.mounts import mount_of, start_daemon
from megalfs.engine.disk.nfs import has_name
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.stamp import ChangedError, Stamp
from megalfs.errors import shortage

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid

FREED_BYTES_MAX = 64 << 20  # a thread frees larger files, since the kernel takes 0.2 s for each GB in memory


class OpenBlob:
    """An open blob. Serve from `fd`, and call `check` before and after each range to detect changed bytes.

    Thread-safe. A partial has no stamp, since only this process writes it, and only with verified chunks. After
    `settle` the file belongs to the user, and is checked like any other file.
    """

    __slots__ = (
        *("_is_closed", "_is_counted", "_is_same", "_is_spoiled", "_lock", "_reader_count", "_withdraw"),
        *("fd", "oid", "path", "stamp"),
    )

    def __init__(
        self,
        fd: int,
        oid: Oid,
        path: Path,
        stamp: Stamp | None = None,
        withdraw: Callable[[], None] = lambda: None,
        is_same: Callable[[Stamp], bool] = lambda _: True,
    ) -> None:
        """Takes ownership of `fd`.

        Args:
            withdraw: called when the file turns out to have changed.
            is_same: checks the content of a file that was touched, but whose stamp shows no write.
        """
        self.fd = fd
        self.oid = oid
        self.path = path
        self.stamp = stamp
        self._withdraw = withdraw
        self._is_same = is_same
        self._is_spoiled = False
        self._is_closed = False
        self._lock = threading.Lock()
        self._reader_count = 0
        self._is_counted = page_cache.drops
        if self._is_counted:
            page_cache.opened(path)

    @property
    def size(self) -> int:
        """The file's size in bytes."""
        return os.fstat(self.fd).st_size if self.stamp is None else self.stamp.size

    def settle(self, stamp: Stamp) -> None:
        """Starts checking a pulled file that has its final name. `stamp` is its stamp at verification."""
        self.stamp = stamp

    def check(self) -> None:
        """Checks that the file is unchanged since it was hashed. Costs one fstat.

        Raises:
            ChangedError: the file changed or is unreadable. It is already withdrawn; the caller must abort the
                connection.
        """
        if self._is_spoiled:
            self._withdraw()
            raise ChangedError(
                f"{str(self.path)!r} is unreadable, or returns other bytes than were hashed",
                hint="check the disk",
            )
        if self.stamp is None:
            return
        try:
            status = os.fstat(self.fd)
        except OSError as error:  # on NFS: another host has deleted or replaced it
            if self._is_closed:
                raise
            self._withdraw()
            raise ChangedError(f"{str(self.path)!r} is gone or unreadable: {error.strerror}") from error
        found = Stamp.of(status)
        if found != self.stamp:
            # A file without links was deleted or replaced. Keeping it open would keep its blocks allocated.
            if (
                not has_name(self.fd, status)
                or not self.stamp.is_untouched(found)
                or not self._is_same(found)
            ):
                self._withdraw()
                raise ChangedError(f"{str(self.path)!r} changed since it was hashed", hint="publish it again")
            self.stamp = found

    def read(self, size: int, offset: int) -> bytes:
        """As `os.pread`, followed by `check`. A file that cannot be read is withdrawn."""
        with self.reading() as fd:
            try:
                content = os.pread(fd, size, offset)
            except OSError as error:
                if shortage(error):
                    raise
                content = b""
                self.spoil()
            self.check()
        return content

    @property
    def may_hang(self) -> bool:
        """Whether the file is on a network or FUSE mount."""
        return mount_of(self.path) is not None

    @property
    def is_known_to_hang(self) -> bool:
        """As `hangs`, without asking the mount."""
        return (mount := mount_of(self.path)) is not None and mount.is_known_to_hang

    def hangs(self) -> bool:
        """Whether the file's mount does not answer."""
        return (mount := mount_of(self.path)) is not None and mount.hangs()

    def spoil(self) -> None:
        """Reports that a read failed or returned wrong bytes. The next `check` withdraws the file."""
        self._is_spoiled = True

    def fileno(self) -> int:
        """The descriptor. The caller must ensure that it is not closed during use."""
        return self.fd

    @contextmanager
    def reading(self) -> Iterator[int]:
        """Yields the descriptor to any thread. It stays open until the block ends, even if `close` is called.

        Raises:
            OSError: the blob is already closed.
        """
        with self._lock:
            if self._is_closed:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF), str(self.path))
            self._reader_count += 1
        try:
            yield self.fd
        finally:
            with self._lock:
                self._reader_count -= 1
                self._end()

    def close(self) -> None:
        """Closes the file after the last reader has finished."""
        with self._lock:
            self._is_closed = True
            self._end()

    def close_soon(self) -> None:
        """As `close`, for an event loop. Even closing a file blocks if its mount hangs."""
        if not (self.may_hang and start_daemon(self.close)):
            self.close()

    def _end(self) -> None:
        if self._is_closed and not self._reader_count and self.fd >= 0:
            fd, self.fd = self.fd, -1
            may_block = self.hangs() or _frees_much(fd)
            if not (may_block and start_daemon(os.close, fd)):
                os.close(fd)
            if self._is_counted:
                page_cache.closed(self.path, self.stamp.size if self.stamp else 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()


def _frees_much(fd: int) -> bool:
    """Whether this is a large, deleted file, which the kernel frees when it is closed."""
    try:
        status = os.fstat(fd)
    except OSError:  # on NFS: another host has deleted it
        return False
    return not status.st_nlink and status.st_size > FREED_BYTES_MAX
