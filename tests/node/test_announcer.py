"""Announcing to trackers must not disturb the announcing node."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from processes import free_port

from megalfs.config import Settings
from megalfs.core.signing import SigningKey
from megalfs.formats.hostport import HostPort
from megalfs.node.api import http_server
from megalfs.node.node import PeerNode
from megalfs.store.blobs import Store
from megalfs.store.root import Root


@pytest.mark.parametrize("ticks", range(4))
def test_a_node_closes_while_an_announcement_is_pending(tmp_path: Path, ticks: int) -> None:
    """A pull ends in the moment in which it has something new to announce."""
    settings = Settings(trackers=(f"http://127.0.0.1:{free_port()}",), discover=False)

    async def run() -> None:
        with Store(Root.open(tmp_path, create=True)) as store:
            node = PeerNode(store, settings, SigningKey(bytes(32)))
            await node.start(HostPort("127.0.0.1", 0), http=http_server, answers_at_once=False)
            while not node.swarms.has_news._waiters:  # noqa: ASYNC110 - no event marks the announcer as idle
                await asyncio.sleep(0.01)
            node.announcer.wake()
            for _ in range(ticks):
                await asyncio.sleep(0)
            async with asyncio.timeout(20):
                await node.close()

    asyncio.run(run())
