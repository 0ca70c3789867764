"""Passes on the requests that a swarm does not serve: logins, buckets, jobs, papers and `/raw/`. It stores nothing.

The files of buckets and Xet V2 repositories have no SHA-256, so clients fetch them from the Hub's storage themselves.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from urllib.parse import urljoin

from aiohttp import web

from megalfs.engine.net.threads import in_daemon_thread, start_daemon
from megalfs.engine.net.web.http import READ_BYTES, HttpConnection, Reply, parse_url
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.requests import route_of
from megalfs.hub.client import Hub, next_page

SILENT_S_MAX = 150.0  # clients wait up to 120 s for the next event
POLL_S = 0.5
STREAMS = (
    "/api/buckets/{owner}/{name}/events",
    "/api/jobs/{owner}/{job}/{stream:logs|metrics|events}",
    "/api/spaces/{owner}/{name}/logs/{stream:build|run}",
)
_BUCKET_FILE = "/buckets/{owner}/{name}/resolve/{path:(?s:.+)}"
FORWARDED_GETS = (
    "/api/buckets/{path:(?s:.+)}",
    _BUCKET_FILE,
    "/papers/{paper}.md",
    "/api/jobs/{path:.+}",
    "/api/scheduled-jobs/{path:.+}",
    "/api/spaces/{owner}/{name}/runtime",
)
FORWARDED_POSTS = (
    "/oauth/device",
    "/oauth/token",
    "/oauth/revoke",
    "/api/credentials/revoke",
    "/api/validate-yaml",
    "/api/buckets/{owner}/{name}/paths-info",
)
_HEADERS = ("x-", "etag", "link", "ratelimit", "retry-after")


async def forward(request: web.Request, hub: Hub) -> web.Response:
    """Sends a request to the Hub once, and returns its answer or refusal."""
    is_file, path = route_of(request).startswith("/buckets/"), request.rel_url.raw_path_qs
    body, kind = await read_body(request), request.headers.get("Content-Type", "")
    reply = await in_daemon_thread(hub.forward, "HEAD" if is_file else request.method, path, body, kind)
    return _response(request, hub, reply, is_file=is_file)


async def forward_file(request: web.Request, hub: Hub) -> web.Response:
    """Sends a client to the Hub's storage for a file of a repository. Raises the Hub's refusal."""
    if not await in_daemon_thread(hub.serves_files, path := request.rel_url.raw_path):
        hub.check_here()
    return _response(request, hub, await in_daemon_thread(hub.head, path), is_file=True)


async def forward_stream(request: web.Request, hub: Hub, must_end: Callable[[], bool]) -> web.StreamResponse:
    """Passes on server-sent events as they come, until one side leaves or `must_end` says so."""
    url = hub.url + request.rel_url.raw_path_qs
    connection = HttpConnection(parse_url(url), proxies=hub.proxies, timeout_s=SILENT_S_MAX)
    sent = hub.headers | {"Accept": request.headers.get("Accept", "*/*")}

    async def watch() -> None:
        while True:
            await asyncio.sleep(POLL_S)
            if request.transport is None or must_end():
                connection.cut()

    watching = asyncio.create_task(watch())
    try:
        answer = await in_daemon_thread(connection.request, request.method, url, headers=sent)
        passed = (*_HEADERS, "content-type", "date", "location")  # clients compare events with the date
        headers = {name: value for name, value in answer.getheaders() if name.lower().startswith(passed)}
        response = web.StreamResponse(status=answer.status, headers=headers | {"Cache-Control": "no-store"})
        with suppress(OSError, HTTPException):
            await response.prepare(request)
            while block := await in_daemon_thread(answer.read1, READ_BYTES):
                await response.write(block)
            return response
        if request.transport is not None:
            request.transport.abort()  # the client must see that the stream broke
        return response
    finally:
        watching.cancel()
        connection.cut()
        start_daemon(connection.close)  # it waits for a running read


def next_link(request: web.Request, hub_url: str, reply: Reply) -> str:
    """The `Link` header for a list's next page at this node; "" after the last page."""
    path = next_page(hub_url, reply)
    return f'<{request.scheme}://{request.host}{path}>; rel="next"' if path else ""


def _response(request: web.Request, hub: Hub, reply: Reply, *, is_file: bool) -> web.Response:
    if is_file and request.method == "GET" and reply.status == 200:
        raise web.HTTPTemporaryRedirect(reply.url)  # a mirror without separate storage
    headers = {
        name.lower(): value for name, value in reply.headers.items() if name.lower().startswith(_HEADERS)
    }
    if location := reply.header("Location"):
        headers["location"] = urljoin(reply.url, location)
    if link := next_link(request, hub.url, reply):
        headers["link"] = link
    if request.method == "HEAD" and (size := reply.header("Content-Length")):
        headers["content-length"] = size
    headers["cache-control"] = "no-store"
    is_json = "json" in reply.header("Content-Type")
    headers["content-type"] = "application/json" if is_json else "text/plain; charset=utf-8"
    return web.Response(status=reply.status, body=reply.body or None, headers=headers)
