"""Serves a client from the pull of a kept model, so that the node downloads the file once.

If that pull ends without the file, the node starts its own download. The bytes that were sent from the pull are
then compared with that download, before a client gets the last byte.
"""

import asyncio
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.net.threads import StopSignal, for_asker
from megalfs.engine.node.http.sending import open_whole
from megalfs.engine.pull.blob.blob import joinable_pulls

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.formats.ids import ManifestId
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.blob.blob import Pull
    from megalfs.engine.pull.blob.reading import Coming
    from megalfs.engine.store.open_blob import OpenBlob
    from megalfs.hub.wanted import WantedFile

LOOK_S = 0.05
COMPARED_BYTES = 1 << 20


class _Sent(Struct):
    """The ranges of a pull's partial that clients may have got."""

    fd: int
    stops: dict[int, int] = {}  # by start

    def add(self, start: int, stop: int) -> None:
        start = next((first for first, end in self.stops.items() if first <= start <= end), start)
        self.stops[start] = max(stop, self.stops.get(start, 0))

    def matches(self, proven: int, go_on: Callable[[], None]) -> bool:
        """Whether the proven file has the same bytes. Blocks."""
        if os.path.sameopenfile(self.fd, proven):
            return True
        for start, stop in self.stops.items():
            for at in range(start, stop, COMPARED_BYTES):
                go_on()
                size = min(COMPARED_BYTES, stop - at)
                if os.pread(self.fd, size, at) != os.pread(proven, size, at):
                    return False
        return True


class JoinedPull:
    """Implements `reading.Coming`. Owned by the event loop."""

    def __init__(
        self,
        node: PeerNode,
        wanted: WantedFile,
        has_turn: asyncio.Event,
        *,
        link: Callable[[], None],
        begin: Callable[[], Coming],
        doubt: Callable[[], None],
    ) -> None:
        """
        Args:
            has_turn: set when the earlier pulls of the blob have ended.
            link: links a read-only file into the cache. Blocks.
            begin: starts the node's own download.
            doubt: called before bytes of a pull are sent. After a restart, nothing could check them.
        """
        self._doubt = doubt
        self._node = node
        self._wanted = wanted
        self._fd = -1
        self._sent: dict[tuple[Pull, ManifestId], _Sent] = {}
        self._is_sent_right = False
        self._pull = joinable_pulls(node).get(wanted.oid)  # the last one that was joined
        self._whole: OpenBlob | None = None
        self._own: Coming | None = None
        self._stop = StopSignal()
        self._has_ended = asyncio.Event()
        self._task = asyncio.create_task(self._run(has_turn, link, begin))
        self._task.add_done_callback(lambda _: self._has_ended.set())

    async def _run(
        self, has_turn: asyncio.Event, link: Callable[[], None], begin: Callable[[], Coming]
    ) -> int:
        """Returns the descriptor of the proven file."""
        await has_turn.wait()
        self._whole = await for_asker(open_whole, self._node.store, self._wanted.oid)
        if self._whole is not None:
            self._wanted.check_size(self._whole.size)
            proven = self._whole.fileno()
            await for_asker(link)
        else:
            self._own = begin()
            await self._own.ended()
            await self._own.wait(0)  # raises its error
            proven = self._own.fileno()
        with suppress(OSError):
            matches = (each.matches(proven, self._stop.go_on) for each in self._unrefuted())
            self._is_sent_right = await self._stop.run(all, matches)
        return proven

    def _unrefuted(self) -> list[_Sent]:
        return [sent for (pull, manifest), sent in self._sent.items() if manifest not in pull.refuted]

    async def wait(self, offset: int) -> int:
        """See `Coming`."""
        size = self._wanted.file.size
        while not self._task.done():
            if offset < size - 1 and (readable := await self._readable(offset)):
                return min(readable, size - 1 - offset)
            await wait_at_most(LOOK_S, self._has_ended)
        self._fd = self._task.result()
        return size - offset

    async def _readable(self, offset: int) -> int:
        if self._own is not None:
            size = await self._own.wait(offset)
            self._fd = self._own.fileno()
            return size
        if (pull := joinable_pulls(self._node).get(self._wanted.oid)) is None:
            return 0
        self._pull = pull
        if self._wanted.origins:  # a file of the cluster is sent when it is whole
            pull.read_along(self._wanted.origins)
        if size := pull.readable(offset):
            manifest, fd = pull.read_from()
            if (sent := self._sent.get((pull, manifest))) is None:
                self._doubt()
                sent = self._sent[pull, manifest] = _Sent(os.dup(fd))
            sent.add(offset, offset + size)
            self._fd = sent.fd
        return size

    def fileno(self) -> int:
        """See `Coming`."""
        return self._fd

    @property
    def is_alone(self) -> bool:
        """See `Coming`."""
        if self._own is not None:
            return self._own.is_alone
        return self._whole is None and self._pull is not None and not self._pull.has_peers

    @property
    def refutations(self) -> int:
        """See `Coming`. Bytes that can no longer be compared count as wrong."""
        refuted = len(self._sent) - len(self._unrefuted())
        is_over = self._task.done() or (self._own is not None and self._own.has_failed)
        is_unproven = is_over and refuted < len(self._sent) and not self._is_sent_right
        return refuted + is_unproven + (0 if self._own is None else self._own.refutations)

    @property
    def has_failed(self) -> bool:
        """See `Coming`."""
        return self._task.done() and (self._task.cancelled() or self._task.exception() is not None)

    async def ended(self) -> None:
        """See `Coming`."""
        await self._has_ended.wait()

    async def close(self) -> None:
        """Stops the node's own download. The joined pull goes on."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        if self._own is not None:
            await self._own.close()
        if self._whole is not None:
            self._whole.close()
        for sent in self._sent.values():
            os.close(sent.fd)
