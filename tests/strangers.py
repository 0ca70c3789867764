"""An untrusted peer with its own key, which sends arbitrary messages in the node protocol."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import Struct

from megalfs.config import Settings
from megalfs.engine.net import reach
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.remote_calls import RemoteCall
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.syntax.hostport import HostPort

__all__ = ["EVIL", "as_stranger", "call"]

EVIL = SigningKey(b"e" * 32)


def as_stranger[T](
    work: Callable[[PeerNode], Awaitable[T]], *, key: SigningKey = EVIL, instance: bytes = b""
) -> T:
    """Runs `work` with a node that does not listen. `instance` is the instance id that it claims."""

    async def run() -> T:
        with TemporaryDirectory() as directory, Store(Root.open(Path(directory), create=True)) as store:
            node = PeerNode(store, Settings(discover=False), key)
            node.peers.instance = instance or node.peers.instance
            try:
                return await work(node)
            finally:
                await node.close()

    return asyncio.run(run())


def call[Question: Struct, Found: Struct](
    address: str,
    service: RemoteCall[Question, Found],
    question: Question,
    *,
    key: SigningKey = EVIL,
    instance: bytes = b"",
) -> Found:
    """Asks a service of the node at `HOST:PORT`."""
    place = HostPort.parse(address)
    reach.name([place])
    return as_stranger(lambda node: node.calls.ask(place, service, question), key=key, instance=instance)
