"""Both ends of `send` name the true cause of a failed transfer."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from helpers_store import make_store
from nodes import place, running

from megalfs.config import Settings
from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.options import PullOptions
from megalfs.errors import NotFoundError, TemporaryError
from megalfs.send import receiver
from megalfs.send.sender import SendingNode


def test_a_file_that_is_gone_ends_the_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.send.sender.LAST_ANSWER_S", 0)

    async def find_no_source(*_: object) -> None:
        raise NotFoundError("no peer has it")

    monkeypatch.setattr(receiver.PullSet, "run", find_no_source)  # the result of the wait for a deleted file
    file = tmp_path / "plan"
    file.write_text("plan")

    async def main() -> None:
        async with running(tmp_path / "bob") as bob:
            with make_store(tmp_path) as store:
                sender = SendingNode(
                    store, Settings(discover=False), publish_link(store, file), lambda _: None
                )
                try:
                    await sender.open(HostPort("127.0.0.1", 0))
                    search = receiver._Search(bob, sender.code)
                    search._add([place(sender)])
                    address, secret = await search.run((), 60)
                    link = await receiver._open(bob, address, secret)
                    options = PullOptions(dest=tmp_path / "got")
                    with pytest.raises(NotFoundError):
                        await receiver._pull(bob, address, link, options, lambda _: None)
                    assert sender._is_over
                    with pytest.raises(TemporaryError, match="gave up"):
                        await sender.wait()
                finally:
                    await sender.close()

    asyncio.run(main())
