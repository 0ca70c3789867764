"""Lets one of several equal pulls on a machine write first. The others then find the files in place.

Otherwise each rank of a job would download and allocate the whole model. Also, rclone damages a file that one process
opens while another replaces it. A pull goes on without the lock if it cannot get it, as pulls of several machines do.

The lock is a byte range of the nearest directory that exists at the destination. It needs no file and no common root.
Its offset is a hash of the pull, followed by a random number for the holder. Its length is the holder's heartbeat.

Pulls are equal if they have the same targets, destination, sources, choice of files, `--force`, `--wait-peers` and
`--limit-down`. If the working pull fails, a second resumes its work, and then the rest run together. They also go
on if it is stopped for 10 seconds.

Limits:

- Tasks with separate roots each hash the files. With `--layers` or `--experts`, they also download separately. Give
  the tasks of a machine one root, as is the default.
- Separate roots each download a single published file, because its access list comes with its bytes. Use one root,
  or publish the file's directory.
- A pull also waits for another user's equal pull, however slow. Give your pull another `--wait-peers`, which makes
  it unequal.
- Without a source, the last tasks fail only after three times `--wait-peers`. Lower `--wait-peers`.
"""

import asyncio
import os
import random
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import lock_bytes, other_lock, unlock_bytes
from megalfs.engine.disk.paths import real_path

# The second holder resumes after a killed one. Waiting for all would add up their times to hash the files, or to fail.
HOLDERS_MAX = 2
BEAT_S = 1.0
SILENCE_S_MAX = 10.0  # the holder may be stopped, as by Ctrl-Z
POLL_S_MIN, POLL_S_MAX = 0.01, 0.25
_PULLS, _HOLDERS, _BEATS = 1 << 26, 1 << 14, 1 << 22  # the parts of an offset
_WON = 2  # the first length of a holder's lock; a pull that still checks for rivals locks one byte
_random = random.SystemRandom()  # the ranks of a job often seed `random` alike


class PullLock:
    """The lock of one pull command."""

    def __init__(self) -> None:
        self.is_waiting = False
        self._held = ExitStack()

    async def acquire(self, place: Path, what: str) -> None:
        """Waits for other pulls of `what` to `place`, and takes the lock if it is free then."""
        place, digest = real_path(place), sha256(os.fsencode(what)).digest()
        clock, holders = asyncio.get_running_loop().time, set[int]()
        began = heard_at = clock()
        last: range | None = None
        try:
            with suppress(OSError):
                while other := self._try(place, digest):
                    self.is_waiting = True
                    if other != last:
                        last, heard_at = other, clock()
                    if len(other) >= _WON:
                        holders.add(other.start)
                    if len(holders) > HOLDERS_MAX or clock() - heard_at > SILENCE_S_MAX:
                        break
                    pause_s = min(POLL_S_MIN + (clock() - began) / 20, POLL_S_MAX)
                    await asyncio.sleep(_random.uniform(pause_s / 2, pause_s))
        finally:
            self.is_waiting = False

    def close(self) -> None:
        """Releases the lock, if this pull has it."""
        with suppress(OSError):
            self._held.close()

    def _try(self, place: Path, digest: bytes) -> range | None:
        """Takes the lock, or returns that of another pull. Two pulls that try at the same moment may both give way."""
        with ExitStack() as stack:
            opened: dict[Path, int] = {}

            def ranges() -> Iterator[tuple[int, int]]:
                for directory in _writable_directories(place):
                    if directory not in opened:
                        opened[directory] = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                        stack.callback(os.close, opened[directory])
                    hashed = sha256(digest + bytes(place.relative_to(directory))).digest()
                    yield opened[directory], int.from_bytes(hashed) % _PULLS * _HOLDERS * _BEATS

            def other() -> range | None:
                """The lock of an equal pull. A range that is too long for a heartbeat belongs to another program."""
                found = (other_lock(fd, start, start + _HOLDERS * _BEATS) for fd, start in ranges())
                return next((each for each in found if each and each.stop - each.start < _BEATS), None)

            if (held := other()) or (nearest := next(ranges(), None)) is None:
                return held
            fd, start = nearest[0], nearest[1] + _random.randrange(_HOLDERS) * _BEATS
            lock_bytes(fd, start)
            stack.callback(unlock_bytes, fd)
            if held := other():
                return held
            lock_bytes(fd, start, _WON)
            stack.callback(asyncio.create_task(_beat(fd, start)).cancel)
            self._held = stack.pop_all()
        return None


async def _beat(fd: int, start: int) -> None:
    with suppress(OSError):
        for length in range(_WON + 1, _BEATS):
            await asyncio.sleep(BEAT_S)
            lock_bytes(fd, start, length)


def _writable_directories(place: Path) -> Iterator[Path]:
    """The directories at and above a place, the nearest first. A holder may have made those below its lock."""
    for directory in filter(on_disk.is_dir, (place, *place.parents)):
        if not os.access(directory, os.R_OK | os.W_OK):
            return
        yield directory
