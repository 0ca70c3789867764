"""Sends a member a range of a file that is still arriving, and has no oid yet. The answer follows the file."""

import asyncio
import os
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.sending import COPY_BLOCK_BYTES, range_of
from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from megalfs.engine.node.http.guard import Guard
    from megalfs.engine.node.unnamed import UnnamedFile, UnnamedFiles
    from megalfs.engine.swarm.swarms import Swarms

POLL_S = 0.05


async def send_unnamed(
    files: UnnamedFiles, guard: Guard, swarms: Swarms, request: web.Request
) -> web.StreamResponse:
    """Raises NotFoundError for all clients but members."""
    file, file_id = None, b""
    with suppress(ValueError):
        file = files.get(file_id := bytes.fromhex(request.match_info["id"]))
    if file is None or not guard.is_ours(guard.key_of(request)):
        raise NotFoundError("no such file arrives here")
    start, stop = (span := range_of(request, file.size, etag="")) or (0, file.size)
    if start >= stop:
        raise web.HTTPRequestRangeNotSatisfiable
    headers = {"Content-Range": f"bytes {start}-{stop - 1}/{file.size}"} if span else {}
    response = web.StreamResponse(status=206 if span else 200, headers=headers)
    response.content_length = stop - start
    await response.prepare(request)

    def goes_on() -> bool:
        return files.get(file_id) is file and request.transport is not None

    with suppress(OSError):
        async for block in _blocks(file, start, stop, goes_on):
            await response.write(block)
            start += len(block)
            swarms.totals.bytes_served_http += len(block)
    if start < stop and request.transport is not None:
        request.transport.abort()
    return response


async def _blocks(
    file: UnnamedFile, offset: int, stop: int, goes_on: Callable[[], bool]
) -> AsyncIterator[bytes]:
    """Ends early if the offer ends or the client leaves. Raises OSError."""
    with ExitStack() as stack:
        fd = None
        while offset < stop and goes_on():
            if (size := min(COPY_BLOCK_BYTES, stop - offset, file.arrived() - offset)) <= 0:
                await asyncio.sleep(POLL_S)
                continue
            if fd is None:
                fd = stack.enter_context(await for_asker(file.path.open, "rb", 0)).fileno()
            if not (block := await to_the_end(for_asker(os.pread, fd, size, offset))):
                return
            offset += len(block)
            yield block
