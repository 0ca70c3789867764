"""Detects network and FUSE mounts that hang, so that work which can do without them goes on.

A system call on such a mount blocks until its server returns, and cannot be cancelled. So a daemon thread asks the
mount first. Work that needs a particular path waits for it, as other programs do.

Each outage gets a new thread pool for requests, and mounts that can hang never get `sendfile`.
"""

import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path

from megalfs.engine.disk.file_systems import NETWORK_MAGIC, refresh_attributes
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.errors import TemporaryError
from megalfs.on_disk import ABSENT

log = logging.getLogger(__name__)


MOUNTS = Path("/proc/self/mounts")
ANSWER_S = 5.0  # the Hub's clients give up after 10 s
LATE_S = 0.05  # after this wait, a second question follows
VALID_S_MIN, VALID_S_MAX = 0.05, 1.0
VALID_SHARE = 20  # an answer is reused for this multiple of the time that it took
POLL_S = 0.5
TABLE_S = 5.0  # the list of mounts and the symlinks to directories are reused this long
LINKS_MAX = 40  # as in the kernel
_KINDS = "|".join([*NETWORK_MAGIC.values(), "nfs4", "smb3", "virtiofs", "wekafs", "autofs"])


class MountHangError(TemporaryError):
    """A file is on a mount that does not answer."""


class Mount:
    """One mount that may hang. Thread-safe."""

    def __init__(self, path: str, kind: str) -> None:
        self._path = path
        # sshfs caches attributes, so only the first question reaches its server.
        self._questions = _QUESTIONS[:1] * 2 if kind == "fuse.sshfs" else _QUESTIONS
        self._answered = threading.Condition()
        self._asking: set[Callable[[str], object]] = set()
        self._asked_at: float | None = None  # until an answer comes in time
        self._valid_until = 0.0
        self.is_known_to_hang = False

    def hangs(self) -> bool:
        """Whether it does not answer. Blocks for `ANSWER_S`, once in each outage."""
        if time.monotonic() < self._valid_until:
            return False
        with self._answered:
            began = self._asked_at = self._asked_at or time.monotonic()
            for question, due_at in zip(self._questions, (began + LATE_S, began + ANSWER_S), strict=True):
                if question not in self._asking:
                    if not start_daemon(self._ask, question):
                        self._asked_at = None
                        return False
                    self._asking.add(question)
                if self._answered.wait_for(lambda: self._asked_at != began, due_at - time.monotonic()):
                    return False
            if not self.is_known_to_hang:
                self.is_known_to_hang = True
                _table.outages += 1
                log.warning("the mount %s does not answer, so its files are skipped", self._path)
            return True

    def forget(self) -> None:
        """Drops the last answer."""
        self._valid_until = 0.0

    def wait(self) -> None:
        """Blocks while it hangs."""
        with self._answered:
            self._answered.wait_for(lambda: not self.hangs())

    def _ask(self, question: Callable[[str], object]) -> None:
        """Asks until an answer comes in time. A soft NFS mount answers each call with an error after minutes."""
        began = -ANSWER_S
        while time.monotonic() - began >= ANSWER_S:
            began = time.monotonic()
            with suppress(OSError):
                question(self._path)
        with self._answered:
            now = time.monotonic()
            if self.is_known_to_hang:
                log.warning("the mount %s answers again", self._path)
            else:
                began = self._asked_at or began
            self._valid_until = now + max(VALID_S_MIN, min(VALID_SHARE * (now - began), VALID_S_MAX))
            self._asked_at, self.is_known_to_hang = None, False
            self._asking.remove(question)
            self._answered.notify_all()


# `statvfs` is seldom cached. But it may be slow on a mount that works, if it asks many servers.
# A lookup would not do: it may wait for a lock in the kernel, and then the process cannot exit.
_QUESTIONS: tuple[Callable[[str], object], ...] = os.statvfs, refresh_attributes


def start_daemon(function: Callable[..., object], *args: object) -> bool:
    """Starts a daemon thread. False if the system refuses it."""
    with suppress(RuntimeError):
        threading.Thread(target=function, args=args, name="megalfs-mount", daemon=True).start()
        return True
    return False


