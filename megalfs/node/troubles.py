"""What is wrong at the moment: said when it begins and when it comes back, not each time somebody looks."""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Hashable

log = logging.getLogger(__name__)

QUIET_S = 600.0  # what was not seen for so long has ended, though nobody said so


class Troubles:
    """Of one owner."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen: OrderedDict[Hashable, float] = OrderedDict()  # oldest first

    def say(self, text: str, *, topic: Hashable = None) -> None:
        """Logs a warning, unless it is known.

        Args:
            topic: what the trouble is, where its text may change meanwhile.
        """
        if self.begins(text if topic is None else topic):
            log.warning("%s", text)

    def begins(self, topic: Hashable) -> bool:
        """Notes a trouble; whether it is new."""
        now = self._now()
        while self._seen and now >= next(iter(self._seen.values())) + QUIET_S:
            self._seen.popitem(last=False)
        is_new = self._seen.pop(topic, None) is None
        self._seen[topic] = now
        return is_new

    def end(self, topic: Hashable) -> bool:
        """It is well now: the next time is news again. Returns whether it was not."""
        return self._seen.pop(topic, None) is not None
