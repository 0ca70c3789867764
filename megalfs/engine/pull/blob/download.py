"""The sequential download: one source fills one file from its start, and the file is hashed while it grows.

One read thus yields the SHA-256 and the manifest. Pulls without a swarm, the Hub's proxy and the catalogs use it.
Each of them owns its file, and judges the result.
"""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import closing
from typing import Any

from megalfs.engine.formats.manifest_fields import EncodedManifest
from megalfs.engine.net.threads import start_daemon
from megalfs.engine.net.web.parallel import read_in_ranges
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import NoRangeError
from megalfs.engine.publish.arriving import ArrivingFile
from megalfs.engine.publish.ingest import hash_file
from megalfs.errors import TemporaryError

log = logging.getLogger(__name__)

BLOCK_BYTES_MAX = 4 << 20
HASHED_AFTER_BYTES_MAX = 1 << 20  # a thread for so few bytes would save nothing
TICK_S = 0.05


class Download:
    """Runs once.

    Attributes:
        arrived: the bytes that the file has, from its start and without a gap. Any thread may read it.
    """

    def __init__(
        self,
        reader: Reader,
        fd: int,
        write: Callable[[int, memoryview], None],
        *,
        kept: int = 0,
        came: Callable[[int], None] = lambda _: None,
        in_ranges: bool = False,
    ) -> None:
        """
        Args:
            write: puts a block at an offset of `fd`. It is called from other threads, but never after `run`.
            kept: the bytes that the file has already.
            came: called with the size of each block, after `arrived` has grown.
            in_ranges: several connections read ahead, if the server allows it. The file then has gaps for a while.
        """
        self.arrived = kept
        self._reader = reader
        self._fd = fd
        self._write = write
        self._came = came
        self._in_ranges = in_ranges
        self._size = reader.size
        self._file = ArrivingFile(reader.size or 0)
        self._ends: dict[int, int] = {}  # of the blocks after a gap, by their offsets
        self._writing = threading.Lock()
        self._has_ended = False

    def run(self, tick: Callable[[], None] = lambda: None) -> EncodedManifest:
        """Blocks until the file is whole and hashed. `Reader.cut` stops it.

        Args:
            tick: called every `TICK_S`. It may raise to stop the download.

        Raises:
            MegalfsError: the source or the disk has failed.
        """
        self._file.advance(self.arrived)
        is_long = (self._size or 0) > HASHED_AFTER_BYTES_MAX
        hashing = [start_daemon(lambda: self._file.hash(self._fd))] if is_long else []
        try:
            self._watch(start_daemon(self._read), hashing, tick)
            if hashing:
                return hashing[0].result()
            return hash_file(self._fd, self.arrived, progress=lambda _: tick())
        except BaseException:
            with self._writing:  # a thread that is connecting cannot be woken, so it is left behind
                self._has_ended = True
            self._reader.cut()
            self._file.fail(TemporaryError("the download has ended"))
            wait(hashing)
            raise

    def _watch(self, reading: Future[None], hashing: list[Future[Any]], tick: Callable[[], None]) -> None:
        while True:
            done, running = wait([reading, *hashing], TICK_S, FIRST_EXCEPTION)
            for each in done:
                each.result()
            if not running:
                return
            tick()
            if reading in running and self._reader.origin.is_cut.is_set():
                raise TemporaryError("the pull has ended")

    def _read(self) -> None:
        with closing(self._reader) as reader:
            if self._in_ranges:
                try:
                    read_in_ranges(reader, self._put, start=self.arrived)
                except NoRangeError as error:
                    log.info("%s; reading it in order", error)
                    self._ends.clear()
            for block in reader.blocks(self.arrived, None, BLOCK_BYTES_MAX):
                self._put(self.arrived, block)

    def _put(self, offset: int, block: memoryview) -> None:
        with self._writing:
            if self._has_ended:
                raise TemporaryError("the download has ended")
            self._write(offset, block)
            self._ends[offset] = offset + len(block)
            while self.arrived in self._ends:
                self.arrived = self._ends.pop(self.arrived)
            self._file.advance(self.arrived)
            self._came(len(block))
