"""Stops an idle node that git started, since no other process supervises it."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.net.tasks import Tasks
from megalfs.lfs.service import LfsService

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.engine.node.node import Service, ServiceFactory
    from megalfs.engine.swarm.swarms import Swarms

log = logging.getLogger(__name__)

LOOKS = 20  # checks per idle period
LOOK_S_MAX = 60.0  # the longest interval between checks


def ends_alone(stop: asyncio.Event, idle_s: float) -> ServiceFactory:
    """A service that sets `stop` after `idle_s` without requests from git or peers, or if megalfs is removed."""
    return lambda node: _Idle(node.swarms, lambda: node.services, stop, idle_s)


class _Idle:
    def __init__(
        self, swarms: Swarms, services: Callable[[], Sequence[Service]], stop: asyncio.Event, idle_s: float
    ) -> None:
        self._swarms = swarms
        self._services = services
        self._stop = stop
        self._idle_s = idle_s
        self._tasks = Tasks()

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """This service has no routes."""
        return []

    async def start(self) -> None:
        """As `node.node.Service`."""
        self._tasks.keep_running(self._watch)

    async def close(self) -> None:
        """As `node.node.Service`."""
        await self._tasks.close()

    async def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        seen, since = self._activity(), loop.time()
        while True:
            await asyncio.sleep(min(LOOK_S_MAX, self._idle_s / LOOKS))
            if (now := self._activity()) != seen or self._is_at_work():
                seen, since = now, loop.time()
            if not on_disk.exists(Path(__file__)):
                log.warning("megalfs was removed from this machine; its node stops")
            elif loop.time() - since < self._idle_s:
                continue
            self._stop.set()
            return

    def _activity(self) -> tuple[int, ...]:
        """Counters that change when the node serves data or git makes a request."""
        totals = self._swarms.totals
        git = (service.asked for service in self._services() if isinstance(service, LfsService))
        return (self._swarms.bytes_sent(), totals.bytes_served_http, totals.bulk_answers, *git)

    def _is_at_work(self) -> bool:
        return any(driver.session_count for driver in self._swarms.drivers())
