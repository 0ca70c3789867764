"""Points the link of each kept name at its version, once no program loads through it, and schedules the hooks.

If a kept model loses a file, its path is absent until the file is back.

A channel's version appears at its main name's path, unless the machine also keeps a second channel, or the main
name by a subscription of its own.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.config import Settings
from megalfs.engine.disk.mounts import MountHangError, watched
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError
from megalfs.keep.checks import VersionChecks
from megalfs.keep.core.keep import KeepPlan, Location, Version, channel_locations, without_channel
from megalfs.keep.core.lease import is_of_run
from megalfs.keep.core.loading import LoadWait
from megalfs.keep.hook import HookRunner, StepOf
from megalfs.keep.ledger import Ledger
from megalfs.keep.loads import Loads
from megalfs.keep.versions import Hook, changed_links, lead_to, without_rivals

WAITING_S = 1.0  # between the looks at a switch that waits


class NameLinks:
    """The links of this machine's kept names."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        now: Callable[[], float],
        ledger: Ledger,
        checks: VersionChecks,
        plan: Callable[[float], KeepPlan],
        step_of: StepOf,
        is_ordered_now: Callable[[Version], bool],
    ) -> None:
        """
        Args:
            plan: makes the plan for a time, from the current notes.
            is_ordered_now: whether the operator lets a path move to a version without waiting for loads.
        """
        self._settings = settings
        self._now = now
        self._ledger = ledger
        self._checks = checks
        self._plan = plan
        self._is_ordered_now = is_ordered_now
        self.blocked: dict[Location, MegalfsError] = {}
        """The names whose path is occupied by something else."""
        self.linked: dict[Location, str] | None = None
        """The path of the version that each name leads to. None until the links were first checked."""
        self.waiting: dict[Location, tuple[float, LoadWait]] = {}
        """Since when each link waits for programs that may be loading its old version, and why."""
        self._hurried: set[Location] = set()  # these wait no longer
        self.loads = Loads(settings, now)
        self.hooks = HookRunner(
            settings(), ledger.notes, save=ledger.try_write, loads=self.loads, step_of=step_of
        )

    def hurry(self, names: Collection[str]) -> None:
        """Ends the present wait of the names' links, and of their channels'."""
        mains = set(map(without_channel, names))
        self._hurried |= {each for each in self.waiting if without_channel(each[1]) in mains}

    def hangs(self, version: Version) -> bool:
        """Whether the mount of a version's name does not answer."""
        return isinstance(self.blocked.get(version.location), MountHangError)

    async def lead(self, now: float) -> None:
        """Links each name to its version, and records the names for which that fails."""
        links = await asyncio.to_thread(watched, partial(without_rivals, self._plan(now).links))
        changed, blocked = await asyncio.to_thread(watched, partial(changed_links, links))
        targets = set(filter(None, map(links.get, changed)))
        if gone := await asyncio.to_thread(
            lambda: [each for each in targets if self._checks.is_unusable(each)]
        ):
            for version in gone:
                self._checks.note_damage(version)
            await self.lead(now)
            return
        if self.linked is None:  # a crash may have come between a switch and its record
            for version in set(self._ledger.notes.versions) - set(links.values()):
                if version.is_whole and version.left_at is None and links.get(version.location):
                    self._ledger.note(version, left_at=now)
        linked = {
            location: each.path
            for location, each in links.items()
            if each is not None and location not in blocked
        }
        if self.linked is None:
            await self.loads.watch(set(filter(None, (linked | changed).values())), is_start=True)
        # Before any program can come through a new link.
        await self.loads.watch({*linked.values(), *filter(None, changed.values())})
        waiting: dict[Location, LoadWait] = {}
        if changed:
            must_wait = partial(self._must_wait, waiting)
            await asyncio.to_thread(lambda: [must_wait(at, old, links[at]) for at, old in changed.items()])
        due = {location: old for location, old in changed.items() if location not in waiting}
        failed = await self._switch(links, due, waiting) if due else {}
        blocked |= failed
        for location, error in blocked.items():
            self._ledger.troubles.say(error.line, topic=("blocked", location))
        for location in self.blocked.keys() - blocked.keys():
            self._ledger.troubles.end(("blocked", location))
        self.blocked, self.linked = blocked, linked | {at: changed[at] for at in (*failed, *waiting)}
        self.waiting = {
            at: (self.waiting[at][0] if at in self.waiting else self._now(), wait)
            for at, wait in waiting.items()
        }
        self._hurried &= waiting.keys()
        if waiting:
            asyncio.get_running_loop().call_later(WAITING_S, self._ledger.wake.set)
        if due:
            await self.loads.watch(set(filter(None, self.linked.values())))
            await self._ledger.try_write()

    def _must_wait(
        self, waiting: dict[Location, LoadWait], location: Location, old: str, version: Version | None
    ) -> bool:
        """Whether a link must stay on its `old` version for now. If so, adds it to `waiting`. Blocks."""
        if version is None or location in self._hurried or (wait := self.loads.wait(old)) is None:
            return False
        if self._is_ordered_now(version):
            return False
        if any(each.path == old and each.is_whole for each in self._ledger.notes.versions):
            waiting[location] = wait
        return location in waiting

    async def _switch(
        self,
        links: Mapping[Location, Version | None],
        changed: Mapping[Location, str],
        waiting: dict[Location, LoadWait],
    ) -> dict[Location, MegalfsError]:
        """Changes links, and returns the failures. Hooks are saved first, so that they run after a crash too.

        Args:
            waiting: gets the links through which a load has begun at the last moment.
        """
        now = time.time()  # noqa: TID251 - outlives this process
        subscriptions = self._ledger.subscriptions()
        channels = channel_locations(subscriptions, self._ledger.notes.fixed)  # hooked under the main name
        hooked = {
            each.location for each in subscriptions if each.has_path or (each.who and not is_of_run(each.who))
        }
        hooked = (hooked - channels.keys()) | set(channels.values())
        hooks = [
            Hook(*location, version.path, old if old and on_disk.exists(Path(old)) else "", now)
            for location, old in changed.items()
            if self._settings().keep_hook and (version := links[location]) is not None and location in hooked
        ]
        for location in links.keys() - changed.keys() - channels.keys() - waiting.keys():
            hook = self.hooks.left_behind(location)
            if hook is not None and links[location] is not None and (hook.directory, hook.name) in changed:
                hooks.append(replace(hook, name=location[1]))  # or a roll-out would count it as passed
        self.hooks.replace(changed, hooks)
        if hooks or self._ledger.is_unsaved:  # a fetch may have ended while this pass wrote the notes
            await self._ledger.try_write()
        failed: dict[Location, MegalfsError] = {}
        left_at: dict[str, float | None] = {}
        for location, old in changed.items():
            version = links[location]
            try:
                must_wait = partial(self._must_wait, waiting, location, old, version)
                if not await asyncio.to_thread(lead_to, location, version, must_wait):
                    continue
            except MegalfsError as error:
                failed[location] = error
                continue
            left_at.setdefault(old, now)
            if version is not None:
                left_at[version.path] = None
                if self.linked is not None:
                    self.linked[location] = version.path
                text = f"{Path(*location)} is the version {version.oid[:12]}"
                tell("switched", text, name=location[1], oid=version.oid[:12])
        self.hooks.replace([*failed, *(waiting.keys() & changed.keys())])
        for each in self._ledger.notes.versions:
            if each.is_damaged and (successor := links.get(each.location)) and successor.oid != each.oid:
                self._ledger.note(each, is_damaged=False)
        self._ledger.notes.versions = [
            replace(each, left_at=left_at.get(each.path, each.left_at))
            for each in self._ledger.notes.versions
        ]
        return failed