class _Table:
    """The mounts that may hang, by path."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._lock = threading.Lock()
        self.outages = 0
        self._mounts: dict[str, Mount] = {}
        self._valid_until = 0.0

    def read(self) -> dict[str, Mount]:
        if time.monotonic() >= self._valid_until:
            with self._lock:
                with suppress(OSError):
                    self._mounts = {
                        path: self._mounts.get(path) or Mount(path, kind) for path, kind in _listed()
                    }
                self._valid_until = time.monotonic() + TABLE_S
                _directory_goal.cache_clear()
        return self._mounts


def _listed() -> Iterator[tuple[str, str]]:
    line = rf"(?m)^[^ ]* ([^ ]+) ((?:{_KINDS})(?:\.[^ ]+)?) "
    for path, kind in re.findall(line, os.fsdecode(MOUNTS.read_bytes())):
        yield _unescaped(path), kind


def _unescaped(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), path)


def first_mount(device: int) -> str | None:
    """The place where a device was mounted first. Bind mounts come later."""
    line = rf"(?m)^[0-9]+ [0-9]+ {os.major(device)}:{os.minor(device)} [^ ]+ ([^ ]+) "
    with suppress(OSError):
        if found := re.search(line, os.fsdecode(Path("/proc/self/mountinfo").read_bytes())):
            return _unescaped(found[1])
    return None


class _Thread(threading.local):
    used: set[Mount] | None = None  # by the work of `watched`
    watched_cpu_s = 0.0
    waits = False


_table, _thread = _Table(), _Thread()
os.register_at_fork(after_in_child=_table.clear)  # a fork leaves no threads


def _goal(path: str) -> str | None:
    try:
        return os.readlink(path)  # noqa: PTH115 - a Path costs more than the call
    except OSError, ValueError:
        return None


_directory_goal = lru_cache(4096)(_goal)


def _mounts_of(path: Path | str | bytes) -> Iterator[Mount]:
    """The mounts on the way to a path. Each is yielded before the search for symlinks enters it."""
    mounts, text = _table.read(), os.fsdecode(path)
    text = text if text.startswith("/") else f"/proc/self/cwd/{text}"
    real, left, links = "", text.split("/")[::-1], 0
    while left and links <= LINKS_MAX:
        if (name := left.pop()) == "..":
            real = real.rpartition("/")[0]
        elif name not in {"", "."}:
            parent, real = real, f"{real}/{name}"
            if real in mounts:
                yield mounts[real]
            elif goal := (_directory_goal if left else _goal)(real):
                real, links = "" if goal.startswith("/") else parent, links + 1
                left += goal.split("/")[::-1]


def outages() -> int:
    """How often a mount has begun to hang. The calls that were on it at that time are stuck."""
    return _table.outages


def forget_answers() -> None:
    """Drops the cached answers, so that an event loop does not enter a mount that has just begun to hang."""
    for mount in _table.read().values():
        mount.forget()


def mount_of(path: Path) -> Mount | None:
    """The mount of a real path, if it may hang. This does not enter the mount, so an event loop can call it."""
    if not (mounts := _table.read()):
        return None
    text = str(path)
    while text and text not in mounts:
        text = text.rpartition("/")[0]
    return mounts.get(text)


def hangs(path: Path | str | bytes, *, besides: Path | None = None) -> bool:
    """Whether a path leads through a mount that hangs. Blocks as `Mount.hangs`.

    Args:
        besides: a path that the caller needs. Its mounts do not count.
    """
    for mount in _mounts_of(path) if _table.read() else ():
        if not _thread.waits and mount.hangs() and (besides is None or mount not in _mounts_of(besides)):
            return True
        if _thread.used is not None:
            _thread.used.add(mount)
    return False


def hang_error(path: Path | str) -> MountHangError:
    """The error for a path that hangs."""
    return MountHangError(f"cannot use {str(path)!r}: its disk does not answer")


def using(path: Path | str, *, name: str = "") -> map_os_errors:
    """As `map_os_errors` for work on a path, but first raises MountHangError if the path hangs.

    Args:
        name: replaces the path in errors, for peers.
    """
    if hangs(path):
        raise hang_error(name or path)
    return map_os_errors(f"cannot use {name or str(path)!r}")


@contextmanager
def waiting() -> Iterator[None]:
    """No path counts as hanging in this thread, for work that must not skip a file."""
    before, _thread.waits = _thread.waits, True
    try:
        yield
    finally:
        _thread.waits = before


def wait_for(path: Path | str) -> None:
    """Blocks while a path hangs."""
    for mount in _mounts_of(path) if _table.read() else ():
        mount.wait()


def is_gone(path: Path | str | bytes) -> bool:
    """Whether a path is known not to exist. A disk that hangs or fails may still have it."""
    try:
        if not hangs(path):
            os.lstat(path)
    except OSError as error:
        return error.errno in ABSENT
    except ValueError:  # a zero byte
        return True
    return False


def real_unless_hanging(path: Path, *, besides: Path | None = None) -> Path:
    """As `real_path`. A path that hangs stays as it is."""
    return path if hangs(path, besides=besides) else real_path(path)


def watched[T](work: Callable[[], T]) -> T:
    """Runs work that skips the paths which hang. Starts it anew if a mount begins to hang while the work uses it.

    The abandoned call goes on when the mount returns, so the work must only read. It must hold no lock that work
    on another disk needs.
    """
    while _table.read():
        from concurrent.futures import Future, wait

        used, result = set[Mount](), Future[tuple[T, float]]()

        def run(used: set[Mount], result: Future[tuple[T, float]]) -> None:
            _thread.used = used
            try:
                result.set_result((work(), thread_time()))
            except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
                result.set_exception(error)

        if not start_daemon(run, used, result):
            break
        while wait([result], POLL_S).not_done:
            if any(mount.hangs() for mount in list(used)):
                break
        else:
            value, cpu_s = result.result()
            _thread.watched_cpu_s += cpu_s
            return value
    return work()


def thread_time() -> float:
    """As `time.thread_time`, including the work that this thread has passed to `watched`."""
    return time.thread_time() + _thread.watched_cpu_s
