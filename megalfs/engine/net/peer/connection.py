"""One connection between two nodes: mutually authenticated TLS 1.3 over any byte stream.

    _, connection = await loop.create_connection(lambda: Connection(contexts.client, expected=key), host, port)
    peer = await connection.shake()
    connection.attach(received, ended)
    connection.write(b"...")

`Connection` is an asyncio protocol. A TCP socket can feed it, and so can any caller of `data_received`, such as a QUIC
stream. It runs TLS itself, not through asyncio, so that a client can check the server's key before sending its own
certificate. A wrong server thus never learns the client's identity.

The way a connection ended does not show whether all data arrived, since an on-path attacker can cut it. A protocol that
needs to know must send its own end marker.
"""

import asyncio
import contextlib
import socket
import ssl
from asyncio.trsock import TransportSocket
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct

from megalfs.engine.net.peer.certificates import ALPN, client_context, key_of
from megalfs.engine.net.sockets import connect_again, notice_death, send_at_once
from megalfs.engine.protocol.relaying import Ends, server_name
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, NotAuthorisedError, RemoteProtocolError, TemporaryError
from megalfs.syntax.node_key import NodeKey

Socket = socket.socket  # `Connection.socket` shadows the module
HANDSHAKE_S_MAX = 10.0
UNPROVEN_BYTES_MAX = 32 << 10  # a handshake has 1,100 bytes, and the first data may arrive with it
RECORD_BYTES = 16 << 10  # the most that TLS gives at once
CLOSE_S_MAX = 60.0  # to flush unsent data: a stream's window takes 8 s at 1 Mbit/s

Received = Callable[[bytes], None]
Ended = Callable[[Exception | None], None]


class DialRoute(Struct, frozen=True):
    """How a connection was established. The default means that one end dialled the other directly.

    Attributes:
        is_relayed: a relay is between the two ends, so the socket's addresses are not the peer's.
        is_proxied: a SOCKS server dialled the node itself. The socket's peer is that server, often on loopback.
        ends: the addresses of both nodes as the relay sees them. Set only at the node that was called.
        again: makes another TCP connection to the same node.
    """

    is_relayed: bool = False
    is_proxied: bool = False
    ends: Ends | None = None
    again: Callable[[], Awaitable[Socket]] | None = None


class WrongPeerError(NotAuthorisedError):
    """Another node answers at an address. The expected one has refused nothing."""


