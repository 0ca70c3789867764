"""Serves clients that request a file in closed ranges. They are of two kinds.

`HfFileSystem` reads only the parts that a program needs, such as the footer of a Parquet file. A download would make it
wait for the whole file, and a streamed data set would fill the disk. So its ranges come from a trusted neighbour or
from the Hub, and nothing is stored.

A parallel downloader joins its ranges to a file, and repeats only those that fail. So it gets only proven bytes.

A file that is read with one request is stored, and so is one whose parts no source sends.
"""

import asyncio
import logging
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.web.webseed import OriginLimitError
from megalfs.engine.pull.blob.ranges import Holders, Ranges, trusted_holders
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.proxy.feed import SILENCE_S, FileBlock
from megalfs.hub.proxy.files import PEEK_BYTES_MAX, HubFiles
from megalfs.hub.proxy.passing import ranges_at_hub
from megalfs.hub.proxy.spoiled import starts_anew

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

SEARCH_S = 1.0  # reads wait this long for the search for neighbours, and then use the Hub while it goes on
KNOWN_S = 30.0  # how long its result is reused
TRANSFER_BYTES = 10 << 20  # huggingface_hub's DOWNLOAD_CHUNK_SIZE, which it passes to hf_transfer
_CLOSED = re.compile(r"bytes=[0-9]+-[0-9]+\Z")


def reads_parts(request: web.Request, span: tuple[int, int], size: int) -> bool:
    """Whether a request is one of `HfFileSystem`. hf_transfer has the same user agent, but fixed ranges."""
    start, stop = span
    is_transfer = not start % TRANSFER_BYTES and stop == min(start + TRANSFER_BYTES, size)
    is_of_library = "hf_hub/" in request.headers.get("User-Agent", "")
    return _is_part(request, span, size) and is_of_library and not is_transfer


def needs_proof(request: web.Request, span: tuple[int, int], size: int) -> bool:
    """Whether a request gets only proven bytes. A long closed range may be one of a parallel downloader."""
    if not _is_part(request, span, size):
        return not starts_anew(request)
    return span[1] - span[0] > PEEK_BYTES_MAX and not reads_parts(request, span, size)


def _is_part(request: web.Request, span: tuple[int, int], size: int) -> bool:
    return span != (0, size) and _CLOSED.match(request.headers.get("Range", "")) is not None


class _Search(NamedTuple):
    began_at: float
    result: asyncio.Task[Holders | None] | None  # None if the neighbours have failed


class RangeReads:
    """Reads parts of files that are not on this disk. One for each node; owned by the event loop."""

    def __init__(self, node: PeerNode, files: HubFiles) -> None:
        self._node = node
        self._files = files
        self._searches: dict[Oid, _Search] = {}
        self._tasks = Tasks()

    async def close(self) -> None:
        """Stops the searches for neighbours."""
        await self._tasks.close()

    async def blocks(self, wanted: WantedFile, start: int, stop: int) -> AsyncGenerator[bytes | FileBlock]:
        """As `HubFiles.blocks`. That is the last resort, since a whole file can also come from untrusted nodes."""
        for source in (self._from_neighbours, self._from_hub, self._files.blocks):
            async with aclosing(source(wanted, start, stop)) as blocks:
                async for block in blocks:
                    start += len(block)
                    yield block
            if start == stop:
                return

    async def _from_hub(self, wanted: WantedFile, start: int, stop: int) -> AsyncGenerator[bytes | FileBlock]:
        """Yields the range, or only its start if the Hub is away."""
        if wanted.is_hub_away:
            return
        try:
            async with aclosing(ranges_at_hub(self._node, wanted).stream(start, stop - start)) as blocks:
                async for block in blocks:
                    yield block
        except OriginLimitError:
            raise  # the client gets the 429, and waits
        except TemporaryError as error:
            log.info("%s", error)

    async def _from_neighbours(
        self, wanted: WantedFile, start: int, stop: int
    ) -> AsyncGenerator[bytes | FileBlock]:
        """Yields the range, or only its start if the neighbours fail or are slow."""
        if (holders := await self._holders(wanted)) is None:
            return
        ranges = Ranges(self._node, wanted.oid, wanted.file.size, {}, holders=holders)
        try:
            async with aclosing(ranges.stream(start, stop - start)) as blocks:
                while True:
                    async with asyncio.timeout(SILENCE_S):
                        if not (block := await anext(blocks, b"")):
                            return
                    yield block
        except (MegalfsError, TimeoutError) as error:
            log.info("%s", str(error) or f"a peer of {wanted.oid} is slow")
            self._searches[wanted.oid] = _Search(self._node.now(), None)

    async def _holders(self, wanted: WantedFile) -> Holders | None:
        node, now = self._node, self._node.now()
        self._searches = {oid: each for oid, each in self._searches.items() if now - each.began_at < KNOWN_S}
        if wanted.oid not in self._searches:
            # A peer in the settings is only a source. The clients verify nothing, so they need a trusted key.
            sources = replace(node.settings.sources, peers=())
            peers = [*node.settings.peers, *node.neighbours.endpoints()]
            search = trusted_holders(
                node,
                wanted.oid,
                wanted.file.size,
                sources,
                peers,
                is_secret=wanted.commit.is_restricted,
                wait_s=KNOWN_S,
            )
            self._searches[wanted.oid] = _Search(now, self._tasks.start(search))
        began_at, result = self._searches[wanted.oid]
        if result is None:
            return None
        await asyncio.wait({result}, timeout=max(0.0, began_at + SEARCH_S - now))
        return result.result() if result.done() else None
