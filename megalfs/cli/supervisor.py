"""`megalfs run` as the parent of its program: with `--restart`, or as process 1.

It passes signals on, starts each new version, and falls back if one fails. `keep/core/serving.py` has the rule.
"""

import math
import signal
import time
from collections.abc import Set
from concurrent.futures import Future
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit, urlunsplit

from megalfs import on_disk
from megalfs.cli.program import STOP_S, ProcessFamily, ProgramLine
from megalfs.engine.net.threads import start_daemon
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.keep.core.lease import FollowAnswer
from megalfs.keep.core.serving import COUNTS_S, ServerFailure, ServerState, StartedVersion
from megalfs.keep.locks import held
from megalfs.training.following import Lease

if TYPE_CHECKING:
    from megalfs.cli.context import Context

LOOK_S = 0.1
PROBE_S, PROBE_S_MAX = 0.5, 10.0  # between two requests to `--ready`, and for one
READY_WITHIN_S = 1800.0
SI_KERNEL = 0x80  # the terminal has sent the signal
ENDING = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}


class Supervisor:
    """Runs in the main thread. Other threads wait for the node and for the server's answer."""

    def __init__(self, context: Context, lease: Lease, command: ProgramLine, signals: Set[int]) -> None:
        """
        Args:
            signals: those that it passes on. They are blocked, as is SIGCHLD.
        """
        self._args, self._ui = context.args, context.ui
        self._lease = lease
        self._command = command
        self._signals = {*signals, signal.SIGCHLD}
        self._serving = ServerState()
        self._coming: Future[FollowAnswer | None] | None = None
        self._is_ending = False
        self._signalled_at = -math.inf

    def run(self, first: FollowAnswer) -> int:
        """Returns the program's last exit code, or the negative of its signal.

        Raises:
            TemporaryError: the server was not ready in time, and there is no earlier version.
        """
        self._serving = first.remembered
        self._take(StartedVersion(first.pinned, first.path), is_retry=first.is_retry)
        if self._args.restart:
            self._ask_for_next()
        else:
            self._lease.stay()
        while True:
            version = self._serving.current
            assert version is not None
            try:
                with held(Path(version.path), self._lease.who):
                    processes = ProcessFamily(self._command, Path(version.path))
            except MegalfsError as error:  # the program may be a file of the version
                if not (self._args.restart and self._fail(version, "it could not be started")):
                    raise
                self._ui.note(error.line)
                continue
            has_successor = self._watch(processes, version)
            is_stop_pending = not signal.sigpending().isdisjoint(ENDING & self._signals)
            if self._is_ending or is_stop_pending or not has_successor:
                assert processes.code is not None
                return processes.code

    def _watch(self, processes: ProcessFamily, version: StartedVersion) -> bool:
        """Waits until all processes of one start have ended. Returns whether another version is to start."""
        began, within_s = time.monotonic(), self._args.ready_within or READY_WITHIN_S
        probe = _Probe(self._args.ready) if self._args.ready else None
        while not processes.poll() and processes.code is None:
            self._pass_signal(processes)
            if self._is_ending or not self._args.restart:
                continue
            if self._take_next():
                self._finish(processes)
                return True
            age_s = time.monotonic() - began
            if self._serving.counts:
                continue
            if probe.is_ready() if probe else age_s >= COUNTS_S:
                self._report(self._serving.counted())
            elif probe and age_s >= within_s:
                why = f"it was not ready within {within_s:g} s"
                has_earlier = self._fail(version, why)
                self._finish(processes)
                if not has_earlier:
                    raise TemporaryError(f"the version {Path(version.path).name} has failed: {why}")
                return True
        has_earlier = False
        if self._args.restart and (why := self._why_failed(processes)):
            has_earlier = self._fail(version, why)
        self._finish(processes)
        return has_earlier

    def _finish(self, processes: ProcessFamily) -> None:
        if not processes.is_terminated:
            processes.terminate()
        while not processes.poll():
            self._pass_signal(processes)

    def _pass_signal(self, processes: ProcessFamily) -> None:
        """Waits briefly for a signal, and passes it on."""
        got = signal.sigtimedwait(self._signals, LOOK_S)
        if got is None or (number := got.si_signo) == signal.SIGCHLD:
            return
        if number not in {signal.SIGWINCH, signal.SIGTSTP}:
            self._signalled_at = time.monotonic()
        is_first_stop = not self._is_ending
        if number in {signal.SIGINT, signal.SIGTERM}:  # servers take SIGHUP as "reload"
            self._is_ending = True
        if number == signal.SIGTERM:
            if not (processes.is_terminated and is_first_stop):  # a restart has just sent one
                processes.terminate(may_kill=self._args.restart)
        elif got.si_code == SI_KERNEL or number in {signal.SIGINT, signal.SIGTSTP}:
            processes.signal_group(number)
        else:
            processes.signal_program(number)

    def _why_failed(self, processes: ProcessFamily) -> str:
        """Why the program's end is a failure. Empty for exit code 0, and for an end that somebody has asked for."""
        code = processes.code
        assert code is not None
        is_stopped = -code in ENDING or code - 128 in ENDING  # the signal may have gone to the program alone
        is_asked = self._is_ending or time.monotonic() < self._signalled_at + STOP_S
        if code == 0 or is_stopped or is_asked or not signal.sigpending().isdisjoint(ENDING & self._signals):
            return ""
        return f"it exited with {code}" if code > 0 else f"signal {-code} ended it"

    def _fail(self, version: StartedVersion, why: str) -> bool:
        """Tells the node, and chooses the earlier version. Returns False if there is none."""
        failure, earlier = ServerFailure(version.oid, why), self._serving.earlier
        if earlier is None or not on_disk.exists(Path(earlier.path)):
            self._lease.report(self._serving, failure)
            return False
        failed, chosen = Path(version.path).name, Path(earlier.path).name
        self._ui.warn(f"the version {failed} has failed: {why}; starting the version {chosen} again")
        self._report(ServerState().starting(earlier, is_probed=bool(self._args.ready)), failure)
        return True

    def _take_next(self) -> bool:
        """Chooses the name's next version, if that is here."""
        if self._coming is None or not self._coming.done():
            return False
        try:
            answer = self._coming.result()
        except MegalfsError as error:
            self._ui.warn(f"the program stays on its version: {error.line}")
            self._coming = None
            return False
        current = self._serving.current
        is_new = answer is not None and current is not None and answer.pinned != current.oid
        if answer is not None and is_new:
            self._ui.note(f"restarting for the version {Path(answer.path).name}")
            self._take(StartedVersion(answer.pinned, answer.path), is_retry=answer.is_retry)
        self._ask_for_next()
        return is_new

    def _ask_for_next(self) -> None:
        self._coming = start_daemon(lambda: self._lease.move(math.inf))

    def _take(self, version: StartedVersion, *, is_retry: bool) -> None:
        self._report(self._serving.starting(version, is_probed=bool(self._args.ready), is_retry=is_retry))

    def _report(self, serving: ServerState, failure: ServerFailure | None = None) -> None:
        self._serving = serving
        if self._args.restart:
            self._lease.report(serving, failure)


class _Probe:
    """Asks the URL of `--ready` for one start, so that no answer of an earlier start counts."""

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)
        self._answer: Future[bool] | None = None
        self._next_at = 0.0

    def is_ready(self) -> bool:
        """Does not wait."""
        if self._answer is not None and self._answer.done():
            if self._answer.result():
                return True
            self._answer, self._next_at = None, time.monotonic() + PROBE_S
        if self._answer is None and time.monotonic() >= self._next_at:
            self._answer = start_daemon(self._ask)
        return False

    def _ask(self) -> bool:
        """Uses no proxy, and follows no redirect: only the server's own answer counts."""
        url = self._url
        connection = (HTTPSConnection if url.scheme == "https" else HTTPConnection)(
            url.netloc, timeout=PROBE_S_MAX
        )
        try:
            connection.request("GET", urlunsplit(("", "", url.path or "/", url.query, "")))
            return 200 <= connection.getresponse().status < 300
        except OSError, HTTPException, UnicodeError:
            return False
        finally:
            connection.close()
