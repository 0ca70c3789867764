"""Chooses where a client's bytes of a large file come from.

    the file is                       so its bytes come from
    whole on this disk                that file
    wanted only for its header        one range at the Hub
    not here                          a download into the cache: `downloads.py` runs it, and `feed.py` reads along
    impossible to store               the Hub, for this client only: `passing.py`

The clients' cache is the store: a file is downloaded to where clients look for it, and served to peers from there.
`cached.py` gives files their names in that cache.
"""

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import ExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.disk.mounts import outages
from megalfs.engine.disk.takeover import remove_overtaken
from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.node.http.sending import open_whole
from megalfs.errors import IntegrityError, MegalfsError, OriginRefusedError, SpaceError
from megalfs.hub.client import SMALL_BYTES_MAX
from megalfs.hub.proxy.cached import CachedFiles
from megalfs.hub.proxy.downloads import Downloads
from megalfs.hub.proxy.feed import BLOCK_BYTES, NOT_OF_THE_DISK, Feed, FileBlock, from_hub
from megalfs.hub.proxy.passing import Passing
from megalfs.hub.proxy.unlisted import OF_THE_DISK
from megalfs.hub.readers import HubReaders

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.open_blob import OpenBlob
    from megalfs.hub.cache.cache import HfCache
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.others import Others
    from megalfs.hub.proxy.room import ClientRoom
    from megalfs.hub.wanted import WantedFile

log = logging.getLogger(__name__)

PEEK_BYTES_MAX = 8 << 20  # a client that reads a header may not want the file


