"""Keeps subscribed names on this machine: follows them, fetches versions, switches, removes old ones.

`keep/core/keep.py` makes the plan, and this module carries it out. `Following` finds the newest records. After a
new record or any other change, the plan is rebuilt from the state on disk. So a step that failed or was killed is
simply planned again.

The keeper itself plans and removes. `NameLinks`, `VersionFetches` and `VersionChecks` do the other steps on the notes
in the `Ledger`. `KeptReports` reads them all, and `KeepRoutes` takes the requests of commands.
"""

import asyncio
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from megalfs.config.paths import SERVICE_ROOT
from megalfs.engine.disk.file_systems import is_network_file_system
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.tasks import Tasks, repeat, stretched
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.http.callers import Users, uid_of
from megalfs.engine.node.http.local_routes import LocalRoute
from megalfs.engine.node.local_node import SERVICE_PATH
from megalfs.engine.protocol.health import Keeping
from megalfs.engine.protocol.orders import Machine
from megalfs.engine.pull.blob.ranges import range_of_peers
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError
from megalfs.keep.checks import VersionChecks
from megalfs.keep.chunks import ChunkRoute
from megalfs.keep.claim import claimed
from megalfs.keep.copies import LastCopies
from megalfs.keep.core.keep import KeepPlan, Version, by_location, settle, with_newest
from megalfs.keep.core.ordered import is_ordered_now, last_gc, ordered_names
from megalfs.keep.fetches import VersionFetches
from megalfs.keep.following import Following
from megalfs.keep.jobs import JobPins
from megalfs.keep.leases import Leases
from megalfs.keep.ledger import Ledger, plan_of
from megalfs.keep.links import NameLinks
from megalfs.keep.reports import KeptReports
from megalfs.keep.rereading import Rereading
from megalfs.keep.routes import KeepRoutes
from megalfs.keep.stagings import Stagings
from megalfs.keep.versions import (
    Need,
    has_other_record,
    indexed_path,
    is_open,
    own_files,
    remove_version,
    worth_removing,
)

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.pull.target import HfAccess


LOOK_S = 4.0
IDLE_NAMES, IDLE_S_MAX = 16, 60.0  # more names get longer pauses while nothing is to do
REST_SHARE = 10  # pause as a multiple of a plan's CPU time; 2,000 names take 50 ms


