"""The routes with which `keep` and `drop` on this machine change its subscriptions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec import to_builtins
from msgspec.structs import replace

from megalfs.engine.net.tasks import Tasks
from megalfs.engine.node.http.callers import may_steer, uid_of
from megalfs.engine.node.http.requests import read_json
from megalfs.errors import UsageError
from megalfs.keep.checks import CHECK_NOW_S_MAX, Checks
from megalfs.keep.core.keep import Location, Subscription, by_location, channel_locations, parse_kept_name
from megalfs.keep.fetches import Fetches
from megalfs.keep.following import Follower
from megalfs.keep.ledger import Ledger
from megalfs.keep.reports import Reports
from megalfs.keep.versions import spelled_as

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

PATHS = ("/v1/local/keep", "/v1/local/drop")
ANSWER_S_MAX = 5.0  # a waiting client then shows progress and asks again


class KeepRoutes:
    """Handles the requests of local users."""

    def __init__(
        self,
        node: PeerNode,
        ledger: Ledger,
        follower: Follower,
        checks: Checks,
        fetches: Fetches,
        reports: Reports,
        tasks: Tasks,
        next_pass: Callable[[], Awaitable[object]],
    ) -> None:
        """
        Args:
            next_pass: waits until the keeper has carried out another plan.
        """
        self._node = node
        self._ledger = ledger
        self._follower = follower
        self._checks = checks
        self._fetches = fetches
        self._reports = reports
        self._tasks = tasks
        self._next_pass = next_pass
        node.guard.logins.append(lambda request: request.path in PATHS and uid_of(request) is not None)

    def table(self) -> Sequence[web.AbstractRouteDef]:
        """The routes, with their handlers."""
        keep, drop = PATHS
        return [web.post(keep, self._keep), web.post(drop, self._drop)]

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
                        directory=place or self._ledger.directory,
                        who=who,
                        until=until,
                    )
                    for name in names
                ]
            case _:
                raise UsageError("not a subscription")
        self._check(request, is_change=bool(subscriptions))
        if subscriptions and place:
            place = await asyncio.to_thread(spelled_as, self._ledger.directory, place)
            subscriptions = [replace(each, directory=place) for each in subscriptions]
        if subscriptions:
            # `keep llama` must not take a machine out of the channel that its settings name.
            channels = (
                {}
                if who
                else {
                    main: location
                    for location, main in channel_locations(self._ledger.own_subscriptions()).items()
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
                subscription.location
                for subscription in self._ledger.notes.subscriptions
                if subscription.who == who
            ]
        else:
            return web.json_response({"kept": to_builtins(self._reports.kept())})
        if again:
            await self._checks.check_now(locations, who)
        wait_s = more.get("wait")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                min(wait_s, ANSWER_S_MAX) if isinstance(wait_s, int | float) else ANSWER_S_MAX
            ):
                while any(each.state == "fetching" for each in self._reports.awaited(locations, who)):
                    await self._next_pass()
        return web.json_response({"kept": to_builtins(self._reports.awaited(locations, who))})

    async def _drop(self, request: web.Request) -> web.Response:
        """Removes the subscriptions of `who` to the given names, or all of them if no name is given."""
        self._check(request, is_change=True)
        match await read_json(request):
            case {"names": list(names), "who": str(who)}:
                gone = [
                    subscription
                    for subscription in self._ledger.notes.subscriptions
                    if subscription.who == who and (not names or subscription.name in names)
                ]
            case _:
                raise UsageError("not a subscription")
        self._ledger.notes.subscriptions = [
            subscription for subscription in self._ledger.notes.subscriptions if subscription not in gone
        ]
        await self._ledger.write()
        self._ledger.wake.set()
        dropped = {subscription.name for subscription in gone}
        still = {subscription.name for subscription in self._ledger.subscriptions()} & {*names, *dropped}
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
            for subscription in self._ledger.notes.subscriptions
        }
        before = dict(known)
        for subscription in subscriptions:
            earlier = known.get((subscription.location, subscription.who))
            known[subscription.location, subscription.who] = replace(
                subscription, oid=None if earlier is None else earlier.oid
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
                self._follower.unknown.pop(state.name, None)
                for version in versions.get(location, ()):
                    self._fetches.failures.pop(version.path, None)
        look = self._tasks.start(self._follower.look(names, asks_buckets=True))
        if names & self._follower.newest.keys() or versions.keys() & locations:
            await asyncio.wait({look}, timeout=CHECK_NOW_S_MAX)
