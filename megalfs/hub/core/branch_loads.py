"""Decides whether a client's request begins a load, for which the Hub is asked again, or continues one.

Clients do not say when a load begins. But a load sends its requests in quick succession, and none of them twice.

A node asks the Hub for a branch when a load begins. Loads that begin within a second share the answer. A load
counts as continued, for at most a minute, while its requests are all different and less than a second apart. An
answer about a commit is reused for ten minutes. Answers outlast a change of `hub_upstream`.
"""

from msgspec import Struct

TOGETHER_S = 1.0


class Asking(Struct, frozen=True):
    """One request of a client.

    Attributes:
        what: its method, path and range.
        at: its arrival, by a monotonic clock.
    """

    what: str
    at: float


class Load:
    """The requests that have shared one answer of the Hub."""

    def __init__(self) -> None:
        self._arrivals: dict[str, float] = {}
        self._last_at = 0.0

    def includes(self, asking: Asking, answered_at: float) -> bool:
        """Whether a request has begun together with the load, or continues it."""
        if asking.at - answered_at <= TOGETHER_S or self._arrivals.get(asking.what) == asking.at:
            return True
        return asking.what not in self._arrivals and asking.at - self._last_at <= TOGETHER_S

    def add(self, asking: Asking) -> None:
        """Notes that a request has got the answer."""
        self._arrivals[asking.what] = asking.at
        self._last_at = max(self._last_at, asking.at)
