"""Reads the kept models and the checkpoints of this machine again, so that damage is found while a good copy exists.

It only records the damage. The keeper and the checkpoints' service then fetch the file again, as for one that is lost.
"""

import asyncio
import fcntl
import hashlib
import logging
import mmap
import os
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.stamp import ChangedError, Stamp, open_regular
from megalfs.engine.net.tasks import repeat
from megalfs.engine.protocol.health import Damage, Trouble
from megalfs.engine.store.damage import review_damage
from megalfs.errors import shortage

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Place

log = logging.getLogger(__name__)

RATE_MIN, RATE_MAX = 8e6, 100e6  # bytes per second
READING_SHARE = 0.25  # of the period, which one pass may take
BLOCK_BYTES = 2 << 20
LOOK_S = 5.0


class _Pass(Struct):
    """When the last pass began, and the last path that it has read; None once it has ended. It survives a restart."""

    began: float
    reached: str | None = None


class Rereading:
    """Use it on the event loop.

    Attributes:
        damage: what is known of this disk.
    """

    def __init__(
        self,
        store: Store,
        period_s: Callable[[], float],
        directories: Callable[[], Iterable[str]],
        troubles: dict[str, Trouble],
        on_damage: Callable[[], None],
    ) -> None:
        self._store, self._period_s, self._directories = store, period_s, directories
        self._troubles, self._on_damage = troubles, on_damage
        self._file = store.root.host / "reread.json"
        self._pass: _Pass | None = None
        self._repaired: set[str] = set()
        self.damage = Damage()

    async def run(self) -> None:
        """Makes the passes."""
        await repeat(self._read_if_due, LOOK_S, about="rereading")

    async def report(self) -> None:
        """Keeps `damage` and the machine's troubles up to date. Other processes, such as a restore, find damage too."""
        await repeat(self._review, LOOK_S, about="rereading")

    async def _review(self) -> None:
        repaired, damaged = await asyncio.to_thread(review_damage, self._store.root, self._store.index)
        if len(damaged) > self.damage.files:
            self._on_damage()
        self._repaired.update(repaired)
        self.damage = Damage(files=len(damaged), repairs=len(self._repaired))
        for topic in ("damaged", "repaired"):
            self._troubles.pop(topic, None)
        if damaged:
            text = f"damaged files that are not repaired: {len(damaged)}, such as {min(damaged)}"
            self._troubles["damaged"] = Trouble(text, "start a machine that has a copy", is_bad=True)
        if repaired:
            text = f"damaged files that were repaired in the last week: {len(repaired)}"
            self._troubles["repaired"] = Trouble(text, "check the disk")

    async def _read_if_due(self) -> None:
        now, period_s = time.time(), self._period_s()  # noqa: TID251 - compared across restarts
        last = self._pass = self._pass or await asyncio.to_thread(self._load)
        if last is None or last.began > now:
            await self._note(_Pass(now))
        elif period_s and (last.reached is not None or now >= last.began + (1 - READING_SHARE) * period_s):
            began, reached = (now, "") if last.reached is None else (last.began, last.reached)
            files = await asyncio.to_thread(self._files, list(self._directories()))
            total = sum(place.stamp.size for _, place in files)
            rate = min(RATE_MAX, max(RATE_MIN, total / (READING_SHARE * period_s)))
            for oid, place in (each for each in files if str(each[1].path) > reached):
                # A second reading tells a bad disk from a passing error.
                if not (await _is_sound(oid, place, rate) or await _is_sound(oid, place, rate)):
                    log.warning("%s is damaged on this disk; it is fetched again", place.path)
                    await asyncio.to_thread(self._store.checks.refute, oid, place.path)
                if place.stamp.size > BLOCK_BYTES:
                    await self._note(_Pass(began, str(place.path)))
            await self._note(_Pass(began))

    def _files(self, directories: Iterable[str]) -> list[tuple[Oid, Place]]:
        """Each file once, by its path."""
        below = (real_path(each) for each in directories if not hangs(each))
        found = (pair for each in below for pair in self._store.index.places_at_or_below(each))
        distinct = {
            (place.stamp.dev, place.stamp.ino): (oid, place) for oid, place in found if not place.is_suspect
        }
        return sorted(distinct.values(), key=lambda each: str(each[1].path))

    def _load(self) -> _Pass | None:
        with suppress(OSError, msgspec.MsgspecError):  # a new pass begins
            return msgspec.json.decode(self._file.read_bytes(), type=_Pass)
        return None

    async def _note(self, state: _Pass) -> None:
        self._pass = state
        with map_os_errors(f"cannot write {str(self._file)!r}"):
            await asyncio.to_thread(write_atomic, self._file, msgspec.json.encode(state))


async def _is_sound(oid: Oid, place: Place, rate: float) -> bool:
    """False if an unchanged file has other bytes than its blob, or cannot be read. Other checks see to changed ones."""
    try:
        reading = await asyncio.to_thread(_UncachedHash, place.path)
    except OSError, ChangedError:
        return True
    with closing(reading):
        try:
            for _ in range(0, place.stamp.size, BLOCK_BYTES):
                await asyncio.sleep(await asyncio.to_thread(reading.next_block, place.stamp) / rate)
        except ChangedError:
            return True
        except OSError as error:
            return shortage(error) is not None
    return reading.hasher.digest() == oid.raw


class _UncachedHash:
    """Hashes a file past the page cache, which may have good bytes where the disk has not. Methods block."""

    def __init__(self, path: Path) -> None:
        self.hasher = hashlib.sha256()
        self._fd, self._offset, self._is_direct = open_regular(path), 0, False
        self._buffer = mmap.mmap(-1, BLOCK_BYTES)  # aligned to pages
        with suppress(OSError):  # the file system has no direct reads
            fcntl.fcntl(self._fd, fcntl.F_SETFL, os.O_DIRECT)
            self._is_direct = True

    def next_block(self, stamp: Stamp) -> int:
        """Returns the number of bytes. Raises ChangedError if the file has lost its stamp."""
        size = os.preadv(self._fd, [self._buffer], self._offset)
        if not stamp.is_untouched(Stamp.of_fd(self._fd)) or not os.fstat(self._fd).st_nlink:
            raise ChangedError("the file has changed")
        if not self._is_direct:
            os.posix_fadvise(self._fd, self._offset, size, os.POSIX_FADV_DONTNEED)
        self.hasher.update(memoryview(self._buffer)[:size])
        self._offset += size
        return size

    def close(self) -> None:
        os.close(self._fd)
