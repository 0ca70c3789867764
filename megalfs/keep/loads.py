"""Watches the linked versions with inotify, which also reports the opens of other users and of containers.

A hook may ask a server to reload, so every open during its run is taken for the hook's. Only the access time of the
name's link shows that another program has come through the link meanwhile.
"""

import asyncio
import logging
import os
import threading
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from inotify_simple import INotify, flags  # type: ignore[import-untyped]  # it has no annotations
from msgspec import Struct

from megalfs.engine.disk.open_files import is_any_open, is_closed
from megalfs.engine.disk.own_opens import count_opens, forget_opens, own_files_below, take_own_open
from megalfs.engine.disk.takeover import MANIFEST_SUFFIX
from megalfs.engine.disk.touches import open_inotify
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.keep.core.loading import Loading, LoadWait
from megalfs.keep.link_uses import time_uses, was_followed

if TYPE_CHECKING:
    from megalfs.config import Settings

log = logging.getLogger(__name__)

OWN_WATCHES_MAX = 4096  # weights of one version; the watches of their folders see the others
GATHER_S = 0.05
_EVENTS = flags.OPEN | flags.CLOSE_NOWRITE | flags.CLOSE_WRITE


class _Watched(Struct, eq=False):
    """One version.

    Attributes:
        top: its real path.
        hooks: the link of each hook that is running for it.
    """

    top: str
    files: frozenset[str]
    loading: Loading
    watches: set[int] = set()
    hooks: list[Path] = []

    def paths(self) -> list[str]:
        return [f"{self.top}/{each}" for each in self.files]


