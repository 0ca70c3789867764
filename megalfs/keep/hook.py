"""Runs the configured hook when a name switches to another version. Its output goes to the log."""

import asyncio
import logging
import os
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from megalfs.config import Settings
from megalfs.engine.net.tasks import Finished, Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.health import HookState
from megalfs.keep.core.keep import VERSIONS, Location, without_channel
from megalfs.keep.link_uses import read_link
from megalfs.keep.loads import Loads
from megalfs.keep.versions import Hook, KeepRecords

log = logging.getLogger(__name__)

HOOK_S_MAX = 600.0
RETRY_S = 10.0
HOOKS_AT_ONCE = 8
OUTPUT_BYTES_MAX = 64 << 10
StepOf = Callable[[str, str], Awaitable[int | None]]
"""Gives the step of a version, by its name and the digits of its oid."""


class HookRunner:
    """Runs `keep_hook` for each switch. A hook stays in the notes until it succeeds, so a restart runs it again."""

    def __init__(
        self,
        settings: Settings,
        notes: KeepRecords,
        *,
        save: Callable[[], Awaitable[None]],
        loads: Loads,
        step_of: StepOf,
    ) -> None:
        self._settings = settings
        self._notes = notes
        self._save = save
        self._loads = loads
        self._step_of = step_of
        self._pending = {(hook.directory, hook.name): hook for hook in notes.hooks}
        self._failures: dict[Location, str] = {}
        self._started: set[Hook] = set()
        self._running: dict[Location, asyncio.Task[Any] | None] = {}  # the tasks that are in `_try`
        self._turns = asyncio.Semaphore(HOOKS_AT_ONCE)
        self._tasks = Tasks()

    def state(self, location: Location) -> tuple[HookState, str]:
        """Returns the state of a name's hook, and the reason if it failed."""
        if (hook := self.left_behind(location)) is not None:
            location = hook.directory, hook.name
        if location in self._failures:
            return "failed", self._failures[location]
        return "running" if location in self._pending else "", ""

    def left_behind(self, channel: Location) -> Hook | None:
        """The main name's pending hook, if it is for a version of this channel."""
        directory, name = channel
        hook = self._pending.get((directory, without_channel(name)))
        if hook is None or hook.name == name or channel in self._pending:
            return None
        return hook if Path(hook.path).parent == Path(directory, VERSIONS, name) else None

    def replace(self, locations: Collection[Location], hooks: Iterable[Hook] = ()) -> None:
        """Removes the hooks of these names and records new ones. The caller saves the notes."""
        for location in locations:
            self._pending.pop(location, None)
            self._failures.pop(location, None)
        self._pending |= {(hook.directory, hook.name): hook for hook in hooks}
        self._notes.hooks = list(self._pending.values())

    def start(self) -> None:
        """Starts the recorded hooks that have not started yet. Each ends the earlier hook of its name."""
        for location, hook in self._pending.items():
            if hook not in self._started:
                if earlier := self._running.pop(location, None):
                    earlier.cancel()  # or it could load its version after the new one
                self._tasks.start(self._run(location, hook))
        self._started = set(self._pending.values())

    async def close(self) -> None:
        """Ends the running hooks."""
        await self._tasks.close()

    async def _run(self, location: Location, hook: Hook) -> None:
        """Retries for `HOOK_S_MAX`. After that only a changed `keep_hook` is tried."""
        given_up: object = None

        async def once() -> None:
            nonlocal given_up
            if self._pending.get(location) is not hook:
                raise Finished
            if (command := self._settings.keep_hook) == given_up:
                return
            self._running[location] = asyncio.current_task()
            failure = await self._try(command, hook)
            self._running.pop(location, None)
            if self._pending.get(location) is not hook:
                raise Finished
            if not failure:
                self.replace([location])
                await self._save()
                raise Finished
            self._failures[location] = f"keep_hook failed: {failure}"
            if time.time() > hook.at + HOOK_S_MAX:  # noqa: TID251 - may be recorded by an earlier process
                log.warning("keep_hook failed for %s; it runs again when the node restarts", hook.name)
                given_up = command

        await repeat(once, RETRY_S)

    async def _try(self, command: str, hook: Hook) -> str:
        step = await self._step_of(hook.name, Path(hook.path).name)
        async with self._turns:
            if not await in_daemon_thread(_is_linked, hook):
                return ""
            try:
                async with self._loads.beside_hook(hook.path, Path(hook.directory, hook.name)):
                    return await run_hook(command, name=hook.name, path=hook.path, old=hook.old, step=step)
            except OSError as error:
                log.warning("keep_hook for %s cannot start: %s", hook.name, error)
                return str(error)


def _is_linked(hook: Hook) -> bool:
    with suppress(OSError):  # the link is gone
        link = Path(hook.directory, hook.name)
        return (link.parent / read_link(link)).resolve() == Path(hook.path).resolve()
    return False


async def run_hook(command: str, *, name: str, path: str, old: str, step: int | None = None) -> str:
    """Runs a shell command for one switch. Returns why it failed, or "" if it succeeded in time."""
    facts = {"NAME": name, "PATH": path, "OLD": old, "STEP": "" if step is None else step}
    values = [f"MEGALFS_{word}={value}" for word, value in facts.items()]
    ours = ("-u", "OPENBLAS_NUM_THREADS")  # our limit of one thread must not apply to a server started here
    with tempfile.TemporaryFile() as output:  # a server started by the hook may never close a pipe
        process = await asyncio.create_subprocess_exec(
            *("env", *ours, *values, "sh", "-c", command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            async with asyncio.timeout(HOOK_S_MAX):
                code = await process.wait()
            failure = f"exit {code}" if code else ""
        except TimeoutError:
            failure = f"not finished after {HOOK_S_MAX:.0f} s"
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):  # it has just ended
                    os.killpg(process.pid, signal.SIGKILL)  # including its children
                await process.wait()
        output.seek(max(0, output.seek(0, os.SEEK_END) - OUTPUT_BYTES_MAX))
        lines = output.read().decode("utf-8", "replace").strip().splitlines()
    for line in lines:
        log.log(logging.WARNING if failure else logging.INFO, "keep_hook for %s: %s", name, line)
    if failure:
        log.warning("keep_hook for %s: %s", name, failure)
    return failure
