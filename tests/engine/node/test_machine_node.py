"""Commands of other users, such as a Slurm job, reach the node that serves the whole machine."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from nodes import keeper

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.local_node import post_machine
from megalfs.engine.node.node import PeerNode
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import TemporaryError

LIST = {"names": [], "who": "", "until": None, "dir": "", "again": False}


def test_a_node_that_listens_on_one_address_is_found(tmp_path: Path) -> None:
    async def run(store: Store) -> None:
        settings, key = Settings(discover=False, hub_upstream=""), store.root.identity.load_or_create_key()
        node = PeerNode(store, settings, key, services=[keeper(tmp_path / "cache")])
        await node.start(HostPort("127.0.0.2", 0), http=http_server)
        try:
            theirs = Settings(listen=HostPort(node.host, node.port))
            assert await in_daemon_thread(post_machine, theirs, "/v1/local/keep", body=LIST) == {"kept": []}
        finally:
            await node.close()

    with Store(Root.open(tmp_path / "root", create=True)) as store:
        asyncio.run(run(store))


def test_a_node_that_restarts_during_a_request_is_a_temporary_error() -> None:
    """`keep --wait` goes on after this error."""

    async def run() -> None:
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
            settings = Settings(listen=HostPort(*server.sockets[0].getsockname()))
            with pytest.raises(TemporaryError, match="does not answer"):
                await in_daemon_thread(post_machine, settings, "/v1/local/keep", body=LIST)

    asyncio.run(run())
