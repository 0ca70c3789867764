"""Finds objects on a repository's LFS servers and buckets, for use as origins of a pull.

A pull that has other sources starts without a server that is overdue. That server joins the pull when it answers.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from megalfs.engine.net import reach
from megalfs.engine.net.failing_sources import FailingSources
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.s3 import Bucket
from megalfs.engine.pull.request import Located
from megalfs.engine.swarm.dialler import PATIENCE_S
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.git.lfs.client.requests import NoServerError
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.transfer import Action

log = logging.getLogger(__name__)

ASKED_AT_ONCE = 100  # one request of the Batch API

Trouble = Callable[[str], None]


def located_by(action: Action | None) -> Located:
    """The origin in a download link that git-lfs itself received."""
    # A server that sends hints is a node, so it is normally asked as a peer. In allow-list mode it accepts our token
    # but not our key, so its link is used too.
    if action is None or not action.href or (action.hints and "Authorization" not in action.headers):
        return Located()
    reach.name([action.href])
    return Located({action.href: action.headers})


async def ask_server(client: LfsClient, server: str, oid: Oid, size: int, trouble: Trouble) -> Located:
    """The location of an object, if the server has it. `trouble` gets the line of a failure."""
    try:
        if server.startswith(S3_SCHEME):
            url, manifest = await in_daemon_thread(Bucket(server).find, oid, size)
            return Located({url: {}}, () if manifest is None else (manifest,))
        found = await client.find(server, oid, size)
    except MegalfsError as error:
        log.info("%s: %s", server, error)
        if not isinstance(error, NotFoundError):
            trouble(error.line)
        return Located(is_absent=isinstance(error, NotFoundError) and not isinstance(error, NoServerError))
    return Located({found.href: found.headers})


class OverdueServers:
    """The servers that have sent nothing useful for `PATIENCE_S`, although they were asked."""

    def __init__(self, client: LfsClient) -> None:
        self._no_prompt = client.no_prompt
        self._answer_counts: Counter[str] = Counter()
        self._overdue = FailingSources()

    def heard(self, server: str) -> None:
        """Notes an answer, or a part of one."""
        self._answer_counts[server] += 1
        self._overdue.answered(server)

    def clear(self) -> None:
        """Gives all servers another chance."""
        self._overdue.clear()

    async def wait(self, server: str, work: asyncio.Task[object]) -> bool:
        """Waits for work while its server is heard, or the user types a login. False if the server is overdue."""
        while self._overdue.of(server) is None:
            count, had_prompt = self._answer_counts[server], not self._no_prompt.is_set()
            if (await asyncio.wait({work}, timeout=PATIENCE_S))[0]:
                return True
            is_silent = count == self._answer_counts[server] and self._no_prompt.is_set() and not had_prompt
            if is_silent and self._overdue.of(server) is None:
                self._overdue.unanswered(server)
                log.warning("%s has not answered in time; trying other sources", server)
        return False


class Locator:
    """Asks servers for the objects of many pulls. A silent server delays only the first ones. Use `aclose`."""

    def __init__(self, client: LfsClient) -> None:
        self._client = client
        self._tasks = Tasks()
        self._slots: defaultdict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(ASKED_AT_ONCE)
        )
        self._overdue = OverdueServers(client)

    async def aclose(self) -> None:
        """Stops the open questions."""
        await self._tasks.close()

    async def locate(
        self, servers: Sequence[str], oid: Oid, size: int, trouble: Trouble, *, has_others: bool
    ) -> Located:
        """Asks each server once the one before has answered or is overdue.

        Args:
            has_others: a peer, a tracker or another origin may supply the object.
        """
        located = Located()
        for server in servers:
            answer = self._tasks.start(self._ask(server, oid, size, trouble))
            if (has_others or len(servers) > 1) and not await self._overdue.wait(server, answer):
                located |= Located(late=(answer,))
            else:
                located |= await answer
        return located

    async def _ask(self, server: str, oid: Oid, size: int, trouble: Trouble) -> Located:
        async with self._slots[server]:
            located = await ask_server(self._client, server, oid, size, trouble)
        self._overdue.heard(server)
        return located
