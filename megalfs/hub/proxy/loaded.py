"""Announces the models in this machine's caches, and makes a public one available to all once it is loaded.

A client that has a whole model asks the node for little more than its newest commit. That request counts as loading.
"""

import asyncio
import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.mounts import hangs, thread_time
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.store.reasons import HUB
from megalfs.errors import BusyError, MegalfsError, SpaceError, StoreError, TemporaryError
from megalfs.hub.cache.unsynced import marked_in, recover
from megalfs.hub.client import Hub, HubLimitError

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.hub.answers import KnownHub
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.core.values import Commit, HfRepo
    from megalfs.hub.others import Others

log = logging.getLogger(__name__)

REFRESH_S = 1.0
SCAN_S = 5.0
SCAN_SHARE = 0.002  # of one core, at most; large caches are scanned less often
CONFIRM_S = 60.0  # between two questions to a Hub that limits requests without a token


class LoadedModels:
    """One for each node. Owned by the event loop."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        announcer: Announcer,
        found: FoundModels,
        others: Others,
        hub: KnownHub,
    ) -> None:
        """`hub` has no token."""
        self._hub = hub
        self._store = store
        self._settings = settings
        self._announcer = announcer
        self._found = found
        self._others = others
        self._asked: set[tuple[HfRepo, str]] = set()  # since the last scan
        self._announced: set[Oid] = set()
        self._tasks = Tasks()

    async def start(self) -> None:
        """Starts scanning the caches."""
        await in_daemon_thread(self._found.drop_unused_lists)
        self._tasks.keep_running(self._watch)
        if self._hub.url:
            self._tasks.keep_running(self._keep_confirming)

    async def close(self) -> None:
        """Stops scanning."""
        await self._tasks.close()

    async def _watch(self) -> None:
        await in_daemon_thread(self._found.sweep)
        self._tasks.start(in_daemon_thread(self._recover))
        for place in self._settings.hub_caches:
            if not await in_daemon_thread(
                lambda each: hangs(each) or os.access(each, os.R_OK | os.X_OK), place
            ):
                log.warning("hub_caches names %s, which is missing or unreadable", place)
        self._tasks.keep_running(self._scan_for_ever)
        self._tasks.keep_running(self._follow_downloads)

    def _recover(self) -> None:
        """Checks the downloads that the last node had not synced, and offers the intact ones again. Blocks."""
        store = self._store
        marked = [(Oid.parse(blob.name), blob) for blob in marked_in(self._found.own_folders())]
        with suppress(MegalfsError):
            store.records.withdraw_all(marked)
        for oid, blob in marked:
            recover(store, [blob])
            with suppress(MegalfsError):
                store.checks.recheck(oid)
            self._announcer.wake()

    async def _scan_for_ever(self) -> None:
        while True:
            cpu_s = await in_daemon_thread(self._scan)
            self._asked.clear()
            await asyncio.sleep(max(SCAN_S, cpu_s / SCAN_SHARE))

    def _scan(self) -> float:
        """Returns the CPU seconds that it took. Blocks."""
        began = thread_time()
        self._announce(self._found.scan())
        return thread_time() - began

    async def _follow_downloads(self) -> None:
        """Announces new downloads between the scans, which are minutes apart for a large cache."""
        cpu_s = 0.0
        while True:
            await asyncio.sleep(max(REFRESH_S, cpu_s / SCAN_SHARE))
            cpu_s = await in_daemon_thread(self._refresh)

    def _refresh(self) -> float:
        """Returns the CPU seconds that it spent without finding a change. Blocks."""
        began = thread_time()
        if (ids := self._found.refresh()) is self._announced:
            return thread_time() - began
        self._announce(ids)
        return 0.0

    def _announce(self, ids: set[Oid]) -> None:
        self._announced = ids
        self._others.restore()  # commands mark the repositories that they pull
        if self._found.announced.set_files(ids):
            self._announcer.wake()

    async def _keep_confirming(self) -> None:
        while True:
            await asyncio.sleep(CONFIRM_S)
            await in_daemon_thread(self._confirm)

    def _confirm(self) -> None:
        """Asks without a token about the commits that were loaded, but could not be shared then. Blocks."""
        hub = self._hub
        for repo, commit_id, mark in hub.answers.unconfirmed():
            try:
                hub.check_here()
                commit = Hub(hub.url, proxies=hub.proxies).commit(repo, commit_id)  # not a kept answer
                if not commit.is_restricted:
                    self._share(hub, repo, commit)
                    self._others.mark(repo, is_restricted=False)
                    self._announcer.wake()
            except HubLimitError:
                return
            except TemporaryError, BusyError, SpaceError, StoreError:
                continue
            except MegalfsError as error:
                log.info("%s stays private: %s", repo.path, error)
            with suppress(OSError):
                mark.unlink()

    def was_asked_for(self, hub: KnownHub, repo: HfRepo, revision: str) -> None:
        """A client loads this revision, and may have all its files already."""
        if (repo, revision) not in self._asked:
            self._asked.add((repo, revision))
            anonymous = replace(hub, token="", cached=None)
            self._tasks.start(in_daemon_thread(self._share_public, anonymous, repo, revision))

    def _share_public(self, hub: KnownHub, repo: HfRepo, revision: str) -> None:
        """Shares the found files that the Hub lists for a public repository. Blocks."""
        if not self._found.has_model(repo):
            return
        with suppress(MegalfsError, OSError):
            commit = hub.commit(repo, revision)
            self._others.note(hub, repo, commit)
            if not commit.is_restricted:
                try:
                    self._share(hub, repo, commit)
                except MegalfsError, OSError:  # the client has its files, and will not ask again
                    hub.answers.confirm_later(repo, commit.id)

    def _share(self, hub: KnownHub, repo: HfRepo, commit: Commit) -> None:
        """Shares the large files of a public commit. Blocks."""
        commit, files = hub.listing(repo, commit)
        if commit.is_restricted:
            raise TemporaryError(f"only a cache lists {repo.path}")
        self._found.note_list(repo, commit.id, files)
        for file in files:
            self._found.look_for(repo, commit.id, file)
        self._others.readers.follow((file.oid for file in files), HUB)
