"""Checks that complete versions still have their files, and measures the disk that holds them."""

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.models_disk import disk_and_stamp
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.protocol.health import Disk
from megalfs.errors import MegalfsError
from megalfs.keep.core.keep import Location, Version, by_location
from megalfs.keep.ledger import Ledger
from megalfs.keep.versions import add_manifests, hash_again, is_whole

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

CHECK_S = 60.0  # interval for checking the files of complete versions
CHECK_SHARE = 20  # minimum pause as a multiple of the check's duration
UNCHANGED_MAX = 8  # versions that a round checks although no file and no record has changed
CHECK_NOW_S_MAX = 2.0  # `keep` does not wait for the rest of a longer check or lookup


class VersionChecks:
    """Marks a version that has lost files, so that the next plan fetches them again."""

    def __init__(self, store: Store, now: Callable[[], float], ledger: Ledger, tasks: Tasks) -> None:
        self._store = store
        self._now = now
        self._ledger = ledger
        self._tasks = tasks
        self.disk: Disk | None = None
        self.wake = asyncio.Event()
        # The earlier versions that wait for their first check. They may have been moved, and no fetch would hash them.
        self._unchecked = {each.path for each in ledger.notes.versions if each.left_at and each.is_whole}
        # The versions of an earlier run, whose manifests may be missing or damaged.
        self._inherited = {each.path for each in ledger.notes.versions}
        self._checks: dict[str, asyncio.Task[None]] = {}  # by path
        self._stamp: object = None  # of the files and the records, in the last round
        self._sound: dict[str, None] = {}  # the paths that have passed a check since then, oldest first

    async def run(self) -> None:
        """Checks complete versions periodically. If one has lost files, only those are fetched again."""
        await repeat(self._check_all, CHECK_S, wake=self.wake)

    async def _check_all(self) -> float:
        """Returns the pause before the next round."""
        self._unchecked &= {each.path for each in self._ledger.notes.versions}
        # The hashing after a move must not delay the next check.
        began, share = self._now(), 0 if self._unchecked else CHECK_SHARE
        try:
            self.disk, stamp = await asyncio.to_thread(self._look_at_disk)
        except MegalfsError:
            # The kept names report the error, and the fleet must still list this machine.
            self.disk = Disk(path=self._ledger.directory, total=0, free=0, ours=0)
            stamp = object()
        if stamp == self._stamp:
            self._sound = dict.fromkeys(list(self._sound)[UNCHANGED_MAX:])
        else:
            self._sound = {}
        self._stamp = stamp
        for version in sorted(self._ledger.notes.versions, key=lambda each: each.left_at is not None):
            if version.path not in self._sound or version.directory != self._ledger.directory:
                await self._check_version(version)
        return max(CHECK_S, share * (self._now() - began))

    def _look_at_disk(self) -> tuple[Disk, object]:
        disk, stamp = disk_and_stamp(Path(self._ledger.directory))
        return disk, (stamp, self._store.version())

    async def check_now(self, locations: Iterable[Location], who: str) -> None:
        """Checks the current versions of names before their paths are printed. Simultaneous callers share a check."""
        versions = by_location(self._ledger.notes.versions)
        pinned = {each.oid for each in self._ledger.notes.subscriptions if each.who == who}
        current = [
            each
            for place in locations
            for each in versions.get(place, ())
            if each.left_at is None or each.oid in pinned
        ]
        self._checks = {path: task for path, task in self._checks.items() if not task.done()}
        for version in current:
            if version.path not in self._checks:
                self._checks[version.path] = self._tasks.start(self._check_version(version))
        if current:
            await asyncio.wait([self._checks[each.path] for each in current], timeout=CHECK_NOW_S_MAX)

    async def _check_version(self, version: Version) -> None:
        if (
            version.is_whole
            and await self._has_lost_files(version)
            and version in self._ledger.notes.versions
        ):
            self.note_damage(version)

    async def _has_lost_files(self, version: Version) -> bool:
        """False if the check itself fails. Programs would otherwise lose the path of a model that is intact."""
        self._sound.pop(version.path, None)
        try:
            is_intact = await asyncio.to_thread(is_whole, self._store, version)
            if not is_intact and version.path in self._unchecked:
                stop = StopSignal()
                is_intact = await stop.run(hash_again, self._store, version, stop.go_on)
            if is_intact and version.path in self._inherited:
                await asyncio.to_thread(add_manifests, self._store, version)
                self._inherited.discard(version.path)
        except MegalfsError as error:
            self._ledger.troubles.say(
                f"{version.name} is not checked: {error.line}", topic=("check", version.path)
            )
            return False
        self._ledger.troubles.end(("check", version.path))
        self._unchecked.discard(version.path)
        if is_intact:
            self._sound[version.path] = None
        return not is_intact

    def note_damage(self, version: Version) -> None:
        """Records that a version is incomplete."""
        log.warning("%s lost files; they are fetched again", version.path)
        self._unchecked.discard(version.path)
        self._ledger.note(version, is_whole=False, is_damaged=version.left_at is None)
        self._ledger.wake.set()

    def is_unusable(self, version: Version) -> bool:
        """Whether a version needs a fetch before a name may link to it. Blocks."""
        if version.path in self._unchecked:
            with contextlib.suppress(MegalfsError):  # a check without a result finds no damage
                return not is_whole(self._store, version)
        return is_gone(version.path)
