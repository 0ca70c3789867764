"""The event loop that all of megalfs runs on.

It is asyncio's own, also in a program that has installed another one: megalfs does not work on uvloop's transports.
It resolves host names outside the default pool. A silent DNS server would otherwise hold all threads that the disk
needs, and delay the exit.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from megalfs.net.tasks import to_the_end
from megalfs.node.threads import DaemonPool

T = TypeVar("T")

LOOKUPS_MAX = 128
_lookups = DaemonPool(LOOKUPS_MAX)


class EventLoop(asyncio.SelectorEventLoop):
    """Libraries such as aiohttp resolve names through their loop too."""

    async def getaddrinfo(
        self, host: bytes | str | None, port: bytes | str | int | None, **hints: int
    ) -> Any:
        return await _lookups.run(socket.getaddrinfo, host, port, **hints)


def run_loop(work: Coroutine[Any, Any, T], loop: EventLoop | None = None) -> T:
    """As `asyncio.run`. A given loop is closed too."""
    with asyncio.Runner(loop_factory=lambda: loop or EventLoop()) as runner:
        return runner.run(work)


async def run_apart(work: Coroutine[Any, Any, T], loop: EventLoop, *, hurry: Callable[[], None]) -> T:
    """Awaits `run_loop` in another thread, from any kind of loop. `hurry` is as for `to_the_end`."""
    done: Future[T] = Future()

    def run() -> None:
        try:
            done.set_result(run_loop(work, loop))
        except BaseException as error:  # noqa: BLE001 - raised again where it is awaited
            done.set_exception(error)

    # A daemon, since a program may end without cancelling its tasks.
    threading.Thread(target=run, name="megalfs", daemon=True).start()
    return await to_the_end(asyncio.wrap_future(done), hurry=hurry)
