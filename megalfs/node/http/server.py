"""The HTTP side of a node: aiohttp, given connections by the front door.

Nothing else of the node imports aiohttp, which costs 0.15 s of a process: a pull that only peers call ends
without it (`PeerNode.start`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.node.front_door import HttpProtocol
from megalfs.node.http.routes import make_app

if TYPE_CHECKING:
    from megalfs.node.node import PeerNode

SHUTDOWN_S = 5.0


class AioHttpServer:
    """Answers the routes of one node."""

    def __init__(self, node: PeerNode) -> None:
        self._runner = web.AppRunner(
            make_app(node),
            access_log=None,
            handle_signals=False,
            shutdown_timeout=SHUTDOWN_S,
            auto_decompress=False,  # a MB may unpack to a GB, on the event loop; only git packs what it asks
        )

    async def start(self) -> HttpProtocol:
        """Begins to answer; returns what makes the protocol of one connection."""
        await self._runner.setup()
        assert self._runner.server is not None
        return self._runner.server

    async def close(self) -> None:
        """Ends what is being answered, after `SHUTDOWN_S` at most."""
        await self._runner.cleanup()
