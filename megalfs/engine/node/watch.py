"""Checks the served files periodically, and rehashes those that were modified.

All files recover in the same way. Any process that finds a changed file marks it suspect in the index. The next scan
hashes it once, and the file is then served again or recorded as changed. A missing file needs no mark: it is served
again as soon as it is back. A small file does not wait for the scan, since `Store.open` hashes it.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import batched
from pathlib import Path

from msgspec import Struct

from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.stamp import Stamp, stamp_of
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import repeat, stretched
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.store.batches import FILES_MAX
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.foreign import ForeignOwner
from megalfs.engine.store.index import Blob
from megalfs.engine.store.root import Root
from megalfs.engine.store.state import FileState, state_of
from megalfs.engine.store.touched import SMALL_FILE_BYTES_MAX
from megalfs.engine.writing.gc import temporaries
from megalfs.engine.writing.journal import remove_left_behind

log = logging.getLogger(__name__)

LOOK_S = 5.0
LOOK_BLOBS, LOOK_S_MAX = 100, 30.0  # more blobs get longer pauses; a request for a changed one ends the pause
REST_SHARE = 50  # pause as a multiple of the scan time; scanning 100,000 files takes a second
# A file that was moved, unmounted or overwritten is back, or known to differ, within seconds.
AWAY_S = 10.0
REREAD_S = 10.0  # the pause after read errors, or REST_SHARE times as long as the reads took
LOGGED_FILES_MAX = 8  # if more files enter one state together, only their count is logged

_NEWS = {
    FileState.WHOLE: "is whole, and is served again",
    FileState.SUSPECT: "was written to, and is served again when it has been hashed",
    FileState.UNREADABLE: "is not readable by this user, or its disk fails; it is not served until it can be read",
    FileState.CHANGED: "holds other bytes, and is not served; megalfs publish serves the new content",
    FileState.MISSING: "is gone, and is not served until it is back",
}


class Rehashing(Struct):
    """The blob that is being hashed again; sizes in bytes."""

    oid: Oid
    size: int
    done: int = 0


class Watch:
    """Watches the files of one node. Start `run` as a background task."""

    def __init__(
        self,
        store: Store,
        *,
        returned: Callable[[Oid], None],
        owner: Callable[[], ForeignOwner | None] = lambda: None,
    ) -> None:
        """
        Args:
            returned: called on the event loop for a blob that is served again.
            owner: tells which changed files another program has updated.
        """
        self.hashing: Rehashing | None = None
        self._store = store
        self._returned = returned
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._wake = asyncio.Event()
        self._stop = StopSignal()
        self._states: dict[Oid, FileState] = {}
        self._away: dict[Oid, tuple[tuple[Stamp | None, ...], float]] = {}
        self._reported: set[Oid] = set()  # the log has said that these are not served
        self._reread_at = 0.0
        self._is_running = False

    def wake(self) -> None:
        """Triggers a scan now, because a file was found changed."""
        self._wake.set()

    def expects(self, blob: Blob) -> bool:
        """Whether a blob that could not be opened will probably be served soon. Thread-safe."""
        if not self._is_running or not blob.places:  # a newer version has replaced it
            return False
        state = state_of(blob)
        if state in {FileState.WHOLE, FileState.SUSPECT}:
            self._loop.call_soon_threadsafe(self.wake)
            return True
        return self._note_away(blob) < AWAY_S

    def _note_away(self, blob: Blob) -> float:
        """Notes that no file holds a blob. Returns the seconds since its files were last seen to change."""
        seen = tuple(None if hangs(place.path) else stamp_of(place.path) for place in blob.places)
        now = self._loop.time()
        before, since = self._away.get(blob.oid, (None, now))
        if seen != before:  # the file is still being written
            since = now
        self._away[blob.oid] = seen, since
        return now - since

    def counts(self) -> dict[str, int]:
        """The number of blobs in each state at the last scan. Newer blobs count as whole. Thread-safe."""
        found = Counter(self._states.values())
        found[FileState.WHOLE] = max(0, self._store.count() - found.total() + found[FileState.WHOLE])
        return {state.value: found[state] for state in FileState}

    def odd(self) -> dict[str, FileState]:
        """The blobs that were not whole at the last scan. Thread-safe."""
        return {str(oid): state for oid, state in self._states.items() if state is not FileState.WHOLE}

    async def run(self) -> None:
        """Scans until cancelled."""
        self._is_running = True
        self._stop.clear()
        try:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(_sweep, self._store.root)
            took_s = math.inf

            async def scan() -> float:
                nonlocal took_s
                before_s, took_s = took_s, await self._look()
                pause_s = stretched(LOOK_S, len(self._states), per=LOOK_BLOBS, up_to_s=LOOK_S_MAX)
                # One slow scan has probably waited for a mount.
                return max(pause_s, REST_SHARE * min(before_s, took_s))

            await repeat(scan, LOOK_S, wake=self._wake, about="cannot check the served files")
        finally:
            self._is_running = False
            self._stop.set()

    async def _look(self) -> float:
        """Rehashes suspect files. Returns the seconds that the scan took, without the hashing."""
        started = self._loop.time()
        states = await asyncio.to_thread(self._store.states)
        took_s = self._loop.time() - started
        if FileState.MISSING in states.values() and await asyncio.to_thread(
            self._store.root.processes.is_removing
        ):
            # The records of removed files go a moment later. The next scan finds any file that is really lost.
            states = {
                oid: self._states.get(oid, FileState.WHOLE) if state is FileState.MISSING else state
                for oid, state in states.items()
            }
        before, self._states = self._states, states
        await self._tell(
            {oid: state for oid, state in states.items() if state is not before.get(oid, FileState.WHOLE)}
        )
        unread = [oid for oid, state in states.items() if state is FileState.UNREADABLE]
        await self._hash_all([oid for oid, state in states.items() if state is FileState.SUSPECT])
        if unread and (started := self._loop.time()) >= self._reread_at:
            await self._hash_all(unread)
            if FileState.UNREADABLE in self._states.values():
                self._reread_at = started + max(REREAD_S, REST_SHARE * (self._loop.time() - started))
        return took_s

    async def _hash_all(self, suspects: Sequence[Oid]) -> None:
        hashed: dict[Oid, FileState] = {}
        for batch in batched(suspects, FILES_MAX, strict=False):
            for blobs in await asyncio.to_thread(self._groups, batch):
                hashed |= (news := await self._hash(blobs))
                if len(suspects) <= LOGGED_FILES_MAX:
                    await self._tell(news)
        if len(suspects) > LOGGED_FILES_MAX:
            await self._tell(hashed)

    def _groups(self, oids: Sequence[Oid]) -> list[list[Blob]]:
        """The small blobs together, since a transaction costs more than hashing one; then each large blob. Blocks."""
        blobs = self._store.blobs(oids)
        small = [blob for blob in blobs if blob.size <= SMALL_FILE_BYTES_MAX]
        return [small, *([blob] for blob in blobs if blob.size > SMALL_FILE_BYTES_MAX)]

    async def _hash(self, blobs: Sequence[Blob]) -> dict[Oid, FileState]:
        """Hashes the changed files of these blobs, and returns their new states."""

        def in_turn() -> Iterator[Blob]:
            for blob in blobs:
                self._stop.go_on()
                self.hashing = Rehashing(blob.oid, blob.size)
                yield blob

        def recheck() -> dict[Oid, FileState]:
            self._store.checks.recheck_all(in_turn(), progress=self._hashed)
            return {blob.oid: state_of(blob) for blob in self._store.blobs(each.oid for each in blobs)}

        try:
            states = await asyncio.to_thread(recheck)
        finally:
            self.hashing = None
        news: dict[Oid, FileState] = {
            oid: state for oid, state in states.items() if state not in {FileState.SUSPECT, self._states[oid]}
        }
        self._states |= states
        return news

    def _hashed(self, size: int) -> None:
        self._stop.go_on()
        if self.hashing is not None:
            self.hashing.done += size

    async def _tell(self, news: Mapping[Oid, FileState]) -> None:
        """Logs the files that changed state, and offers recovered files again.

        A blob that a newer version has replaced, or that was evicted from the Hub's cache, is not reported as missing.
        Neither is a file that has returned since the scan.
        """
        paths = await asyncio.to_thread(self._note, news)
        for state, text in _NEWS.items():
            these = [oid for oid in paths if news[oid] is state]
            if state is FileState.WHOLE:
                these = [oid for oid in these if oid in self._reported]
                self._reported.difference_update(these)
            else:
                self._reported.update(these)
            for oid in these if len(these) <= LOGGED_FILES_MAX else ():
                log.warning("%s %s (%s)", paths[oid], text, str(oid)[:12])
            if len(these) > LOGGED_FILES_MAX:
                log.warning("%d files: each %s; megalfs ls lists them", len(these), text)
        for oid in news:
            if news[oid] is FileState.WHOLE:
                self._away.pop(oid, None)
                self._returned(oid)

    def _note(self, news: Mapping[Oid, FileState]) -> dict[Oid, Path]:
        """Starts the wait for all lost files together, and returns a path of each blob. Blocks."""
        from megalfs.engine.store.holdings import without_evicted  # a pull needs none of its modules

        paths, oids = {}, list(news)
        for batch in batched(oids, FILES_MAX, strict=False):
            for blob in self._store.blobs(batch):
                left = without_evicted(self._store, blob, self._owner()).places
                if left and (news[blob.oid] is not FileState.MISSING or state_of(blob) is FileState.MISSING):
                    paths[blob.oid] = left[0].path
                if blob.places and news[blob.oid] not in {FileState.WHOLE, FileState.SUSPECT}:
                    self._note_away(blob)
        return paths


def _sweep(root: Root) -> None:
    remove_left_behind(root)
    for path in temporaries(root):
        path.unlink(missing_ok=True)
