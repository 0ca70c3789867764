"""Reads a file while its pull runs, for a server that passes the bytes to its own clients.

Such a pull fetches pieces in the order of the file. Clients check no hash, so `wait` counts only three kinds of bytes:
proven ones, those that match the manifest of a trusted key or a cluster member, and pieces of a growing blob that such
a node signed. All other bytes, and always the last one, become readable once the file's SHA-256 is right.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from megalfs.engine.pull.blob.blob import Pull

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import ManifestId
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.request import PullRequest

BLOCK_BYTES_MAX = 16 << 20
# While the kernel writes a large file to the disk, a transaction of the index can take seconds.
RECORD_S, LARGE_BYTES = 0.2, 64 << 20


class Coming(Protocol):
    """A file that clients read while it is downloaded."""

    @property
    def is_alone(self) -> bool:
        """Whether the Hub is the only source."""

    @property
    def refutations(self) -> int:
        """How often bytes that were readable have turned out to be wrong."""

    @property
    def has_failed(self) -> bool:
        """Whether the download has ended without the file."""

    async def wait(self, offset: int) -> int:
        """Waits until bytes at `offset` are readable, and returns their number."""

    def fileno(self) -> int:
        """The descriptor of the file, valid after `wait` until `close`."""

    async def ended(self) -> None:
        """Waits until the download has succeeded or failed."""

    async def close(self) -> None:
        """Stops the download."""


class LastByte:
    """Holds back the last byte of a download. Clients wait at most `RECORD_S` for the record of a large file."""

    def __init__(self, size: int, released: Callable[[], None]) -> None:
        self.end = size - 1
        """Clients may get the bytes before this offset while the download runs."""
        self._size = size
        self._released = released
        self._loop = asyncio.get_running_loop()

    def named(self) -> None:
        """Reports that the proven file has its name. Thread-safe."""
        if self._size >= LARGE_BYTES:
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._loop.call_later, RECORD_S, self._release)

    def _release(self) -> None:
        self.end = self._size
        self._released()


class Reading:
    """One pull and its readers. Owned by the event loop; several may read at their own offsets."""

    def __init__(self, node: PeerNode, request: PullRequest, *, in_order: bool = True) -> None:
        """Without `in_order`, the rarest pieces come first. Readers should then wait for the last byte."""
        self._last = LastByte(request.size or 0, self._wake)
        self._pull = Pull(node, request, is_read=in_order, named=self._named)
        self._task = asyncio.create_task(self._pull.run())
        self._task.add_done_callback(lambda _: self._wake())
        self._size = request.size
        self._fds: dict[ManifestId | None, int] = {}  # by attempt; None: the finished file
        self._fd = -1
        self._read: set[ManifestId] = set()

    def _named(self) -> None:
        if not self._pull.unchecked:  # otherwise the last byte waits for the pull's end
            self._last.named()

    def _wake(self) -> None:
        self._pull.came.set()

    async def wait(self, offset: int) -> int:
        """How many bytes may be read from `offset` on, as soon as there are any; 0 at the end of the file.

        Raises:
            MegalfsError: the pull has failed.
        """
        while not self._task.done():
            self._pull.came.clear()
            size = self._pull.readable(offset)
            if self._size is not None:
                size = min(size, self._last.end - offset)
            if size > 0:
                manifest, fd = self._pull.read_from()
                if manifest not in self._fds:
                    self._read.add(manifest)
                    self._fds[manifest] = os.dup(fd)  # the attempt may end while a client reads
                if self._last.end == self._size and None not in self._fds:
                    self._fds[None] = os.dup(fd)  # a client's copy may take the name before the pull ends
                self._fd = self._fds[manifest]
                return min(size, BLOCK_BYTES_MAX)
            await self._pull.came.wait()
        if None not in self._fds:
            self._fds[None] = os.open(self._task.result(), os.O_RDONLY | os.O_CLOEXEC)
        self._fd = self._fds[None]
        return min(max(0, os.fstat(self._fd).st_size - offset), BLOCK_BYTES_MAX)

    def read(self, offset: int, size: int) -> bytes:
        """Bytes that `wait` has promised; they are in the page cache."""
        return os.pread(self._fd, size, offset)

    def fileno(self) -> int:
        """The descriptor that holds the bytes of the last `wait`. It stays open until `close`."""
        return self._fd

    @property
    def refutations(self) -> int:
        """How many attempts gave bytes to readers, and then failed the proof."""
        return len(self._read & self._pull.refuted)

    @property
    def is_alone(self) -> bool:
        """Whether no other node takes part."""
        return not self._pull.has_peers

    @property
    def has_failed(self) -> bool:
        """Whether the pull has ended without the file."""
        return self._task.done() and (self._task.cancelled() or self._task.exception() is not None)

    async def ended(self) -> None:
        """Waits until the pull has succeeded or failed."""
        await asyncio.wait({self._task})

    async def close(self) -> None:
        """Stops a running pull, and keeps its partial."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        while self._fds:
            os.close(self._fds.popitem()[1])
