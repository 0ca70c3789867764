"""The one policy for repeating a failed request.

    listing = Retries(LONG).run(catalog.list)

An operation only says whether its error is lasting, and its caller chooses a `Patience`. The policy does the rest:

| the error | what happens |
|---|---|
| is lasting | it is raised at once |
| is a `NoConnectionError` of a source that has never answered | it is repeated for `absent_s` |
| carries a `Retry-After` | that pause is obeyed. If it is too long, the error is raised |
| follows progress | the request is repeated at once, and the time starts anew |
| is any other | the pauses double until the time is over |
"""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable

from msgspec import Struct

from megalfs.errors import MegalfsError, TemporaryError

log = logging.getLogger(__name__)


FIRST_PAUSE_S = 0.5
REFUSED_S = 3600.0  # an unchanged login that was refused rests this long, since servers lock its account
QUIET_S = 3.0  # a shorter wait gives no warning


class NoConnectionError(TemporaryError):
    """No connection to a server has come about."""


class Patience(Struct, frozen=True):
    """How long a failing request is repeated.

    Attributes:
        for_s: counts from the first failure.
        asked_s_max, asked_max: the longest `Retry-After` that is obeyed, and how many are obeyed beyond `for_s`.
        tries_min: for requests whose time-out is longer than `for_s`.
        pause_s_max: the pauses double up to this length.
    """

    for_s: float
    asked_s_max: float = 0.0
    asked_max: int = 0
    tries_min: int = 1
    pause_s_max: float = 4.0


NONE = Patience(0.0)
BRIEF = Patience(1.5, asked_s_max=3.0, asked_max=2)
"""A cache or another source can stand in, or a client waits that has a time-out of 10 s."""
LONG = Patience(60.0, asked_s_max=300.0, asked_max=5)
"""The only source. The Hub counts requests per five minutes, and its clients obey five pauses."""


def is_retryable(error: MegalfsError) -> bool:
    """Whether an error may pass, by its class."""
    return error.is_retryable


class Retries:
    """The tries of one operation. Not thread-safe.

    Attributes:
        patience: may be replaced between two tries.
        paused_s: the sum of the pauses since the first failure.
    """

    def __init__(
        self,
        patience: Patience,
        *,
        is_passing: Callable[[MegalfsError], bool] = is_retryable,
        absent_s: float | None = None,
        shown: str = "",
    ) -> None:
        """
        Args:
            absent_s: for a source that has not answered yet, how long it may take no connection.
            shown: names the source in a warning about a long wait. Without it, there is no warning.
        """
        self.patience = patience
        self._is_passing = is_passing
        self._absent_s = absent_s
        self._shown = shown
        self._has_progressed = self._has_warned = False
        self._failed_at = 0.0
        self.paused_s = 0.0
        self._failures = self._asked = 0  # since the last progress

    def progressed(self) -> None:
        """Notes that bytes have arrived."""
        self._has_progressed, self._absent_s = True, None
        self._failures = self._asked = 0

    def pause_after(self, error: MegalfsError) -> float | None:
        """The seconds before the next try. None if there is no next try."""
        if not isinstance(error, NoConnectionError):
            self._absent_s = None
        has_progressed, self._has_progressed = self._has_progressed, False
        if self._absent_s == 0 or not self._is_passing(error):
            return None
        if has_progressed and error.retry_after_s is None:
            return 0.0
        if not self._failures:
            self._failed_at, self.paused_s = time.monotonic(), 0.0
        self._failures += 1
        if (pause_s := self._next_pause_s(error.retry_after_s)) is not None:
            self.paused_s += pause_s
            self._tell(error, pause_s)
        return pause_s

    @property
    def _patience_now(self) -> Patience:
        return self.patience if self._absent_s is None else Patience(self._absent_s, pause_s_max=1.0)

    def _next_pause_s(self, asked_s: float | None) -> float | None:
        patience = self._patience_now
        left_s = patience.for_s - max(time.monotonic() - self._failed_at, self.paused_s)
        own_s = min(FIRST_PAUSE_S * 2.0 ** min(self._failures - 1, 16), patience.pause_s_max)
        if asked_s is not None:
            self._asked += 1
            if asked_s > patience.asked_s_max:
                return None
            if self._asked <= patience.asked_max:
                return asked_s
            return max(asked_s, min(own_s, left_s)) if asked_s < left_s else None
        if self._failures < patience.tries_min:
            return own_s
        return min(own_s, left_s) if left_s > 0 else None

    def _tell(self, error: MegalfsError, pause_s: float) -> None:
        log.info("%s; trying again in %.1f s", error, pause_s)
        if self._shown and error.retry_after_s is not None and pause_s > QUIET_S:
            log.warning("%s asks for a pause; waiting %.0f s", self._shown, pause_s)
        elif self._shown and not self._has_warned and self.paused_s > QUIET_S:
            self._has_warned = True
            log.warning(
                "waiting up to %.0f s for %s, which is unavailable", self._patience_now.for_s, self._shown
            )

    def wait(self, error: MegalfsError, stop: threading.Event | None = None) -> None:
        """Blocks until the next try is due. Raises the error if there is none, or `stop` is set."""
        pause_s = None if stop is not None and stop.is_set() else self.pause_after(error)
        if pause_s is None or (stop or threading.Event()).wait(pause_s):
            raise error

    async def wait_async(self, error: MegalfsError) -> None:
        """As `wait`, on the event loop."""
        if (pause_s := self.pause_after(error)) is None:
            raise error
        await asyncio.sleep(pause_s)

    def run[T](self, request: Callable[[], T], stop: threading.Event | None = None) -> T:
        """Calls a blocking function until it succeeds. Raises its last error."""
        while True:
            try:
                return request()
            except MegalfsError as error:
                self.wait(error, stop)

    async def run_async[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """As `run`, on the event loop."""
        while True:
            try:
                return await request()
            except MegalfsError as error:
                await self.wait_async(error)
