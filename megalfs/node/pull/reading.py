"""Reads a file while its pull runs, for a server that passes the bytes to its own clients.

Such a pull fetches pieces in the order of the file. Clients check no hash, so `wait` counts only three kinds of bytes:
proven ones, those that match the manifest of a trusted key or a cluster member, and pieces of a growing blob that such
a node signed. All other bytes, and always the last one, become readable once the file's SHA-256 is right.
"""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING

from megalfs.node.pull.blob import Pull

if TYPE_CHECKING:
    from megalfs.formats.ids import ManifestId
    from megalfs.node.node import PeerNode
    from megalfs.node.pull.request import PullRequest

BLOCK_BYTES_MAX = 4 << 20


class Reading:
    """One pull and its readers. Owned by the event loop; several may read at their own offsets."""

    def __init__(self, node: PeerNode, request: PullRequest) -> None:
        self._pull = Pull(node, request, is_read=True)
        self._task = asyncio.create_task(self._pull.run())
        self._task.add_done_callback(lambda _: self._pull.came.set())
        self._size = request.size
        self._fds: dict[ManifestId | None, int] = {}  # by attempt; None: the finished file
        self._fd = -1

    async def wait(self, offset: int) -> int:
        """How many bytes may be read from `offset` on, as soon as there are any; 0 at the end of the file.

        Raises:
            MegalfsError: the pull has failed.
        """
        while not self._task.done():
            self._pull.came.clear()
            size = self._pull.readable(offset)
            if self._size is not None:
                size = min(size, self._size - 1 - offset)
            if size > 0:
                manifest, fd = self._pull.read_from()
                if manifest not in self._fds:
                    self._fds[manifest] = os.dup(fd)  # the attempt may end while a client reads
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
        return len(self._fds.keys() & self._pull.refuted)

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
