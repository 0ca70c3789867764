"""A node's HTTP server. It uses aiohttp, and gets its connections from the node's listener (the front door).

No other part of the node imports aiohttp, since the import takes 0.15 s. A pull that only peers connect to never loads
it (see `Ports.http_protocol`).
"""

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web
from yarl import URL

from megalfs.engine.node.front_door import HttpProtocol
from megalfs.engine.node.http.connection import Budget, HttpConnection

SHUTDOWN_S = 5.0


class AioHttpServer:
    """Answers the routes of one node."""

    def __init__(self, app: web.Application) -> None:
        self._runner = web.AppRunner(app, handle_signals=False, shutdown_timeout=SHUTDOWN_S)

    async def start(self) -> HttpProtocol:
        """Starts serving, and returns the protocol factory for connections."""
        await self._runner.setup()
        assert self._runner.server is not None
        server = self._runner.server
        server.request_handler = partial(_with_one_slash, server.request_handler)
        return partial(HttpConnection, server, Budget())

    async def close(self) -> None:
        """Ends running requests, after `SHUTDOWN_S` at most."""
        await self._runner.cleanup()


def _with_one_slash(
    handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], request: web.BaseRequest
) -> Awaitable[web.StreamResponse]:
    """A client whose endpoint ends with a slash asks for `//api/...`. The guard and the routes get one slash."""
    if request.raw_path.startswith("//"):
        request = request.clone(rel_url=URL(f"/{request.raw_path.lstrip('/')}", encoded=True))
    return handler(request)
