"""Work that runs beside everything else, and waiting that has an end.

The event loop keeps no task alive by itself, and says nothing of one that failed until it is collected. Who starts
work that nobody awaits keeps it here: a failure is logged at once, and `close` ends what still runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any, TypeVar

from megalfs.errors import MegalfsError

T = TypeVar("T")

log = logging.getLogger(__name__)


async def wait_at_most(seconds: float, event: asyncio.Event) -> bool:
    """Waits for an event; False when it did not come in time."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False


class Tasks:
    """The tasks of one owner."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs `work` beside everything else; it may be awaited or cancelled like any task."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        if isinstance(error, MegalfsError):
            log.warning("%s", str(error) or type(error).__name__)
        else:
            log.error(
                "a task failed: %s", f"{type(error).__name__}: {error}".removesuffix(": "), exc_info=error
            )

    async def until_fewer(self, count: int) -> None:
        """Waits until fewer than so many run."""
        while len(self._running) >= count:
            await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)

    async def join(self) -> None:
        """Waits until all that runs now has ended, however it ended."""
        await asyncio.gather(*self._running, return_exceptions=True)

    async def close(self) -> None:
        """Cancels what runs, and waits until it has ended."""
        try:  # who is cancelled before his first step cannot even close what he was given
            await asyncio.sleep(0)
        finally:
            for task in self._running:
                task.cancel()
        await self.join()
