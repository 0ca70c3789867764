"""The only reader of request bodies. It limits their size and their time; `connection.py` limits their sum.

A handler checks the login first, and then reads the body. Text that is not UTF-8 gets status 400.

A body has at most 4 MiB, a git fetch 64 MiB, and a pushed manifest 256 MiB; more gets status 413. An upload needs
only free space. A body must arrive within 30 s, and a git fetch within 60 s, or it gets 408. A manifest above 4 MiB
has another second for each 64 KiB. An upload that pauses for over 60 s gets 422.
"""

import asyncio
import math
from collections.abc import AsyncIterator

from aiohttp import web
from aiohttp.http import HttpProcessingError

from megalfs.engine.node.http.connection import HttpConnection
from megalfs.errors import UsageError

BODY_BYTES_MAX = 4 << 20
BODY_S_MAX = 30.0
SILENCE_S_MAX = 60.0
LONG_BYTES_PER_S_MIN = 64 << 10  # a body above BODY_BYTES_MAX gets more time
BLOCK_BYTES = 128 << 10
STREAM_HELD_BYTES = 1 << 20  # the most that aiohttp and a handler keep of a body that is passed on


class BodyTooLargeError(UsageError):
    """A request's body exceeds the limit of its route."""


class BodyTooSlowError(UsageError):
    """A request's body has not arrived in time."""


class Body:
    """A body that is passed on block by block.

    Raises:
        BodyTooLargeError, BodyTooSlowError, UsageError: from the constructor too, if the announced size is too large.
    """

    def __init__(
        self, request: web.Request, *, bytes_max: float, within_s: float, may_pause: bool = False
    ) -> None:
        """
        Args:
            may_pause: the client may be silent for any time.
        """
        self._request = request
        self._bytes_max = bytes_max
        self._size = 0
        self._now = asyncio.get_running_loop().time
        self._due_at = self._now() + within_s
        self._silence_s_max = math.inf if may_pause else SILENCE_S_MAX
        self._check_size(request.content_length or 0)

    @classmethod
    def of_user(cls, request: web.Request, *, may_pause: bool = False) -> Body:
        """The body of a client that has logged in. It may have any size, and take any time."""
        HttpConnection.of(request).trust()
        return cls(request, bytes_max=math.inf, within_s=math.inf, may_pause=may_pause)

    def _check_size(self, size: int) -> None:
        if size > self._bytes_max:
            raise BodyTooLargeError(f"the request is too large: the limit is {self._bytes_max} bytes")

    async def read(self, count_max: int, /) -> bytes:
        """The next bytes; empty at the end."""
        due_at = min(self._due_at, self._now() + self._silence_s_max)
        try:
            async with asyncio.timeout_at(None if due_at == math.inf else due_at):
                block = await self._request.content.read(count_max)
        except TimeoutError:
            raise BodyTooSlowError("the request timed out") from None
        except HttpProcessingError, web.RequestPayloadError:
            raise UsageError("the request's body is malformed") from None
        self._size += len(block)
        self._check_size(self._size)
        return block

    async def blocks(self) -> AsyncIterator[bytes]:
        """Yields the rest. The caller must not keep the blocks, since they leave the budget."""
        connection = HttpConnection.of(self._request)
        while block := await self.read(BLOCK_BYTES):
            connection.budget.set(connection, min(connection.budget.of(connection), STREAM_HELD_BYTES))
            yield block


async def read_body(request: web.Request, *, bytes_max: int = BODY_BYTES_MAX) -> bytes:
    """The whole body. A second call returns it again. Raises as `Body`."""
    connection = HttpConnection.of(request)
    if connection.body is None:
        connection.body = await _whole(Body(request, bytes_max=bytes_max, within_s=BODY_S_MAX))
    return connection.body


async def read_long_body(request: web.Request, *, bytes_max: int) -> bytes:
    """As `read_body`, for a client that has logged in. Bodies above `BODY_BYTES_MAX` are read one at a time."""
    size = request.content_length
    if size is not None and not BODY_BYTES_MAX < size <= bytes_max:
        return await read_body(request, bytes_max=bytes_max)
    connection = HttpConnection.of(request)
    connection.trust()
    async with connection.budget.long_turn:
        within_s = BODY_S_MAX + (size or bytes_max) / LONG_BYTES_PER_S_MIN
        return await _whole(Body(request, bytes_max=bytes_max, within_s=within_s))


async def _whole(body: Body) -> bytes:
    received = bytearray()
    try:
        while block := await body.read(BLOCK_BYTES):
            received += block
        return bytes(received)
    finally:
        received.clear()  # the traceback of an error would keep the bytes
