"""Serves all protocols on one port, and dispatches each connection by its first bytes.

    TLS, protocol megalfs/2    another node, which presents its key
    TLS, any other protocol    https; with `ALPN_HTTP` the client is a node and presents its key too
    a ticket                   a lane for the bulk data of a connected node
    the name of another node   a call to a node that uses this one as its relay
    anything else              http: people, git, git-lfs, commands on this machine

The first bytes stay in the socket (MSG_PEEK), so the handler reads the whole stream. A connection that sends too little
within some seconds is closed, and one address may hold only a share of the connections. A thousand idle connections are
cheap for an attacker and would exhaust the node's descriptors.

A pull that only nodes connect to never starts the HTTP server, whose import takes 0.15 s.
"""

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection
from weakref import WeakSet

from megalfs.engine.net.peer.certificates import ALPN, ALPN_HTTP
from megalfs.engine.net.peer.connection import DialRoute
from megalfs.engine.net.peer.relayed import Guest
from megalfs.engine.net.peer.sealed import LANE_MAGIC, TICKET_BYTES
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.node.relay import Relay
from megalfs.engine.protocol.client_hello import RECORD_HEAD_BYTES, parse_client_hello, record_bytes
from megalfs.engine.protocol.endpoints import is_loopback, network_of
from megalfs.engine.protocol.relaying import CALL_BYTES, CALL_MAGIC, RING_BYTES, RING_MAGIC, key_called
from megalfs.errors import MegalfsError

log = logging.getLogger(__name__)

ACCEPTED_AT_ONCE = 64
# Delay before accepting again when no descriptor is free, as in asyncio's own server.
RETRY_S = 1.0
FIRST_WORDS_S_MAX = 10.0
HEAD_BYTES_MAX = 16 << 10  # the HTTP server reads the rest of a longer request head
TLS_HANDSHAKE = 0x16
# One address may use the process's descriptor limit divided by this number.
ADDRESS_SHARE = 4

# The magic prefixes of non-TLS connections, and how many bytes are read here for each.
_OPENINGS = {LANE_MAGIC: TICKET_BYTES, CALL_MAGIC: CALL_BYTES, RING_MAGIC: RING_BYTES}

HttpProtocol = Callable[[], asyncio.Protocol]


