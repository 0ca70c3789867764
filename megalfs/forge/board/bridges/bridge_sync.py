"""Runs the bridges of a node, each in its own task, so that a slow server delays no other."""

import asyncio
import logging
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import Finished, Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.forge.repos.table import RepoRelay, Repos

log = logging.getLogger(__name__)


class BridgeSync:
    """Imports the bridge's code only if a repository has one."""

    def __init__(self, settings: Callable[[], Settings], repos: Repos, proxies: Mapping[str, str]) -> None:
        self._settings = settings
        self._repos, self._proxies = repos, proxies
        self._news: dict[RepoRelay, asyncio.Event] = {}
        self._wake = asyncio.Event()
        self._tasks = Tasks()

    def start(self) -> None:
        """Starts the bridges."""
        self._tasks.keep_running(self._watch)

    async def close(self) -> None:
        """Stops them. A notice that is being sent stays pending."""
        await self._tasks.close()

    def wake(self) -> None:
        """Notes or relays have changed."""
        self._wake.set()

    async def _watch(self) -> None:
        while True:
            self._wake.clear()
            for relay in await asyncio.to_thread(self._repos.bridges):
                if relay not in self._news:
                    self._news[relay] = asyncio.Event()
                    self._tasks.keep_running(self._run, relay, self._news[relay])
            for news in self._news.values():
                news.set()
            await self._wake.wait()

    async def _run(self, relay: RepoRelay, news: asyncio.Event) -> None:
        from megalfs.forge.board.bridges.bridge import Bridge

        bridge = Bridge(self._repos, relay, self._proxies)

        async def post() -> float | None:
            if relay not in await asyncio.to_thread(self._repos.bridges):  # removed, or private now
                del self._news[relay]
                raise Finished
            if notice := await asyncio.to_thread(bridge.due, _now()):
                await in_daemon_thread(bridge.send, notice, _now())
                return 0.0
            return None

        await repeat(
            post, lambda: self._settings().sync_interval_s, wake=news, about=f"the relay {relay.url}"
        )


def _now() -> float:
    return time.time()  # noqa: TID251 - the log outlives this process
