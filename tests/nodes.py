"""Nodes in the test's own process. No interpreter is started, and a test can inspect their state."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import wraps
from pathlib import Path
from typing import Any

from processes import Reply, ask

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.retries import Patience
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.node.node import PeerNode, ServiceFactory
from megalfs.engine.protocol.health import Keeping
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.publish.publishing import PublishedLink, publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.naming import Signer
from megalfs.engine.store.root import Root
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import Hub
from megalfs.hub.pull.target import HfAccess
from megalfs.keep.keeper import Keeper
from megalfs.syntax.hostport import HostPort

AT_ONCE = Patience(0.0, asked_s_max=3.0, asked_max=2, tries_min=3, pause_s_max=0.0)
"""As many tries as `BRIEF`, without its pauses."""


@asynccontextmanager
async def running(
    directory: Path, *, services: Sequence[ServiceFactory] = (), is_tracker: bool = False, **settings: Any
) -> AsyncIterator[PeerNode]:
    """A node with its root in a directory, which serves on a port of its own."""
    with Store(Root.open(directory, create=True)) as store:
        key = store.root.identity.load_or_create_key()
        known = Settings(**{"discover": False, "hub_upstream": "", "keep_load_wait": 0.0, **settings})
        node = PeerNode(store, known, key, services=services, is_tracker=is_tracker)
        await node.start(HostPort("127.0.0.1", 0), http=http_server)
        node.is_ready = True
        node.naming.settling._settled_at = 0.0  # as if it had run for a while
        try:
            yield node
        finally:
            await node.close()


@asynccontextmanager
async def mute(_: Path) -> AsyncIterator[int]:
    """The port of a node that accepts connections, and makes no handshake."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@asynccontextmanager
async def hung(directory: Path) -> AsyncIterator[int]:
    """The port of a node that opens sessions, and answers no call."""
    async with running(directory) as node:
        node.calls._reply = lambda *_: asyncio.Event().wait()
        yield node.port


def place(node: PeerNode, host: str = "127.0.0.1") -> HostPort:
    """The node's listening address."""
    return HostPort(host, node.port)


def url(node: PeerNode, host: str = "127.0.0.1") -> str:
    """The node's address in the format for trackers."""
    return f"http://{place(node, host)}"


def keeper(cache: Path, hub: str = "") -> ServiceFactory:
    """A factory for the service that keeps names. The cache is the one that the Hub's clients use."""
    return lambda node: Keeper(node, HfAccess(hub=Hub(hub, "", {}), cache=HfCache(cache)))


def publish(node: PeerNode, path: Path, content: bytes, *, name: str | None = None) -> PublishedLink:
    """Writes a file and publishes it. If `name` ends with a slash, publishes the file's directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return publish_link(
        node.store,
        path.parent if name and name.endswith("/") else path,
        name=name and name.strip("/"),
        readers=() if name and node.cluster.is_alone else None,
    )


def withdraw_name(store: Store, name: str) -> SignedName:
    """As `megalfs unpublish --name`, outside a cluster."""
    return Signer().sign(store, Signer().current(store, name), is_withdrawn=True)


async def get(node: PeerNode, path: str, **more: Any) -> Reply:
    """One HTTP request, as a program on this machine makes it."""
    return await in_daemon_thread(ask, str(place(node)), path, **more)


async def download(node: PeerNode, oid: object) -> bytes:
    """The bytes of a file that arrive over HTTP, even if the node breaks off."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(f"GET /v1/file/{oid} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n".encode())
    body = (await reader.read()).partition(b"\r\n\r\n")[2]
    writer.close()
    return body


async def until(check: Callable[[], bool], *, within_s: float = 60.0) -> None:
    """Waits until something holds; raises TimeoutError."""
    async with asyncio.timeout(within_s):
        while not check():  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(0.02)


def states(keeping: Keeping) -> dict[str, str]:
    """The state of each name."""
    return {each.name: each.state for each in keeping.kept}


def read_from(origin: Origin, offset: int, size: int | None) -> bytes:
    """The rest of a file of `size` bytes."""
    return b"".join(map(bytes, Reader(origin, size, RateLimiter(None)).blocks(offset)))


def on_a_loop(test):
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))
