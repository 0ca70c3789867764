"""A token bucket that many threads share: bytes per second, up or down.

The bucket may go into debt: a caller takes the bytes that it is about to move, and sleeps until the debt is paid. So
large granules need no large burst. Lanes get roughly fair shares, because each takes about one granule at a time.

A node has a total limit and a limit per tier, which can protect a slow link between racks.
"""

import threading
import time
from typing import Protocol

from megalfs.config import Settings
from megalfs.engine.protocol.topology import Tier

# Tokens saved up while idle, in seconds of rate: enough to hide scheduling jitter, too short for a visible burst.
BURST_S = 0.05


class Limiter(Protocol):
    """What a lane needs of a limit."""

    @property
    def rate(self) -> float | None:
        """Bytes per second, or None."""

    def wait(self, count: int, stop: threading.Event) -> None:
        """Blocks until `count` bytes may move, or until `stop` is set."""

    def give_back(self, count: int) -> None:
        """Refunds `count` bytes that were reserved but not transferred. A negative count is a debt."""


class RateLimiter:
    """Limits the sum of all callers to `rate` bytes per second; None is no limit."""

    def __init__(self, rate: float | None) -> None:
        self.rate = rate
        self._lock = threading.Lock()
        self._tokens = 0.0
        self._at = time.monotonic()

    def debt_s(self, count: int) -> float:
        """Takes `count` bytes and returns how long the caller must wait before moving them."""
        rate = self.rate  # it may change meanwhile
        if rate is None:
            return 0.0
        with self._lock:
            now = time.monotonic()
            self._tokens = min(self._tokens + (now - self._at) * rate, rate * BURST_S) - count
            self._at = now
            return max(0.0, -self._tokens / rate)

    def wait(self, count: int, stop: threading.Event) -> None:
        """Blocks until `count` bytes may move, or until `stop` is set."""
        delay_s = self.debt_s(count)
        if delay_s > 0:
            stop.wait(delay_s)

    def give_back(self, count: int) -> None:
        """Refunds `count` bytes that were reserved but not transferred. A negative count is a debt."""
        if self.rate is not None:
            with self._lock:
                self._tokens += count

    def within(self, narrower: RateLimiter | None) -> Limiter:
        """This limit and a narrower one of the same kind, such as that of one tier."""
        return self if narrower is None else _Both(self, narrower)


class _Both:
    """Two limits at once: the longer wait holds."""

    def __init__(self, wider: RateLimiter, narrower: RateLimiter) -> None:
        self._limits = (wider, narrower)

    @property
    def rate(self) -> float | None:
        return min((limit.rate for limit in self._limits if limit.rate is not None), default=None)

    def wait(self, count: int, stop: threading.Event) -> None:
        wider, narrower = self._limits
        delay_s = max(wider.debt_s(count), narrower.debt_s(count))
        if delay_s > 0:
            stop.wait(delay_s)

    def give_back(self, count: int) -> None:
        for limit in self._limits:
            limit.give_back(count)


class TierLimits:
    """One limiter for everything and one per tier, in each direction; shared by all lanes."""

    def __init__(self, settings: Settings) -> None:
        self.all_up = RateLimiter(settings.limit_up)
        self.all_down = RateLimiter(settings.limit_down)
        self._up = {
            Tier.RACK: RateLimiter(settings.limit_up_rack),
            Tier.ZONE: RateLimiter(settings.limit_up_zone),
            Tier.FAR: RateLimiter(settings.limit_up_far),
        }
        self._down = {
            Tier.RACK: RateLimiter(settings.limit_down_rack),
            Tier.ZONE: RateLimiter(settings.limit_down_zone),
            Tier.FAR: RateLimiter(settings.limit_down_far),
            Tier.ORIGIN: RateLimiter(settings.limit_down_origin),
        }

    def change(self, settings: Settings) -> None:
        """Applies new rates, also to running transfers."""
        self.all_up.rate, self.all_down.rate = settings.limit_up, settings.limit_down
        for tier, limiter in self._up.items():
            limiter.rate = getattr(settings, f"limit_up_{tier.name.lower()}")
        for tier, limiter in self._down.items():
            limiter.rate = getattr(settings, f"limit_down_{tier.name.lower()}")

    def up(self, tier: Tier) -> Limiter:
        """The limiter for uploads to this tier."""
        return self.all_up.within(self._up.get(tier))

    def down(self, tier: Tier) -> Limiter:
        """The limiter for downloads from this tier."""
        return self.all_down.within(self._down.get(tier))
