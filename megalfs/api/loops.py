"""Runs the work of a Python call on an event loop of its own, and stops it when the caller is interrupted."""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, cast

from megalfs.api.arguments import (
    root_of,
)
from megalfs.config import Settings
from megalfs.engine.net.event_loop import EventLoop, run_apart, run_loop
from megalfs.engine.net.threads import start_daemon
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.store.blobs import store_for_pull
from megalfs.engine.store.joining import with_cluster_of_node

if TYPE_CHECKING:
    pass

Progress = Callable[[Snapshot], None]

log = logging.getLogger(__name__)


def post(loop: asyncio.AbstractEventLoop, call: Callable[[], object]) -> None:
    """Schedules the call on another thread's loop, if that loop still runs."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call)


async def stoppable[T](
    work: Callable[[asyncio.Event, Progress], Coroutine[Any, Any, T]], on_progress: Progress | None
) -> T:
    """Runs `work` on a loop and a thread of its own. It stops gracefully when its event is set.

    Cancellation or an exception from `on_progress` sets the event. `on_progress` is called on the caller's loop.
    """
    caller, own, stop = asyncio.get_running_loop(), EventLoop(), asyncio.Event()
    halt = partial(post, own, stop.set)
    raised: list[BaseException] = []

    def tell(now: Snapshot) -> None:
        if on_progress is not None and not raised:
            try:
                on_progress(now)
            except BaseException as error:  # noqa: BLE001 - raised again, below
                raised.append(error)
                halt()

    try:
        result = await run_apart(work(stop, lambda now: post(caller, partial(tell, now))), own, hurry=halt)
    except Exception:  # the error from `on_progress` takes precedence, since it stopped the work
        if not raised:
            raise
    else:
        if not raised:
            return result
    raise raised[0]


def blocking[**P, T](work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Wraps a coroutine function as a blocking one. `on_progress` is called in the caller's thread."""

    name = work.__name__.removesuffix("_async")

    @wraps(work)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            work(*args, **kwargs).close()  # only binds the arguments
        except TypeError as error:
            raise TypeError(str(error).replace(work.__name__, name, 1)) from None
        on_progress = cast("Progress | None", kwargs.get("on_progress"))
        latest = Snapshot()
        news: SimpleQueue[bool] = SimpleQueue()  # False at the end
        begun: Future[Callable[[], None]] = Future()

        def tell(now: Snapshot) -> None:
            nonlocal latest
            latest = now
            if news.empty():  # a slow callback gets only the latest snapshot
                news.put(True)

        async def main() -> T:
            task = asyncio.current_task()
            assert task is not None
            begun.set_result(partial(post, asyncio.get_running_loop(), task.cancel))
            return await work(*args, **kwargs)

        if on_progress is not None:
            kwargs["on_progress"] = tell
        done = start_daemon(lambda: run_loop(main()))
        done.add_done_callback(lambda _: news.put(False))
        try:
            while news.get():
                assert on_progress is not None
                on_progress(latest)
        except BaseException:  # ctrl-c, or what `on_progress` raised
            begun.result()()
            done.exception()  # waits for the end
            raise
        return done.result()

    run.__name__ = run.__qualname__ = name
    return run


async def pull_here(
    targets: Sequence[str],
    options: PullOptions,
    settings: Settings,
    *,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PullSummary:
    """Runs one pull in this process. It stops cleanly when it is cancelled or `on_progress` raises."""
    from megalfs.engine.api import run_pull  # `publish` needs no node

    with store_for_pull(lambda: root_of(root), log.warning) as store:
        settings = with_cluster_of_node(store, settings)

        def work(stop: asyncio.Event, tell: Progress) -> Coroutine[Any, Any, PullSummary]:
            return run_pull(
                targets, options, store=store, settings=settings, cwd=Path.cwd(), on_progress=tell, stop=stop
            )

        summary = await stoppable(work, on_progress)
    for line in summary.notes:
        log.warning("%s", line)
    return summary
