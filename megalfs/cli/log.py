"""A server's log lines: time, level, event and facts, as text or as one JSON object each.

Under systemd the journal adds the time, and reads the level from the start of the line. Values may come from peers. Any
value that is not a plain word is quoted, so that a peer cannot forge a log line.
"""

import json
import os
import re
import threading
import time
from collections.abc import Callable, Mapping

from msgspec import Struct

type Facts = Mapping[str, str | float]

_LEVELS = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}  # syslog priorities
_WORD = re.compile(r"[^\s\"=\\]+\Z")
SENT_S = 60.0


class Lines(Struct, frozen=True):
    """How lines are written: as text or as JSON, and whether the journal reads them."""

    as_json: bool
    is_journal: bool = False

    def line(self, level: str, event: str, facts: Facts | None = None) -> str:
        """Formats one line, without the newline."""
        facts = facts or {}
        if self.as_json:
            at = round(time.time(), 3)  # noqa: TID251 - a date for people and for other machines' logs
            return json.dumps({"time": at, "level": level, "event": event, **facts})
        shown = " ".join([event, *(f"{name}={_value(value)}" for name, value in facts.items())])
        if self.is_journal:
            return f"<{_LEVELS[level]}>{shown}"
        return f"{time.strftime('%Y-%m-%dT%H:%M:%S%z')} {level} {shown}"


class SentSummary:
    """Keeps transfers from filling a text log: the first one gets a line, those of the next minute share one."""

    def __init__(self, write: Callable[[Facts], None]) -> None:
        self._write = write
        self._lock = threading.Lock()
        self._timer: threading.Timer | None = None
        self._count, self._bytes = 0, 0

    def add(self, facts: Facts) -> None:
        """Takes the facts of one `sent` event."""
        with self._lock:
            if self._timer is not None:
                self._count, self._bytes = self._count + 1, self._bytes + int(facts["bytes"])
                return
            self._write(facts)
            self._timer = threading.Timer(SENT_S, self.flush)
            self._timer.daemon = True
            self._timer.start()

    def flush(self) -> None:
        """Writes the sum of the transfers that have no line yet."""
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            if self._count:
                self._write({"transfers": self._count, "bytes": self._bytes})
            self._timer, self._count, self._bytes = None, 0, 0


def _value(value: str | float) -> str:
    if not isinstance(value, str):
        return f"{value:.3f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
    return value if _WORD.match(value) and value.isprintable() else json.dumps(value)


def is_journal(environ: Mapping[str, str], fd: int) -> bool:
    """Whether systemd's journal reads this file descriptor."""
    try:
        found = os.fstat(fd)
    except OSError:
        return False
    return environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"
