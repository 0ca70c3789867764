"""Background tasks, and waiting with a timeout.

The event loop does not keep tasks alive, and reports a failed task only when it is garbage collected. `Tasks` holds
tasks that are not awaited. It logs a failure at once, and `close` cancels the tasks that still run.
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
    """Waits for an event. Returns False on a timeout."""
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
        """Runs `work` in the background. The task may be awaited or cancelled like any other."""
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
        """Waits until fewer than `count` tasks run."""
        while len(self._running) >= count:
            await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)

    async def join(self) -> None:
        """Waits until all current tasks have ended, successfully or not."""
        await asyncio.gather(*self._running, return_exceptions=True)

    async def close(self) -> None:
        """Cancels all tasks, and waits until they have ended."""
        try:  # a task that is cancelled before its first step cannot close its resources
            await asyncio.sleep(0)
        finally:
            for task in self._running:
                task.cancel()
        await self.join()
