"""The batch of small files: several are fetched at a time, and they are stored in groups.

A file of its own costs a sync and a transaction, which take longer than its download. The batch paces the requests,
and writes, syncs, records and announces each group. A pull, the Hub's proxy, the catalogs and git-lfs each supply the
request for one file, and say where it belongs. `bulk.py` asks peers for hundreds in one request.
"""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.net.tasks import Tasks, to_the_end, wait_at_most
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.records import HashedFile
    from megalfs.engine.swarm.announcer import Announcer


WRITE_DELAY_S = 0.2
UNWRITTEN_BYTES_MAX = 32 << 20


class Group(Struct, frozen=True):
    """The files that are stored together.

    Attributes:
        new: the batch writes these.
        present: these lie on the disk already, and are hashed.
        syncs_late: all are synced only before they are recorded, since a client waits for their names or wrote them.
    """

    new: Sequence[NewFile] = ()
    present: Sequence[HashedFile] = ()
    syncs_late: bool = False


class Stored(Struct, frozen=True):
    """What has failed in a group.

    Attributes:
        unwritten: the files that do not exist, by their targets.
        unrecorded: why the store does not know the other files.
        is_placed: False if that error came before any file was written.
    """

    unwritten: Mapping[Path, MegalfsError]
    unrecorded: MegalfsError | None = None
    is_placed: bool = True

    @property
    def error(self) -> MegalfsError | None:
        """The first failure of either kind."""
        return self.unrecorded or next(iter(self.unwritten.values()), None)


class Batch[File]:
    """Owned by the event loop. Use `flush` at the end."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        announcer: Announcer,
        *,
        place: Callable[[list[File]], Group],
        stored: Callable[[list[File], Stored], Awaitable[None]],
        delay_s: float | None = None,
        is_in_memory: bool = True,
    ) -> None:
        """
        Args:
            place: says where fetched files belong, and who may read them. It runs in a thread.
            stored: called after each group.
            delay_s: how long a file waits for the others of its group.
            is_in_memory: the files hold their bytes, so fetching pauses while too many wait.
        """
        self.unwritten_bytes = 0
        self._store = store
        self._settings = settings
        self._announcer = announcer
        self._place = place
        self._stored = stored
        self._delay_s = delay_s
        self._is_in_memory = is_in_memory
        self._waiting: list[tuple[File, int]] = []
        self._is_storing = False
        self._is_urgent = asyncio.Event()
        self._tasks = Tasks()

    @property
    def is_full(self) -> bool:
        """Whether the disk lags so far behind that no more files should be fetched."""
        return self._is_in_memory and self.unwritten_bytes >= UNWRITTEN_BYTES_MAX

    async def fetch[Wanted](
        self,
        wanted: Iterable[Wanted] | AsyncIterable[Wanted],
        fetch_one: Callable[[Wanted], Awaitable[None]],
        *,
        at_once: int,
        ahead: int = 1,
    ) -> None:
        """Fetches files in their order. The first error cancels the others, and is raised.

        Args:
            fetch_one: calls `put` if it gets its file.
            ahead: so many are taken from `wanted` before their turn.
        """
        queue = asyncio.Queue[list[Wanted]](ahead)  # an empty list ends a worker

        async def work() -> None:
            while taken := await queue.get():
                if self.is_full:
                    await self.flush()
                await fetch_one(taken[0])

        try:
            async with asyncio.TaskGroup() as group:
                workers = [group.create_task(work()) for _ in range(at_once)]
                if isinstance(wanted, AsyncIterable):
                    async for each in wanted:
                        await queue.put([each])
                else:
                    for each in wanted:
                        await queue.put([each])
                for _ in workers:
                    await queue.put([])
        except ExceptionGroup as errors:
            error = errors.exceptions[0]
            raise error from error.__cause__

    def put(self, file: File, size: int) -> None:
        """Queues a file of `size` bytes for the next group."""
        self._waiting.append((file, size))
        self.unwritten_bytes += size
        if not self._is_storing:
            self._is_storing = True
            self._is_urgent.clear()
            self._tasks.start(self._store_all())

    async def flush(self, *, after_s: float = 0.0) -> None:
        """Stores the queued files after at most `after_s`. Cancelling this call does not stop that."""
        if after_s:
            await wait_at_most(after_s, self._is_urgent)
        self._is_urgent.set()
        await asyncio.shield(self._tasks.join())

    async def store(self, files: list[File]) -> None:
        """Stores files now, as one group."""
        stored = await to_the_end(asyncio.to_thread(self._write, files))
        self._announcer.wake()
        await self._stored(files, stored)

    def _write(self, files: list[File]) -> Stored:
        try:
            group, durable = self._place(files), self._settings.durable
            written, unwritten = write_group(self._store, group.new, durable=durable and not group.syncs_late)
        except MegalfsError as error:
            return Stored({}, error, is_placed=False)
        try:
            record_group(self._store, [*group.present, *written], syncs=durable and group.syncs_late)
        except MegalfsError as error:
            return Stored(unwritten, error)
        return Stored(unwritten)

    async def _store_all(self) -> None:
        try:
            while count := len(self._waiting):
                await wait_at_most(self._delay_s or WRITE_DELAY_S, self._is_urgent)
                group, self._waiting = self._waiting[:count], self._waiting[count:]
                try:
                    await self.store([file for file, _ in group])
                finally:
                    self.unwritten_bytes -= sum(size for _, size in group)
        finally:
            self._is_storing = False
