"""Downloads a file from the Hub for a node that knows no other node. With other nodes, `engine/pull` does that.

Clients get the bytes of its `Download` as they arrive, and the last byte once the SHA-256 is right.
"""

import asyncio
import os
from typing import TYPE_CHECKING

from megalfs.engine.disk.file_systems import is_network_file_system
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.node.access import Arrival
from megalfs.engine.pull.blob.download import Download
from megalfs.engine.pull.blob.reading import LastByte
from megalfs.engine.writing.partial import Partial
from megalfs.errors import IntegrityError, SpaceError, StoreError
from megalfs.hub.cache.unsynced import mark_unsynced

if TYPE_CHECKING:
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.request import PullRequest


class HubStream:
    """Implements `reading.Coming`. Owned by the event loop."""

    is_alone = True

    def __init__(self, node: PeerNode, reader: Reader, request: PullRequest) -> None:
        assert request.size is not None
        self.refutations = 0
        self._node = node
        self._reader = reader
        self._oid = request.oid
        self._target = request.target
        self._arrival = Arrival(node.access, node.store, request.oid, request.target, request.reasons)
        self._size = request.size
        self._fd = -1
        self._arrived = 0
        self._came = asyncio.Event()
        self._last = LastByte(request.size, self._came.set)
        self._loop = asyncio.get_running_loop()
        # Not in the loop's pool: the shards of one model would occupy all its threads.
        self._task = asyncio.create_task(in_daemon_thread(self._run))
        self._task.add_done_callback(lambda _: self._came.set())

    async def wait(self, offset: int) -> int:
        """See `Coming`. Raises MegalfsError if the Hub or the disk has failed."""
        while not self._task.done():
            self._came.clear()
            if (size := min(self._arrived, self._last.end) - offset) > 0:
                return size
            await self._came.wait()
        self._task.result()
        return self._size - offset

    def fileno(self) -> int:
        """See `Coming`."""
        return self._fd

    @property
    def has_failed(self) -> bool:
        """See `Coming`."""
        return self._task.done() and (self._task.cancelled() or self._task.exception() is not None)

    async def ended(self) -> None:
        """See `Coming`."""
        await asyncio.wait({self._task})

    async def close(self) -> None:
        """Stops the download, and keeps the partial for the next one."""
        self._reader.cut()
        await asyncio.gather(self._task, return_exceptions=True)
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _run(self) -> None:
        root = self._node.store.root
        partial = Partial.create_or_resume(self._target, None, root=root, oid=self._oid, size=self._size)
        try:
            self._arrival.begin()
            self._fd = os.dup(partial.fd)
            kept = min(os.fstat(partial.fd).st_size, self._size)
            partial.check_room(self._size - kept)
            self._advance(kept)
            download = Download(self._reader, partial.fd, partial.append, kept=kept, came=self._count)
            self._commit(partial, download.run())
        except SpaceError, StoreError:
            if partial.fd >= 0 and is_network_file_system(self._target.parent):
                partial.discard()  # it may have gaps, which the next download would send to its client
            raise
        finally:
            self._arrival.end()
            partial.close()

    def _commit(self, partial: Partial, manifest: EncodedManifest) -> None:
        if manifest.oid != self._oid:
            self.refutations += 1
            partial.check_written()
            partial.discard()
            raise IntegrityError(f"the bytes from {self._reader.name} do not match {self._oid}")
        if self._node.settings.durable:
            mark_unsynced(self._target, partial.fd)
        reasons = self._arrival.settle()
        stamp = partial.commit(replace=True, durable=False, named=self._last.named)
        self._node.store.records.adopt(self._target, manifest, reasons, stamp=stamp, is_computed=True)
        self._node.announcer.wake()

    def _count(self, size: int) -> None:
        self._node.swarms.totals.from_origin(size)
        self._advance(self._arrived + size)

    def _advance(self, arrived: int) -> None:
        self._arrived = arrived
        if not self._came.is_set():
            self._loop.call_soon_threadsafe(self._came.set)