class FrontDoor:
    """Accepts the connections of listening sockets, on the event loop."""

    def __init__(
        self,
        *,
        node: Callable[[socket.socket], None],
        lane: Callable[[socket.socket, bytes], None],
        http: Callable[[], Awaitable[HttpProtocol]],
        https: Callable[[], Awaitable[ssl.SSLContext]],
        node_http: Callable[[], ssl.SSLContext],
        relay: Relay,
    ) -> None:
        """
        Args:
            node: takes over the connection of a node.
            lane: takes over a lane, whose ticket was read.
            http: returns the protocol factory for HTTP connections.
            https: returns the TLS context for clients that do not know the node's key.
            node_http: returns the TLS context for https from other nodes.
            relay: takes over connections to nodes that wait here.
        """
        self.for_guests: set[socket.socket] = set()  # listening sockets whose callers count as relayed
        self._node = node
        self._openings = {LANE_MAGIC: lane, CALL_MAGIC: relay.call_lane, RING_MAGIC: relay.ring}
        self._http = http
        self._https = https
        self._node_http = node_http
        self._relay = relay
        self._loop = asyncio.get_running_loop()
        self._listening: dict[socket.socket, asyncio.TimerHandle | None] = {}
        self._waiting: dict[socket.socket, _Caller] = {}  # connections of still unknown protocol
        self._open: dict[str, list[socket.socket]] = {}  # by address; closed sockets are pruned on accept
        self._share = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // ADDRESS_SHARE
        self._transports: WeakSet[asyncio.Transport] = WeakSet()  # of HTTP connections, below their TLS
        self._tasks = Tasks()

    def listen(self, sock: socket.socket) -> None:
        """Starts accepting on a listening, non-blocking socket. `close` closes it."""
        self._listening[sock] = None
        self._loop.add_reader(sock, self._accept, sock)

    def _accept(self, sock: socket.socket) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                connection, address = sock.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                log.warning("cannot accept connections: %s", error.strerror or error)
                self._loop.remove_reader(sock)
                self._listening[sock] = self._loop.call_later(RETRY_S, self.listen, sock)
                return
            if self._has_slot(connection, str(address[0])):
                connection.setblocking(False)
                self.take(
                    Guest.of(connection, DialRoute(is_relayed=True))
                    if sock in self.for_guests
                    else connection
                )
            else:
                connection.close()

    def take(self, connection: socket.socket) -> None:
        """Dispatches a connection as soon as its first bytes identify the protocol."""
        self._waiting[connection] = _Caller(
            self._loop.call_later(FIRST_WORDS_S_MAX, self._hang_up, connection)
        )
        self._look(connection)

    def _has_slot(self, connection: socket.socket, host: str) -> bool:
        """Whether this address is below its connection limit. Loopback has no limit."""
        if is_loopback(host):
            return True
        host = network_of(host)
        known = [each for each in self._open.get(host, ()) if each.fileno() >= 0]
        if len(known) >= self._share:
            return False
        if host not in self._open and len(self._open) >= self._share:
            self._open = {
                each: still
                for each, those in self._open.items()
                if (still := [one for one in those if one.fileno() >= 0])
            }
        self._open[host] = [*known, connection]
        return True

    def _look(self, connection: socket.socket) -> None:
        caller = self._waiting[connection]
        try:
            head = connection.recv(HEAD_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            head = None
        except OSError:
            head = b""
        if head is not None and len(head) <= caller.seen_bytes:
            self._hang_up(connection)  # readable without new bytes: end of stream
        elif head is None or (missing := _missing_bytes(head)):
            if head is not None:
                # Otherwise the bytes already in the socket would wake the loop repeatedly.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, len(head) + missing)
                caller.seen_bytes = len(head)
            if not caller.is_watched:
                caller.is_watched = True
                self._loop.add_reader(connection, self._look, connection)
        else:
            self._forget(connection)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            self._lead(connection, head)

    def _lead(self, connection: socket.socket, head: bytes) -> None:
        magic, is_guest = head[: len(LANE_MAGIC)], isinstance(connection, Guest)
        if magic == LANE_MAGIC or (magic in _OPENINGS and not is_guest):
            try:
                octets = connection.recv(_OPENINGS[magic])
            except OSError:  # reset since the peek
                connection.close()
                return
            self._openings[magic](connection, octets)
        elif head[0] != TLS_HANDSHAKE:
            self._lead_http(connection, None)
        elif ALPN not in (hello := parse_client_hello(head[: record_bytes(head)])).protocols:
            self._lead_http(connection, hello.protocols)
        elif is_guest:
            self._node(connection)
        else:
            self._relay.lead(connection, key_called(hello.server_name), self._node)

    def _lead_http(self, connection: socket.socket, protocols: Collection[str] | None) -> None:
        """Passes a connection to the HTTP server.

        A connection that did not arrive at one of our ports must come from a node that presents its key.
        """
        if isinstance(connection, Guest) and ALPN_HTTP not in (protocols or ()):
            connection.close()
        else:
            self._tasks.start(self._hand_over(connection, protocols))

    async def _hand_over(self, connection: socket.socket, protocols: Collection[str] | None) -> None:
        try:
            http = await self._http()
            if protocols is None:
                await self._connect(connection, http)
            else:
                context = self._node_http() if ALPN_HTTP in protocols else await self._https()
                await self._secure(connection, http, context)
        except (OSError, MegalfsError) as error:
            log.info("a connection cannot be answered: %s", str(error) or "no request in time")
            connection.close()
        except BaseException:
            connection.close()
            raise

    async def _connect(self, connection: socket.socket, protocol: HttpProtocol) -> asyncio.Transport:
        transport, _ = await self._loop.connect_accepted_socket(protocol, connection)
        self._transports.add(transport)
        return transport

    async def _secure(self, connection: socket.socket, http: HttpProtocol, context: ssl.SSLContext) -> None:
        """Runs the TLS handshake and waits for the first request. The HTTP server would never time out.

        TLS starts in a second step, which leaves us the transport below it. Closing a TLS transport waits for the
        client's answer, and so keeps the socket open.
        """
        first = _FirstRequest()
        raw = await self._connect(connection, asyncio.Protocol)  # `start_tls` runs before its first read
        try:
            async with asyncio.timeout(FIRST_WORDS_S_MAX):
                transport = await self._loop.start_tls(raw, first, context, server_side=True)
                await first.ended.wait()
        except BaseException:
            _abort(raw)
            raise
        if transport is not None and not raw.is_closing():
            server = http()
            transport.set_protocol(server)
            server.connection_made(transport)
            server.data_received(first.head)

    def _hang_up(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        caller = self._waiting.pop(connection)
        caller.deadline.cancel()
        if caller.is_watched:
            self._loop.remove_reader(connection)

    async def close(self) -> None:
        """Stops accepting, and closes the connections that are not yet dispatched."""
        for sock, retry in self._listening.items():
            if retry is not None:
                retry.cancel()
            self._loop.remove_reader(sock)
            sock.close()
        for connection in list(self._waiting):
            self._hang_up(connection)
        await self._tasks.close()

    async def abort_http(self) -> None:
        """Ends the HTTP connections that are left after their server has closed."""
        for transport in list(self._transports):
            _abort(transport)
        await asyncio.sleep(0)  # asyncio closes their sockets in its next step


class _Caller:
    """A connection whose protocol is not known yet."""

    def __init__(self, deadline: asyncio.TimerHandle) -> None:
        self.deadline = deadline
        self.seen_bytes = 0
        self.is_watched = False


class _FirstRequest(asyncio.Protocol):
    """Collects the first bytes of an https connection. `ended` is set by a whole request head, or by the end."""

    def __init__(self) -> None:
        self.head = b""
        self.ended = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.head += data
        if _is_whole(self.head):
            self.ended.set()

    def connection_lost(self, _: Exception | None) -> None:
        self.ended.set()


def _abort(transport: asyncio.Transport) -> None:
    if transport.get_protocol() is not None:  # asyncio's `abort` fails after a close that had to flush
        transport.abort()


def _is_whole(head: bytes) -> bool:
    """Whether the head of an HTTP request is complete."""
    return b"\r\n\r\n" in head or b"\n\n" in head or len(head) >= HEAD_BYTES_MAX


def _missing_bytes(head: bytes) -> int:
    """The minimum number of further bytes needed to identify the protocol; 0 if it is known."""
    if head[0] == TLS_HANDSHAKE:
        wanted = record_bytes(head) if len(head) >= RECORD_HEAD_BYTES else RECORD_HEAD_BYTES
        return max(0, min(wanted, HEAD_BYTES_MAX) - len(head))
    if sizes := [size for magic, size in _OPENINGS.items() if magic.startswith(head[: len(magic)])]:
        return max(0, min(sizes) - len(head))
    return 0 if _is_whole(head) else 1
