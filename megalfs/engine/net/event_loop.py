"""The event loop that all of megalfs runs on.

It is asyncio's own, also in a program that has installed another one: megalfs does not work on uvloop's transports.
It resolves host names outside the default pool. A silent DNS server would otherwise hold all threads that the disk
needs, and delay the exit. A forked process gives up the sockets of these loops, since it would keep their ports taken
and their connections open.
"""

import asyncio
import os
import selectors
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.net.threads import DaemonPool, Pool, start_daemon
from megalfs.errors import MegalfsError

LOOKUPS_MAX = 128
_lookups = DaemonPool(LOOKUPS_MAX)
_selectors: WeakSet[selectors.BaseSelector] = WeakSet()


class EventLoop(asyncio.SelectorEventLoop):
    """Libraries such as aiohttp resolve names through their loop too."""

    def __init__(self) -> None:
        _selectors.add(selector := selectors.DefaultSelector())
        super().__init__(selector)
        self.set_default_executor(Pool(thread_name_prefix="asyncio"))

    async def getaddrinfo(
        self, host: bytes | str | None, port: bytes | str | int | None, **hints: int
    ) -> Any:
        return await _lookups.run(socket.getaddrinfo, host, port, **hints)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Shared work may fail after one of its waiters has left. `asyncio.shield` would report that as a bug."""
        is_abandoned = context.get("message", "").endswith("in shielded future")
        if not (is_abandoned and isinstance(context.get("exception"), MegalfsError)):
            super().default_exception_handler(context)


def _after_fork() -> None:
    """The descriptors stay valid, since the inherited objects may still close them."""
    if fds := [key.fd for selector in _selectors for key in (selector.get_map() or {}).values()]:
        with suppress(OSError), open(os.devnull, "rb", buffering=0) as nothing:  # noqa: PTH123
            for fd in fds:
                os.dup2(nothing.fileno(), fd, inheritable=False)
    _selectors.clear()


os.register_at_fork(after_in_child=_after_fork)


def run_loop[T](work: Coroutine[Any, Any, T], loop: EventLoop | None = None) -> T:
    """As `asyncio.run`. A given loop is closed too."""
    with asyncio.Runner(loop_factory=lambda: loop or EventLoop()) as runner:
        return runner.run(work)


async def run_apart[T](work: Coroutine[Any, Any, T], loop: EventLoop, *, hurry: Callable[[], None]) -> T:
    """Awaits `run_loop` in another thread, from any kind of loop. `hurry` is as for `to_the_end`."""
    done = start_daemon(lambda: run_loop(work, loop))  # a program may end without cancelling its tasks
    return await to_the_end(asyncio.wrap_future(done), hurry=hurry)
