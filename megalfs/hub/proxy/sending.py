"""Sends the bytes of a file to a client: from memory, from this disk, or while they arrive.

Limits:

- A closed range of over 8 MiB waits for the proof. A shorter one may come from the Hub, unverified.
- If the node cannot store a file, even old clients get the Hub's bytes at once. After wrong ones they fail with
  409, unless they resume with `If-Range`.
- llama.cpp may not resume, so each try copies the file again. Builds without the Hub's cache keep a second copy in
  `~/.cache/llama.cpp`.
- Clients use Xet above 50 GB, and for commits that they listed at the Hub. Such a download outlasts a short restart
  of the node, and fails with 409 after wrong bytes.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.net.web.webseed import OriginLimitError
from megalfs.engine.node.http.sending import send_range
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError, OriginRefusedError, TemporaryError
from megalfs.hub.proxy.feed import FileBlock
from megalfs.hub.proxy.files import HubFiles
from megalfs.hub.proxy.range_reads import RangeReads, needs_proof, reads_parts
from megalfs.hub.proxy.unlisted import OF_THE_DISK
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.proxy.retries import Repeater
    from megalfs.hub.proxy.small_files import SmallFiles


class Sender:
    """Chooses the way of each response's bytes."""

    def __init__(
        self, node: PeerNode, files: HubFiles, ranges: RangeReads, small: SmallFiles, repeater: Repeater
    ) -> None:
        self._node = node
        self._files = files
        self._ranges = ranges
        self._small = small
        self._repeater = repeater

    async def send(
        self,
        request: web.Request,
        wanted: WantedFile,
        span: tuple[int, int],
        headers: dict[str, str],
        status_code: int,
    ) -> web.StreamResponse:
        """Sends a range of a file, also across a brief outage."""
        tell("sent", file=f"{wanted.repo.path}/{wanted.file.path}", bytes=span[1] - span[0], via="hub")
        send_once = partial(self._send_once, request, wanted, span, headers, status_code)
        return await (self._repeater.sending(request, wanted, send_once) if wanted.origins else send_once())

    async def _send_once(
        self,
        request: web.Request,
        wanted: WantedFile,
        span: tuple[int, int],
        headers: dict[str, str],
        status_code: int,
    ) -> web.StreamResponse:
        file, (start, stop) = wanted.file, span
        response = web.StreamResponse(status=status_code, headers=headers)
        response.content_length = stop - start
        if await self._files.must_pass(wanted):
            return await self._stream(request, wanted, self._files.passed(wanted, start, stop), response)
        async with signs_of_life(request):
            content = await self._small.content(wanted, is_whole=span == (0, file.size))
        if content is not None:
            return web.Response(status=status_code, headers=headers, body=content[start:stop])
        async with signs_of_life(request):
            # In file order, all machines would ask a publisher for the same pieces. So such a file comes whole.
            if not wanted.origins or needs_proof(request, span, file.size):
                was_here = not wanted.is_hub_away
                try:
                    await self._files.prove(wanted)
                finally:
                    if was_here:
                        self._repeater.note_sent(wanted.repo)
            if (held := await self._files.held(wanted)) is not None:
                with suppress(*OF_THE_DISK):
                    await for_asker(self._files.link_into_cache, wanted)
        if held is not None:
            async with self._files.one_copy(wanted, held.fileno(), is_last=stop == file.size):
                try:
                    return await send_range(
                        self._node, request, held, start, stop, status_code=status_code, headers=headers
                    )
                finally:
                    held.close_soon()
        source = self._ranges if wanted.origins and reads_parts(request, span, file.size) else self._files
        return await self._stream(request, wanted, source.blocks(wanted, start, stop), response)

    async def _stream(
        self,
        request: web.Request,
        wanted: WantedFile,
        blocks: AsyncGenerator[bytes | FileBlock],
        response: web.StreamResponse,
    ) -> web.StreamResponse:
        async with aclosing(blocks), AsyncExitStack() as stack:
            is_from_file = False
            async with signs_of_life(request):
                block: bytes | FileBlock | None = await self._first_block(wanted, blocks)
            await response.prepare(request)
            try:
                while block is not None:
                    if not (wanted.is_listed and wanted.is_hub_away):
                        self._repeater.note_sent(wanted.repo)
                    if page_cache.drops and isinstance(block, FileBlock) and not is_from_file:
                        stack.enter_context(page_cache.reading(block.fd))
                        is_from_file = True
                    await _write(request, response, block)
                    block = await anext(blocks, None)
            except ConnectionError:  # the client has left
                return response
            except MegalfsError:
                if request.transport is not None:
                    request.transport.abort()  # the client asks for the rest again
                raise
            await response.write_eof()
            return response

    async def _first_block(
        self, wanted: WantedFile, blocks: AsyncIterator[bytes | FileBlock]
    ) -> bytes | FileBlock:
        """The start of a body. An error before the first byte still gets a status."""
        try:
            return await anext(blocks, b"")
        except OriginLimitError:
            raise
        except OriginRefusedError:  # a download keeps only its text, but clients need the Hub's headers
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
            raise


async def _write(request: web.Request, response: web.StreamResponse, block: bytes | FileBlock) -> None:
    transport = request.transport
    if (
        isinstance(block, bytes)
        or page_cache.drops
        or transport is None
        or transport.is_closing()
        or transport.get_extra_info("sslcontext")
    ):
        await response.write(bytes(block))
        return
    offset, size = block.offset, block.size
    if not transport.get_write_buffer_size():
        # The socket usually takes the whole block. The loop's `sendfile` would need three iterations for that.
        with suppress(OSError):
            sent = os.sendfile(transport.get_extra_info("socket").fileno(), block.fd, offset, size)
            offset, size = offset + sent, size - sent
    with os.fdopen(block.fd, "rb", buffering=0, closefd=False) as file:
        if size and await asyncio.get_running_loop().sendfile(transport, file, offset, size) < size:
            raise TemporaryError("the file shrank while it was sent")
