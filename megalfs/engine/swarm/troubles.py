"""Logs a problem when it begins or recurs, rather than at every check."""

import logging
from collections import OrderedDict
from collections.abc import Callable, Hashable

log = logging.getLogger(__name__)

QUIET_S = 600.0  # a problem that is not seen for this long counts as ended


class Troubles:
    """The current problems of one component."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen: OrderedDict[Hashable, float] = OrderedDict()  # oldest first

    def say(self, text: str, *, topic: Hashable = None) -> None:
        """Logs a warning, unless the problem is already known.

        Args:
            topic: identifies the problem if its text may change.
        """
        if self.begins(text if topic is None else topic):
            log.warning("%s", text)

    def begins(self, topic: Hashable) -> bool:
        """Records a problem, and returns whether it is new."""
        now = self._now()
        while self._seen and now >= next(iter(self._seen.values())) + QUIET_S:
            self._seen.popitem(last=False)
        is_new = self._seen.pop(topic, None) is None
        self._seen[topic] = now
        return is_new

    def end(self, topic: Hashable) -> bool:
        """Ends a problem, so that a recurrence is logged again. Returns whether it was active."""
        return self._seen.pop(topic, None) is not None
