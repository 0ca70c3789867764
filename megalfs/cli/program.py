"""The program of `megalfs run`: its arguments, and its processes while `run` is their parent.

The program has a process group of its own, so a signal to the group of `run` reaches it once. `run` adopts the
descendants whose parents have ended, so it finds them all. The program gets the terminal when it first uses it.
"""

import json
import math
import os
import re
import signal
import time
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from megalfs import on_disk
from megalfs.engine.disk.libc import adopt_orphans
from megalfs.engine.disk.os_errors import map_os_errors

STOP_S = 30.0  # between SIGTERM and SIGKILL, as in Kubernetes
_OF_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores them
_WNOTHREAD = 0x20000000  # the hooks of a node in this process are children of other threads
_OPENING = re.compile(r"[{\[]")


def with_path(argument: str, path: Path) -> str:
    """Replaces `{}` by a path, and `{{}}` by `{}`. A longer JSON object or array stays as it is."""
    parts, at = [], 0
    while found := _OPENING.search(argument, at):
        start = found.start()
        parts.append(argument[at:start])
        if argument.startswith("{{}}", start):
            text, at = "{}", start + 4
        elif argument.startswith("{}", start):
            text, at = str(path), start + 2
        else:
            at = _end_of_json(argument, start)
            text = argument[start:at]
        parts.append(text)
    return "".join([*parts, argument[at:]])


def _end_of_json(text: str, start: int) -> int:
    """The end of the JSON value at a bracket, or of the bracket if it begins none."""
    try:
        return json.JSONDecoder().raw_decode(text, start)[1]
    except ValueError, RecursionError:
        return start + 1


class ProgramLine:
    """How the program is started. `mask` has the signals that the caller of `run` has blocked."""

    def __init__(self, words: Sequence[str], environ: Mapping[str, str], mask: Set[int]) -> None:
        self._words = words
        self._mask = mask
        self._environ = dict(environ)
        if b"OPENBLAS_NUM_THREADS=" not in Path("/proc/self/environ").read_bytes():
            self._environ.pop("OPENBLAS_NUM_THREADS", None)  # megalfs has set it for itself

    def become(self, path: Path) -> NoReturn:
        """Replaces this process by the program."""
        argv, environ = self._with(path)
        handled = [each for each in signal.valid_signals() if callable(signal.getsignal(each))]
        for number in (*handled, *_OF_PYTHON):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
        with map_os_errors(f"cannot start {argv[0]!r}"):
            os.execvpe(argv[0], argv, environ)  # noqa: S606 - the user's program

    def spawn(self, path: Path) -> int:
        """Starts the program in a new process group, and returns its pid."""
        argv, environ = self._with(path)
        with map_os_errors(f"cannot start {argv[0]!r}"):
            return os.posix_spawnp(
                argv[0], argv, environ, setpgroup=0, setsigmask=self._mask, setsigdef=_OF_PYTHON
            )

    def _with(self, path: Path) -> tuple[list[str], dict[str, str]]:
        return [with_path(each, path) for each in self._words], self._environ | {"MEGALFS_MODEL": str(path)}