class Connection(asyncio.Protocol):
    """One end of a connection. It reads nothing between `shake` and `attach`."""

    def __init__(
        self,
        context: ssl.SSLContext,
        *,
        expected: NodeKey | None = None,
        made: Callable[[Connection], None] = lambda _: None,
        way: DialRoute | None = None,
    ) -> None:
        """
        Args:
            context: from `client_context` or `server_context`.
            expected: the key that the peer must have. None accepts any key.
            made: called with this connection when it has a transport.
            way: how the connection was established, if not by a direct dial.
        """
        self.peer: NodeKey | None = None
        self.way = way or DialRoute()
        self._expected = expected
        self._made = made
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=is_server,
            server_hostname=server_name(expected) if expected and self.way.is_relayed else None,
        )
        self._loop = asyncio.get_running_loop()
        self._shaken: asyncio.Future[NodeKey] = self._loop.create_future()
        self._unproven_bytes = 0
        self._early = b""  # bytes that `peek` read, kept for `attach`
        self._received: Received | None = None
        self._ended: Ended | None = None
        self._is_lost = False
        self._reason: Exception | None = None
        self._closing: asyncio.TimerHandle | None = None
        self.transport: asyncio.Transport

    @classmethod
    async def over(
        cls,
        sock: Socket,
        private: SigningKey,
        *,
        expected: NodeKey | None = None,
        way: DialRoute | None = None,
    ) -> Connection:
        """Runs the client's handshake on a connected socket. Raises the same errors as `shake`."""
        make = partial(cls, client_context(private), expected=expected, way=way)
        _, connection = await asyncio.get_running_loop().create_connection(make, sock=sock)
        await connection.shake()
        return connection

    async def shake(self) -> NodeKey:
        """Waits until both ends have proven their keys, and returns the peer's key. Any error closes the connection.

        Raises:
            WrongPeerError: the peer does not have the expected key.
            RemoteProtocolError: the other end is not a node.
            TemporaryError: the peer disconnected or timed out.
        """
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                return await self._shaken
        except TimeoutError as error:
            self.abort()
            raise TemporaryError(f"no handshake within {HANDSHAKE_S_MAX:.0f} s") from error
        except BaseException:
            self.close()
            raise

    async def peek(self, count: int) -> bytes:
        """Returns at least the first `count` bytes from the peer, without consuming them.

        Raises:
            TemporaryError: the peer disconnected or timed out.
        """
        said = bytearray()
        enough: asyncio.Future[None] = self._loop.create_future()

        def received(octets: bytes) -> None:
            said.extend(octets)
            if len(said) >= count and not enough.done():
                enough.set_result(None)

        def ended(_: Exception | None) -> None:
            if not enough.done():
                enough.set_exception(TemporaryError("the other end disconnected before its first message"))

        self.attach(received, ended)
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                await enough
        except TimeoutError as error:
            self.abort()
            raise TemporaryError("the other end sent no first message in time") from error
        self.transport.pause_reading()
        self._received = self._ended = None
        self._early = bytes(said)
        return self._early

    def attach(self, received: Received, ended: Ended) -> None:
        """Starts reading.

        Args:
            received: called with incoming bytes, split arbitrarily. If it raises MegalfsError, the connection ends.
            ended: called once when the connection ends, with the error if there is one.
        """
        self._received, self._ended = received, ended
        if self._is_lost:
            self._loop.call_soon(self._end, self._reason)
            return
        self._tune(is_always_read=True)
        self._loop.call_soon(self._deliver)  # bytes that arrived with the handshake
        self.transport.resume_reading()

    def write(self, octets: bytes) -> None:
        """Queues bytes; nothing happens once the connection has ended."""
        if self.is_closing:
            return
        self._tls.write(octets)
        self._flush()

    @property
    def remote(self) -> tuple[str, int]:
        """The peer's host and port on a direct TCP connection. With a relay or proxy, the host is empty."""
        if self.way.is_relayed or self.way.is_proxied:
            return "", 0
        host, port = (self.transport.get_extra_info("peername") or ("", 0))[:2]
        return str(host).removeprefix("::ffff:"), int(port)

    @property
    def socket(self) -> TransportSocket:
        """The socket of a TCP connection, for its options and addresses."""
        sock: TransportSocket = self.transport.get_extra_info("socket")
        return sock

    async def again(self) -> Socket:
        """Opens another non-blocking TCP connection to the node that we dialled. Raises OSError."""
        return await (self.way.again() if self.way.again else connect_again(self.socket))

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes still in the write buffer."""
        return self.transport.get_write_buffer_size()

    @property
    def is_closing(self) -> bool:
        """Whether nothing can be written any more."""
        return self.transport.is_closing()

    def close(self) -> None:
        """Closes the connection after the queued bytes are sent."""
        if self.is_closing:
            return
        if self.peer is not None:
            with contextlib.suppress(ssl.SSLError):  # raised because the peer's close_notify is still due
                self._tls.unwrap()
            self._flush()
        self._closing = self._loop.call_later(CLOSE_S_MAX, self.abort)
        self.transport.close()

    def abort(self) -> None:
        """Ends the connection now."""
        if not self._is_lost:  # asyncio's `abort` fails after a close that had to flush
            self.transport.abort()

    # --- what the event loop calls ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._tune()
        self._made(self)
        self._shake_on()

    def data_received(self, data: bytes) -> None:
        self._incoming.write(data)
        if self.peer is not None:
            self._deliver()
            return
        self._unproven_bytes += len(data)
        if self._unproven_bytes > UNPROVEN_BYTES_MAX:
            self._fail(RemoteProtocolError(f"the handshake is too long: {self._unproven_bytes} bytes"))
        elif not self.is_closing:
            self._shake_on()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._closing is not None:
            self._closing.cancel()
        if not self._shaken.done():
            self._shaken.set_exception(
                TemporaryError("the connection was closed before its keys were proven")
            )
        self._is_lost, self._reason = True, exc
        self._end(exc)

    # --- internals -------------------------------------------------------------------------------------------

    def _tune(self, *, is_always_read: bool = False) -> None:
        if (sock := self.transport.get_extra_info("socket")) is not None:  # on QUIC there is none
            send_at_once(sock)
            notice_death(sock, is_always_read=is_always_read)

    def _shake_on(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except ssl.SSLError as error:
            self._flush()  # the alert that says why
            self._fail(RemoteProtocolError(f"no node answers there: {error.reason or error}"))
            return
        try:
            peer = self._prove()
        except MegalfsError as error:
            self._fail(error)
            return
        self.transport.pause_reading()
        self.peer = peer
        self._flush()
        if not self._shaken.done():
            self._shaken.set_result(peer)

    def _prove(self) -> NodeKey:
        """Checks and returns the peer's key. A client has not yet sent its own certificate at this point."""
        # OpenSSL completes the handshake even without a common ALPN protocol.
        if self._tls.selected_alpn_protocol() != ALPN:
            raise RemoteProtocolError(f"the other end does not speak {ALPN}")
        peer = key_of(self._tls.getpeercert(binary_form=True))
        if self._expected is not None and peer != self._expected:
            raise WrongPeerError(
                f"the peer at this address is not {self._expected.peer_id}",
                hint="its key changed, or another node answers there",
            )
        return peer

    def _fail(self, error: MegalfsError) -> None:
        if not self._shaken.done():
            self._shaken.set_exception(error)
        self.close()

    def _deliver(self) -> None:
        """Delivers the pending bytes. Reading until SSLWantReadError would double the cost of small frames."""
        if self._received is None:
            return
        early, self._early = self._early, b""
        try:
            if early:
                self._received(early)
            while (self._incoming.pending or self._tls.pending()) and not self.is_closing:
                octets = self._tls.read(RECORD_BYTES)
                if not octets:
                    self.close()
                    return
                self._received(octets)
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLError, MegalfsError) as error:
            self._end(error)
            self.abort()
            return
        self._flush()  # TLS may have produced messages of its own

    def _end(self, error: Exception | None) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            ended(error)

    def _flush(self) -> None:
        if self._outgoing.pending and not self.is_closing:
            self.transport.write(self._outgoing.read())