class HubFiles:
    """One for each node. Owned by the event loop, except for methods that block."""

    def __init__(
        self, node: PeerNode, cache: HfCache, found: FoundModels, others: Others, room: ClientRoom
    ) -> None:
        self._node = node
        self._cache = cache
        self._found = found
        self._read_hub = partial(from_hub, node.limits, node.swarms)
        self._cached = CachedFiles(node.store, HubReaders(node.access, found, node.announcer), cache, found)
        self._downloads = Downloads(node, self._cached, others, room)
        self._passing = Passing(node)

    async def close(self) -> None:
        """Stops all downloads, keeps their partials, and syncs the finished ones."""
        await self._cached.close()
        await self._downloads.close()

    # --- what the routes ask before they answer --------------------------------------------------------------------

    async def held(self, wanted: WantedFile) -> OpenBlob | None:
        """Opens a file that is whole on this disk. A file from a cache is hashed first, which may take long."""
        oid, store = wanted.oid, self._node.store
        self._downloads.forget_failed(oid)
        if oid in self._downloads:
            return None
        opened = await for_asker(open_whole, store, oid)
        if opened is None and await in_daemon_thread(self._cached.take_up, wanted):
            opened = await for_asker(open_whole, store, oid)
        if opened is not None:
            with ExitStack() as stack:
                stack.enter_context(opened)
                wanted.check_size(opened.size)
                stack.pop_all()
        return opened

    async def must_pass(self, wanted: WantedFile) -> bool:
        """Whether a file can only be `passed`: no list names it, it is too large for memory, or its cache hangs."""
        if not wanted.is_listed or (wanted.file.oid is None and wanted.file.size > SMALL_BYTES_MAX):
            return True
        cache_hangs = outages() > 0 and await for_asker(self._found.would_wait, wanted.repo)
        return cache_hangs and not wanted.is_hub_away

    def is_spoiled(self, oid: Oid, *, since: float = -math.inf) -> bool:
        """As `Downloads.is_spoiled`."""
        return self._downloads.is_spoiled(oid, since=since)

    def link_into_cache(self, wanted: WantedFile) -> None:
        """As `CachedFiles.link`. Blocks."""
        self._cached.link(wanted)

    async def prove(self, wanted: WantedFile) -> None:
        """Downloads a file until its SHA-256 is right, if the node can store it.

        Raises:
            MegalfsError: no source has the right bytes.
        """
        try:
            await self._prove_once(wanted)
        except IntegrityError:  # as a client would, try once more
            await self._prove_once(wanted)

    async def _prove_once(self, wanted: WantedFile) -> None:
        if (held := await self.held(wanted)) is not None:
            held.close()
            return
        try:
            async with self._downloads.join(wanted) as reading:
                await reading.wait(max(0, wanted.file.size - 1))
                self.is_spoiled(wanted.oid)  # records refutations before the response begins
        except NOT_OF_THE_DISK:
            raise
        except (MegalfsError, OSError) as error:
            log.info("%s", error)  # `blocks` meets the error too, and passes the bytes through

    # --- the bytes -------------------------------------------------------------------------------------------------

    async def blocks(
        self, wanted: WantedFile, start: int, stop: int, *, is_ahead: bool = False
    ) -> AsyncGenerator[bytes | FileBlock]:
        """Yields a range of a large file as it arrives. If the disk fails, the rest is `passed`.

        Args:
            is_ahead: the client asks for many ranges at once, and waits long for the later ones.

        Raises:
            MegalfsError: no source has the bytes, or they are wrong.
        """
        offset = start
        try:
            if (held := await self.held(wanted)) is not None:
                source = self._from_disk(wanted, held, start, stop)
            else:
                source = self._from_download(wanted, start, stop, is_ahead=is_ahead)
            async with aclosing(source):
                async for block in source:
                    offset += len(block)
                    yield block
        except NOT_OF_THE_DISK:
            raise
        except (MegalfsError, OSError) as error:
            # A Xet client asks for thousands of ranges, and only the first one gets a warning.
            await self._give_up_storing(wanted, error, is_quiet=is_ahead and offset == start > 0)
            async with aclosing(self.passed(wanted, offset, stop, is_ahead=is_ahead)) as passed:
                async for block in passed:
                    yield block

    async def passed(
        self, wanted: WantedFile, start: int, stop: int, *, is_ahead: bool = False
    ) -> AsyncGenerator[bytes | FileBlock]:
        """As `blocks`, straight from the Hub and for this client only."""
        try:
            async with aclosing(self._passing.blocks(wanted, start, stop, is_ahead=is_ahead)) as blocks:
                async for block in blocks:
                    yield block
        except IntegrityError:
            self._downloads.spoiled.note(wanted.oid)
            raise

    @asynccontextmanager
    async def one_copy(self, wanted: WantedFile, fd: int, *, is_last: bool) -> AsyncIterator[None]:
        """Context for sending a block. After the last block, the node's file replaces the client's cached copy.

        Args:
            fd: the proven file that is sent.
        """
        if is_last:
            async with self._cached.replacing_clients_copy(wanted, fd, self._downloads.stay_open_for):
                yield
        else:
            yield

    async def _from_disk(
        self, wanted: WantedFile, held: OpenBlob, start: int, stop: int
    ) -> AsyncGenerator[bytes | FileBlock]:
        with held:
            if is_last := stop == held.size:
                with suppress(*OF_THE_DISK):
                    await for_asker(self.link_into_cache, wanted)
            async with self.one_copy(wanted, held.fileno(), is_last=is_last):
                for at in range(start, stop, BLOCK_BYTES):
                    yield await for_asker(held.read, min(BLOCK_BYTES, stop - at), at)

    async def _from_download(
        self, wanted: WantedFile, start: int, stop: int, *, is_ahead: bool
    ) -> AsyncGenerator[bytes | FileBlock]:
        size, began_at = wanted.file.size, self._node.now()
        is_peek = stop - start <= PEEK_BYTES_MAX and stop < size and not is_ahead
        if is_peek and wanted.oid not in self._downloads:
            with suppress(MegalfsError):  # other nodes may have it
                yield await self._read_hub(wanted, start, stop - start)
                return
        async with self._downloads.join(wanted) as reading:
            if not is_ahead:  # Xet has grants that outlast a restart
                self._downloads.doubt(wanted.oid)
            feed = Feed(
                self._read_hub, self._downloads, reading, wanted, (start, stop), began_at, is_ahead=is_ahead
            )
            async with aclosing(feed.blocks(self._passing)) as blocks:
                async for block in blocks:
                    async with self.one_copy(wanted, reading.fileno(), is_last=feed.offset == size):
                        yield block

    async def _give_up_storing(self, wanted: WantedFile, error: Exception, *, is_quiet: bool) -> None:
        why = error.line if isinstance(error, MegalfsError) else error
        if isinstance(error, OriginRefusedError):  # the download may have had another client's token
            log.info("%s; asking again with this client's token", why)
        else:
            level = logging.INFO if is_quiet else logging.WARNING
            log.log(level, "cannot store %s, so it is passed to its client only: %s", wanted.file.path, why)
        if (
            isinstance(error, SpaceError) and not wanted.is_hub_away
        ):  # the client needs the room of the partial
            blob = self._cache.blob(wanted.repo, wanted.file)
            await asyncio.to_thread(remove_overtaken, [(blob, wanted.oid)], self._node.store.root.owner())
