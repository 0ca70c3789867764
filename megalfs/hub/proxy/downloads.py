"""Runs the downloads of the Hub's large files into the cache. All clients of one file share one download.

    the node                              so the download is
    already pulls the file for `keep`     a `JoinedPull`
    knows other nodes                     a `Reading`, which is a swarm
    is alone                              a `HubStream`

A download goes on for a while after its last client has left, since that client usually comes back.

A node counts as alone if it has run for 3 s and knows no other. It then shares a file only once that is whole.

If a neighbour sends less than 8 MiB/s, about 1 % of the file is tried from the Hub, which takes over if it is twice
as fast. A node tries that after 4 s, if 10 s remain. Below 100 MB, the trial is often too short to show the Hub's
speed. A download may stay with a slow neighbour if other machines fetch the file too, if that neighbour has just
read it from the Hub for this machine, or if a program reads only parts. A neighbour that hangs while the Hub is
away gets 8 s, and is then skipped for 10 s.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.disk.takeover import has_partial
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.blob import joinable_pulls
from megalfs.engine.pull.blob.reading import Coming, Reading
from megalfs.errors import SpaceError, TemporaryError
from megalfs.hub.proxy.joined import JoinedPull
from megalfs.hub.proxy.spoiled import SpoiledFiles
from megalfs.hub.proxy.stream import HubStream

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.request import PullRequest
    from megalfs.hub.others import Others
    from megalfs.hub.proxy.cached import CachedFiles
    from megalfs.hub.proxy.kept_copy import KeptCopy
    from megalfs.hub.proxy.room import ClientRoom, Space
    from megalfs.hub.wanted import WantedFile

LINGER_S = 60.0  # a download goes on this long after its last client has left
FINISH_S = 10.0  # a kept model waits this long for the clients of a complete download


class _Download(Struct, eq=False):
    reading: Coming
    size: int
    has_turn: asyncio.Event  # it waits for no other pull; see `Swarms.turn`
    is_finished: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: bool = False
    clients: int = 0
    refutations: int = 0  # the refutations noticed so far
    kept: list[KeptCopy] = []  # one for each client that got the last byte


class Downloads:
    """One for each node. Owned by the event loop.

    Attributes:
        spoiled: the files of which a client may have got wrong bytes.
        stalled: the files whose next bytes are late, or have failed to come.
    """

    def __init__(self, node: PeerNode, cached: CachedFiles, others: Others, room: ClientRoom) -> None:
        self.spoiled = SpoiledFiles(others.directory / "spoiled", node.now)
        self.stalled: set[Oid] = set()
        self._node = node
        self._cached = cached
        self._others = others
        self._room = room
        self._running: dict[Oid, _Download] = {}
        self._failed: set[_Download] = set()  # their descriptors stay open until their last client has left
        self._unsynced: set[Path] = set()
        self._tasks = Tasks()

    def __contains__(self, oid: Oid) -> bool:
        return oid in self._running

    @asynccontextmanager
    async def join(self, wanted: WantedFile) -> AsyncIterator[Coming]:
        """Makes a client read along with the download of a file, which starts if necessary."""
        if wanted.oid not in self._running:
            await self._start(wanted)
        download = self._running[wanted.oid]
        download.clients += 1
        try:
            yield download.reading
        finally:
            download.clients -= 1
            if not download.clients:
                self._tasks.start(self._let_go(wanted, download))

    def forget_failed(self, oid: Oid) -> None:
        """Allows a new try after a failure, even while a client that has stopped reading holds the old download."""
        if (download := self._running.get(oid)) is not None and download.reading.has_failed:
            self._note_refutations(oid, download)
            self._failed.add(self._running.pop(oid))

    def is_spoiled(self, oid: Oid, *, since: float = -math.inf) -> bool:
        """Whether a client may have received wrong bytes of a file. It must then start again."""
        if (download := self._running.get(oid)) is not None:
            self._note_refutations(oid, download)
        return self.spoiled.has(oid, since=since)

    def doubt(self, oid: Oid) -> None:
        """Call before a client gets unproven bytes. If the node ends first, the next may never see the same bytes."""
        if (download := self._running.get(oid)) is not None and not download.has_ended:
            self.spoiled.doubt(oid)

    def stay_open_for(self, oid: Oid, kept: KeptCopy) -> None:
        """Frees the name of a downloaded file for a client's copy. Other clients read the open descriptor meanwhile."""
        if (download := self._running.get(oid)) is not None:
            download.kept.append(kept)
            kept.free()

    async def close(self) -> None:
        """Stops all downloads, keeps their partials, and syncs the finished ones."""
        await self._tasks.close()
        for oid, download in list(self._running.items()):
            await self._stop(oid, download)
        while self._failed:
            await self._failed.pop().reading.close()
        while self._unsynced:
            await asyncio.to_thread(self._cached.sync, self._unsynced.pop())

    # --- the start -------------------------------------------------------------------------------------------------

    async def _start(self, wanted: WantedFile) -> None:
        node, oid = self._node, wanted.oid
        request = wanted.request(node.settings, await asyncio.to_thread(self._cached.begin, wanted))
        coming_bytes = sum(each.size for each in self._running.values())
        space = await asyncio.to_thread(self._room.measure, wanted, request.target.parent, coming_bytes)
        had_pull = oid in joinable_pulls(node)
        # With a partial, a client may resume far ahead of that pull.
        is_begun = had_pull and await asyncio.to_thread(has_partial, request.target, oid)
        # A kept model may have got the file since the caller looked for it.
        may_be_kept = had_pull or await for_asker(partial(node.store.holds, oid, may_wait=False))
        if oid not in self._running:  # another client may have been faster
            joins = (may_be_kept or node.swarms.turn(oid).locked()) and not is_begun
            self._running[oid] = self._new_download(wanted, request, space, joins=joins)

    def _new_download(
        self, wanted: WantedFile, request: PullRequest, space: Space, *, joins: bool
    ) -> _Download:
        has_turn, begin = asyncio.Event(), partial(self._own_download, wanted, request)
        turn, pull = self._node.swarms.turn(wanted.oid), joinable_pulls(self._node).get(wanted.oid)
        joins = joins and not (pull is not None and pull.would_starve_reader)
        if pull is None or not joins:
            self._check_room(wanted, space)
        if joins:
            link, doubt = partial(self._cached.link, wanted), partial(self.spoiled.doubt, wanted.oid)
            reading: Coming = JoinedPull(self._node, wanted, has_turn, link=link, begin=begin, doubt=doubt)
        else:
            reading = begin()
            has_turn.set()
        self._unsynced.add(request.target)
        download = _Download(reading, wanted.file.size, has_turn)
        self._tasks.start(self._hold_turn(turn, wanted.oid, download))
        return download

    def _own_download(self, wanted: WantedFile, request: PullRequest) -> Coming:
        if self._others.are_there or not wanted.origins:
            return Reading(self._node, request, in_order=bool(wanted.origins))
        return HubStream(self._node, wanted.reader(self._node.limits.down(Tier.ORIGIN)), request)

    def _check_room(self, wanted: WantedFile, space: Space) -> None:
        """Raises SpaceError if the node's copy would take the room that the client needs for its own."""
        if not self._room.admits(wanted, space, {str(oid): each.size for oid, each in self._running.items()}):
            with suppress(TemporaryError):  # without the Hub, nothing could be passed through
                wanted.hub.check_here()
                raise SpaceError(
                    f"{self._cached.directory} has no room for both the node's and the client's copy"
                )

    async def _hold_turn(self, turn: asyncio.Lock, oid: Oid, download: _Download) -> None:
        """Makes a kept model wait for a download. At its end, a client's copy may have the blob's name for a moment."""
        async with turn:
            download.has_turn.set()
            await download.reading.ended()
            download.has_ended = True
            if isinstance(download.reading, JoinedPull) or not download.reading.has_failed:
                self._note_refutations(oid, download)
                self.spoiled.end_doubt(oid)
            if not download.reading.has_failed:
                await wait_at_most(FINISH_S, download.is_finished)

    # --- the end ---------------------------------------------------------------------------------------------------

    async def _let_go(self, wanted: WantedFile, download: _Download) -> None:
        """Ends a download that has no client, unless one joins it soon."""
        await download.has_turn.wait()  # a joined pull goes on anyway, and may refute bytes that were sent
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                await download.reading.ended()
        for kept in download.kept:
            await kept.is_named.wait()
        if download.clients:
            return
        if download in self._failed:
            self._failed.remove(download)
            await download.reading.close()
        elif self._running.get(wanted.oid) is download:
            del self._running[wanted.oid]
            await self._stop(wanted.oid, download)
            self._unsynced.discard(await asyncio.to_thread(self._cached.finish, wanted))
            download.is_finished.set()

    async def _stop(self, oid: Oid, download: _Download) -> None:
        """Stops a download, and records the refutations that no client saw. The stop itself can cause one."""
        self._note_refutations(oid, download)
        await download.reading.close()
        self._note_refutations(oid, download)

    def _note_refutations(self, oid: Oid, download: _Download) -> None:
        if download.refutations < download.reading.refutations:
            download.refutations = download.reading.refutations
            self.spoiled.note(oid)
