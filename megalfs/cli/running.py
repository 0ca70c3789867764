"""Runs one coroutine as a command: signals ask it to stop, and a second signal kills."""

import asyncio
import gc
import logging
import signal
import threading
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.cli.messages import send_logs_to
from megalfs.cli.signals import received_signal
from megalfs.engine.net.event_loop import run_loop
from megalfs.engine.swarm.events import EVENTS
from megalfs.errors import CancelledByUserError, MegalfsError

if TYPE_CHECKING:
    from megalfs.cli.ui import Ui


class RunResult[T](Struct, frozen=True):
    """The result of the coroutine, and the signal that ended it early, if any."""

    value: T
    signal: signal.Signals | None

    @property
    def exit_code(self) -> int:
        """0, or 128 plus the signal's number."""
        return 0 if self.signal is None else 128 + self.signal


def run_until_signal[T](
    ui: Ui, work: Callable[[asyncio.Event], Awaitable[T]], *, is_server: bool = False
) -> RunResult[T]:
    """Runs `work`. SIGINT or SIGTERM sets its event, and `work` then shuts down gracefully.

    Args:
        is_server: also log the events of serving peers.
    """
    send_logs_to(ui)
    if is_server:
        logging.getLogger(EVENTS).setLevel(logging.INFO)
    threading.excepthook = lambda args: ui.unexpected(args.exc_value or args.exc_type())
    # Imported objects stay alive, so the collector need not scan them while lanes wait for the GIL.
    gc.freeze()
    return run_loop(_run(work))


async def _run[T](work: Callable[[asyncio.Event], Awaitable[T]]) -> RunResult[T]:
    stop = asyncio.Event()
    received: list[signal.Signals] = []
    loop = asyncio.get_running_loop()

    def receive(number: signal.Signals) -> None:
        received.append(number)
        stop.set()
        for each in (signal.SIGINT, signal.SIGTERM):  # a second signal kills at once
            loop.remove_signal_handler(each)
            signal.signal(each, signal.SIG_DFL)

    for each in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(each, receive, each)
    if received_signal() is not None:  # a library has swallowed its exception
        raise KeyboardInterrupt
    try:
        value = await work(stop)
    except MegalfsError as error:
        if not received:
            raise
        cancelled = CancelledByUserError(_word(received[0]), exit_code=128 + received[0])
        cancelled.bytes_kept = error.bytes_kept
        raise cancelled from error
    return RunResult(value, received[0] if received else None)


def _word(number: signal.Signals) -> str:
    return "interrupted" if number == signal.SIGINT else "terminated"
