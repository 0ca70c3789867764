"""Answers the requests of `engine/node/control.py`. They need the root's token; a reload also takes the
users who may steer the node.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from megalfs.engine.node.control import OPTIONS_PATH, RELOAD_PATH, UNPUBLISHED_PATH, Reloaded, SeedOptions
from megalfs.engine.node.http.callers import may_steer
from megalfs.engine.node.http.requests import read_json
from megalfs.engine.node.reload import apply, reload
from megalfs.engine.node.tracker_check import tracker_warnings
from megalfs.errors import MegalfsError, NotAuthorisedError, UsageError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode


def control_routes(node: PeerNode) -> list[web.RouteDef]:
    """The routes of one node."""

    def check(request: web.Request) -> None:
        if not node.guard.is_local(request):
            raise NotAuthorisedError("this route needs the token of the node's root")

    async def take_options(request: web.Request) -> web.Response:
        check(request)
        try:
            options = msgspec.convert(await read_json(request), SeedOptions)
        except msgspec.MsgspecError as error:
            raise UsageError(f"malformed options: {error}") from error
        if conflicts := options.conflicts(node.settings):
            return web.json_response({"conflicts": " and ".join(conflicts)})
        apply(node, options.over(node.settings))
        node.seed_options = [*(each for each in node.seed_options if each != options), options]
        return web.json_response({"warnings": await tracker_warnings(node, options.trackers or ())})

    async def close_unpublished(request: web.Request) -> web.Response:
        check(request)
        node.unpublish_count += 1
        for driver in node.swarms.drivers():
            source = node.swarms.source(driver.manifest.id)
            is_settled = source is not None and source.stamp is not None  # a running pull has no stamp
            if is_settled and not await asyncio.to_thread(node.store.holds, driver.manifest.oid):
                node.swarms.remove(driver.manifest.id)
        node.announcer.wake()
        return web.json_response({})

    async def read_settings(request: web.Request) -> web.Response:
        if not (node.guard.is_local(request) or may_steer(request)):
            raise web.HTTPUnauthorized(text="megalfs: this needs the token of the root\n")
        try:
            changed, left = reload(node)
            answer = Reloaded(tuple(changed), tuple(left))
        except MegalfsError as error:
            answer = Reloaded(error=str(error), hint=error.hint)
        return web.json_response(msgspec.to_builtins(answer))

    return [
        web.post(OPTIONS_PATH, take_options),
        web.post(RELOAD_PATH, read_settings),
        web.post(UNPUBLISHED_PATH, close_unpublished),
    ]
