"""Lets work in the background end before its process does. A failure that nobody has heard makes the exit code 1."""
# ruff: noqa: SLF001 - Python has no public hook before the end of its thread pools

import atexit
import concurrent.futures.thread  # noqa: F401 - registers the end of the pools. Hooks run in reverse, so ours precedes it
import gc
import io
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from megalfs.engine.net.threads import start_daemon

log = logging.getLogger(__name__)


class Background[Result]:
    """One save or push, in a thread. `done` is its future."""

    def __init__(self, work: Callable[[], Result], *, failure: str) -> None:
        """
        Args:
            failure: what the warning says if the work fails.
        """
        self._work, self._failure, self._pid = work, failure, os.getpid()
        self.done: Future[Result] = start_daemon(self._run)
        _unheard.add(self)
        if not threading.main_thread().is_alive():  # the hook has run already
            self.result()

    def _run(self) -> Result:
        try:
            return self._work()
        except Exception as error:
            log.warning("%s: %s", self._failure, error)
            raise
        finally:
            del self._work

    def has_failed(self) -> bool:
        """Waits for the work. A forked process has neither the work nor its failure."""
        return self._pid == os.getpid() and self.done.exception() is not None

    def take_failure(self) -> BaseException | None:
        """Waits for the work. Its failure is then the caller's."""
        has_failed = self.has_failed()
        _unheard.discard(self)
        return self.done.exception() if has_failed else None

    def result(self) -> None:
        """Waits for the work, and raises its failure."""
        if (failure := self.take_failure()) is not None:
            raise failure


_unheard: set[Background[Any]] = set()


def _await_all() -> None:
    failed = [each for each in list(_unheard) if each.has_failed()]
    if failed:
        atexit.register(_exit_with_failure)


def _exit_with_failure() -> None:
    """Python ignores the errors of exit handlers. So this one does the rest of an exit, and ends the process."""
    atexit.unregister(_exit_with_failure)
    atexit._run_exitfuncs()
    for each in gc.get_objects():
        if issubclass(type(each), io.TextIOWrapper | io.BufferedWriter | io.BufferedRandom):
            with suppress(OSError, ValueError):  # it is closed, or its reader is gone
                each.flush()
    os._exit(1)


with suppress(RuntimeError):  # the main thread has ended, so `Background` waits at once
    threading._register_atexit(_await_all)  # type: ignore[attr-defined]
