"""Lets other processes write to the index during a long run of transactions.

SQLite has no queue. A waiting writer tries again ten times a second, so it misses the short gaps of a busy writer.
"""

from __future__ import annotations

from time import monotonic, sleep

PAUSE_S = 0.11  # longer than the interval of a waiting writer
TURN_S_MAX = 2.0


class Turns:
    """Measures how long this process has held the write lock without a pause. Its holder calls `begin` and `end`."""

    def __init__(self) -> None:
        self._began_at = self._ended_at = self._held_s = 0.0

    def begin(self) -> None:
        """Notes that a transaction has got the lock."""
        self._began_at = monotonic()
        if self._began_at - self._ended_at >= PAUSE_S:
            self._held_s = 0.0

    def end(self) -> bool:
        """Notes a commit. Returns whether a pause is due."""
        self._ended_at = monotonic()
        self._held_s += self._ended_at - self._began_at
        return self._held_s >= TURN_S_MAX

    @staticmethod
    def pause() -> None:
        """Waits until every waiting writer has tried again."""
        sleep(PAUSE_S)
