"""Rules for all routes: access control, accounting of work to each client, and limits on request bodies.

Handlers do no slow work on the event loop. Disk access, hashing, signature checks and long loops go through
`for_asker`. Long responses are built block by block, as the client reads them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net.threads import asker, for_asker
from megalfs.engine.node.http.guard import LOOK_PATHS, OPEN_PATHS
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PolicyError,
    RemoteProtocolError,
    SpaceError,
    StoreError,
    TemporaryError,
    UsageError,
)
from megalfs.version import __version__

if TYPE_CHECKING:
    from aiohttp.typedefs import Middleware

    from megalfs.engine.node.http.guard import Guard

log = logging.getLogger(__name__)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

# Any parser needs a second for a megabyte of `[],[],`. That blocks the event loop, whichever thread parses it.
JSON_VALUES_MAX = 20_000
RETRY_AFTER_S = "2"  # enough to hash a gigabyte or two
_STATUS = {
    UsageError: 400,
    NotFoundError: 404,
    RemoteProtocolError: 400,
    NotAuthorisedError: 403,
    PolicyError: 403,
    BusyError: 503,
    TemporaryError: 503,
    StoreError: 503,
    SpaceError: 507,
}


def status_of(error: MegalfsError) -> int:
    """The HTTP status for an error."""
    return next((code for kind, code in _STATUS.items() if isinstance(error, kind)), 500)


def route_of(request: web.Request) -> str:
    """The pattern of the route that handles a request. Access rules need it, since a path may resemble two routes."""
    resource = request.match_info.route.resource
    return request.path if resource is None else resource.canonical


def checked(guard: Guard) -> Middleware:
    """Middleware that applies the guard, and answers each MegalfsError with one line and the right status."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        asker.set(request.remote or "")
        if request.path not in OPEN_PATHS:
            await guard.look_up_name(request.headers.get("Host", ""))
        refused = guard.refusal(request)
        if refused is not None:
            return _refusal(request, *refused)
        try:
            response = await handler(request)
        except MegalfsError as error:
            status_code = status_of(error)
            headers = {"Server": "megalfs"} | ({"Retry-After": RETRY_AFTER_S} if status_code == 503 else {})
            return web.Response(status=status_code, text=f"megalfs: {error.line}\n", headers=headers)
        except (web.HTTPException, ConnectionError):
            raise
        except Exception as error:  # a bug in megalfs, which a bare 500 would hide
            log.error("%s: %r", escape_for_terminal(request.path), error)  # noqa: TRY400 - a line, as any other
            raise
        if not response.prepared:
            response.headers["Server"] = f"megalfs/{__version__}"
        return response

    return check


def _refusal(request: web.Request, status_code: int, why: str) -> web.Response:
    """A one-line refusal. It is JSON if the client asks for that, like git-lfs, which shows the `message`."""
    kind = request.headers.get("Accept", "").partition(",")[0].partition(";")[0].strip()
    is_json = kind.startswith("application/") and kind.endswith("json")
    text = json.dumps({"message": f"megalfs: {why}"}) if is_json else f"megalfs: {why}\n"
    headers = {"Server": "megalfs", "Content-Type": kind if is_json else "text/plain; charset=utf-8"}
    if status_code == 401 and request.path in LOOK_PATHS:  # makes browsers prompt for the token
        headers["WWW-Authenticate"] = 'Basic realm="megalfs"'
    return web.Response(status=status_code, body=text.encode(), headers=headers)


async def read_json(request: web.Request) -> object:
    """Parses a JSON body of at most `JSON_VALUES_MAX` values. Raises HTTPBadRequest."""
    body = await request.read()
    if sum(body.count(mark) for mark in (b",", b"[", b"{")) > JSON_VALUES_MAX:
        raise web.HTTPBadRequest(text=f"megalfs: JSON of more than {JSON_VALUES_MAX} values\n")
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise web.HTTPBadRequest(text="megalfs: the body is not JSON\n") from error


async def send_blocks(
    request: web.Request,
    blocks: Iterator[bytes],
    headers: Mapping[str, str],
    *,
    pause_s: Callable[[int], float] = lambda _: 0.0,
) -> web.StreamResponse:
    """Streams a response. Each block is built in a thread once the client has read the previous one.

    Args:
        pause_s: returns the delay before a given number of bytes is sent.
    """
    response = web.StreamResponse(headers={**headers, "Server": f"megalfs/{__version__}"})
    await response.prepare(request)
    if request.method != "HEAD":
        while block := await for_asker(next, blocks, b""):
            await asyncio.sleep(pause_s(len(block)))
            await response.write(block)
    await response.write_eof()
    return response
