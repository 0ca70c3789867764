"""Pipes between git and a peer: one interface for a subprocess, a local socket and a link's stream."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Protocol

from megalfs.engine.net.peer.stream import FRAME_BYTES_MAX, Stream
from megalfs.errors import MegalfsError, TemporaryError

BLOCK_BYTES = FRAME_BYTES_MAX  # a link's largest frame, for the fewest iterations of the loop
BUSY_S = 5.0


class Pipe(Protocol):
    """One end of a conversation."""

    async def read(self) -> bytes:
        """Some bytes; none at the end."""

    async def write(self, block: bytes) -> None:
        """Sends a block, once there is room."""

    async def finish(self) -> None:
        """Ends the output."""


class LinkPipe:
    """A stream to a peer."""

    def __init__(self, stream: Stream) -> None:
        self.read = stream.receive
        self.write = stream.send
        self.finish = stream.finish


class StreamPipe:
    """A subprocess's or a socket's pair of asyncio streams."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        """Some bytes; none at the end."""
        try:
            return await self._reader.read(BLOCK_BYTES)
        except OSError as error:
            raise TemporaryError(f"the pipe broke: {error}") from error

    async def write(self, block: bytes) -> None:
        """Sends a block, once there is room."""
        try:
            self._writer.write(block)
            await self._writer.drain()
        except (OSError, RuntimeError) as error:
            raise TemporaryError(f"the pipe broke: {error}") from error

    async def finish(self) -> None:
        """Half-closes."""
        with contextlib.suppress(OSError, RuntimeError):
            if self._writer.can_write_eof():
                self._writer.write_eof()


async def say_while_busy[T](work: Awaitable[T], say: Callable[[], Awaitable[None]]) -> T:
    """Awaits `work`, and calls `say` every few seconds as a keepalive for the waiting client."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=BUSY_S))[0]:
            await say()
        return task.result()
    finally:
        task.cancel()


async def splice(client: Pipe, server: Pipe) -> None:
    """Copies both ways until the server's output ends. In git's protocol the server always sends last.

    Raises:
        TemporaryError: the direction from the server failed. A failure towards the server ends only that direction.
    """
    upward = asyncio.create_task(_copy_to_server(client, server))
    try:
        while block := await server.read():
            await client.write(block)
        await client.finish()
    finally:
        upward.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await upward


async def _copy_to_server(client: Pipe, server: Pipe) -> None:
    with contextlib.suppress(MegalfsError):
        while block := await client.read():
            await server.write(block)
    with contextlib.suppress(MegalfsError):
        await server.finish()
