"""Keeps subscribed names on this machine: follows them, fetches versions, switches, removes old ones.

`keep/core/keep.py` makes the plan, and this module carries it out. `Follower` polls for the newest records. After a new
record or any other change, the plan is rebuilt from the state on disk. So a step that failed or was killed is simply
planned again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec import Struct, to_builtins
from msgspec.structs import replace

from megalfs.engine.disk.files import map_os_errors, real_path
from megalfs.engine.disk.mounts import MountHangError, is_gone, watched
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.node.http.callers import may_steer, uid_of
from megalfs.engine.node.http.requests import read_json
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.health import Disk, Keeping, Kept, Trouble
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.engine.pull.blob.blob import joinable_pulls
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.name_lookup import Names, WithdrawnError
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.troubles import Troubles
from megalfs.errors import MegalfsError, NotFoundError, SpaceError, UsageError
from megalfs.keep.core.keep import (
    HUB_NAMES,
    ID_DIGITS,
    Location,
    Plan,
    Subscription,
    Version,
    by_location,
    channel_locations,
    decide,
    parse_kept_name,
    settle,
    with_newest,
)
from megalfs.keep.following import Follower
from megalfs.keep.hook import HookRunner
from megalfs.keep.kept_models import HubNames
from megalfs.keep.versions import (
    Hook,
    KeepRecords,
    Need,
    Room,
    changed_links,
    disk_of,
    free_space,
    has_other_record,
    hash_again,
    indexed_path,
    is_open,
    is_whole,
    lead_to,
    make_read_only,
    missing_bytes,
    own_files,
    remove_version,
    spelled_as,
    without_rivals,
    worth_removing,
)

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

LOOK_S = 4.0
REST_SHARE = 10  # pause as a multiple of a plan's CPU time; 2,000 names take 50 ms
CHECK_S = 60.0  # interval for checking the files of complete versions
CHECK_SHARE = 20  # minimum pause as a multiple of the check's duration
CHECK_NOW_S_MAX = 2.0  # `keep` does not wait for the rest of a longer check or lookup
RETRY_S = 10.0
# A fetch counts as new for this long, which is enough to finish a small model. The number of new fetches is limited,
# since each has connections and threads: 2,000 at once ran out of memory.
BEGINNING_S = 20.0
BEGINNING_MAX = 8
PATHS = ("/v1/local/keep", "/v1/local/drop")
ANSWER_S_MAX = 5.0  # a waiting client then shows progress and asks again


class _Fetch(Struct):
    """One version that is being fetched."""

    version: Version
    pulls: PullSet
    task: asyncio.Task[None]
    needed: Need = Need()  # in total
    reserved: Mapping[Oid, int] = {}  # the files that `needed` covers
    since: float = 0.0
    _is_stopped: bool = False

    def stop(self) -> None:
        """Cancels the pull once: a second cancellation would interrupt its clean-up."""
        if not self._is_stopped:
            self._is_stopped = True
            # Cancel the task after its first step, so that its `finally` runs.
            self.task.get_loop().call_soon(self.task.cancel)

    def taken(self) -> int:
        """The received bytes that are on the disk now."""
        return self.pulls.snapshot().bytes_fetched


class Keeper:
    """The service that `node start` adds to a node. Implements `node.node.Service`."""

    def __init__(self, node: PeerNode, hub: HubNames) -> None:
        """
        Args:
            hub: resolves `hf/...` names.
        """
        self._node = node
        self._hub = hub
        self._own_key = str(node.key.public)
        self._settings = node.settings
        self._directory = node.settings.keep_dir or str(node.store.root.host / "models")
        self._notes = KeepRecords.read(node.store.root)
        is_new_dir = self._notes.keep_dir not in {"", self._directory}
        self._notes.set_keep_dir(node.store, self._directory)
        # The earlier versions that wait for their first check. They may have been moved, and no fetch would hash them.
        self._unchecked = {each.path for each in self._notes.versions if each.left_at and each.is_whole}
        self._former = by_location(self._notes.versions).keys() - by_location(self._all_subscriptions())
        self._troubles = Troubles(node.now)
        self._follower = Follower(node, hub, self._troubles, changed=self._wake_up)
        # The error and retry time of each failed version, by path.
        self._failures: dict[str, tuple[MegalfsError, float]] = {}
        self._fetches: dict[str, _Fetch] = {}  # by path
        self._checks: dict[str, asyncio.Task[None]] = {}  # by path
        self._to_fetch: deque[Version] = deque()  # from the latest plan
        self._blocked: dict[Location, MegalfsError] = {}  # names whose path is occupied by something else
        # The path of the version that each name leads to. None until the links were first checked.
        self._linked: dict[Location, str] | None = None
        self._hooks = HookRunner(node.settings, self._notes, save=self._try_write)
        self._room = asyncio.Lock()  # keeps two fetches from reserving the same free space
        self._planning = asyncio.Lock()  # keeps a plan from linking or fetching a version during its removal
        self._writing = asyncio.Lock()
        self._changes, self._written = int(is_new_dir), 0  # changes to the notes: made, and saved to disk
        self._wake = asyncio.Event()
        self._changed = asyncio.Event()  # set and replaced after each pass
        self._tasks = Tasks()
        self._disk: Disk | None = None
        node.last_answers.recall(self._notes.answered)
        hub.last_answers.recall(self._notes.answered)
        node.keeping = self._keeping
        node.guard.logins.append(lambda request: request.path in PATHS and uid_of(request) is not None)

    # --- as a service ------------------------------------------------------------------------------------

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The routes for this root's commands."""
        keep, drop = PATHS
        return [web.post(keep, self._keep), web.post(drop, self._drop)]

    async def start(self) -> None:
        """Starts following, fetching and checking."""
        sources = self._settings.sources
        if self._settings.discover and not sources and self._all_subscriptions():
            await self._node.neighbours.browse(self._node.host)
        self._tasks.keep_running(
            self._follower.run, lambda: {subscription.name for subscription in self._all_subscriptions()}
        )
        self._tasks.keep_running(self._run)
        self._tasks.keep_running(self._check_files)

    async def close(self) -> None:
        """Stops all fetches. They resume at the next start."""
        await self._tasks.close()
        await self._hooks.close()
        await self._try_write()

    def _wake_up(self) -> None:
        self._wake.set()

    async def _keep(self, request: web.Request) -> web.Response:
        """Records subscriptions, and answers when they are ready or have failed, or after `wait` seconds.

        Without names it reports the subscriptions of `who`, or all names if `who` is empty.
        """
        match await read_json(request):
            case {
                "names": list(names),
                "who": str(who),
                "until": None | int() | float() as until,
                "dir": str(place),
                "again": bool(again),
                **more,
            }:
                subscriptions = [
                    Subscription(
                        name=parse_kept_name(str(name)),
                        directory=place or self._directory,
                        who=who,
                        until=until,
                    )
                    for name in names
                ]
            case _:
                raise UsageError("not a subscription")
        self._check(request, is_change=bool(subscriptions))
        if subscriptions and place:
            place = await asyncio.to_thread(spelled_as, self._directory, place)
            subscriptions = [replace(each, directory=place) for each in subscriptions]
        if subscriptions:
            # `keep llama` must not take a machine out of the channel that its settings name.
            channels = (
                {}
                if who
                else {
                    main: location for location, main in channel_locations(self._own_subscriptions()).items()
                }
            )
            locations = [
                channels.get(subscription.location, subscription.location) for subscription in subscriptions
            ]
            if not more.get("poll"):  # a waiting command must not undo a `drop`
                if again:
                    await self._look_again(locations, who)
                await self._take([each for each in subscriptions if each.location not in channels])
        elif who:
            locations = [
                subscription.location for subscription in self._notes.subscriptions if subscription.who == who
            ]
        else:
            return web.json_response({"kept": to_builtins(self.kept())})
        if again:
            await self._check_now(locations, who)
        wait_s = more.get("wait")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                min(wait_s, ANSWER_S_MAX) if isinstance(wait_s, int | float) else ANSWER_S_MAX
            ):
                while any(each.state == "fetching" for each in self._awaited(locations, who)):
                    await self._changed.wait()
        return web.json_response({"kept": to_builtins(self._awaited(locations, who))})

    def _awaited(self, locations: Sequence[Location], who: str) -> list[Kept]:
        """As `_states`. A name fails if its subscription has ended meanwhile."""
        held = {each.location for each in self._all_subscriptions() if each.who == who}
        ended = NotFoundError("the subscription was dropped, or has expired")
        return [
            state if location in held else _failed(state, ended)
            for location, state in zip(locations, self._states(locations, who), strict=True)
        ]

    async def _drop(self, request: web.Request) -> web.Response:
        """Removes the subscriptions of `who` to the given names, or all of them if no name is given."""
        self._check(request, is_change=True)
        match await read_json(request):
            case {"names": list(names), "who": str(who)}:
                gone = [
                    subscription
                    for subscription in self._notes.subscriptions
                    if subscription.who == who and (not names or subscription.name in names)
                ]
            case _:
                raise UsageError("not a subscription")
        self._notes.subscriptions = [
            subscription for subscription in self._notes.subscriptions if subscription not in gone
        ]
        await self._write()
        self._wake.set()
        dropped = {subscription.name for subscription in gone}
        still = {subscription.name for subscription in self._all_subscriptions()} & {*names, *dropped}
        return web.json_response({"dropped": sorted(dropped), "still": sorted(still)})

    def _check(self, request: web.Request, *, is_change: bool) -> None:
        """Checks access. Any local user may read; changes need the node's owner, root, or a group member."""
        is_user = may_steer(request) if is_change else uid_of(request) is not None
        if not (is_user or self._node.guard.is_local(request)):
            raise web.HTTPUnauthorized(text="megalfs: this needs the token of the root\n")

    async def _take(self, subscriptions: Sequence[Subscription]) -> None:
        """Records subscriptions."""
        known = {
            (subscription.location, subscription.who): subscription
            for subscription in self._notes.subscriptions
        }
        before = dict(known)
        for subscription in subscriptions:
            earlier = known.get((subscription.location, subscription.who))
            known[subscription.location, subscription.who] = replace(
                subscription, oid=None if earlier is None else earlier.oid
            )
        if known != before:
            self._notes.subscriptions = list(known.values())
            await self._write()
            self._wake.set()

    async def _look_again(self, locations: Sequence[Location], who: str) -> None:
        """Retries failures, and asks for newer versions. Waits briefly if an older version could be used instead."""
        versions, names = by_location(self._notes.versions), {name for _, name in locations}
        for location, state in zip(locations, self._states(locations, who), strict=True):
            if state.state != "ready":
                self._follower.unknown.pop(state.name, None)
                for version in versions.get(location, ()):
                    self._failures.pop(version.path, None)
        look = self._tasks.start(self._follower.look(names, asks_buckets=True))
        if names & self._follower.newest.keys() or versions.keys() & locations:
            await asyncio.wait({look}, timeout=CHECK_NOW_S_MAX)

    # --- status --------------------------------------------------------------------------------------------

    def kept(self) -> list[Kept]:
        """Every subscribed name, with its progress."""
        return self._states(by_location(self._all_subscriptions()), "")

    def _keeping(self) -> Keeping:
        kept = tuple(self.kept())
        private = frozenset(each.name for each in kept if self._hub.is_private(each.name))
        return Keeping(kept=kept, disk=self._disk, private=private)

    def _states(self, locations: Iterable[Location], who: str) -> list[Kept]:
        """Reports on names. For a job (`who`) it reports the version that the job is pinned to."""
        versions, subscriptions = by_location(self._notes.versions), self._all_subscriptions()
        pinned = {
            subscription.location: subscription.oid
            for subscription in subscriptions
            if subscription.who == who
        }
        channels = channel_locations(subscriptions)
        found = []
        for location in locations:
            here = versions.get(location, [])
            if who:
                here = [version for version in here if version.oid == pinned.get(location)]
                found.append(
                    replace(self._how(location, here, is_followed=False), path=here[0].path if here else "")
                )
            elif location in pinned:
                found.append(
                    self._at_link(
                        self._how(location, here, is_followed=True), channels.get(location, location), here
                    )
                )
            else:
                state = self._how(location, here, is_followed=False)
                found.append(
                    _failed(replace(state, have=0), self._blocked[location])
                    if location in self._blocked
                    else state
                )
        return found

    def _at_link(self, state: Kept, link: Location, here: Sequence[Version]) -> Kept:
        """Adjusts a state to match the name's path. A version counts only once the link points to it."""
        hook, failure = self._hooks.state(link)
        state = replace(state, path="/".join(link), hook=hook)
        if self._linked is not None:
            linked = self._linked.get(link)
            # A machine that has just changed its channel still has the version of the other one.
            known = chain(here, self._notes.versions) if linked else ()
            state = replace(state, have=next((each.seq for each in known if each.path == linked), 0))
        if link in self._blocked:
            return _failed(replace(state, since=state.seq), self._blocked[link])
        if state.state != "ready":
            return state
        newest = self._follower.newest.get(state.name)  # the next plan takes it up
        is_outdated = newest is not None and not str(newest.record.oid).startswith(state.version)
        if state.have != state.seq or self._linked is None or is_outdated:
            return replace(state, state="fetching", since=state.seq)
        return replace(state, why="; ".join(filter(None, [failure, state.why])))

    def _how(self, location: Location, here: Sequence[Version], *, is_followed: bool) -> Kept:
        """Derives the state of a name from its versions."""
        directory, name = location
        wanted = max(here, key=lambda each: each.seq, default=None)
        have = max((each.seq for each in here if each.is_whole), default=0)
        state = Kept(name=name, path=f"{directory}/{name}", have=have, since=have)
        unknown = self._follower.unknown.get(name)
        if wanted is None:
            return state if unknown is None else _failed(state, unknown)
        key = wanted.key if is_followed else ""
        state = replace(state, seq=wanted.seq, version=wanted.oid[:ID_DIGITS], key=key, since=wanted.seq)
        if wanted.is_whole:
            return _ready(state, wanted, unknown, self._silent_since(wanted) if is_followed else None)
        if (fetch := self._fetches.get(wanted.path)) is not None:
            now = fetch.pulls.snapshot()
            rate = now.bytes_fetched / max(self._node.now() - fetch.since, 1.0)
            # A retry that has received nothing yet still shows why the last attempt failed.
            last = None if now.bytes_fetched else self._failures.get(wanted.path)
            why = "" if last is None else last[0].line
            return replace(state, bytes=now.bytes_total, done=now.bytes_verified, rate=round(rate), why=why)
        failure = self._failures.get(wanted.path)
        return state if failure is None else _failed(state, failure[0])

    def _silent_since(self, version: Version) -> int | None:
        """The time since which no source of newer versions has answered, or None."""
        if version.name.startswith(HUB_NAMES):
            return self._hub.last_answers.silent_since
        return None if version.key == self._own_key else self._node.last_answers.silent_since

    def _own_subscriptions(self) -> list[Subscription]:
        return [Subscription(name=name, directory=self._directory) for name in self._settings.keep]

    def _all_subscriptions(self) -> list[Subscription]:
        return [*self._own_subscriptions(), *self._notes.subscriptions]

    @contextlib.contextmanager
    def _reporting(self, topic: str) -> Iterator[None]:
        """Shows an error from the `with` block in log, status, metrics and fleet, until the block succeeds."""
        try:
            yield
        except MegalfsError as error:
            self._troubles.say(error.line, topic=topic)
            self._node.troubles[topic] = Trouble(error.line, is_bad=True)
        else:
            self._troubles.end(topic)
            self._node.troubles.pop(topic, None)

    # --- keeping ---------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            cpu_s = time.thread_time()
            with self._reporting("keep"):
                await self._arrange()
            self._changed.set()
            self._changed = asyncio.Event()
            await asyncio.sleep(min(LOOK_S, REST_SHARE * (time.thread_time() - cpu_s)))
            await wait_at_most(LOOK_S, self._wake)

    async def _arrange(self) -> None:
        """Makes a plan from the subscriptions and the local versions, and carries it out."""
        async with self._planning:
            await self._carry_out()

    async def _carry_out(self) -> None:
        now = time.time()  # noqa: TID251 - compared with dates of publishers and of subscriptions
        before = self._notes.subscriptions, self._notes.versions
        newest = self._follower.newest
        self._notes.subscriptions = settle(self._notes.subscriptions, newest, now=now)
        subscriptions = self._all_subscriptions()
        self._notes.versions = with_newest(self._notes.versions, subscriptions, newest)
        if before != (self._notes.subscriptions, self._notes.versions) or self._written < self._changes:
            await self._try_write()
        await self._lead(now)
        self._hooks.start()
        plan = self._plan(now)  # plan again: a version that was just replaced stays for `keep_grace`
        wanted = {version.path for version in plan.fetch}
        for path in self._fetches.keys() - wanted:
            self._stop(self._fetches[path])
        self._failures = {path: failure for path, failure in self._failures.items() if path in wanted}
        self._to_fetch = deque(
            each for each in plan.fetch if each.path not in self._fetches and not self._hangs(each)
        )
        self._fetch_more()
        failure: MegalfsError | None = None
        for version in plan.drop:
            try:
                await self._let_go(version)
            except MegalfsError as error:
                failure = failure or error  # the other versions must still free their space
        if failure is not None:
            raise failure

    def _stop(self, fetch: _Fetch) -> None:
        """Stops an unwanted fetch. A Hub model's fetch first completes the files that clients read from it."""
        is_read = any(
            pull.is_read and oid in fetch.reserved for oid, pull in joinable_pulls(self._node).items()
        )
        if not (is_read and fetch.version.name.startswith(HUB_NAMES)):
            fetch.stop()

    def _hangs(self, version: Version) -> bool:
        return isinstance(self._blocked.get(version.location), MountHangError)

    def _plan(self, now: float) -> Plan:
        settings = self._settings
        return decide(
            self._all_subscriptions(),
            self._notes.versions,
            now=now,
            grace_s=settings.keep_grace,
            earlier_max=settings.keep_versions,
            withdrawn=self._follower.withdrawn | self._follower.distrusted(self._notes.versions),
            former=self._former,
        )

    async def _check_files(self) -> None:
        """Checks complete versions periodically. If one has lost files, only those are fetched again."""
        while True:
            self._unchecked &= {each.path for each in self._notes.versions}
            # The hashing after a move must not delay the next check.
            began, share = self._node.now(), 0 if self._unchecked else CHECK_SHARE
            try:
                self._disk = await asyncio.to_thread(disk_of, Path(self._directory))
            except MegalfsError:
                # The kept names report the error, and the fleet must still list this machine.
                self._disk = Disk(path=self._directory, total=0, free=0, ours=0)
            for version in sorted(self._notes.versions, key=lambda each: each.left_at is not None):
                await self._check_version(version)
            await asyncio.sleep(max(CHECK_S, share * (self._node.now() - began)))

    async def _check_version(self, version: Version) -> None:
        if version.is_whole and await self._has_lost_files(version) and version in self._notes.versions:
            self._note_damage(version)

    async def _check_now(self, locations: Iterable[Location], who: str) -> None:
        """Checks the current versions of names before their paths are printed. Simultaneous callers share a check."""
        versions = by_location(self._notes.versions)
        pinned = {each.oid for each in self._notes.subscriptions if each.who == who}
        current = [
            each
            for place in locations
            for each in versions.get(place, ())
            if each.left_at is None or each.oid in pinned
        ]
        self._checks = {path: task for path, task in self._checks.items() if not task.done()}
        for version in current:
            if version.path not in self._checks:
                self._checks[version.path] = self._tasks.start(self._check_version(version))
        if current:
            await asyncio.wait([self._checks[each.path] for each in current], timeout=CHECK_NOW_S_MAX)

    def _note_damage(self, version: Version) -> None:
        log.warning("%s lost files; they are fetched again", version.path)
        self._unchecked.discard(version.path)
        self._note(version, is_whole=False, is_damaged=version.left_at is None)
        self._wake.set()

    async def _has_lost_files(self, version: Version) -> bool:
        """False if the check itself fails. Programs would otherwise lose the path of a model that is intact."""
        try:
            is_intact = await asyncio.to_thread(is_whole, self._node.store, version)
            if not is_intact and version.path in self._unchecked:
                stop = StopSignal()
                is_intact = await stop.run(hash_again, self._node.store, version, stop.go_on)
        except MegalfsError as error:
            self._troubles.say(f"{version.name} is not checked: {error.line}", topic=("check", version.path))
            return False
        self._troubles.end(("check", version.path))
        self._unchecked.discard(version.path)
        return not is_intact

    async def _write(self) -> None:
        """Returns when the current notes are on disk. Concurrent callers share the next write."""
        self._changes += 1
        mine = self._changes
        async with self._writing:
            if self._written < mine:
                self._notes.answered = self._node.last_answers.noted() | self._hub.last_answers.noted()
                changes, content = self._changes, self._notes.encode()
                await asyncio.to_thread(KeepRecords.write, self._node.store.root, content)
                self._written = changes

    async def _try_write(self) -> None:
        """Writes the notes if the disk allows it. A full disk must not stop the removal of old versions."""
        with self._reporting("keep notes"):
            await self._write()

    def _note(self, version: Version, **changes: object) -> None:
        self._notes.versions = [
            replace(each, **changes)
            if each.oid == version.oid and each.location == version.location
            else each
            for each in self._notes.versions
        ]

    async def _lead(self, now: float) -> None:
        """Links each name to its version, and records the names for which that fails."""
        links = await asyncio.to_thread(without_rivals, self._plan(now).links)
        changed, blocked = await asyncio.to_thread(watched, partial(changed_links, links))
        targets = set(filter(None, map(links.get, changed)))
        if gone := await asyncio.to_thread(lambda: [each for each in targets if self._is_unusable(each)]):
            for version in gone:
                self._note_damage(version)
            await self._lead(now)
            return
        if self._linked is None:  # a crash may have come between a switch and its record
            for version in set(self._notes.versions) - set(links.values()):
                if version.is_whole and version.left_at is None and links.get(version.location):
                    self._note(version, left_at=now)
        linked = {
            location: each.path
            for location, each in links.items()
            if each is not None and location not in blocked
        }
        failed = await self._switch(links, changed) if changed else {}
        blocked |= failed
        for location, error in blocked.items():
            self._troubles.say(error.line, topic=("blocked", location))
        for location in self._blocked.keys() - blocked.keys():
            self._troubles.end(("blocked", location))
        self._blocked, self._linked = blocked, linked | {location: changed[location] for location in failed}
        if changed:
            await self._try_write()

    def _is_unusable(self, version: Version) -> bool:
        """Whether a version needs a fetch before a name may link to it. Blocks."""
        if version.path in self._unchecked:
            with contextlib.suppress(MegalfsError):
                return not is_whole(self._node.store, version)
        return is_gone(version.path)

    async def _switch(
        self, links: Mapping[Location, Version | None], changed: Mapping[Location, str]
    ) -> dict[Location, MegalfsError]:
        """Changes links, and returns the failures. Hooks are saved first, so that they run after a crash too."""
        now = time.time()  # noqa: TID251 - outlives this process
        channels = channel_locations(self._all_subscriptions())  # a channel's hook runs under the main name
        hooks = [
            Hook(*location, version.path, old if old and Path(old).exists() else "", now)
            for location, old in changed.items()
            if self._settings.keep_hook
            and (version := links[location]) is not None
            and location not in channels
        ]
        for location in links.keys() - changed.keys() - channels.keys():
            hook = self._hooks.left_behind(location)
            if hook is not None and links[location] is not None and (hook.directory, hook.name) in changed:
                hooks.append(replace(hook, name=location[1]))  # or a roll-out would count it as passed
        self._hooks.replace(changed, hooks)
        if hooks:
            await self._try_write()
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
                if self._linked is not None:
                    self._linked[location] = version.path
                text = f"{Path(*location)} is the version {version.oid[:12]}"
                tell("switched", text, name=location[1], oid=version.oid[:12])
        self._hooks.replace(failed)
        for each in self._notes.versions:
            if each.is_damaged and (successor := links.get(each.location)) and successor.oid != each.oid:
                self._note(each, is_damaged=False)
        self._notes.versions = [
            replace(each, left_at=left_at.get(each.path, each.left_at)) for each in self._notes.versions
        ]
        return failed

    # --- fetching ----------------------------------------------------------------------------------------------

    def _fetch_more(self) -> None:
        """Starts queued fetches while fewer than `BEGINNING_MAX` have started recently."""
        now = self._node.now()
        beginning = sum(now < each.since + BEGINNING_S for each in self._fetches.values())
        while self._to_fetch and beginning < BEGINNING_MAX:
            version = self._to_fetch.popleft()
            _, retry_at = self._failures.get(version.path, (None, now))
            if version.path not in self._fetches and now >= retry_at:
                self._fetch(version)
                beginning += 1

    def _fetch(self, version: Version) -> None:
        directory, is_of_hub = Path(version.directory), version.name.startswith(HUB_NAMES)
        contents: dict[Oid, bytes] = {}
        options = PullOptions(
            dest=Path(version.path),
            unedited=real_path(directory / ".versions"),
            admit=partial(self._make_room, version),
            located=self._hub.located_for(version.name),
            contents=contents,
            is_secret=is_of_hub and not self._node.may_read(None, Oid.parse(version.oid)),
        )
        pulls = PullSet(
            self._node, options, directory, uses_lan=self._settings.discover and not self._settings.sources
        )
        task = self._tasks.start(self._pull(version, pulls, contents))
        self._fetches[version.path] = _Fetch(version, pulls, task, since=self._node.now())

    async def _pull(self, version: Version, pulls: PullSet, contents: dict[Oid, bytes]) -> None:
        name, started = version.name.rpartition("/")[2], self._node.now()
        link = Link(oid=Oid.parse(version.oid), name=name, kind=version.kind, key=NodeKey.parse(version.key))
        is_new = False
        try:
            is_new = not await asyncio.to_thread(self._node.store.holds, link.oid)
            with map_os_errors(f"cannot use {version.directory!r}"):
                await asyncio.to_thread(Path(version.path).parent.mkdir, parents=True, exist_ok=True)
            if version.kind == "blob":
                await self._make_room(version, {link.oid: version.size})
            contents |= await self._hub.store(version.name, link.oid, partial(self._make_room, version))
            names = Names(self._node.peers, self._node.record_questions, self._settings.sources)
            await pulls.run([str(link)], names)
            await asyncio.to_thread(make_read_only, self._node.store, version)
        except MegalfsError as error:
            if is_new and isinstance(error, SpaceError):
                await self._forget_refused(version)
            self._failures[version.path] = error, self._node.now() + RETRY_S
            topic = "fetch", version.path, error.exit_code
            self._troubles.say(f"{version.name} is not here: {error.line}", topic=topic)
        except Exception as error:  # such as a lack of threads
            unexpected = MegalfsError(f"unexpected {type(error).__name__}: {error}")
            self._failures[version.path] = unexpected, self._node.now() + RETRY_S
            raise
        else:
            if (failure := self._failures.pop(version.path, None)) is not None:
                self._troubles.end(("fetch", version.path, failure[0].exit_code))
            tally = pulls.tally()
            self._note(
                version, is_whole=True, is_damaged=False, size=pulls.snapshot().bytes_total, left_at=None
            )
            self._changes += 1  # `_arrange` writes the notes before it switches
            size, fetched = pulls.snapshot().bytes_total, max(tally.bytes_fetched, 1)
            tell(
                "ready",
                f"{version.name} is here: {version.path}",
                name=version.name,
                oid=version.oid[:12],
                bytes=size,
                seconds=round(self._node.now() - started, 1),
                reused=round(tally.bytes_reused / max(size, 1), 3),
                origin=round(tally.bytes_origin / fetched, 3),
                peers=len(tally.by_peer),
            )
        finally:
            fetch = self._fetches.pop(version.path, None)
            if fetch is not None and self._disk is not None and self._disk.path == version.directory:
                taken = fetch.taken()  # an estimate until the next disk check
                self._disk = replace(self._disk, free=self._disk.free - taken, ours=self._disk.ours + taken)
            self._wake.set()
            if not self._node.is_draining:
                self._fetch_more()

    async def _forget_refused(self, version: Version) -> None:
        """Forgets the tree of a version that has no room. It was fetched only to learn the sizes of its files."""
        is_wanted = any(
            each.oid == version.oid and each.path != version.path for each in self._notes.versions
        )
        if (
            version.kind == "tree"
            and not is_wanted
            and not await asyncio.to_thread(Path(version.path).exists)
        ):
            with contextlib.suppress(MegalfsError, OSError):
                await asyncio.to_thread(self._node.store.forget, Oid.parse(version.oid))

    async def _make_room(self, version: Version, sizes: Mapping[Oid, int]) -> None:
        """Makes room for the files of a version. Removes only versions that no subscription needs.

        Raises:
            SpaceError: the files do not fit.
        """
        async with self._room:
            while True:
                beside = [
                    each
                    for each in self._fetches.values()
                    if each.version.directory == version.directory and each.version.path != version.path
                ]
                own = {  # a large file that another fetch brings will be a hard link
                    oid: size
                    for oid, size in sizes.items()
                    if size <= BULK_BYTES_MAX or not any(oid in each.reserved for each in beside)
                }
                needed = await asyncio.to_thread(self._need, version, own)
                room = await self._room_beside(version.directory, beside, needed)
                try:
                    room.check(needed)
                except MegalfsError:
                    if not await self._let_one_go(version, room.shortfall(needed)):
                        self._node.swarms.totals.failed(SpaceError.exit_code)
                        raise
                else:
                    fetch = self._fetches[version.path]
                    fetch.needed, fetch.reserved = needed, own
                    return

    async def _room_beside(self, directory: str, beside: Sequence[_Fetch], needed: Need) -> Room:
        """The space that running fetches leave. They are measured only if an estimate leaves less than `needed`.

        The estimate counts a preallocated partial twice. So does a measurement during which the partial appears.
        """
        quota = self._settings.keep_quota if directory == self._directory else None
        room = Room(0, None)
        for is_measured in (False, True, True):
            others = [
                (await asyncio.to_thread(self._need, each.version, each.reserved), 0)
                if is_measured
                else (each.needed, each.taken())
                for each in beside
                if not each.task.done()
            ]
            disk = await asyncio.to_thread(disk_of, Path(directory), counts=quota is not None)
            room = free_space(disk, quota=quota)
            for reserved, taken in others:
                room = room.without(reserved, taken=taken)
            short = room.shortfall(needed)
            if not others or max(short.disk, short.quota) <= 0:
                break
        return room

    def _need(self, version: Version, sizes: Mapping[Oid, int]) -> Need:
        """The space that a version still needs. Blocks."""
        store, found, directory = self._node.store, self._node.found, Path(version.directory)
        missing = missing_bytes(store, version, sizes)
        copied = {oid: size for oid, size in sizes.items() if not (found and found.can_link(oid, directory))}
        on_disk = missing if len(copied) == len(sizes) else missing_bytes(store, version, copied)
        return Need(disk=on_disk, quota=missing)

    async def _let_one_go(self, version: Version, shortfall: Need) -> bool:
        """Removes one version for another. Returns False if none can be removed, or all would free too little."""
        async with self._planning:
            plan = self._plan(time.time())  # noqa: TID251 - compared with what was noted by earlier processes
            unneeded = [each for each in (*plan.drop, *plan.spare) if not self._hangs(each)]
            earlier = (
                each for each in plan.fetch if each.location == version.location and each.seq < version.seq
            )
            unneeded += [each for each in earlier if each.is_damaged and not await self._is_open(each)]
            for each in await asyncio.to_thread(
                worth_removing, unneeded, self._notes.versions, version.directory, shortfall
            ):
                if each.is_damaged:  # its repair is given up, so the next plan can remove it
                    self._note(each, is_damaged=False)
                    return True
                try:
                    if await self._let_go(each):
                        return True
                except MegalfsError as error:
                    self._troubles.say(error.line)
        return False

    async def _is_open(self, version: Version) -> bool:
        """Whether a program has a file open that only this version has. The node closes its idle ones first."""
        others = [each for each in self._notes.versions if each.path != version.path]
        own = await asyncio.to_thread(own_files, version, others)
        self._node.swarms.let_go_below(await asyncio.to_thread(indexed_path, version), own)
        was_whole = version.is_whole or version.is_damaged or version.left_at is not None
        return was_whole and await asyncio.to_thread(is_open, version, others)

    async def _let_go(self, version: Version) -> bool:
        """Removes an unneeded version. Returns False while its name links to it or a program has it open."""
        if (fetch := self._fetches.get(version.path)) is not None:
            self._stop(fetch)
            return False
        if self._linked is None or version.path in self._linked.values() or self._hangs(version):
            return False  # the next pass switches the link
        others = [each for each in self._notes.versions if each.path != version.path]
        if not await asyncio.to_thread(has_other_record, version, others):
            if await self._is_open(version):
                return False
            # Save this first, so that a half-removed version does not count as complete after a crash.
            self._note(version, is_whole=False, is_damaged=False)
            await self._try_write()
            await asyncio.to_thread(remove_version, self._node.store, version)
        self._notes.versions = [each for each in self._notes.versions if each.path != version.path]
        await self._try_write()
        for path, (error, _) in list(self._failures.items()):
            if isinstance(error, SpaceError):  # there may be room now
                del self._failures[path]
                self._wake.set()
        text = f"{version.name}: the version {version.oid[:12]} was removed"
        tell("dropped", text, name=version.name, oid=version.oid[:12])
        return True


def _failed(state: Kept, error: MegalfsError) -> Kept:
    if isinstance(error, MountHangError):  # `keep` waits, since a short stall must not fail a job
        return replace(state, state="fetching", why=error.line)
    return replace(state, state="failed", why=error.line, code=error.exit_code)


def _ready(state: Kept, version: Version, unknown: MegalfsError | None, silent: int | None) -> Kept:
    """The state of a name whose newest known version is complete here.

    Args:
        unknown: why the name is not followed any more.
        silent: the time since which no source of newer versions has answered.
    """
    state = replace(state, state="ready", bytes=version.size, done=version.size)
    if unknown is not None and not unknown.is_retryable:  # such as an expired name; its files stay
        since = 0 if isinstance(unknown, WithdrawnError) else state.have
        return replace(state, why=unknown.line, since=since)
    if silent is None:
        return replace(state, since=0)
    at = datetime.fromtimestamp(silent, UTC).strftime("%Y-%m-%d %H:%M UTC")
    sources = "the Hub has not" if version.name.startswith(HUB_NAMES) else "no tracker or publisher has"
    why = f"{sources} answered since {at}: there may be a newer version"
    return replace(state, why=why, since=silent)