class Loads:
    """One for each node. `wait` and `close` block."""

    def __init__(self, settings: Callable[[], Settings], now: Callable[[], float]) -> None:
        self._settings = settings
        self._now = now
        self._inotify: INotify | None = None
        self._has_inotify = asyncio.Event()
        self._versions: dict[str, _Watched | None] = {}  # by path; None if it is one file
        self._folders: dict[int, tuple[_Watched, str]] = {}  # by watch
        self._lock = threading.Lock()

    async def run(self) -> None:
        """Reads the events as they come."""
        loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
        await self._has_inotify.wait()
        assert self._inotify is not None
        fd = self._inotify.fileno()
        while True:
            loop.add_reader(fd, is_readable.set)
            try:
                await is_readable.wait()
            finally:
                loop.remove_reader(fd)
            is_readable.clear()
            await in_daemon_thread(self._read_locked)
            await asyncio.sleep(GATHER_S)

    async def watch(self, paths: Collection[str], *, is_start: bool = False) -> None:
        """Watches exactly these versions. With `is_start`, a load may have begun while no node was watching."""
        if set(paths) != self._versions.keys():
            await in_daemon_thread(lambda: self._watch(paths, is_start=is_start))
        if self._inotify is not None:
            self._has_inotify.set()

    @asynccontextmanager
    async def beside_hook(self, path: str, link: Path) -> AsyncIterator[None]:
        """Keeps a hook's opens of a version from counting. Events have no times, so they are read at both ends."""
        watched = self._versions.get(path)
        hooks = [] if watched is None else watched.hooks
        await in_daemon_thread(time_uses, link)
        await in_daemon_thread(self._read_locked)
        hooks.append(link)
        try:
            yield
            await in_daemon_thread(self._read_locked)
        finally:
            hooks.remove(link)

    def wait(self, path: str) -> LoadWait | None:
        """How long a link must still lead to a version; None if it may move."""
        if (watched := self._versions.get(path)) is None:
            return None
        with self._lock:
            self._read()
            own = own_files_below(watched.top) if any(watched.loading.held.values()) else {}
            self._correct_held(watched, own)
            wait = watched.loading.wait(wait_s=self._settings().keep_load_wait, own=own)
        return wait if self._now() < wait.until else None

    def _correct_held(self, watched: _Watched, own: Mapping[str, int]) -> None:
        """Asks the kernel about weights that seem open. One missed close would otherwise count for ever."""
        held = watched.loading.held
        for name in [each for each in watched.loading.weights if held[each] and not own.get(each)]:
            if not is_closed(Path(watched.top, name)):
                break
            held[name] = 0
        self._read()  # the question has opened files, and a program may have done so since the answer

    def close(self) -> None:
        """Ends all watches."""
        self._watch(())
        with self._lock:
            if self._inotify is not None:
                self._inotify.close()
                self._inotify = None

    def _watch(self, paths: Collection[str], *, is_start: bool = False) -> None:
        with self._lock:
            self._read()
            for path in self._versions.keys() - paths:
                self._end(self._versions.pop(path))
            for path in paths - self._versions.keys():
                self._versions[path] = watched = self._look_at(path)
                if watched is not None:
                    self._begin(watched, is_start=is_start)

    @staticmethod
    def _look_at(path: str) -> _Watched | None:
        top, sizes = os.path.realpath(path), {}
        found = (Path(folder, name) for folder, _, names in os.walk(top) for name in names)
        for file in found:
            if file.name.endswith(MANIFEST_SUFFIX):  # `megalfs.load` reads all from one real path
                continue
            with suppress(OSError):  # the version's check reports a lost file
                sizes[str(file)[len(top) + 1 :]] = file.lstat().st_size
        return _Watched(top, frozenset(sizes), Loading(sizes)) if len(sizes) > 1 else None

    def _begin(self, watched: _Watched, *, is_start: bool) -> None:
        """Adds the watches."""
        weights = sorted(watched.loading.weights)
        watched.loading.held.update(own := own_files_below(watched.top))
        if is_start:
            self._count_start(watched, own)
        count_opens(watched.paths())
        try:
            self._inotify = inotify = self._inotify or open_inotify()
            for folder in {name[: name.rfind("/") + 1] for name in watched.files}:
                watched.watches.add(watch := inotify.add_watch(f"{watched.top}/{folder}", _EVENTS))
                self._folders[watch] = watched, folder
            # The kernel merges equal events that follow each other. Those of a file's own watch come between them.
            watched.watches.update(
                inotify.add_watch(f"{watched.top}/{name}", _EVENTS) for name in weights[:OWN_WATCHES_MAX]
            )
        except FileNotFoundError:  # the version's check reports it
            pass
        except OSError as error:
            hint = "raise the sysctls fs.inotify.max_user_watches and max_user_instances"
            log.warning("a switch cannot wait for loads of %s: %s; %s", watched.top, error.strerror, hint)

    def _count_start(self, watched: _Watched, own: Mapping[str, int]) -> None:
        """The node's start counts as an open, and so do the weights that are open now."""
        loading, wait_s = watched.loading, self._settings().keep_load_wait
        loading.missed(self._now())
        for name in sorted(loading.weights):
            if not loading.held[name] and is_any_open([Path(watched.top, name)]):
                loading.opened(name, self._now(), wait_s=wait_s, own=own)
                loading.held[name] += 1

    def _end(self, watched: _Watched | None) -> None:
        if watched is None or self._inotify is None:
            return
        forget_opens(watched.paths())
        for watch in watched.watches.difference(*(each.watches for each in self._versions.values() if each)):
            self._folders.pop(watch, None)
            with suppress(OSError):  # its file is gone
                self._inotify.rm_watch(watch)

    def _read_locked(self) -> None:
        with self._lock:
            self._read()

    def _read(self) -> None:
        if self._inotify is None:
            return
        now, wait_s = self._now(), self._settings().keep_load_wait
        own, has_visitor = cache(own_files_below), cache(was_followed)
        for event in self._inotify.read(timeout=0):
            if event.mask & flags.Q_OVERFLOW:
                for each in filter(None, self._versions.values()):
                    each.loading.held.clear()
            watched, folder = self._folders.get(event.wd, (None, ""))
            if watched is None or (name := folder + event.name) not in watched.files:
                continue
            if not event.mask & flags.OPEN:
                watched.loading.closed(name, now)
                continue
            is_hooks = bool(hooks := watched.hooks[:]) and not any(map(has_visitor, hooks))
            if not (take_own_open(f"{watched.top}/{name}") or is_hooks):
                watched.loading.opened(name, now, wait_s=wait_s, own=own(watched.top))
            watched.loading.held[name] += 1
