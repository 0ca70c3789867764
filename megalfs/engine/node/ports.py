"""The ports on which a node listens, and the HTTP server behind them.

`front_door.py` dispatches the connections. The HTTP server may start as late as its first connection.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from megalfs.config import Settings
from megalfs.engine.net import reach, socks
from megalfs.engine.net.peer.certificates import ALPN_HTTP, server_context
from megalfs.engine.net.sockets import cannot_listen
from megalfs.engine.node.front_door import FrontDoor, HttpProtocol
from megalfs.engine.node.https import https_context
from megalfs.engine.node.relay import Relay
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import (
    BusyError,
)
from megalfs.syntax.hostport import HostPort

BACKLOG = 512


class HttpServer(Protocol):
    """Serves the routes of one node. The code that starts the node supplies the factory."""

    async def start(self) -> HttpProtocol:
        """Starts serving, and returns the protocol factory for connections."""

    async def close(self) -> None:
        """Ends the requests in progress."""


class Ports:
    """The listening sockets of one node."""

    def __init__(
        self, settings: Settings, key: SigningKey, directory: Path, *, peers: Peers, relay: Relay
    ) -> None:
        """
        Args:
            directory: holds the self-signed certificate for https.
            peers, relay: take over the connections that are not HTTP.
        """
        self.door = FrontDoor(
            node=peers.accept,
            lane=peers.lanes.accept,
            http=self.http_protocol,
            https=self._https_context,
            node_http=lambda: server_context(key, ALPN_HTTP),
            relay=relay,
        )
        self.second_port = 0  # the one that `listen_too` has opened
        self._settings = settings
        self._directory = directory
        self._unmark: list[Callable[[], None]] = []
        self._make_http: Callable[[], Awaitable[HttpServer]] | None = None
        self._http: HttpServer | None = None
        self._starting: asyncio.Task[HttpProtocol] | None = None
        self._secure: ssl.SSLContext | None = None

    async def open(
        self,
        listen: HostPort,
        *,
        http: Callable[[], Awaitable[HttpServer]],
        ports: range | None,
        opened: socket.socket | None,
    ) -> socket.socket:
        """Opens the main port: `opened`, or the first free one of `ports`. Connections wait until `answer_at`."""
        self._make_http = http
        if self._settings.tls_cert:
            await self._https_context()
        if opened is not None and socks.is_used_for(opened.getsockname()[0]):
            socks.direct("a socket that listens beyond loopback")
        sock = opened or _listen(listen, ports)
        self._unmark.append(reach.listening(sock.getsockname()[1]))
        return sock

    def listen_too(self, listen: HostPort, *, flag: str) -> HostPort:
        """Serves the same protocols on another port, and returns its address.

        Raises:
            BusyError: the port is taken. See `cannot_listen` for other errors.
        """
        sock = _listen(listen, None, flag=flag)
        opened = HostPort(*sock.getsockname()[:2])
        if socks.server():
            # An onion service may forward to this port. Its clients come from loopback, but are untrusted.
            self.door.for_guests.add(sock)
        self.answer_at(sock, listen.host)
        self._unmark.append(reach.listening(opened.port))
        self.second_port = opened.port
        return opened

    def answer_at(self, sock: socket.socket, host: str) -> None:
        """Accepts on a socket. If `host` is the wildcard, also listens on that port for IPv6-only clients."""
        self.door.listen(sock)
        if host == "0.0.0.0" and (also := _listen_ipv6(sock.getsockname()[1])) is not None:  # noqa: S104 - compared
            self.door.listen(also)

    async def http_protocol(self) -> HttpProtocol:
        """Returns the protocol factory for HTTP connections. Starts the server on first use."""
        if self._starting is None:
            self._starting = asyncio.create_task(self._start_http())
        return await asyncio.shield(self._starting)

    async def _start_http(self) -> HttpProtocol:
        assert self._make_http is not None
        self._http = await self._make_http()
        return await self._http.start()

    async def _https_context(self) -> ssl.SSLContext:
        if self._secure is None:
            self._secure = await asyncio.to_thread(https_context, self._settings, self._directory)
        return self._secure

    async def close(self) -> None:
        """Closes the ports, and ends the HTTP requests in progress."""
        await self.door.close()
        while self._unmark:  # a second call must not remove the mark of the port's next owner
            self._unmark.pop()()
        if self._starting is not None:
            await asyncio.gather(self._starting, return_exceptions=True)
        if self._http is not None:
            await self._http.close()
        await self.door.abort_http()


def _listen(listen: HostPort, ports: range | None, *, flag: str = "--listen") -> socket.socket:
    """A listening socket on a named port, or on the first free one of a range."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    for port in [*ports, 0] if ports is not None else [listen.port]:
        sock = socket.socket(family, socket.SOCK_STREAM)
        if port:
            # Not for port 0: two processes that ask at once may be given one port, and the second cannot listen.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6 and listen.host == "::":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        try:
            sock.bind((listen.host, port))
            sock.listen(BACKLOG)
        except (OSError, UnicodeError) as error:  # UnicodeError: IDNA cannot encode the host name
            sock.close()
            if ports is None or port == 0:
                raise cannot_listen(listen, error, flag=flag) from error
            continue
        # Accepted connections inherit the option. Without it, they would block the port for a minute after their end.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setblocking(False)
        return sock
    raise BusyError(f"no free port on {listen.host}")


def _listen_ipv6(port: int) -> socket.socket | None:
    """Listens on the same port for IPv6-only clients. Returns None if this machine has no IPv6."""
    with suppress(OSError):
        sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind(("::", port))
            sock.listen(BACKLOG)
            sock.setblocking(False)
        except OSError:
            sock.close()
            raise
        return sock
    return None
