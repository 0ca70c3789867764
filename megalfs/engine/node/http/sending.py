"""Sends a file over HTTP: opens the blob, parses the range, and sends the bytes with `sendfile`."""

import asyncio
import contextlib
import math
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk import libc
from megalfs.engine.disk.mounts import POLL_S
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.lanes import DISK_ERRORS
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.errors import MegalfsError, NotFoundError, StoreError
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store

SEND_BLOCK_BYTES = 4 << 20
COPY_BLOCK_BYTES = 1 << 20
LIMITED_BLOCK_S = 0.1  # with `limit_up`, a client waits for one block of each other client
READ_AHEAD_BYTES = 128 << 10  # the read-ahead size of Linux
_RANGE = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})\Z")  # 2**63 has 19 digits


class ServedFile(Struct, frozen=True):
    """An open file and its verified chunks. For a complete blob, `manifest` and `have` are None."""

    source: OpenBlob
    size: int
    manifest: Manifest | None = None
    have: Bitfield | None = None

    def holds(self, offset: int, size: int) -> bool:
        """Whether all these bytes are verified."""
        if self.manifest is None or self.have is None or size == 0:
            return True
        return self.have.has_all(*self.manifest.chunks_covering(offset, size))


@contextlib.asynccontextmanager
async def holding_of(node: PeerNode, oid: Oid) -> AsyncIterator[ServedFile]:
    """Opens the complete blob, or else its partial.

    Raises:
        NotFoundError: no part of the blob is here.
        TemporaryError: the blob is not available yet.
    """
    opened = await for_asker(open_whole, node.store, oid)
    if opened is not None:
        try:
            yield ServedFile(opened, opened.size)
        finally:
            opened.close_soon()
        return
    for driver in node.swarms.drivers_of(oid):
        source = node.swarms.source(driver.manifest.id)
        if source is not None and not source.is_known_to_hang:
            with source.reading():  # the swarm may be closed meanwhile
                yield ServedFile(source, driver.manifest.size, driver.manifest, driver.have_chunks())
            return
    raise await for_asker(node.absence, f"blob {oid}", oid)


def open_whole(store: Store, oid: Oid) -> OpenBlob | None:
    """Opens a complete local blob, or returns None. Blocks."""
    with suppress(NotFoundError, ChangedError):
        return store.open(oid, may_wait=False)
    return None


async def send_range(
    node: PeerNode,
    request: web.Request,
    source: OpenBlob,
    start: int,
    stop: int,
    *,
    status_code: int,
    headers: dict[str, str],
    may_read: Callable[[Oid], bool] = lambda _: True,
) -> web.StreamResponse:
    """Sends a range of an open file. If the file has changed, aborts the connection before the body is complete.

    Args:
        may_read: whether the client is still a reader. It may block.
    """

    async def check_access() -> None:
        if node.guard.refusal(request) or not await for_asker(may_read, source.oid):
            raise StoreError(f"the client may no longer read {source.oid}")

    if source.may_hang:
        await for_asker(source.check)
    else:
        source.check()
    response = web.StreamResponse(status=status_code, headers={**headers, "Server": f"megalfs/{__version__}"})
    response.content_length = stop - start
    await response.prepare(request)
    transport = request.transport
    if request.method == "HEAD" or start == stop or transport is None:
        await response.write_eof()
        return response
    try:
        await _send_file(node, transport, response, source, start, stop, check_access=check_access)
    except MegalfsError:
        transport.abort()
        raise
    except OSError as error:
        if error.errno not in DISK_ERRORS:
            raise
        transport.abort()
        source.spoil()
        source.check()
    await response.write_eof()
    return response


async def _send_file(
    node: PeerNode,
    transport: asyncio.Transport,
    response: web.StreamResponse,
    source: OpenBlob,
    start: int,
    stop: int,
    *,
    check_access: Callable[[], Awaitable[None]],
) -> None:
    loop = asyncio.get_running_loop()
    # Under TLS, asyncio's fallback for sendfile reads 16 KiB at a time and reaches only 0.1 GB/s.
    # On a mount that hangs, sendfile would stop the event loop.
    is_copied = transport.get_extra_info("sslcontext") is not None or source.may_hang or page_cache.drops
    offset, unpublish_count, checked_at = start, node.unpublish_count, loop.time()
    with source.reading() as fd, nullcontext() if is_copied else os.fdopen(fd, "rb", closefd=False) as file:
        while offset < stop:
            size = min(COPY_BLOCK_BYTES if is_copied else SEND_BLOCK_BYTES, stop - offset)
            if (rate := node.limits.all_up.rate) is not None:
                size = min(size, math.ceil(rate * LIMITED_BLOCK_S))
            await asyncio.sleep(node.limits.all_up.debt_s(size))
            if loop.time() - checked_at >= ACCESS_CHECK_S:
                await check_access()
                checked_at = loop.time()
            if unpublish_count != node.unpublish_count:
                unpublish_count = node.unpublish_count
                # A running pull has no stamp, and the index does not know its blob yet.
                if source.stamp is not None and await for_asker(node.store.find, source.oid) is None:
                    raise StoreError(f"{source.oid} was unpublished")
            if file is None:
                while source.is_known_to_hang:
                    if transport.is_closing():
                        raise ConnectionResetError
                    await asyncio.sleep(POLL_S)
                block = await for_asker(source.read, size, offset)
                await response.write(block)
                sent = len(block)
            else:
                if not is_in_memory(fd, offset, size):
                    await for_asker(source.read, size, offset)
                if offset + size == stop:
                    source.check()  # while the last block can still be withheld
                sent = await loop.sendfile(transport, file, offset, size)
            if sent == 0:
                raise StoreError("the file ended before its pieces did")
            offset += sent
            node.swarms.totals.bytes_served_http += sent
    if not is_copied:
        source.check()


def is_in_memory(fd: int, offset: int, size: int) -> bool:
    """Whether these bytes are in the page cache. It tests samples, which take 5 us each."""
    return all(libc.is_cached(fd, at) for at in range(offset, offset + size, READ_AHEAD_BYTES))


def range_of(request: web.Request, size: int, *, etag: str) -> tuple[int, int] | None:
    """The start and stop of a single requested Range, or None for the whole file (RFC 9110 section 14.2).

    The whole file is sent for a malformed range, for several ranges, and if If-Range names another version.
    """
    if request.headers.get("If-Range", etag) != etag:
        return None
    match = _RANGE.match(request.headers.get("Range", "").strip())
    if match is None or match.groups() == ("", ""):
        return None
    first, last = match.groups()
    if not first:
        return max(0, size - int(last)), size
    if last and int(last) < int(first):
        return None
    return int(first), min(int(last) + 1, size) if last else size
