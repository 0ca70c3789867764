"""An event loop on a virtual clock: timers cost no real time, and the order of events is the same in each run.

Work for threads runs in the loop, at once. If no task or timer is due any more, `select` raises `HangError` instead of
sleeping for ever.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any


class HangError(AssertionError):
    """Every task waits, and no timer is set."""


class _Selector(selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        if timeout is None:
            raise HangError(f"every task waits for ever, {self.now:.1f} s after the start")
        self.now += max(0.0, timeout)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """As any event loop; `time()` begins at 0."""

    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        done: asyncio.Future[T] = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - raised in the awaiting task, as from a thread
            done.set_exception(error)
        return done


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs work on a virtual clock; raises HangError where it would wait for ever."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(work)