class Keeper:
    """The service that `node start` adds to a node. Implements `node.node.Service`."""

    def __init__(self, node: PeerNode, access: HfAccess) -> None:
        """
        Args:
            access: the Hub as the node's user sees it. Its proxies serve for catalogs too.
        """
        self._node = node
        self._tasks = tasks = Tasks()
        self._ledger = ledger = Ledger(node.store, node.settings, node.last_answers, node.troubles)
        self._former = by_location(ledger.notes.versions).keys() - by_location(ledger.subscriptions())
        self._stagings = stagings = Stagings(node, ledger, access.hub.proxies, tasks, self._find_room)
        self._following = following = Following(node, access, ledger, stagings)
        self._checks = checks = VersionChecks(node.store, node.now, ledger, tasks)
        self._links = links = NameLinks(
            lambda: node.settings,
            node.now,
            ledger,
            checks,
            self._plan,
            following.remarks.step,
            self._is_ordered_now,
        )
        self._leases = leases = Leases(ledger, following)
        self._jobs = JobPins(node.naming, node.now, ledger, following, tasks)
        self._fetches = fetches = VersionFetches(
            node, ledger, following, stagings, checks, links, tasks, self._let_one_go
        )
        reports = KeptReports(
            node.now, ledger, following, checks, links, fetches, jobs=self._jobs, leases=leases
        )
        self._last_copies = LastCopies(node, ledger, tasks, self._machine)
        self._routes = KeepRoutes(
            settings=lambda: node.settings,
            key=node.key,
            guard=node.guard,
            own_addresses=node.own_addresses,
            ledger=ledger,
            following=following,
            checks=checks,
            links=links,
            fetches=fetches,
            reports=reports,
            leases=leases,
            last_copies=self._last_copies,
            tasks=tasks,
            next_pass=self._next_pass,
        )
        self._planning = asyncio.Lock()  # keeps a plan from linking or fetching a version during its removal
        self._changed = asyncio.Event()  # set and replaced after each pass
        self._reports = reports
        self._claim = ExitStack()
        self._rereading = Rereading(
            node.store,
            lambda: node.settings.keep_reread,
            lambda: {ledger.directory, *(each.path for each in ledger.notes.versions)},
            node.troubles,
            checks.wake.set,
        )
        self._chunks = ChunkRoute(
            node.store, lambda: ledger.notes.versions, partial(range_of_peers, node), checks.wake.set
        )
        if node.orders is not None:
            node.orders.listeners.append(self._obey)

    def keeping(self) -> Keeping:
        """The state of the kept names, and of their disk."""
        return replace(self._reports.keeping(), damage=self._rereading.damage)

    def version(self) -> object:
        """Implements `node.node.KeepsNames`. Every other change of a name's state is followed by a pass."""
        return self._changed, self._node.last_answers.silent_since, self._checks.disk is None

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The routes for this root's commands."""
        return [
            *self._routes.table(),
            self._chunks.route(),
            LocalRoute("GET", SERVICE_PATH, Users.ALL, self._tell_if_shared),
        ]

    async def _tell_if_shared(self, request: web.Request) -> web.Response:
        """Another root of the node's user has names of its own. It uses this node only if that is the service."""
        is_service = self._node.store.root.path.is_relative_to(SERVICE_ROOT)
        return web.json_response({"is_shared": is_service or uid_of(request) != os.getuid()})

    async def start(self) -> None:
        """Starts following, fetching and checking."""
        if keep_dir := self._node.settings.keep_dir:
            self._claim.enter_context(await asyncio.to_thread(claimed, Path(keep_dir)))
        sources = self._node.settings.sources
        if self._node.settings.discover and not sources and self._ledger.subscriptions():
            await self._node.neighbours.browse(self._node.host)
        self._tasks.keep_running(self._following.run)
        self._tasks.keep_running(repeat, self._pass, LOOK_S, wake=self._ledger.wake)
        self._tasks.keep_running(self._checks.run)
        self._tasks.keep_running(self._rereading.run)
        self._tasks.keep_running(self._rereading.report)
        self._tasks.keep_running(self._links.loads.run)

    async def close(self) -> None:
        """Stops all fetches. They resume at the next start."""
        await self._tasks.close()
        await self._following.close()
        await self._stagings.close()
        await self._links.hooks.close()
        await self._ledger.try_write()
        await in_daemon_thread(self._links.loads.close)
        self._claim.close()

    def _obey(self) -> None:
        """Notes what the operator's orders say about this machine. The next plan carries it out."""
        assert self._node.orders is not None
        notes, orders, machine = self._ledger.notes, self._node.orders.book.orders, self._machine()
        notes.ordered = ordered_names(orders, machine, notes.ordered)
        if (seq := last_gc(orders, machine)) > notes.gc_seq:
            notes.gc_seq, notes.freed_at = seq, time.time()  # noqa: TID251 - compared with `left_at`
        self._ledger.write_later()
        self._ledger.wake.set()
        self._following.look_at_new()

    def _is_ordered_now(self, version: Version) -> bool:
        orders = self._node.orders
        return orders is not None and is_ordered_now(orders.book.orders, self._machine(), version)

    def _machine(self) -> Machine:
        settings = self._node.settings
        return Machine(host_name(), settings.host, settings.rack, settings.zone)

    async def _find_room(self, version: Version, sizes: Mapping[Oid, int]) -> Need:
        return (await self._fetches.find_room(version, sizes))[0]

    async def _next_pass(self) -> None:
        await self._changed.wait()

    async def _pass(self) -> float:
        """Returns the pause before the next pass. Any change that this node makes or hears of ends it."""
        cpu_s, pause_s = time.thread_time(), LOOK_S
        with self._ledger.reporting("keep"):
            plan = await self._arrange()
            has_leases = any(each.until for each in self._ledger.notes.subscriptions)
            if not (plan.fetch or plan.drop or has_leases or self._links.blocked or self._ledger.is_unsaved):
                pause_s = stretched(LOOK_S, len(plan.links), per=IDLE_NAMES, up_to_s=IDLE_S_MAX)
        self._changed.set()
        self._changed = asyncio.Event()
        await asyncio.sleep(min(LOOK_S, REST_SHARE * (time.thread_time() - cpu_s)))  # no wake ends this rest
        return pause_s

    async def _arrange(self) -> KeepPlan:
        """Makes a plan from the subscriptions and the local versions, and carries it out."""
        async with self._planning:
            return await self._carry_out()

    async def _carry_out(self) -> KeepPlan:
        now = time.time()  # noqa: TID251 - compared with dates of publishers and of subscriptions
        locked = await self._leases.locked(now)
        before = self._ledger.notes.subscriptions, self._ledger.notes.versions
        newest = self._following.newest
        for each in [each for each in self._ledger.notes.versions if (each.left_at or 0.0) > now]:
            self._ledger.note(each, left_at=now)  # the clock was ahead
        self._ledger.notes.freed_at = min(self._ledger.notes.freed_at, now)
        self._leases.note_killed(now, locked)
        for_pins = self._following.for_pins()
        self._ledger.notes.subscriptions = settle(
            self._ledger.notes.subscriptions, for_pins, now=now, locked=locked
        )
        self._jobs.pin_new(for_pins)
        subscriptions = self._ledger.subscriptions()
        self._ledger.notes.versions = with_newest(self._ledger.notes.versions, subscriptions, newest)
        self._leases.forget_old(now)
        if (
            before != (self._ledger.notes.subscriptions, self._ledger.notes.versions)
            or self._ledger.is_unsaved
        ):
            await self._ledger.try_write()
        await self._links.lead(now)
        self._links.hooks.start()
        plan = self._plan(now)  # plan again: a version that was just replaced stays for `keep_grace`
        self._fetches.follow(plan)
        self._last_copies.follow(plan.drop)
        failure: MegalfsError | None = None
        for version in plan.drop:
            try:
                await self._let_go(version)
            except MegalfsError as error:
                failure = failure or error  # the other versions must still free their space
        if failure is not None:
            raise failure
        return plan

    def _plan(self, now: float) -> KeepPlan:
        notes = self._ledger.notes
        return plan_of(
            notes,
            self._node.settings,
            now,
            finishing=self._fetches.finishing(),
            withdrawn=self._following.withdrawn | self._following.distrusted(notes.versions),
            former=self._former,
        )

    async def _let_one_go(self, version: Version, shortfall: Need) -> bool:
        """Removes one version for another. Returns False if none can be removed, or all would free too little."""
        async with self._planning:
            plan = self._plan(time.time())  # noqa: TID251 - compared with what was noted by earlier processes
            unneeded = [each for each in (*plan.drop, *plan.spare) if not self._links.hangs(each)]
            earlier = (
                each for each in plan.fetch if each.location == version.location and each.seq < version.seq
            )
            unneeded += [each for each in earlier if each.is_damaged and not await self._is_open(each)]
            for each in await asyncio.to_thread(
                worth_removing, unneeded, self._ledger.notes.versions, version.directory, shortfall
            ):
                if each.is_damaged:  # its repair is given up, so the next plan can remove it
                    self._ledger.note(each, is_damaged=False)
                    return True
                try:
                    if await self._let_go(each):
                        return True
                except MegalfsError as error:
                    self._ledger.troubles.say(error.line)
        return False

    async def _is_open(self, version: Version) -> bool:
        """Whether a program has a file open that only this version has. The node closes its idle ones first."""
        others = [each for each in self._ledger.notes.versions if each.path != version.path]
        own = await asyncio.to_thread(own_files, version, others)
        self._node.swarms.let_go_below(await asyncio.to_thread(indexed_path, version), own)
        was_whole = version.is_whole or version.is_damaged or version.left_at is not None
        if self._awaits_gc(version) and await asyncio.to_thread(
            is_network_file_system, Path(version.directory)
        ):
            return True
        return was_whole and await asyncio.to_thread(is_open, version, others)

    def _awaits_gc(self, version: Version) -> bool:
        """Whether nobody has said when a replaced version may go. Its readers on other machines are invisible."""
        is_replaced = version.is_whole and (version.left_at or 0.0) > self._ledger.notes.freed_at
        is_kept = any(each.location == version.location for each in self._ledger.subscriptions())
        return is_replaced and is_kept and self._node.settings.keep_grace is None

    async def _let_go(self, version: Version) -> bool:
        """Removes an unneeded version. Returns False while it is linked to, open, or the cluster's last copy."""
        if (fetch := self._fetches.running.get(version.path)) is not None:
            self._fetches.stop(fetch)
            return False
        if (
            self._links.linked is None
            or version.path in self._links.linked.values()
            or self._links.hangs(version)
        ):
            return False  # the next pass switches the link
        others = [each for each in self._ledger.notes.versions if each.path != version.path]
        if not await asyncio.to_thread(has_other_record, version, others):
            if await self._is_open(version) or not self._last_copies.may_go(version):
                return False
            # Save this first, so that a half-removed version does not count as complete after a crash.
            self._ledger.note(version, is_whole=False, is_damaged=False)
            await self._ledger.try_write()
            await asyncio.to_thread(remove_version, self._node.store, version)
        self._ledger.notes.versions = [
            each for each in self._ledger.notes.versions if each.path != version.path
        ]
        await self._ledger.try_write()
        self._fetches.retry_for_space()
        text = f"{version.name}: the version {version.oid[:12]} was removed"
        tell("dropped", text, name=version.name, oid=version.oid[:12])
        return True
