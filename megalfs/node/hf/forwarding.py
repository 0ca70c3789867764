"""Passes on the requests that a swarm cannot serve: logins, buckets and papers. The node stores nothing of them.

The files of buckets and Xet V2 repositories have no SHA-256, so clients fetch them from the Hub's storage themselves.
"""

from __future__ import annotations

from urllib.parse import urljoin

from aiohttp import web

from megalfs.net.hf import Hub, next_page
from megalfs.net.http import Reply
from megalfs.node.http.requests import route_of
from megalfs.node.threads import in_daemon_thread

_BUCKET_FILE = "/buckets/{owner}/{name}/resolve/{path:(?s:.+)}"
FORWARDED_GETS = ("/api/buckets/{path:(?s:.+)}", _BUCKET_FILE, "/papers/{paper}.md")
FORWARDED_POSTS = (
    "/oauth/device",
    "/oauth/token",
    "/oauth/revoke",
    "/api/credentials/revoke",
    "/api/buckets/{owner}/{name}/paths-info",
)
_HEADERS = ("x-", "etag", "link", "ratelimit", "retry-after")


async def forward(request: web.Request, hub: Hub) -> web.Response:
    """Sends a request to the Hub once, and returns its answer or refusal."""
    is_file, path = route_of(request).startswith("/buckets/"), request.rel_url.raw_path_qs
    body, kind = await request.read(), request.headers.get("Content-Type", "")
    reply = await in_daemon_thread(hub.forward, "HEAD" if is_file else request.method, path, body, kind)
    return _response(request, hub, reply, is_file=is_file)


async def forward_file(request: web.Request, hub: Hub) -> web.Response:
    """Sends a client to the Hub's storage for a file of a repository. Raises the Hub's refusal."""
    if not await in_daemon_thread(hub.serves_files, path := request.rel_url.raw_path):
        hub.check_here()
    return _response(request, hub, await in_daemon_thread(hub.head, path), is_file=True)


def _response(request: web.Request, hub: Hub, reply: Reply, *, is_file: bool) -> web.Response:
    if is_file and request.method == "GET" and reply.status == 200:
        raise web.HTTPTemporaryRedirect(reply.url)  # a mirror without separate storage
    headers = {
        name.lower(): value for name, value in reply.headers.items() if name.lower().startswith(_HEADERS)
    }
    if location := reply.header("Location"):
        headers["location"] = urljoin(reply.url, location)
    if following := next_page(hub.url, reply):
        headers["link"] = f'<{request.scheme}://{request.host}{following}>; rel="next"'
    if request.method == "HEAD" and (size := reply.header("Content-Length")):
        headers["content-length"] = size
    headers["cache-control"] = "no-store"
    kind = "application/json" if "json" in reply.header("Content-Type") else "text/plain"
    return web.Response(status=reply.status, body=reply.body or None, headers=headers, content_type=kind)
