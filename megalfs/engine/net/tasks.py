"""Background tasks, periodic work, waiting with a timeout, and work that a cancellation must not cut short.

The event loop does not keep tasks alive, and reports a failed task only when it is garbage collected. `Tasks` holds
tasks that are not awaited. It logs a failure at once, and `close` cancels the tasks that still run.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Protocol

from megalfs.errors import MegalfsError

log = logging.getLogger(__name__)

RESTART_S_MIN, RESTART_S_MAX = 1.0, 60.0


async def wait_at_most(seconds: float, event: asyncio.Event) -> bool:
    """Waits for an event. Returns False on a timeout."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False


def jittered(seconds: float) -> float:
    """A pause that is up to a quarter shorter. Machines that have started together then drift apart."""
    return seconds * random.uniform(0.75, 1.0)  # noqa: S311 - no secret


def stretched(seconds: float, count: int, *, per: int, up_to_s: float) -> float:
    """The pause between two looks at many things: `seconds` for each `per` of them, so that the cost stays level."""
    return max(seconds, min(up_to_s, seconds * count / per))


class Finished(Exception):  # noqa: N818 - no error
    """Periodic work raises it to end `repeat`."""


async def repeat(
    work: Callable[[], Awaitable[float | None]],
    every_s: float | Callable[[], float],
    *,
    wake: asyncio.Event | None = None,
    about: str = "",
) -> None:
    """Runs periodic work now, and again after each pause. A MegalfsError gives a warning, and the work goes on.

    Args:
        work: one round. It may return the next pause in seconds, instead of `every_s`.
        wake: ends a pause early. It is cleared before each round.
        about: begins the warning.
    """
    wake = wake or asyncio.Event()
    while True:
        wake.clear()
        pause_s = None
        try:
            pause_s = await work()
        except Finished:
            return
        except MegalfsError as error:
            log.warning("%s%s", about and f"{about}: ", error)
        if pause_s is None:
            pause_s = every_s() if callable(every_s) else every_s
        await wait_at_most(pause_s, wake)


async def to_the_end[T](work: Awaitable[T], *, hurry: Callable[[], None] = lambda: None) -> T:
    """Awaits the work without cancelling it. A cancellation calls `hurry`, and is raised once the work has ended."""
    task, cancelled = asyncio.ensure_future(work), None
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancelled = error
            hurry()
    if cancelled is None:
        return task.result()
    if not task.cancelled():
        task.exception()  # the caller no longer wants it, so asyncio need not log it
    raise cancelled


async def run_all(works: Iterable[Awaitable[None]]) -> None:
    """As `asyncio.gather`, but an error or a cancellation is raised only once all works have ended."""
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


class _Closable(Protocol):
    def close(self) -> None: ...


def abandon(dial: asyncio.Task[_Closable] | None) -> None:
    """Cancels an unused connection attempt. Closes the connection if it is already open."""

    def close(ended: asyncio.Task[_Closable]) -> None:
        if not ended.cancelled() and ended.exception() is None:
            ended.result().close()

    if dial is not None:
        dial.cancel()
        dial.add_done_callback(close)


class Tasks:
    """The tasks of one owner."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._running)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs `work` in the background. The task may be awaited or cancelled like any other."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def keep_running[**P](
        self, work: Callable[P, Awaitable[None]], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Task[None]:
        """As `start`, for a loop that lives as long as its node. It restarts after an error, with growing pauses."""

        async def run() -> None:
            clock, pause_s = asyncio.get_running_loop().time, 0.0
            while True:
                began = clock()
                try:
                    return await work(*args, **kwargs)
                except Exception as error:
                    if task.cancelling():  # its clean-up has failed
                        raise
                    log_failure(error)
                # A long run brings the pause back to its minimum.
                pause_s = max(RESTART_S_MIN, min(2 * pause_s, RESTART_S_MAX) - (clock() - began))
                await asyncio.sleep(pause_s)

        task = self.start(run())
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log_failure(error)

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


def log_failure(error: BaseException) -> None:
    """Logs an error of background work, with a traceback if it is unexpected."""
    if isinstance(error, MegalfsError):
        log.warning("%s", str(error) or type(error).__name__)
    else:
        log.error("a task failed: %s", f"{type(error).__name__}: {error}".removesuffix(": "), exc_info=error)
