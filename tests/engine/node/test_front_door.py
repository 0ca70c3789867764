"""A node's port routes each connection by its first bytes, and leaves all bytes to the handler."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable

import pytest
from processes import wait_until

from megalfs.engine.net.peer.certificates import ALPN, ALPN_HTTP, client_context, server_context
from megalfs.engine.net.peer.sealed import LANE_MAGIC, TICKET_BYTES
from megalfs.engine.node import front_door
from megalfs.engine.node.front_door import HEAD_BYTES_MAX, FrontDoor, HttpProtocol
from megalfs.engine.node.relay import Relay
from megalfs.engine.protocol.client_hello import parse_client_hello
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError

REQUEST = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
TICKET = LANE_MAGIC + bytes(TICKET_BYTES - len(LANE_MAGIC))
DEADLINE_S = 600.0  # only `House.skip` reaches it


def client_hello(*protocols: str, name: str | None = None) -> bytes:
    """The first message of a TLS client."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if protocols:
        context.set_alpn_protocols(list(protocols))
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


class Echo(asyncio.Protocol):
    """Stands in for the HTTP server, and echoes what it receives."""

    transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class House:
    """A front door on loopback, and the connections that came through it."""

    def __init__(self, watchdog: asyncio.Timeout) -> None:
        self._watchdog = watchdog
        self.sock = socket.create_server(("127.0.0.1", 0))
        self.sock.setblocking(False)
        self.address = self.sock.getsockname()
        self.nodes: asyncio.Queue[socket.socket] = asyncio.Queue()
        self.lanes: asyncio.Queue[tuple[socket.socket, bytes]] = asyncio.Queue()
        self.http_count = self.https_count = 0
        self.door = FrontDoor(
            node=self.nodes.put_nowait,
            lane=lambda sock, ticket: self.lanes.put_nowait((sock, ticket)),
            http=self._http,
            https=self._https,
            node_http=lambda: server_context(SigningKey(bytes(32)), ALPN_HTTP),
            relay=Relay(SigningKey(bytes(32)), is_open=False),
        )
        self.door.listen(self.sock)

    async def _http(self) -> HttpProtocol:
        self.http_count += 1
        return Echo

    async def _https(self) -> ssl.SSLContext:
        self.https_count += 1
        return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def skip(self, seconds: float) -> None:
        """Moves the loop's clock forward. The test keeps the time that it has left."""
        loop, end = asyncio.get_running_loop(), self._watchdog.when()
        assert end is not None
        clock = loop.time
        loop.time = lambda: clock() + seconds  # type: ignore[method-assign]
        self._watchdog.reschedule(end + seconds)

    async def call(self, *parts: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connects and sends, with a pause between parts."""
        reader, writer = await asyncio.open_connection(*self.address)
        for part in parts:
            writer.write(part)
            await writer.drain()
            await asyncio.sleep(0.02)
        return reader, writer


def in_house(scene: Callable[[House], Awaitable[None]]) -> None:
    async def run() -> None:
        watchdog = asyncio.timeout(60)
        house = House(watchdog)
        try:
            async with watchdog:
                await scene(house)
        finally:
            await house.door.close()
            await house.door.abort_http()

    asyncio.run(run())


def halves(octets: bytes) -> tuple[bytes, bytes]:
    return octets[: len(octets) // 2], octets[len(octets) // 2 :]


def test_nodes_lanes_and_browsers_are_dispatched_even_from_fragments() -> None:
    async def scene(house: House) -> None:
        node, browser = client_hello("h2", ALPN), client_hello("h2", "http/1.1", name="example.org")
        for parts in ((node,), halves(node), (node[:1], node[1:3], node[3:] + b"more")):
            _, writer = await house.call(*parts)
            sock = await house.nodes.get()
            assert sock.recv(1 << 16) == b"".join(parts)
            sock.close()
            writer.close()
        for ticket in ((TICKET,), halves(TICKET), (b"\0", TICKET[1:])):
            _, writer = await house.call(*ticket)
            sock, read = await house.lanes.get()
            assert read == TICKET
            sock.close()
            writer.close()
        assert (house.http_count, house.https_count) == (0, 0), "no HTTP server for those"
        for parts in ((REQUEST,), halves(REQUEST), (REQUEST[:-1], REQUEST[-1:] + b"a body")):
            reader, writer = await house.call(*parts)
            assert await reader.readexactly(len(b"".join(parts))) == b"".join(parts)
            writer.close()
        for octets in (browser, client_hello()):
            reader, writer = await house.call(octets)
            assert await reader.read() == b""  # this server has no certificate
            writer.close()
        assert house.https_count == 2

    in_house(scene)


def test_a_client_hello_is_parsed() -> None:
    hello = client_hello("h2", ALPN, name="example.org")
    parsed = parse_client_hello(hello)
    assert (parsed.protocols, parsed.server_name) == (("h2", ALPN), "example.org")
    for cut in range(len(hello)):
        parse_client_hello(hello[:cut])  # garbage gives no result and no exception
        parse_client_hello(hello[:cut] + b"\xff" + hello[cut + 1 :])


def test_incomplete_openings_time_out_and_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(front_door, "FIRST_WORDS_S_MAX", DEADLINE_S)

    async def scene(house: House) -> None:
        beginnings = (b"", b"GET / HTTP/1.1\r\nHost:", b"\0ML", b"\x16\x03\x01\x02", client_hello(ALPN)[:-1])
        silent = [await house.call(*filter(None, [each])) for each in beginnings]
        _, gone = await house.call(b"GET /")
        gone.close()
        reader, writer = await house.call(REQUEST)
        assert await reader.readexactly(len(REQUEST)) == REQUEST
        writer.close()
        assert len(house.door._waiting) >= len(silent)
        house.skip(DEADLINE_S)
        for reader, writer in silent:
            # the kernel resets a connection with unread bytes
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()
        assert not house.door._waiting

    in_house(scene)


def test_an_https_client_without_a_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(front_door, "FIRST_WORDS_S_MAX", DEADLINE_S)
    context = client_context(SigningKey(b"c" * 32), ALPN_HTTP)
    heard = asyncio.Queue[bytes]()

    class Watched(front_door._FirstRequest):
        def __init__(self) -> None:
            super().__init__()
            heard.put_nowait(b"")

        def data_received(self, data: bytes) -> None:
            super().data_received(data)
            heard.put_nowait(data)

    monkeypatch.setattr(front_door, "_FirstRequest", Watched)

    async def scene(house: House) -> None:
        for said in (b"", REQUEST[:-1]):
            reader, writer = await asyncio.open_connection(*house.address, ssl=context, server_hostname="")
            writer.write(said)
            while await heard.get() != said:
                pass
            house.skip(DEADLINE_S)
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()
        reader, writer = await asyncio.open_connection(*house.address, ssl=context, server_hostname="")
        writer.write(REQUEST)
        assert await reader.readexactly(len(REQUEST)) == REQUEST
        writer.close()

    in_house(scene)


def test_one_address_cannot_take_all_connection_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(front_door, "is_loopback", lambda host: host == "127.0.0.1")

    async def scene(house: House) -> None:
        house.door._share = 5
        callers = [socket.create_connection(house.address, source_address=("127.0.0.2", 0)) for _ in range(8)]
        reader, writer = await house.call(REQUEST)  # from 127.0.0.1: another client
        assert await reader.readexactly(len(REQUEST)) == REQUEST
        writer.close()
        loop = asyncio.get_running_loop()
        for caller in callers[5:]:
            caller.setblocking(False)
            assert await loop.sock_recv(caller, 1) == b""
        for caller in callers:
            caller.close()
        await asyncio.to_thread(wait_until, lambda: not house.door._waiting, "they are gone")
        with socket.create_connection(house.address, source_address=("127.0.0.2", 0)) as again:
            again.setblocking(False)
            await loop.sock_sendall(again, REQUEST)
            assert await loop.sock_recv(again, len(REQUEST)) == REQUEST, "slots are free again"

    in_house(scene)


def test_an_overlong_request_head_is_passed_to_the_http_server() -> None:
    async def scene(house: House) -> None:
        octets = b"x" * HEAD_BYTES_MAX
        reader, writer = await house.call(*halves(octets))
        assert await reader.readexactly(len(octets)) == octets
        writer.close()

    in_house(scene)


def test_an_http_server_that_cannot_start_closes_the_connection() -> None:
    async def scene(house: House) -> None:
        async def fails() -> HttpProtocol:
            raise TemporaryError("no server")

        house.door._http = fails
        reader, writer = await house.call(REQUEST)
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()

    in_house(scene)
