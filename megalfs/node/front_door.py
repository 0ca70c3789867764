"""The port of a node: one for everything, told apart by how a connection begins.

    TLS, protocol megalfs/2    another node, which shows its key
    TLS, any other protocol    https; of a node, which shows its key there as well, where it asks for `ALPN_HTTP`
    a ticket                   a lane, for the bulk of a node that is connected already
    the name of another node   a call for one that waits here, as this node is its relay
    anything else              http: people, git, git-lfs, commands on this machine

What a connection begins with is looked at where it lies in the socket (MSG_PEEK), so whoever gets it reads all of it.
Who has not said enough within some seconds is hung up on, and one address has a share of the places, not all: a
thousand silent connections are cheap for a stranger and would cost a node its descriptors.

A pull that only nodes call never starts the HTTP server, which takes 0.15 s to be imported.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection

from megalfs.core.client_hello import RECORD_HEAD_BYTES, parse_client_hello, record_bytes
from megalfs.core.places import is_loopback, network_of
from megalfs.core.relaying import CALL_BYTES, CALL_MAGIC, RING_BYTES, RING_MAGIC, key_called
from megalfs.errors import MegalfsError
from megalfs.net.p2p.certificates import ALPN, ALPN_HTTP
from megalfs.net.p2p.connection import DialRoute
from megalfs.net.p2p.relayed import Guest
from megalfs.net.sealed import LANE_MAGIC, TICKET_BYTES
from megalfs.net.tasks import Tasks
from megalfs.node.relay import Relay

log = logging.getLogger(__name__)

ACCEPTED_AT_ONCE = 64
# As asyncio's own server: no descriptor is free for another connection, perhaps one is by then.
RETRY_S = 1.0
FIRST_WORDS_S_MAX = 10.0
HEAD_BYTES_MAX = 16 << 10  # of HTTP; who has more to say says it to the HTTP server
TLS_HANDSHAKE = 0x16
# Of the descriptors that a process may have, the share of one address.
ADDRESS_SHARE = 4

# What connections begin with that are no TLS, and how much of them is read here.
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
        node_http: ssl.SSLContext,
        relay: Relay,
    ) -> None:
        """
        Args:
            node: takes over the connection of a node.
            lane: takes over a lane, whose ticket was read.
            http: what makes the protocol of one HTTP connection.
            https: what the node shows to those who know no key of it.
            node_http: what it shows to other nodes.
            relay: takes over whoever calls a node that waits here.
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
        self._waiting: dict[socket.socket, _Caller] = {}  # who has not said enough yet
        self._open: dict[str, list[socket.socket]] = {}  # by address; closed ones are dropped when one comes
        self._share = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // ADDRESS_SHARE
        self._tasks = Tasks()

    def listen(self, sock: socket.socket) -> None:
        """Accepts from now on what comes to a socket, which listens and does not block. `close` closes it."""
        self._listening[sock] = None
        self._loop.add_reader(sock, self._accept, sock)

    def _accept(self, sock: socket.socket) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                connection, address = sock.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                log.warning("cannot accept connections: %s", error.strerror or error)
                self._loop.remove_reader(sock)
                self._listening[sock] = self._loop.call_later(RETRY_S, self.listen, sock)
                return
            if self._has_place(connection, str(address[0])):
                connection.setblocking(False)
                self.take(
                    Guest.of(connection, DialRoute(is_relayed=True))
                    if sock in self.for_guests
                    else connection
                )
            else:
                connection.close()

    def take(self, connection: socket.socket) -> None:
        """Leads a connection to whom it is for, once it has said enough."""
        self._waiting[connection] = _Caller(
            self._loop.call_later(FIRST_WORDS_S_MAX, self._hang_up, connection)
        )
        self._look(connection)

    def _has_place(self, connection: socket.socket, host: str) -> bool:
        """Whether this address has not taken its share; people on this machine are not counted."""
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
        except (BlockingIOError, InterruptedError):
            head = None
        except OSError:
            head = b""
        if head is not None and len(head) <= caller.seen_bytes:
            self._hang_up(connection)  # woken, and nothing more came: that was all
        elif head is None or (missing := _missing_bytes(head)):
            if head is not None:
                # Else the loop is woken for what lies here already, again and again.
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
            except OSError:  # reset since it was looked at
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
        """To the HTTP server; of those who come by no port of ours only nodes, which show their keys."""
        if isinstance(connection, Guest) and ALPN_HTTP not in (protocols or ()):
            connection.close()
        else:
            self._tasks.start(self._hand_over(connection, protocols))

    async def _hand_over(self, connection: socket.socket, protocols: Collection[str] | None) -> None:
        try:
            http = await self._http()
            if protocols is None:
                await self._loop.connect_accepted_socket(http, connection)
            else:
                await self._loop.connect_accepted_socket(
                    lambda: _Secured(http),
                    connection,
                    ssl=self._node_http if ALPN_HTTP in protocols else await self._https(),
                    ssl_handshake_timeout=FIRST_WORDS_S_MAX,
                )
        except (OSError, MegalfsError) as error:
            log.info("a connection cannot be answered: %s", error)
            connection.close()
        except BaseException:
            connection.close()
            raise

    def _hang_up(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        caller = self._waiting.pop(connection)
        caller.deadline.cancel()
        if caller.is_watched:
            self._loop.remove_reader(connection)

    async def close(self) -> None:
        """Accepts nobody any longer; who has not said enough yet is hung up on."""
        for sock, retry in self._listening.items():
            if retry is not None:
                retry.cancel()
            self._loop.remove_reader(sock)
            sock.close()
        for connection in list(self._waiting):
            self._hang_up(connection)
        await self._tasks.close()


class _Caller:
    """A connection that has not said enough yet."""

    def __init__(self, deadline: asyncio.TimerHandle) -> None:
        self.deadline = deadline
        self.seen_bytes = 0
        self.is_watched = False


class _Secured(asyncio.Protocol):
    """An https connection until its first request is here: the HTTP server would wait for that for ever."""

    def __init__(self, http: HttpProtocol) -> None:
        self._http = http
        self._head = b""
        self._transport: asyncio.Transport
        self._deadline: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._deadline = asyncio.get_running_loop().call_later(FIRST_WORDS_S_MAX, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._head += data
        if not _is_whole(self._head):
            return
        self._deadline.cancel()
        server = self._http()
        self._transport.set_protocol(server)
        server.connection_made(self._transport)
        server.data_received(self._head)

    def connection_lost(self, _: Exception | None) -> None:
        self._deadline.cancel()


def _is_whole(head: bytes) -> bool:
    """Whether an HTTP request has said all but its body."""
    return b"\r\n\r\n" in head or b"\n\n" in head or len(head) >= HEAD_BYTES_MAX


def _missing_bytes(head: bytes) -> int:
    """How many more bytes are needed at least to know who calls, 0 when that is known."""
    if head[0] == TLS_HANDSHAKE:
        wanted = record_bytes(head) if len(head) >= RECORD_HEAD_BYTES else RECORD_HEAD_BYTES
        return max(0, min(wanted, HEAD_BYTES_MAX) - len(head))
    if sizes := [size for magic, size in _OPENINGS.items() if magic.startswith(head[: len(magic)])]:
        return max(0, min(sizes) - len(head))
    return 0 if _is_whole(head) else 1
