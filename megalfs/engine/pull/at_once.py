"""Decides how many files of a command are pulled at a time.

A file spends several round trips before its first byte and after its last. Other files must fill the link meanwhile.
Writes to one file do not run in parallel, so each core gets a file too.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from megalfs.cpus import cores
from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.net.web.connections import widest_host
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.peers import Peers

FILES_MAX = 32  # each has a call open at times, and a peer allows 64
FILES_FOR_CORES_MAX = 16  # a file takes 4 GB/s at most, so these fill 400 Gbit/s
WINDOWS = 2  # one for the files that send, and one for those that begin or end
LOOK_S = 0.1  # rates change without an event


class FilesAtOnce:
    """A semaphore whose limit follows the links. Files get their turn in order."""

    def __init__(self, peers: Peers, fewest: int) -> None:
        self._peers = peers
        self._fewest = max(fewest, min(cores(), FILES_FOR_CORES_MAX))
        self._running = 0
        self._first_in_line = asyncio.Lock()
        self._ended = asyncio.Event()

    @asynccontextmanager
    async def turn(self, size: int | None) -> AsyncIterator[None]:
        """Waits until a file of this size may begin."""
        async with self._first_in_line:
            while self._running >= self._fewest and self._running >= self._limit(size):
                self._ended.clear()
                await wait_at_most(LOOK_S, self._ended)
            self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            self._ended.set()

    def _limit(self, size: int | None) -> int:
        if not size:
            return self._fewest
        now, params = asyncio.get_running_loop().time(), SwarmParams()
        window = sum(each.pipe.window_bytes(each.down.rate(now)) for each in self._peers.sessions.values())
        count = self._fewest + int(WINDOWS * window / max(size, params.run_bytes_initial))
        if size <= params.run_bytes_max:  # such a file takes one connection to its origin
            count = max(count, widest_host())
        return min(count, FILES_MAX)
