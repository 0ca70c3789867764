"""A refused query is not an empty answer, and one unreadable event hides no other."""

from __future__ import annotations

import asyncio
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from megalfs.errors import TemporaryError
from megalfs.git.board.bridges import nostr


def ask(*answers: list[str]) -> int:
    """Asks a relay that sends these messages, one list for each query. Returns the number of queries."""
    waiting = list(answers)

    async def talk(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            kind, name, *_ = json.loads(message.data)
            for each in waiting.pop(0) if kind == "REQ" else ():
                await socket.send_str(each.replace("NAME", name))
        return socket

    async def run() -> None:
        application = web.Application()
        application.router.add_get("/", talk)
        async with (
            TestServer(application) as server,
            nostr.connect_relay(f"ws://127.0.0.1:{server.port}") as relay,
        ):
            assert await relay.ask({"kinds": [1]}) == []

    asyncio.run(run())
    return len(answers) - len(waiting)


@pytest.mark.parametrize("reason", ["rate-limited: slow down", "error: no database"])
def test_a_query_that_is_refused_for_now_is_repeated(monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    monkeypatch.setattr(nostr, "SLOW_S", (0.0,))
    closed = [json.dumps(["CLOSED", "NAME", reason])]
    assert ask(closed, ['["EOSE","NAME"]']) == 2
    with pytest.raises(TemporaryError, match=reason):
        ask(closed, closed)


@pytest.mark.parametrize("field", ['"content":"\\ud83d"', '"created_at":1e999'])
def test_an_unreadable_event_is_skipped(field: str) -> None:
    assert ask([f'["EVENT","NAME",{{"id":"a",{field}}}]', '["EOSE","NAME"]']) == 1
