"""Feeds one client from a running download. Clients check no hash, and give up after 10 s without a byte.

the danger                            the answer
the file turns out to be wrong        the last byte waits for the proof
the next bytes are late               64 KiB come straight from the Hub, and are compared at the end
they are late, and the Hub is away    the end of each block is held back, and goes out byte by byte
the proof is late                     so is the end of the file
the download has just stalled         a new response waits until it can go on for a while
"""

import asyncio
import hashlib
import logging
import math
import os
from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.nfs import WriteCheck
from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.protocol.topology import Tier
from megalfs.errors import IntegrityError, MegalfsError, OriginRefusedError, TemporaryError
from megalfs.hub.client import HubRefusalError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from megalfs.engine.net.limiter import TierLimits
    from megalfs.engine.pull.blob.reading import Coming
    from megalfs.engine.swarm.swarms import Swarms
    from megalfs.hub.proxy.downloads import Downloads
    from megalfs.hub.proxy.passing import Passing
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

BLOCK_BYTES = 4 << 20
FILE_BLOCK_BYTES_MAX = 16 << 20  # `sendfile` needs no buffer
GATHER_S = 0.02  # the pause after a short block; fewer and larger blocks cost less CPU
LIFE_BYTES = 64 << 10
TAIL_BYTES = 1024  # while the file is hashed or late, one is sent every SILENCE_S; they last for an hour
BRIEF_S = 0.3  # the wait for a download that has stalled, or for a range that LIFE_BYTES would complete
SILENCE_S = 4.0
PEERS_S = 8.0  # the wait for a first peer while the Hub is away
AHEAD_S = 60.0  # the wait for a range that a client has asked for ahead of its turn
RESENT_BYTES_MAX = 16 << 20  # clients write blocks of 10 MiB, and each block renews their retries
NOT_OF_THE_DISK = (TemporaryError, IntegrityError, HubRefusalError)
"""After these errors, it would not help to pass the Hub's bytes through."""


class FileBlock(Struct, frozen=True):
    """Bytes of an open file, which `sendfile` can send without a copy."""

    fd: int
    offset: int
    size: int

    def __len__(self) -> int:
        return self.size

    def __bytes__(self) -> bytes:
        return os.pread(self.fd, self.size, self.offset)


class _Unstored(Struct, frozen=True):
    """Sent bytes that have bypassed the download."""

    offset: int
    size: int
    sha256: bytes

    def is_in(self, fd: int) -> bool:
        return hashlib.sha256(os.pread(fd, self.size, self.offset)).digest() == self.sha256


