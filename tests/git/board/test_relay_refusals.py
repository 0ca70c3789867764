"""Notes that a Nostr relay refuses block no others, and are sent again later."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock

import pytest

from megalfs.errors import TemporaryError
from megalfs.git.board.bridges import relays


@pytest.mark.parametrize("reconnect_s", [0, 7200], ids=["at-once", "when-retries-are-due"])
def test_refused_notes_block_no_later_one(monkeypatch: pytest.MonkeyPatch, reconnect_s: int) -> None:
    notes = [MagicMock(id=str(number)) for number in range(10)]
    unwanted, stored, refusals, problems = notes[:-1], list[object](), list[int](), list[str]()
    node, repos, relay = MagicMock(settings=MagicMock(sync_interval_s=0)), MagicMock(), MagicMock()
    node.now.return_value, repos.relays.return_value, repos.access.readers.return_value = 0, [relay], []
    repos.notes().all.return_value = notes
    syncing = relays.RelaySync(node, repos, AsyncMock())

    def connect(_: str) -> object:
        refusals.append(0)
        assert len(refusals) < 10, "it makes no progress"
        node.now.return_value += reconnect_s
        if stored:
            unwanted.clear()
        return nullcontext(MagicMock(publish=publish, wait=wait))

    async def publish(note: object) -> str:
        if note not in unwanted:
            stored.append(note)
            return ""
        refusals[-1] += 1
        if refusals[-1] == 5:  # nostr-relay now takes 32 s
            raise TemporaryError("it does not answer")
        return "invalid: too old"

    async def wait(*_: object, **__: object) -> None:
        problems.append(syncing.problems[relay])
        node.now.return_value += 7200
        if len(stored) == len(notes):
            repos.relays.return_value = []

    monkeypatch.setattr(relays, "connect_relay", connect)
    monkeypatch.setattr(relays, "load_note_author", MagicMock())
    monkeypatch.setattr(relays, "originals", lambda _: {})
    monkeypatch.setattr(syncing, "_read", AsyncMock(return_value=stored))
    monkeypatch.setattr(syncing, "_take", AsyncMock())
    syncing._news[relay] = asyncio.Event()
    asyncio.run(syncing._stay_connected(relay))
    assert (stored[0], set(stored)) == (notes[-1], set(notes))
    assert problems == ([""] if reconnect_s else ["invalid: too old", ""])
