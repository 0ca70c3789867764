"""The file into which a `Download` reads an entry whose SHA-256 may be unknown.

No hash can check such a file, so three rules protect it. Each answer must have the listed ETag. A resumed read trusts
only bytes that were synced before their count was written; that count follows the file's last byte. And a file
without an id is read from one answer, since nothing would tell two versions apart.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.write_behind import WriteBehind
from megalfs.engine.disk.written import mark_written
from megalfs.engine.net.retries import NONE, Retries
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.net.web.webseed import OtherVersionError
from megalfs.engine.pull.blob.download import Download
from megalfs.errors import IntegrityError, MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from megalfs.catalogs.core.listing import Entry
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.net.web.reader import Reader

CHECKPOINT_S = 1.0  # a killed read loses this much
POLL_S = 0.05
_COUNT_BYTES = 8
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK


def read_whole(reader: Reader, bytes_max: int) -> bytes:
    """A short file. If it must come from one answer, a broken one is asked for again. Blocks; raises MegalfsError."""

    def read() -> bytes:
        content = bytearray()
        with closing(reader), listed_size():
            for block in reader.blocks():
                content += block
                if len(content) > bytes_max:
                    break
        return bytes(content)

    return _anew(reader).run(read, reader.origin.is_cut)


@contextmanager
def listed_size() -> Iterator[None]:
    """Context of a `Reader`. A file of another size is another version, since no hash has been checked yet."""
    try:
        yield
    except IntegrityError as error:
        raise OtherVersionError(str(error)) from error


def _anew(reader: Reader) -> Retries:
    """The tries of a file that must come from one answer. Any other reader repeats its own requests."""
    return Retries(NONE if reader.may_resume else reader.patience)


class Read:
    """One file's way from its source to a path.

    Attributes:
        resumed: the bytes that an earlier read had left.
        fetched: the bytes that this one has received.
    """

    def __init__(self, entry: Entry, reader: Callable[[], Reader], path: Path) -> None:
        self.resumed = self.fetched = 0
        self.stop = StopSignal()
        self.can_resume = entry.foreign_id is not None and entry.has_ranges and entry.size is not None
        self._entry = entry
        self._reader = reader
        self._path = path
        self._download: Download | None = None
        self._checked_at = time.monotonic()

    @property
    def arrived(self) -> int:
        """The bytes from the start without a gap."""
        return self.resumed if self._download is None else self._download.arrived

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self.arrived == self._entry.size

    @property
    def bytes_kept(self) -> int:
        """What the next read need not fetch."""
        return self.arrived if self.can_resume else 0

    def run(self, finish: Callable[[EncodedManifest], Path]) -> tuple[Path, EncodedManifest, Stamp]:
        """Blocks until the file is synced and renamed to the path that `finish` returns. Raises MegalfsError."""
        with map_os_errors(f"cannot write in {str(self._path.parent)!r}"):
            fd = self._open()
            try:
                with closing(WriteBehind(fd)) as disk:
                    manifest = self._fill(fd, disk)
                    whole = finish(manifest)
                    os.ftruncate(fd, manifest.size)
                    mark_written(fd, Stamp.of_fd(fd))
                    disk.finish()
                self._path.replace(whole)
                return whole, manifest, Stamp.of_fd(fd)
            except BaseException as error:
                if isinstance(error, OSError) or not self.bytes_kept:
                    self._path.unlink(missing_ok=True)
                raise
            finally:
                os.close(fd)

    def _open(self) -> int:
        """Opens and locks the file. It waits while another pull reads into it."""
        while True:
            self.stop.go_on()
            is_new = not os.path.lexists(self._path)
            fd = os.open(self._path, _FLAGS | (os.O_EXCL if is_new else 0), 0o666)
            if _is_locked_by_another(fd):
                self.stop.wait(POLL_S)
            elif _is_at(fd, self._path):
                self.resumed = 0 if is_new else self._synced_bytes(fd)
                if is_new or self.resumed:
                    return fd
                self._path.unlink()
            os.close(fd)

    def _synced_bytes(self, fd: int) -> int:
        found, size = os.fstat(fd), self._entry.size or 0
        is_ours = found.st_uid == os.geteuid() and found.st_nlink == 1  # another user could have made it up
        if not (self.can_resume and is_ours and found.st_size == size + _COUNT_BYTES):
            return 0
        count = int.from_bytes(os.pread(fd, _COUNT_BYTES, size), "little")
        return count if count <= size else 0

    def _fill(self, fd: int, disk: WriteBehind) -> EncodedManifest:
        def write(offset: int, block: memoryview) -> None:
            write_all(fd, block, offset)
            disk.wrote(offset, len(block))
            self.fetched += len(block)

        def tick() -> None:
            self.stop.go_on()
            if time.monotonic() > self._checked_at + CHECKPOINT_S:
                self._checkpoint(fd, disk)

        reader = self._reader()
        retries, furthest = _anew(reader), 0
        while True:
            self._download = Download(
                reader, fd, write, kept=self.resumed, in_ranges=self.can_resume and not reader.has_begun
            )
            try:
                with listed_size():
                    return self._download.run(tick)
            except MegalfsError as error:
                self._checkpoint(fd, disk)
                if self.arrived > furthest and not reader.may_resume:
                    furthest = self.arrived
                    retries.progressed()
                retries.wait(error, self.stop)
            reader = self._reader()

    def _checkpoint(self, fd: int, disk: WriteBehind) -> None:
        if self.can_resume and (count := self.arrived):
            disk.flush()
            write_all(fd, count.to_bytes(_COUNT_BYTES, "little"), self._entry.size or 0)
        self._checked_at = time.monotonic()


def _is_locked_by_another(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)  # a file system may have no locks
    return False


def _is_at(fd: int, path: Path) -> bool:
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(fd), path.lstat())
    return False
