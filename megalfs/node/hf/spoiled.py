"""Remembers the files of which a client may have got wrong bytes.

Such a client must not resume its download. It may return days later, so each file also gets a mark on the disk.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from megalfs.formats.ids import Oid

log = logging.getLogger(__name__)

KEPT_S = 30 * 86400.0


class SpoiledFiles:
    """One for each node. Owned by the event loop."""

    def __init__(self, directory: Path, now: Callable[[], float]) -> None:
        self._directory = directory
        self._now = now
        self._noted_at: dict[Oid, float] = {}
        self._earlier: set[str] = set()  # the marks of earlier runs
        self._restore()  # before the node listens, since a client may be waiting to resume

    def _restore(self) -> None:
        """Reads the marks of earlier runs, and removes old ones."""
        with suppress(OSError):
            for mark in self._directory.iterdir():
                with suppress(OSError):
                    if time.time() - mark.stat().st_mtime < KEPT_S:  # noqa: TID251 - the age of a file
                        self._earlier.add(mark.name)
                    else:
                        mark.unlink()

    def note(self, oid: Oid) -> None:
        """Marks a file. This is rare, so it writes at once: the mark must exist before a client learns of the fault."""
        self._noted_at[oid] = self._now()
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._directory / str(oid)).touch()
        except OSError as error:
            log.warning("cannot record that a client got wrong bytes of %s: %s", oid, error)

    def has(self, oid: Oid, *, since: float = -math.inf) -> bool:
        """Whether a file was marked after a time of this run, or by default at all."""
        return self._noted_at.get(oid, -math.inf) > since or (
            since == -math.inf and str(oid) in self._earlier
        )
