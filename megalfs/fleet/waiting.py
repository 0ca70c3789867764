"""Finds out what the fetches of this machine wait for: its disk, its link or its sources."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.net.interfaces import interfaces

if TYPE_CHECKING:
    from megalfs.fleet.core.machines import Cause

FULL_SHARE = 0.7  # of the link's speed, or of `limit_down`


class Waiting:
    """Samples the threads of this process between two reports. Methods block briefly."""

    def __init__(self) -> None:
        self._samples: list[bool] = []

    def sample(self) -> None:
        """Notes whether a thread waits for a disk. That also shows for a network file system and a cgroup's limit."""
        states = []
        for thread in on_disk.glob(Path("/proc/self/task"), "*"):
            with suppress(OSError):  # it has ended
                states.append((thread / "stat").read_bytes().rpartition(b") ")[2][:1])
        self._samples.append(b"D" in states)

    def cause(self, *, rate: int, limit: int | None, source_count: int) -> Cause:
        """The cause since the last call. It is "" if only a comparison with other machines can tell.

        Args:
            rate, limit: of all downloads, in bytes per second.
            source_count: the peers and origins that have sent bytes lately.
        """
        samples, self._samples = self._samples, []
        speed = sum(each.speed_mbit() for each in interfaces()[:1]) * 125_000
        if 2 * sum(samples) > len(samples):
            return "disk"
        if any(most and rate >= FULL_SHARE * most for most in (limit, speed)):
            return "link"
        return "" if source_count else "sources"
