"""Remembers the origins, buckets and servers that fail or stay silent, so that later files do not wait for them.

The table only counts. Each caller decides how many failures, or how long a silence, it accepts. A caller that must
forget sooner than the process has a table of its own.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from collections.abc import Hashable

    from megalfs.errors import MegalfsError


class Failures(Struct, frozen=True):
    """The requests that a source has not answered since its last answer. Times are those of `time.monotonic`."""

    count: int
    first_at: float
    last_at: float
    error: MegalfsError | None


class FailingSources:
    """The failures of each source, by its host or URL."""

    def __init__(self) -> None:
        self._rows: dict[Hashable, Failures] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def of(self, source: Hashable) -> Failures | None:
        """None if the source has not failed since its last answer."""
        return self._rows.get(source)

    def unanswered(self, source: Hashable, error: MegalfsError | None = None) -> None:
        """Notes a request that has failed with `error`, or that still waits."""
        now = time.monotonic()
        before = self._rows.get(source) or Failures(0, now, now, None)
        self._rows[source] = Failures(before.count + 1, before.first_at, now, error)

    def answered(self, source: Hashable) -> None:
        """Forgets the failures of one source."""
        self._rows.pop(source, None)

    def clear(self) -> None:
        """Gives all sources another chance."""
        self._rows.clear()


OF_PROCESS = FailingSources()
