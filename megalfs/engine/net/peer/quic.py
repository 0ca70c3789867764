"""The carrier for gossip and control, and for packs where only UDP passes: QUIC version 1, by aioquic.

QUIC's own certificates prove nothing here: a server shows a throw-away one and a client none, as aioquic cannot ask for
one. Each stream carries the same TLS as a TCP socket does, and that proves both keys.
"""

import asyncio
import contextlib
import secrets
import socket
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.net.peer.certificates import ALPN, certificate_of, client_context, server_context
from megalfs.engine.net.peer.connection import Connection
from megalfs.engine.net.peer.stream import PeerLink, Reception, unreachable
from megalfs.engine.net.peer.tls import settled
from megalfs.engine.net.sockets import cannot_listen
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, NotAuthorisedError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from aioquic.asyncio.protocol import QuicConnectionProtocol
    from aioquic.asyncio.server import QuicServer
    from aioquic.quic.configuration import QuicConfiguration
    from aioquic.quic.connection import QuicConnection

# 1200 bytes would fit every path, and a tunnel may need that. Loopback and most Ethernets carry 1350 unfragmented.
DATAGRAM_BYTES = 1350
WINDOW_BYTES = 4 << 20
IDLE_S_MAX = 60.0
FIRST_STREAM_S_MAX = 10.0
DIAL_S_MAX = 3.0  # on UDP, a timeout is the only sign of a closed port
SOCKET_BYTES = 4 << 20  # the kernel's default of 208 KiB loses datagrams
READ_BYTES = 64 << 10


class QuicCarrier:
    """Dials and listens with `private`'s key."""

    def __init__(self, private: SigningKey) -> None:
        self._private = private

    async def dial(self, address: HostPort, key: NodeKey) -> PeerLink:
        """Reaches a key over UDP; all streams of the link share one QUIC connection."""
        import ssl

        from aioquic.asyncio.client import connect

        configuration = _configuration(is_client=True)
        configuration.verify_mode = ssl.CERT_NONE
        endpoint = await settled(address)
        stack = AsyncExitStack()
        try:
            protocol = await stack.enter_async_context(
                connect(endpoint.host, endpoint.port, configuration=configuration, wait_connected=False)
            )
            await _connected(protocol)
            open_stream = partial(self._connect, protocol, key)
            return PeerLink(await open_stream(), open_stream, close=stack.aclose)
        except (OSError, TimeoutError) as error:
            await stack.aclose()
            raise unreachable(key, address, error, protocol="UDP") from error
        except BaseException:
            await stack.aclose()
            raise

    async def _connect(self, protocol: QuicConnectionProtocol, key: NodeKey) -> Connection:
        connection = Connection(client_context(self._private), expected=key)
        _StreamTransport(*await protocol.create_stream()).carry(connection)
        await connection.shake()
        return connection

    async def listen(self, address: HostPort, reception: Reception) -> QuicListener:
        """Listens on UDP."""
        listener = QuicListener(self._private, reception)
        await listener.start(address, _server_configuration())
        return listener