class ProcessFamily:
    """One start of the program, with all its descendants. Use it in the main thread, with SIGTTOU blocked.

    Attributes:
        code: the program's exit code once it has ended, or the negative of its signal.
    """

    def __init__(self, command: ProgramLine, path: Path) -> None:
        adopt_orphans()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # a caller that ignores it would hide the exit code
        self.code: int | None = None
        self._others = set(_children())  # such as those of `node start & exec megalfs run`
        self._pid = command.spawn(path)
        self._has_group = True
        self._terminated: set[int] | None = None  # None until `terminate`
        self._kill_at = math.inf

    @property
    def is_terminated(self) -> bool:
        """Whether `terminate` was called."""
        return self._terminated is not None

    def signal_program(self, number: int) -> None:
        """Sends a signal to the first process."""
        if self.code is None:
            _send(self._pid, number)

    def signal_group(self, number: int) -> None:
        """Sends a signal to the process group, as a terminal does."""
        if self._has_group:
            _send(-self._pid, number)

    def terminate(self, *, may_kill: bool = True) -> None:
        """Sends SIGTERM to each process. `poll` sends SIGKILL after `STOP_S`."""
        self._terminated = self._signal_all(signal.SIGTERM)
        self._signal_all(signal.SIGCONT)  # a stopped process would not notice
        if may_kill:
            self._kill_at = min(self._kill_at, time.monotonic() + STOP_S)

    def poll(self) -> bool:
        """Collects the ended processes, and ends the others after the first one. Returns whether all are gone."""
        self._collect()
        if self.code is not None:
            self._end_the_rest()
        if time.monotonic() >= self._kill_at:
            self._signal_all(signal.SIGKILL)
        may_wait = time.monotonic() < self._kill_at + STOP_S  # another user's process cannot be killed
        if self.code is None or (may_wait and (self._has_group or self._adopted())):
            return False
        _move_terminal(self._pid, os.getpgrp())
        return True

    def _collect(self) -> None:
        with suppress(ChildProcessError):  # none is left
            while (ended := os.waitpid(-1, os.WNOHANG | os.WUNTRACED | _WNOTHREAD))[0]:
                pid, status = ended
                if not os.WIFSTOPPED(status):
                    self._others.discard(pid)
                if pid != self._pid:
                    continue
                if os.WIFSTOPPED(status):
                    self._resume(os.WSTOPSIG(status))
                    return
                self.code = os.waitstatus_to_exitcode(status)
        # The number of an empty group may be used again.
        self._has_group = self._has_group and (self.code is None or _send(-self._pid, 0))

    def _resume(self, number: int) -> None:
        """The program has stopped. It gets the terminal if it wants it; else `run` stops too, for its shell."""
        if number == signal.SIGSTOP:  # whoever has sent it continues the program
            return
        if number == signal.SIGTSTP or not _move_terminal(os.getpgrp(), self._pid):
            _move_terminal(self._pid, os.getpgrp())
            mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
            signal.raise_signal(number)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self.signal_group(signal.SIGCONT)

    def _end_the_rest(self) -> None:
        if self._terminated is None:
            self.terminate()
            return
        self._kill_at = min(self._kill_at, time.monotonic() + STOP_S)
        # These were started since. One whose parent lives may be a part of that parent's clean-up.
        for pid in self._adopted() - self._terminated:
            self._terminated.add(pid)
            _send(pid, signal.SIGTERM)

    def _adopted(self) -> set[int]:
        return set(_children()) - self._others

    def _signal_all(self, number: int) -> set[int]:
        """Sends a signal once to each process. Returns those that it has found."""
        found = {each for child in self._adopted() for each in _family(child)}
        self.signal_group(number)
        for pid in found:
            with suppress(ProcessLookupError):  # it has just ended
                if os.getpgid(pid) != self._pid:
                    _send(pid, number)
        return found


def has_starting_node() -> bool:
    """Whether this process has inherited a `megalfs node start`, as from `megalfs node start & exec megalfs run`."""
    for pid in _children():
        with suppress(OSError):  # it has just ended
            line = Path(f"/proc/{pid}/cmdline").read_bytes()
            if b"megalfs\0" in line and b"\0node\0start\0" in line:
                return True
    return False


def _send(pid: int, number: int) -> bool:
    """Returns False if the process has ended, or belongs to another user."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _children() -> list[int]:
    """The children of the main thread, which include all adopted ones."""
    if str(Path("/proc/self").readlink()) != str(pid := os.getpid()):
        return []  # /proc has the numbers of another pid namespace
    return _listed(Path(f"/proc/{pid}/task/{pid}/children"))


def _family(pid: int) -> Iterator[int]:
    yield pid
    with suppress(OSError):  # it has just ended
        for children in on_disk.glob(Path(f"/proc/{pid}/task"), "*/children"):
            for child in _listed(children):
                yield from _family(child)


def _listed(children: Path) -> list[int]:
    try:
        return list(map(int, children.read_text().split()))
    except OSError:  # the thread has ended, or the kernel lacks the file
        return []


def _move_terminal(source: int, target: int) -> bool:
    """Makes a process group the terminal's foreground, if another one is it now. Returns whether it has done so."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:  # there may be no terminal
        if os.tcgetpgrp(terminal.fileno()) == source:
            os.tcsetpgrp(terminal.fileno(), target)
            return True
    return False
