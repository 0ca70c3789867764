"""A closed node has no connection left, at whichever step of a connection it is closed."""

import asyncio
import contextlib
import gc
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from megalfs.config import load
from megalfs.engine.api import _ends_before, http_server
from megalfs.engine.net import reach
from megalfs.engine.net.peer.certificates import ALPN_HTTP, client_context
from megalfs.engine.net.peer.stream import PeerLink
from megalfs.engine.net.peer.tls import connect
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import CancelledByUserError, MegalfsError, TemporaryError
from megalfs.syntax.hostport import HostPort

KEY, OTHER_KEY = SigningKey(b"a" * 32), SigningKey(b"b" * 32)
REQUEST = b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"

# Connects to a node, and stays until the stack is closed.
Caller = Callable[[PeerNode, PeerNode, contextlib.AsyncExitStack], Awaitable[object]]


@pytest.fixture(autouse=True)
def no_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the shutdown may end a connection."""
    monkeypatch.setattr("megalfs.engine.node.front_door.FIRST_WORDS_S_MAX", 3600.0)
    for module in ("connection", "stream", "session"):
        monkeypatch.setattr(f"megalfs.engine.net.peer.{module}.HANDSHAKE_S_MAX", 3600.0)


def http(request: bytes, context: ssl.SSLContext | None) -> Caller:
    async def call(node: PeerNode, _: PeerNode, stack: contextlib.AsyncExitStack) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        raw = writer.transport
        stack.callback(writer.close)
        stack.callback(raw.abort)
        if context is not None:
            await writer.start_tls(context, server_hostname="")
        writer.write(request)
        if request == REQUEST:
            await reader.read(1)
        if not raw.is_closing():
            raw.pause_reading()  # as an idle client, which does not answer the end of TLS

    return call


def proven(first: bytes) -> Caller:
    async def call(node: PeerNode, _: PeerNode, stack: contextlib.AsyncExitStack) -> None:
        connection = await connect(HostPort("127.0.0.1", node.port), OTHER_KEY)
        stack.callback(connection.abort)
        connection.write(first)

    return call


async def stream(node: PeerNode, _: PeerNode, stack: contextlib.AsyncExitStack) -> None:
    def again():
        return connect(HostPort("127.0.0.1", node.port), OTHER_KEY)

    link = PeerLink(await again(), again)
    stack.push_async_callback(link.close)
    await link.open("unknown")


CLIENT = client_context(OTHER_KEY, ALPN_HTTP)
CALLERS: dict[str, Caller] = {
    "http": http(REQUEST, None),
    "https": http(REQUEST, CLIENT),
    "https-without-a-request": http(b"", CLIENT),
    "https-with-half-a-request": http(REQUEST[:10], CLIENT),
    "node-without-a-message": proven(b""),
    "node-with-half-a-hello": proven(b"\0\0\0\x40\0"),
    "stream": stream,
    "incoming-session": lambda node, other, _: other.peers.connect("127.0.0.1", node.port),
    "outgoing-session": lambda node, other, _: node.peers.connect("127.0.0.1", other.port),
}


async def started(store: Store, key: SigningKey) -> PeerNode:
    node = PeerNode(store, load(flags={}, environ={}), key)
    await node.start(HostPort("127.0.0.1", 0), http=http_server)
    reach.name([HostPort("127.0.0.1", node.port)])
    return node


def transports() -> list[asyncio.Transport]:
    """The loop's transports that asyncio has not cleaned up. It has no public list of them."""
    return [each for each in asyncio.get_running_loop()._transports.values() if each._sock is not None]


@pytest.mark.parametrize("caller", CALLERS.values(), ids=CALLERS.keys())
def test_a_closed_node_has_no_connections(tmp_path: Path, caller: Caller) -> None:
    async def call(node: PeerNode, other: PeerNode, stack: contextlib.AsyncExitStack) -> None:
        with contextlib.suppress(MegalfsError, OSError):
            await caller(node, other, stack)

    async def close_after(steps: int) -> bool:
        """Returns whether the caller was done."""
        node, other = await started(store, KEY), await started(store, OTHER_KEY)
        async with asyncio.timeout(60), contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(other.close)
            calling = asyncio.create_task(call(node, other, stack))
            for _ in range(steps):
                await asyncio.sleep(0)
            is_done = calling.done()
            await node.close()
            left = [
                each
                for each in transports()
                if each.get_extra_info("sockname")[1] == node.port
                or each.get_extra_info("peername") == ("127.0.0.1", other.port)
            ]
            assert not left, f"after {steps} steps"
            assert not node.peers.sessions
            await asyncio.wait({calling})
        return is_done

    async def run() -> None:
        steps_since_done = 0
        for steps in range(200):
            steps_since_done += await close_after(steps)
            if steps_since_done == 8:  # the node lags a few steps behind its caller
                return
        pytest.fail("the caller is never done")

    with Store(Root.open(tmp_path, create=True)) as store:
        asyncio.run(run())
    gc.collect()  # so that a warning about a socket fails this test, and not a later one


def test_a_closed_node_dials_no_peer(tmp_path: Path) -> None:
    async def run() -> None:
        node, other = await started(store, KEY), await started(store, OTHER_KEY)
        await node.close()
        with pytest.raises(TemporaryError, match="shutting down"):
            await node.peers.connect("127.0.0.1", other.port)
        assert not transports()
        await other.close()

    with Store(Root.open(tmp_path, create=True)) as store:
        asyncio.run(run())


def test_work_that_notices_a_stop_first_has_not_failed():
    stop = asyncio.Event()

    async def work():
        stop.set()
        raise CancelledByUserError("stopped", exit_code=143)

    async def run():
        return await _ends_before(stop, asyncio.create_task(work()))

    assert asyncio.run(run()) is False
