"""Points the link of each kept name at its version, and schedules the hook for each switch."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.mounts import MountHangError, watched
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError
from megalfs.keep.checks import Checks
from megalfs.keep.core.keep import Location, Plan, Version, channel_locations
from megalfs.keep.hook import HookRunner
from megalfs.keep.ledger import Ledger
from megalfs.keep.versions import Hook, changed_links, lead_to, without_rivals

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode


class Links:
    """The links of this machine's kept names."""

    def __init__(self, node: PeerNode, ledger: Ledger, checks: Checks, plan: Callable[[float], Plan]) -> None:
        """
        Args:
            plan: makes the plan for a time, from the current notes.
        """
        self._node = node
        self._ledger = ledger
        self._checks = checks
        self._plan = plan
        self.blocked: dict[Location, MegalfsError] = {}
        """The names whose path is occupied by something else."""
        self.linked: dict[Location, str] | None = None
        """The path of the version that each name leads to. None until the links were first checked."""
        self.hooks = HookRunner(node.settings, ledger.notes, save=ledger.try_write)

    def hangs(self, version: Version) -> bool:
        """Whether the mount of a version's name does not answer."""
        return isinstance(self.blocked.get(version.location), MountHangError)

    async def lead(self, now: float) -> None:
        """Links each name to its version, and records the names for which that fails."""
        links = await asyncio.to_thread(without_rivals, self._plan(now).links)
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
        failed = await self._switch(links, changed) if changed else {}
        blocked |= failed
        for location, error in blocked.items():
            self._ledger.troubles.say(error.line, topic=("blocked", location))
        for location in self.blocked.keys() - blocked.keys():
            self._ledger.troubles.end(("blocked", location))
        self.blocked, self.linked = blocked, linked | {location: changed[location] for location in failed}
        if changed:
            await self._ledger.try_write()

    async def _switch(
        self, links: Mapping[Location, Version | None], changed: Mapping[Location, str]
    ) -> dict[Location, MegalfsError]:
        """Changes links, and returns the failures. Hooks are saved first, so that they run after a crash too."""
        now = time.time()  # noqa: TID251 - outlives this process
        channels = channel_locations(
            self._ledger.subscriptions()
        )  # a channel's hook runs under the main name
        hooks = [
            Hook(*location, version.path, old if old and Path(old).exists() else "", now)
            for location, old in changed.items()
            if self._node.settings.keep_hook
            and (version := links[location]) is not None
            and location not in channels
        ]
        for location in links.keys() - changed.keys() - channels.keys():
            hook = self.hooks.left_behind(location)
            if hook is not None and links[location] is not None and (hook.directory, hook.name) in changed:
                hooks.append(replace(hook, name=location[1]))  # or a roll-out would count it as passed
        self.hooks.replace(changed, hooks)
        if hooks:
            await self._ledger.try_write()
        failed: dict[Location, MegalfsError] = {}
        left_at: dict[str, float | None] = {}
        for location, old in changed.items():
            version = links[location]
            try:
                await asyncio.to_thread(lead_to, location, version)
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
        self.hooks.replace(failed)
        for each in self._ledger.notes.versions:
            if each.is_damaged and (successor := links.get(each.location)) and successor.oid != each.oid:
                self._ledger.note(each, is_damaged=False)
        self._ledger.notes.versions = [
            replace(each, left_at=left_at.get(each.path, each.left_at))
            for each in self._ledger.notes.versions
        ]
        return failed
