"""The routes with which `keep`, `drop`, `gc` and `megalfs.follow` on this machine change its subscriptions."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta, Struct, to_builtins
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.guard import NEEDS_TOKEN, Guard
from megalfs.engine.node.http.local_routes import LocalRoute, json_route
from megalfs.engine.protocol.health import Kept
from megalfs.engine.protocol.signing import SigningKey
from megalfs.keep.checks import CHECK_NOW_S_MAX, VersionChecks
from megalfs.keep.copies import LastCopies, refusal_of
from megalfs.keep.core.keep import (
    Location,
    Subscription,
    Version,
    by_location,
    channel_locations,
    parse_kept_name,
)
from megalfs.keep.core.lease import FOLLOW_PATH, LAST_RUN, FollowAnswer, FollowRequest
from megalfs.keep.core.ordered import FORMER
from megalfs.keep.fetches import VersionFetches
from megalfs.keep.following import Following
from megalfs.keep.leases import Leases
from megalfs.keep.ledger import Ledger
from megalfs.keep.links import NameLinks
from megalfs.keep.reports import KeptReports
from megalfs.keep.versions import spelled_as, usage
from megalfs.syntax.hostport import HostPort

ANSWER_S_MAX = 5.0  # a waiting client then shows progress and asks again


class _KeepRequest(Struct):
    names: list[str]
    who: str
    until: float | None
    dir: str
    again: bool
    poll: bool = False
    now: bool = False
    job: Annotated[str, Meta(max_length=255)] = ""
    wait: float | None = None
    enough: dict[str, Any] | None = None


class _DropRequest(Struct):
    names: list[str]
    who: str
    force: bool = False


class KeepRoutes:
    """Handles the requests of local users."""

    def __init__(
        self,
        *,
        settings: Callable[[], Settings],
        key: SigningKey,
        guard: Guard,
        own_addresses: Callable[[], tuple[HostPort, ...]],
        ledger: Ledger,
        following: Following,
        checks: VersionChecks,
        links: NameLinks,
        fetches: VersionFetches,
        reports: KeptReports,
        leases: Leases,
        last_copies: LastCopies,
        tasks: Tasks,
        next_pass: Callable[[], Awaitable[object]],
    ) -> None:
        """
        Args:
            next_pass: waits until the keeper has carried out another plan.
        """
        self._settings = settings
        self._key = key
        self._guard = guard
        self._own_addresses = own_addresses
        self._ledger = ledger
        self._following = following
        self._checks = checks
        self._links = links
        self._fetches = fetches
        self._reports = reports
        self._leases = leases
        self._last_copies = last_copies
        self._tasks = tasks
        self._next_pass = next_pass

    def table(self) -> Sequence[web.AbstractRouteDef]:
        """The routes, with their handlers."""
        return [
            json_route("/v1/local/keep", Users.ALL, _KeepRequest, self._keep),
            json_route("/v1/local/drop", Users.STEERING, _DropRequest, self._drop),
            LocalRoute("POST", "/v1/local/gc", Users.STEERING, self._gc),
            json_route(FOLLOW_PATH, Users.STEERING, FollowRequest, self._follow),
        ]

    async def _keep(self, request: web.Request, asked: _KeepRequest) -> web.Response:
        """Records subscriptions, and answers when they are ready or have failed, or after `wait` seconds.

        Without names it reports the subscriptions of `who`, or all names if `who` is empty.
        """
        if asked.names and not (self._guard.is_local(request) or Users.STEERING.admits(request)):
            raise web.HTTPUnauthorized(text=f"megalfs: {NEEDS_TOKEN}\n")  # other users may only read
        who, place, again = asked.who, asked.dir, asked.again
        subscriptions = [
            Subscription(
                name=parse_kept_name(name),
                directory=place or self._ledger.directory,
                who=who,
                until=asked.until,
                job=asked.job,
            )
            for name in asked.names
        ]
        if subscriptions and place:
            place = await asyncio.to_thread(spelled_as, self._ledger.directory, place)
            subscriptions = [replace(each, directory=place) for each in subscriptions]
        if subscriptions:
            # `keep llama` must not take a machine out of the channel that its settings name.
            channels = {} if who else self._own_channels()
            locations = [
                channels.get(subscription.location, subscription.location) for subscription in subscriptions
            ]
            if not asked.poll:  # a waiting command must not undo a `drop`
                if again:
                    await self._look_again(locations, who)
                await self._take([each for each in subscriptions if each.location not in channels])
        elif who:
            locations = [
                subscription.location
                for subscription in self._ledger.notes.subscriptions
                if subscription.who == who
            ]
        else:
            return web.json_response({"kept": to_builtins(self._reports.kept())})
        if again:
            await self._checks.check_now(locations, who)
        enough = asked.enough or {}

        def states() -> list[Kept]:
            if subscriptions and asked.now:
                self._links.hurry([name for _, name in locations])
            return [self._unless_overtaken(each, enough) for each in self._reports.awaited(locations, who)]

        await self._wait(lambda: all(each.state != "fetching" for each in states()), asked.wait)
        kept = states()
        return web.json_response({"kept": to_builtins(kept), "enough": enough})

    def _own_channels(self) -> dict[Location, Location]:
        """The channel that the settings or the orders give to each main name."""
        found = channel_locations(self._ledger.own_subscriptions(), self._ledger.notes.fixed)
        return {main: channel for channel, main in found.items()}

    def _unless_overtaken(self, state: Kept, enough: dict[str, Any]) -> Kept:
        """Counts a name as ready once it has the version that was the newest when the caller began to wait.

        Args:
            enough: the `seq` of that version, by name. The caller sends it back with its next request.
        """
        if (newest := self._following.newest.get(state.name)) is None:
            return state
        seq = enough.setdefault(state.name, newest.record.seq)
        if state.state == "fetching" and isinstance(seq, int) and seq <= state.have < state.seq:
            return replace(state, state="ready", why="a newer version is arriving")
        return state

    async def _wait(self, is_over: Callable[[], bool], wait_s: float | None) -> None:
        with contextlib.suppress(TimeoutError):  # the caller reports the state, and its client asks again
            async with asyncio.timeout(ANSWER_S_MAX if wait_s is None else min(wait_s, ANSWER_S_MAX)):
                while not is_over():
                    await self._next_pass()

    async def _follow(self, _: web.Request, asked: FollowRequest) -> web.Response:
        """Renews the lease of a program that follows a name. See `FollowRequest`."""
        directory = self._ledger.directory
        if asked.directory:
            directory = await asyncio.to_thread(spelled_as, directory, asked.directory)
        main, who = (directory, parse_kept_name(asked.name)), asked.who if asked.job else ""
        location = main if asked.job else self._own_channels().get(main, main)
        is_new = all(each.who != asked.who for each in self._ledger.notes.subscriptions)
        self._leases.renew(main, location, asked, asked.pinned)
        if is_new:
            await self._look_again([location], who)
            await self._checks.check_now([location], who)
        enough: dict[str, Any] = dict(asked.enough)

        def state() -> Kept:
            if location == main and not (asked.pinned or who or self._following.was_published(main[1])):
                return self._reports.unpublished(main)
            return self._unless_overtaken(self._reports.states([location], who, needs_link=False)[0], enough)

        def successor() -> Version | None:
            now = state()
            here = [each for each in self._ledger.notes.versions if each.location == location]
            found = next((each for each in here if each.is_whole and each.seq == now.have), None)
            if now.state == "fetching" and not asked.pinned:
                # A server need not wait for a version that it will avoid.
                coming = (each for each in here if each.seq == now.seq and not each.is_whole)
                found = None if asked.serving is None else next(coming, None)
            if found is not None and asked.serving is not None:
                found = self._leases.for_server(main, found, asked.serving)
            is_due = asked.moves and found is not None and found.is_whole and found.oid != asked.pinned
            return found if is_due else None

        if asked.moves:
            await self._wait(lambda: successor() is not None, asked.wait_s)
        now, version, memory = state(), successor(), self._leases.memory(main)
        if version is not None:
            self._leases.renew(main, location, replace(asked, failure=None), version.oid)
            if location[1] in self._following.unknown or self._following.of(location[1]).is_unanswered(
                version
            ):
                now = replace(now, why=now.why or "no source has answered, so there may be a newer version")
        step = await self._following.remarks.step(version.name, version.oid) if version else None
        oid, path = (version.oid, version.path) if version else (asked.pinned, "")
        is_withdrawn = location[1] in self._following.withdrawn
        named = self._settings().sources
        sources = map(
            str, (*named.peers, *named.trackers, *named.keys, *self._own_addresses(), self._key.public)
        )
        answer = FollowAnswer(oid, path, now, enough, is_withdrawn, list(sources), step)
        if version is not None and asked.serving is not None:
            answer = replace(answer, remembered=memory.usable, is_retry=memory.has_failed(oid))
        return web.json_response(to_builtins(answer))

    async def _drop(self, _: web.Request, asked: _DropRequest) -> web.Response:
        """Removes the subscriptions of `who` to the given names, or all of them if no name is given."""
        held = set[str]()
        if asked.force:
            own = (each.name for each in self._ledger.notes.subscriptions if each.who == asked.who)
            held = self._last_copies.force(asked.names or set(own))
        elif not asked.who and (last := await self._last_copies.last_of(asked.names)) is not None:
            return web.json_response({"dropped": [], "still": [], "refusal": refusal_of(last)})
        gone = [
            subscription
            for subscription in self._ledger.notes.subscriptions
            if subscription.who in {asked.who, asked.who or FORMER}
            and (not asked.names or subscription.name in asked.names)
        ]
        self._ledger.notes.subscriptions = [
            subscription for subscription in self._ledger.notes.subscriptions if subscription not in gone
        ]
        if asked.who == LAST_RUN:
            self._leases.forget(asked.names)
        await self._ledger.write()
        self._ledger.wake.set()
        dropped = {subscription.name for subscription in gone} | held
        still = {subscription.name for subscription in self._ledger.subscriptions()} & {
            *asked.names,
            *dropped,
        }
        return web.json_response({"dropped": sorted(dropped), "still": sorted(still)})

    async def _gc(self, _request: web.Request) -> web.Response:
        """Ends the grace of all replaced versions. Answers with those that were removed."""
        notes = self._ledger.notes
        used = await asyncio.to_thread(usage, notes.versions)
        before, notes.freed_at = notes.versions, time.time()  # noqa: TID251 - compared with `left_at`
        self._ledger.write_later()
        for _ in range(2):  # a pass may be running
            self._ledger.wake.set()
            await self._next_pass()
        left = {each.path for each in notes.versions}
        staying = await asyncio.to_thread(usage, notes.versions)
        freed = sum(size for inode, size in used.items() if inode not in staying)
        removed = to_builtins([each for each in before if each.path not in left])
        return web.json_response({"removed": removed, "freed": freed})

    async def _take(self, subscriptions: Sequence[Subscription]) -> None:
        """Records subscriptions."""
        known = {
            (subscription.location, subscription.who): subscription
            for subscription in self._ledger.notes.subscriptions
        }
        before = dict(known)
        for subscription in subscriptions:
            earlier = known.get((subscription.location, subscription.who))
            is_again = earlier is not None and subscription.job in {"", earlier.job}
            known[subscription.location, subscription.who] = (
                replace(earlier, until=subscription.until) if earlier and is_again else subscription
            )
        if known != before:
            self._ledger.notes.subscriptions = list(known.values())
            await self._ledger.write()
            self._ledger.wake.set()

    async def _look_again(self, locations: Sequence[Location], who: str) -> None:
        """Retries failures, and asks for newer versions. Waits briefly if an older version could be used instead."""
        versions, names = by_location(self._ledger.notes.versions), {name for _, name in locations}
        for location, state in zip(locations, self._reports.states(locations, who), strict=True):
            if state.state != "ready":
                self._following.unknown.pop(state.name, None)
                for version in versions.get(location, ()):
                    self._fetches.failures.pop(version.path, None)
        look = self._tasks.start(self._following.look_again(names))
        if names & self._following.newest.keys() or versions.keys() & locations:
            await asyncio.wait({look}, timeout=CHECK_NOW_S_MAX)
