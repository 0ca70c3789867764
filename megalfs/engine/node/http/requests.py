"""Rules for all routes: access control, accounting of work to each client, and what an error may say.

Handlers do no slow work on the event loop. Disk access, hashing, signature checks and long loops go through
`for_asker`. Long responses are built block by block, as the client reads them.
"""

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net.threads import asker, for_asker
from megalfs.engine.node.http.bodies import BodyTooLargeError, BodyTooSlowError, read_body
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.connection import HttpConnection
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
from megalfs.redact import without_paths, without_secrets
from megalfs.version import __version__

if TYPE_CHECKING:
    from aiohttp.typedefs import Middleware

    from megalfs.engine.node.http.guard import Guard

log = logging.getLogger(__name__)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

# Any parser needs a second for a megabyte of `[],[],`. That blocks the event loop, whichever thread parses it.
JSON_VALUES_MAX = 20_000
RETRY_AFTER_S = "2"  # enough to hash a gigabyte or two
_ERROR_HEADER = "X-Error-Message"  # the Hub's clients show it
_UNREAD_HEADERS = frozenset({"cookie", "referer", "user-agent"})  # they may have any encoding
_NOT_TEXT = re.compile("[\0\ud800-\udfff]")  # aiohttp turns bytes that are not UTF-8 into surrogates
_JSON_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"')
_MALFORMED = "the request has malformed text"
_STATUS = {
    BodyTooLargeError: 413,
    BodyTooSlowError: 408,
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

is_stranger: ContextVar[bool] = ContextVar("is_stranger", default=True)
"""Whether the client of the current task must see no local path. A handler that knows its client may clear it."""


def told(text: str) -> str:
    """A message as the current client may see it. `checked` does this for every response with an error status."""
    return without_paths(without_secrets(text)) if is_stranger.get() else text


def status_of(error: MegalfsError) -> int:
    """The HTTP status for an error."""
    return next((code for kind, code in _STATUS.items() if isinstance(error, kind)), 500)


def route_of(request: web.Request) -> str:
    """The pattern of the route that handles a request. Access rules need it, since a path may resemble two routes."""
    resource = request.match_info.route.resource
    return request.path if resource is None else resource.canonical


def checked(guard: Guard, local_routes: Mapping[str, Users]) -> Middleware:
    """Middleware that applies the guard, and answers each MegalfsError with one line and the right status."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        asker.set(request.remote or "")
        connection = HttpConnection.of(request)
        connection.begin(request)
        try:
            refused = await _admit(guard, request, local_routes.get(route_of(request)))
            response = await _answer(request, handler) if refused is None else _refusal(request, *refused)
        except web.HTTPException as error:
            _redact(error)
            raise
        finally:
            connection.end(request)
        _redact(response)
        return response

    return check


async def _admit(guard: Guard, request: web.Request, users: Users | None) -> tuple[int, str] | None:
    """Identifies the client. Returns the status and the message if the request is refused."""
    is_stranger.set(True)
    headers = (value for name, value in request.headers.items() if name.lower() not in _UNREAD_HEADERS)
    if _NOT_TEXT.search("".join([request.raw_path, request.path, *request.query.values(), *headers])):
        return 400, _MALFORMED
    if request.path not in OPEN_PATHS:
        await guard.look_up_name(request.headers.get("Host", ""))
    if (refused := guard.refusal(request, users)) is not None:
        return refused
    if guard.is_local(request):
        is_stranger.set(False)
        HttpConnection.of(request).trust()
    elif users is not None:
        is_stranger.set(False)
    return None


async def _answer(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        response = await handler(request)
    except MegalfsError as error:
        status_code = status_of(error)
        headers = {"Server": "megalfs"} | ({"Retry-After": RETRY_AFTER_S} if status_code == 503 else {})
        body = f"megalfs: {error.line}\n".encode(errors="backslashreplace")  # a path may not be UTF-8
        return web.Response(
            status=status_code, body=body, headers=headers, content_type="text/plain", charset="utf-8"
        )
    except web.HTTPException, ConnectionError:
        raise
    except Exception as error:  # a bug in megalfs, which a bare 500 would hide
        if isinstance(error, UnicodeEncodeError) and not "".join(request.headers.values()).isascii():
            return _refusal(request, 400, _MALFORMED)  # the header cannot be passed on
        log.error("%s: %r", escape_for_terminal(request.path), error)  # noqa: TRY400 - a line, as any other
        raise
    if not response.prepared:
        response.headers["Server"] = f"megalfs/{__version__}"
    return response


def _redact(response: web.StreamResponse) -> None:
    """Applies `told` to an error response, whichever handler made it and in whichever format."""
    if response.status < 400 or response.prepared or not isinstance(response, web.Response):
        return
    if _ERROR_HEADER in response.headers:
        response.headers[_ERROR_HEADER] = told(response.headers[_ERROR_HEADER])
    if not isinstance(response.body, bytes):
        return
    text = response.body.decode(errors="replace")
    if response.content_type.endswith("json"):
        shown = _JSON_STRING.sub(_told_string, text)
    else:
        shown = "\n".join(map(told, text.split("\n")))
    if shown != text:
        log.info("a client was not told all of this: %s", text.strip())
        response.body = shown.encode()


def _told_string(found: re.Match[str]) -> str:
    with suppress(ValueError):
        if (shown := told(text := json.loads(found[0]))) != text:
            return json.dumps(shown)
    return found[0]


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
    """Parses a JSON body of at most `JSON_VALUES_MAX` values. Raises HTTPBadRequest, and as `read_body`."""
    body = await read_body(request)
    if sum(body.count(mark) for mark in (b",", b"[", b"{")) > JSON_VALUES_MAX:
        raise web.HTTPBadRequest(text=f"megalfs: JSON of more than {JSON_VALUES_MAX} values\n")
    try:
        document = json.loads(body)
        # A lone surrogate is not text. Our own commands send them for file names that are not UTF-8.
        errors = "surrogateescape" if HttpConnection.of(request).is_trusted else "strict"
        json.dumps(document, ensure_ascii=False).encode(errors=errors)
    except (ValueError, RecursionError) as error:
        raise web.HTTPBadRequest(text="megalfs: the body is not JSON\n") from error
    return document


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
    async with HttpConnection.of(request).budget.sending.turn():
        await response.prepare(request)
        if request.method != "HEAD":
            while block := await for_asker(next, blocks, b""):
                await asyncio.sleep(pause_s(len(block)))
                await response.write(block)
    await response.write_eof()
    return response


class ConditionalRoute(web.AbstractRouteDef, web.DynamicResource):
    """A route for only those paths that `takes` accepts at the time. It precedes all others that match them."""

    def __init__(self, method: str, path: str, handler: Handler, takes: Callable[[str], bool]) -> None:
        super().__init__(path)
        self._takes = takes
        self.add_route(method, handler)

    def register(self, router: web.UrlDispatcher) -> list[web.AbstractRoute]:
        """Adds it to an application."""
        router.register_resource(self)
        return list(self)

    async def resolve(self, request: web.Request) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        """The match of a request, and the allowed methods."""
        return await super().resolve(request) if self._takes(request.path) else (None, set())
