"""Makes SIGINT and SIGTERM end a command at any moment. `running.py` takes over once an event loop runs.

A signal becomes an exception in whatever code is running. Python drops an exception in a callback of the garbage
collector or in a finalizer, and libraries turn one during their import into another. So the signal is remembered too.
"""

import signal
import sys
from types import FrameType
from typing import NoReturn

AGAIN_S = 0.005

_received: list[int] = []


def catch_signals() -> None:
    """Turns both signals into KeyboardInterrupt. A signal that the parent ignores stays ignored."""
    _received.clear()
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_IGN:
        signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupt)


def repeat_lost_signals() -> None:
    """Sends a signal again if Python has dropped its exception. The hook itself is no place to raise one."""
    report = sys.unraisablehook

    def hook(lost: sys.UnraisableHookArgs) -> None:
        if _received and lost.exc_type is KeyboardInterrupt:
            signal.signal(signal.SIGALRM, lambda *_: signal.raise_signal(_received[0]))
            signal.setitimer(signal.ITIMER_REAL, AGAIN_S)
        else:
            report(lost)

    sys.unraisablehook = hook


def received_signal() -> int | None:
    """The first signal since `catch_signals`."""
    return _received[0] if _received else None


def _interrupt(number: int, _frame: FrameType | None) -> NoReturn:
    _received.append(number)
    raise KeyboardInterrupt
