"""How many connections a web server gets. All downloads of this process from one host share that number.

`engine/protocol/pipe.py` has the rule. This module feeds it from the threads that read, and divides the result.
"""

import os
import threading
import time
from urllib.parse import urlsplit

from megalfs.engine.protocol.pipe import FIRST_CONNECTIONS_MAX, ConnectionTrials, Pipe

CONNECTIONS_FIRST = 4
CONNECTIONS_MAX = 32
REMEMBERED_S = 60.0  # after the last download from a host


class _Host:
    def __init__(self) -> None:
        self.used_at = time.monotonic()
        self.pipe = Pipe()
        self.trials = ConnectionTrials(fewest=CONNECTIONS_FIRST, most=CONNECTIONS_MAX)
        self.open = self.busy = 0  # connections; those with a request
        self.downloads = 0  # with a connection


_lock = threading.Lock()
_hosts: dict[str, _Host] = {}


def _forget_all() -> None:
    global _lock  # noqa: PLW0603 - a thread of the parent may have held it
    _lock = threading.Lock()
    _hosts.clear()


os.register_at_fork(after_in_child=_forget_all)


def widest_host() -> int:
    """The most connections that a host in use gets. It is 0 if none gets more than at first."""
    with _lock:
        counts = [host.trials.count for host in _hosts.values() if host.open]
    return max((count for count in counts if count > CONNECTIONS_FIRST), default=0)


class Share:
    """One download's part of a host's connections. It is always at least one. Thread-safe."""

    def __init__(self, url: str) -> None:
        self.open = 0
        with _lock:
            old = time.monotonic() - REMEMBERED_S
            for name in [name for name, host in _hosts.items() if not host.open and host.used_at < old]:
                del _hosts[name]
            self._host = _hosts.setdefault(urlsplit(url).netloc, _Host())

    @property
    def count(self) -> int:
        """The connections that this download may have."""
        host = self._host
        return max(1, host.trials.count // max(1, host.downloads + (not self.open)))

    def pipe(self) -> Pipe:
        """The round trip, and `count`."""
        return Pipe(round_trip_s=self._host.pipe.round_trip_s, connections=self.count)

    def take(self) -> bool:
        """Counts one more connection, if this download may have it."""
        with _lock:
            host = self._host
            if self.open and (self.open >= self.count or host.open >= host.trials.count):
                return False
            host.downloads += not self.open
            host.trials.start_with(min(host.downloads, FIRST_CONNECTIONS_MAX))
            host.open += 1
            self.open += 1
            return True

    def give_back(self) -> None:
        """Counts one connection less."""
        with _lock:
            host = self._host
            self.open -= 1
            host.open -= 1
            host.downloads -= not self.open
            host.used_at = time.monotonic()

    def count_busy(self, change: int) -> None:
        """Counts a request that begins (1) or ends (-1)."""
        with _lock:
            self._host.busy += change

    def answered(self, seconds: float) -> None:
        """Records the time from a request to its answer. It includes proxies and the server's delay."""
        with _lock:
            pipe = self._host.pipe
            pipe.measured(seconds)
            self._host.trials.start_for(pipe)

    def arrived(self, size: int) -> None:
        """Counts bytes of an answer."""
        with _lock:
            host = self._host
            host.trials.arrived(
                size, busy=host.busy, round_trip_s=host.pipe.round_trip_s, now=time.monotonic()
            )

    def refused(self, asked_at: float) -> None:
        """Records a 429 or 503 for a request that was sent at this `time.monotonic` value."""
        with _lock:
            self._host.trials.refused(busy=self._host.busy, asked_at=asked_at, now=time.monotonic())
