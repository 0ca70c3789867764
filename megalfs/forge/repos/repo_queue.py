"""A work queue of changed repositories, which are processed one at a time."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import log_failure, repeat
from megalfs.errors import MegalfsError
from megalfs.forge.repos.core.sync import SyncSchedule

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.forge.repos.core.repoid import RepoId

log = logging.getLogger(__name__)


class RepoQueue:
    """Runs `work` for each queued repository. A failure is retried later and does not block the others."""

    def __init__(
        self,
        settings: Settings,
        now: Callable[[], float],
        about: str,
        work: Callable[[RepoId], Awaitable[None]],
    ) -> None:
        """
        Args:
            about: what the work is about, for the log, such as "patches".
        """
        self._now = now
        self._about = about
        self._work = work
        self._rounds = SyncSchedule(settings.sync_interval_s)
        self._waiting: dict[RepoId, None] = {}
        self._wake = asyncio.Event()

    def add(self, repo: RepoId) -> None:
        """Queues a repository and resets its backoff."""
        self._waiting[repo] = None
        self._rounds.changed(repo)
        self._wake.set()

    async def run(self) -> None:
        """Works until it is cancelled."""
        await repeat(self._work_off, lambda: self._rounds.pause_s(self._now()), wake=self._wake)

    async def _work_off(self) -> None:
        for repo in [each for each in self._waiting if self._rounds.is_due(self._now(), each)]:
            del self._waiting[repo]
            try:
                await self._work(repo)
            except MegalfsError as error:
                log.info("%s of %s: %s", self._about, repo, error)
            except Exception as error:  # noqa: BLE001 - such as a temporary lack of threads
                log_failure(error)
            else:
                self._rounds.changed(repo)  # ends its backoff
                continue
            self._waiting[repo] = None
            self._rounds.failed(self._now(), repo)