class _StreamTransport(asyncio.Transport):
    """An asyncio transport over one stream of a QUIC connection."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, peername: object = None
    ) -> None:
        super().__init__({"peername": peername})
        self._reader = reader
        self._writer = writer
        self._is_closing = False
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._reading: asyncio.Task[None] | None = None

    def carry(self, connection: Connection) -> None:
        """Feeds a connection from now on."""
        connection.connection_made(self)
        self._reading = asyncio.create_task(self._read(connection))

    async def _read(self, connection: Connection) -> None:
        error: Exception | None = None
        try:
            while octets := await self._reader.read(READ_BYTES):
                await self._may_read.wait()
                connection.data_received(octets)
        except (OSError, MegalfsError) as caught:
            error = caught
        except asyncio.CancelledError:  # by `close`
            pass
        self.close()
        connection.connection_lost(error)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        with contextlib.suppress(OSError, RuntimeError):  # the reader reports the error
            self._writer.write(data)

    def pause_reading(self) -> None:
        self._may_read.clear()

    def resume_reading(self) -> None:
        self._may_read.set()

    def get_write_buffer_size(self) -> int:
        return 0  # aioquic does not report it

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        with contextlib.suppress(OSError, RuntimeError):
            self._writer.close()
        if self._reading is not None:
            self._reading.cancel()

    def abort(self) -> None:
        self.close()


class QuicListener:
    """A UDP port on which connections and their streams are accepted."""

    def __init__(self, private: SigningKey, reception: Reception) -> None:
        self._private = private
        self._reception = reception
        self._server: QuicServer | None = None
        self._transport: asyncio.DatagramTransport | None = None

    async def start(self, address: HostPort, configuration: QuicConfiguration) -> None:
        """Binds the port. Raises NotAuthorisedError if UDP is forbidden, or an error from `cannot_listen`."""
        from aioquic.asyncio.server import QuicServer

        family = socket.AF_INET6 if address.is_ipv6 else socket.AF_INET
        try:
            sock = socket.socket(family, socket.SOCK_DGRAM)
        except OSError as error:  # some containers forbid it, and so does torsocks
            raise NotAuthorisedError(f"no UDP here: {error.strerror}") from error
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BYTES)
        try:
            sock.bind((address.host, address.port))
        except (OSError, UnicodeError) as error:
            sock.close()
            raise cannot_listen(address, error, flag="--addr", kind=" (UDP)") from error
        sock.setblocking(False)
        self._transport, self._server = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: QuicServer(configuration=configuration, create_protocol=self._accept), sock=sock
        )

    @property
    def address(self) -> HostPort:
        """Where it listens."""
        assert self._transport is not None
        host, port = self._transport.get_extra_info("sockname")[:2]
        return HostPort(host, port)

    def _accept(self, quic: QuicConnection, **_: object) -> QuicConnectionProtocol:
        """Accepts a client, and drops it unless it opens a stream in time. A datagram costs an attacker nothing."""
        from aioquic.asyncio.protocol import QuicConnectionProtocol

        def opened(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            deadline.cancel()
            peername = quic._network_paths[0].addr  # noqa: SLF001 - aioquic does not tell
            connection = Connection(server_context(self._private), made=self._reception.take)
            _StreamTransport(reader, writer, peername=peername).carry(connection)

        protocol = QuicConnectionProtocol(quic, stream_handler=opened)
        deadline = asyncio.get_running_loop().call_later(FIRST_STREAM_S_MAX, protocol.close)
        return protocol

    async def close(self) -> None:
        """Stops listening."""
        if self._server is not None:
            with contextlib.suppress(OSError):
                self._server.close()


async def _connected(protocol: QuicConnectionProtocol) -> None:
    """Waits for the handshake, in a task that is never cancelled: aioquic's exception must be retrieved."""
    protocol.transmit()  # it waits for early data otherwise
    waiter = asyncio.create_task(protocol.wait_connected())
    waiter.add_done_callback(lambda task: task.exception())
    done, _ = await asyncio.wait({waiter}, timeout=DIAL_S_MAX)
    if not done:
        raise TimeoutError(f"no answer within {DIAL_S_MAX:.0f} s")
    waiter.result()


def _configuration(*, is_client: bool) -> QuicConfiguration:
    from aioquic.quic.configuration import QuicConfiguration

    return QuicConfiguration(
        alpn_protocols=[ALPN],
        is_client=is_client,
        max_datagram_size=DATAGRAM_BYTES,
        max_data=WINDOW_BYTES,
        max_stream_data=WINDOW_BYTES,
        idle_timeout=IDLE_S_MAX,
    )


def _server_configuration() -> QuicConfiguration:
    """A configuration with a throw-away key, so that no signature by the node key serves two protocols."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    configuration = _configuration(is_client=False)
    thrown_away = SigningKey(secrets.token_bytes(32))
    configuration.certificate = x509.load_der_x509_certificate(certificate_of(thrown_away.public))
    configuration.private_key = Ed25519PrivateKey.from_private_bytes(thrown_away.seed)
    return configuration
