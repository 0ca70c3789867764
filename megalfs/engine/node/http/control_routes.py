"""Answers the requests of `engine/node/control.py`."""

import asyncio
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from megalfs.engine.node.control import OPTIONS_PATH, RELOAD_PATH, UNPUBLISHED_PATH, Reloaded, SeedOptions
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import LocalRoute, json_route
from megalfs.engine.node.reload import apply, reload
from megalfs.engine.node.tracker_check import tracker_warnings
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode


def control_routes(node: PeerNode) -> list[LocalRoute]:
    """The routes of one node."""

    async def take_options(_: web.Request, options: SeedOptions) -> web.Response:
        if conflicts := options.conflicts(node.settings):
            return web.json_response({"conflicts": " and ".join(conflicts)})
        apply(node, options.over(node.settings))
        node.take_seed_options(options)
        return web.json_response(
            {
                "warnings": await tracker_warnings(
                    node.settings, node.peers, node.reached, options.trackers or ()
                )
            }
        )

    async def close_unpublished(_: web.Request) -> web.Response:
        node.note_unpublished()
        for driver in node.swarms.drivers():
            source = node.swarms.source(driver.manifest.id)
            is_settled = source is not None and source.stamp is not None  # a running pull has no stamp
            if is_settled and not await asyncio.to_thread(node.store.holds, driver.manifest.oid):
                node.swarms.remove(driver.manifest.id)
        node.announcer.wake()
        return web.json_response({})

    async def read_settings(_: web.Request) -> web.Response:
        try:
            changed, left = reload(node)
            answer = Reloaded(tuple(changed), tuple(left))
        except MegalfsError as error:
            answer = Reloaded(error=str(error), hint=error.hint)
        return web.json_response(msgspec.to_builtins(answer))

    return [
        json_route(OPTIONS_PATH, Users.OWNER, SeedOptions, take_options),
        LocalRoute("POST", RELOAD_PATH, Users.STEERING, read_settings),
        LocalRoute("POST", UNPUBLISHED_PATH, Users.OWNER, close_unpublished),
    ]
