"""`unpublish` ends the plain HTTP downloads of its files, and no others."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from nodes import download, publish, running

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.control import close_unpublished
from megalfs.engine.node.http import sending
from megalfs.engine.publish.unpublishing import unpublish

BLOCK = 1000


@pytest.mark.parametrize(("name", "size"), [("plan", BLOCK), ("other", 3 * BLOCK)])
def test_a_running_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, size: int) -> None:
    monkeypatch.setattr(sending, "SEND_BLOCK_BYTES", BLOCK)

    async def main() -> None:
        async with running(tmp_path / "root") as node:
            node.store.root.processes.write_node(listen=f"127.0.0.1:{node.port}", http_port=node.port)
            oid = publish(node, tmp_path / "plan", bytes(3 * BLOCK)).oid
            publish(node, tmp_path / "other", b"other")
            loop = asyncio.get_running_loop()
            sendfile = loop.sendfile

            async def unpublish_and_send(*args: object) -> int:
                unpublish(node.store, tmp_path / name)
                await in_daemon_thread(close_unpublished, node.store.root)
                return await sendfile(*args)

            monkeypatch.setattr(loop, "sendfile", unpublish_and_send)
            body = await download(node, oid)
            node.store.root.processes.clear_node()
            assert len(body) == size

    asyncio.run(main())