class Feed:
    """One response.

    Attributes:
        offset: where the blocks that were yielded end.
    """

    def __init__(
        self,
        read_hub: Callable[[WantedFile, int, int], Awaitable[bytes]],
        downloads: Downloads,
        reading: Coming,
        wanted: WantedFile,
        span: tuple[int, int],
        began_at: float,
        *,
        is_ahead: bool,
    ) -> None:
        """
        Args:
            read_hub: reads a few bytes past the download; see `from_hub`.
            began_at: the time before the response joined the download.
            is_ahead: as in `HubFiles.blocks`.
        """
        self._read_hub = read_hub
        self._downloads = downloads
        self._reading = reading
        self._wanted = wanted
        self._began_at = began_at
        self._is_ahead = is_ahead
        self._size = size = wanted.file.size
        self._start, self._stop = start, stop = span
        self.offset = start
        self._tail = size - TAIL_BYTES if start < size - TAIL_BYTES and stop == size else stop
        self._unstored: list[_Unstored] = []
        self._stored_to = 0  # the end of the last block that came from the download
        self._was_hub_away = False

    async def blocks(self, passing: Passing) -> AsyncGenerator[bytes | FileBlock]:
        """Yields the range. If the disk fails, `passing` is prepared to go on.

        Raises:
            IntegrityError: the client may have got wrong bytes.
            MegalfsError, OSError: the download has failed.
        """
        with closing(WriteCheck()) as writes:
            if self._wanted.oid in self._downloads.stalled and not self._is_ahead:
                await self._look_ahead()
            while self.offset < self._stop:
                try:
                    block = await self._next_block()
                    if isinstance(block, FileBlock) and writes.applies_to(block.fd):
                        await in_daemon_thread(writes.wait, block.fd, block.offset, block.size)
                except NOT_OF_THE_DISK:
                    raise
                except (MegalfsError, OSError) as error:
                    await self._hand_over(passing, error)
                    raise
                await self._check(block)
                yield block
                await self._gather(len(block))

    async def _look_ahead(self) -> None:
        """Holds back the start of a response until it can go on for a while, or raises the error that would break it.

        A client drops its last megabytes after a break. To get only those again would use up one of its retries.
        """
        if self._start < (ahead := min(self._start + RESENT_BYTES_MAX, self._stop - 1, self._size - 2)):
            await self._bytes_at(ahead, ahead + 1, BRIEF_S, may_refuse=True)

    async def _next_block(self) -> bytes | FileBlock:
        until = self._tail
        if self.offset >= self._tail:
            until = self._stop if await self._ends_soon() else self.offset + 1
        is_short = self._stop - self._start <= LIFE_BYTES and self._stop < self._size
        patience_s = AHEAD_S if self._is_ahead else BRIEF_S if is_short else SILENCE_S
        is_first = self.offset == self._start
        block = await self._bytes_at(
            self.offset, until, patience_s, may_refuse=is_first and not self._is_ahead
        )
        self._was_hub_away = self._was_hub_away or self._wanted.is_hub_away
        if self._was_hub_away and not self._is_ahead and isinstance(block, FileBlock):
            return await self._without_reserve(block, until)
        return block

    async def _check(self, block: bytes | FileBlock) -> None:
        """Counts a block as sent. Raises IntegrityError if any sent bytes have turned out to be wrong."""
        if isinstance(block, bytes):
            self._unstored.append(_Unstored(self.offset, len(block), hashlib.sha256(block).digest()))
        else:
            self._stored_to = self.offset + len(block)
        self.offset += len(block)
        if self.offset == self._size:
            fd = self._reading.fileno()
            if not await for_asker(all, (each.is_in(fd) for each in self._unstored)):
                self._downloads.spoiled.note(self._wanted.oid)
        if self._downloads.is_spoiled(self._wanted.oid, since=self._began_at):
            raise IntegrityError(f"a source sent wrong bytes of {self._wanted.file.path!r}")

    async def _hand_over(self, passing: Passing, error: Exception) -> None:
        """Lets `passing` hash the bytes that the client has, so that it can still prove the whole file."""
        if self._downloads.is_spoiled(self._wanted.oid, since=self._began_at):
            raise IntegrityError(f"sent bytes of {self._wanted.file.path!r} may be wrong") from error
        if self.offset and self._stored_to == self.offset:
            await passing.take_over(self._wanted, self._reading.fileno(), self.offset)

    async def _gather(self, sent: int) -> None:
        if self.offset < min(self._tail, self._stop - 1):
            await asyncio.sleep(GATHER_S if sent < BLOCK_BYTES else 0)

    async def _bytes_at(
        self, offset: int, until: int, patience_s: float, *, may_refuse: bool
    ) -> bytes | FileBlock:
        """Bytes of the download. If they are late, a few bytes from the Hub keep the client from giving up.

        Args:
            may_refuse: the response has not begun. If no peer appears, the client gets the Hub's error.
        """
        oid, stalled = self._wanted.oid, self._downloads.stalled
        refuses_at = asyncio.get_running_loop().time() + PEERS_S if may_refuse else math.inf
        try:
            block: bytes | FileBlock | None
            while (block := await self._stored(offset, until, patience_s)) is None:
                stalled.add(oid)
                try:
                    if (block := await self._unstored_bytes(offset, until)) is not None:
                        break
                except MegalfsError as error:  # the download may succeed without the Hub
                    if self._reading.is_alone and asyncio.get_running_loop().time() >= refuses_at:
                        raise
                    log.info("%s", error)
                    patience_s = max(patience_s, SILENCE_S)
        except TemporaryError, OriginRefusedError:
            stalled.add(oid)
            raise
        stalled.discard(oid)
        return block

    async def _stored(self, offset: int, until: int, patience_s: float) -> FileBlock | None:
        """None if the download is late. Nothing can stand in for the last byte."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if offset == self._size - 1 else patience_s):
                size = min(await self._reading.wait(offset), until - offset, FILE_BLOCK_BYTES_MAX)
                return FileBlock(self._reading.fileno(), offset, size)
        return None

    async def _unstored_bytes(self, offset: int, until: int) -> bytes | None:
        """Asks the Hub, which may hang. None if the download has the bytes first."""
        self._wanted.hub.check_here()
        size = min(LIFE_BYTES, min(until, self._size - 1) - offset)
        fetch = asyncio.ensure_future(self._read_hub(self._wanted, offset, size))
        await _first_of(fetch, asyncio.create_task(self._reading.wait(offset)))
        return None if fetch.cancelled() else fetch.result()

    async def _without_reserve(self, block: FileBlock, until: int) -> FileBlock:
        """The start of a block. Its end is held back, since on a slow link a piece takes longer than clients wait."""
        end = block.offset + block.size
        if end >= until:
            return block
        if block.size > TAIL_BYTES:
            return FileBlock(block.fd, block.offset, block.size - TAIL_BYTES)
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                await self._reading.wait(end)
                return block
        return FileBlock(block.fd, block.offset, 1)

    async def _ends_soon(self) -> bool:
        """Whether the proof comes before the client needs another byte. On a fast link, it can lag by minutes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                with suppress(MegalfsError, OSError):  # the next `wait` raises it again
                    await self._reading.wait(self._size - 1)
                return True
        return False


async def from_hub(limits: TierLimits, swarms: Swarms, wanted: WantedFile, offset: int, size: int) -> bytes:
    """A few bytes that bypass the download."""
    reader = wanted.reader(limits.down(Tier.ORIGIN), may_wait=False)
    try:
        content = await in_daemon_thread(reader.read, offset, size)
    finally:
        reader.cut()
    swarms.totals.from_origin(size)
    return content


async def _first_of(*tasks: asyncio.Task[object]) -> None:
    """Waits until one task has ended, and cancels the others."""
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
