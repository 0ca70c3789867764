"""All requests share one relay connection, even if one is cancelled. A non-relay gives a one-line error."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from socket import create_server
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import NotAuthorisedError, RemoteProtocolError, TemporaryError
from megalfs.forge.board.bridges import nostr, relays
from megalfs.forge.board.bridges.nostr import connect_relay
from megalfs.forge.board.core.notes import ISSUE, Note, NoteAuthor


class Relay:
    """Answers each query with all `events`, and then with `also` if that is set, else with EOSE."""

    def __init__(self, also: str) -> None:
        self.also = also
        self.count = 0
        self.events: list[dict[str, object]] = []
        self.subscriptions: set[str] = set()

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        self.count += 1
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            kind, name, *_ = json.loads(message.data)
            if kind == "CLOSE":
                self.subscriptions.discard(name)
            elif kind == "REQ":
                self.subscriptions.add(name)
                for event in self.events:
                    await socket.send_json(["EVENT", name, event])
                await socket.send_str(self.also or json.dumps(["EOSE", name]))
        return socket


@asynccontextmanager
async def running(relay: Relay) -> AsyncIterator[str]:
    application = web.Application()
    application.router.add_get("/", relay.serve)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"ws://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def test_a_wait_keeps_the_connection_and_closes_its_subscription() -> None:
    async def run() -> Relay:
        relay, news = Relay(""), asyncio.Event()
        async with running(relay) as url, connect_relay(url) as connection:
            for _ in range(3):
                assert await connection.ask({"kinds": [1]}) == []
                news.clear()
                asyncio.get_running_loop().call_soon(news.set)
                await connection.wait(news, since=0, timeout_s=60)
                await connection.wait(asyncio.Event(), since=0, timeout_s=0.01)
        return relay

    relay = asyncio.run(run())
    assert (relay.count, relay.subscriptions) == (1, set())


def test_a_wait_ends_for_an_event_that_arrived_after_the_query() -> None:
    async def run() -> None:
        relay = Relay("")
        async with running(relay) as url, connect_relay(url) as connection:
            await connection.ask({"kinds": [1]})
            relay.events.append({"id": "a", "created_at": 1})
            async with asyncio.timeout(60):
                await connection.wait(asyncio.Event(), since=0, timeout_s=120)
            await connection.ask({"kinds": [1]})
            with pytest.raises(TimeoutError):  # the event is known now
                async with asyncio.timeout(0.2):
                    await connection.wait(asyncio.Event(), since=0, timeout_s=120)

    asyncio.run(run())


@pytest.mark.parametrize("nonsense", ["x", "[]", "{}", '["EVENT"]', '["OK", 1]', "[" * 100_000])
def test_a_malformed_message_is_a_protocol_error(nonsense: str) -> None:
    async def run() -> None:
        async with running(Relay(nonsense)) as url, connect_relay(url) as connection:
            await connection.ask({"kinds": [1]})

    with pytest.raises(RemoteProtocolError, match="not a relay message"):
        asyncio.run(run())


def test_an_unreachable_relay_is_a_temporary_error() -> None:
    async def run() -> None:
        async with connect_relay("ws://127.0.0.1:1"):
            pass

    with pytest.raises(TemporaryError):
        asyncio.run(run())


def test_a_relays_redirect_is_not_followed() -> None:
    class Elsewhere(Relay):
        async def serve(self, request: web.Request) -> web.WebSocketResponse:
            raise web.HTTPFound(self.also)

    async def run() -> int:
        inner = Relay("")
        async with running(inner) as place, running(Elsewhere(place.replace("ws:", "http:"))) as url:
            with pytest.raises(TemporaryError, match="elsewhere"):
                async with connect_relay(url):
                    pass
        return inner.count

    assert asyncio.run(run()) == 0


class Store(Relay):
    """Returns two events per query, the newest first. Replies to published events with `answers`, in order."""

    def __init__(self, events: list[dict[str, Any]], answers: list[tuple[bool, str]]) -> None:
        super().__init__("")
        self.events = events
        self.answers = answers

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        self.count += 1
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            kind, name, *filters = json.loads(message.data)
            if kind == "REQ":
                until = filters[0].get("until", 1 << 40)
                for event in [each for each in self.events if each["created_at"] <= until][:2]:
                    await socket.send_json(["EVENT", name, event])
                await socket.send_json(["EOSE", name])
            elif kind == "EVENT":
                await socket.send_json(["OK", name["id"], *self.answers.pop(0)])
        return socket


def note(number: int, content: str = "") -> Note:
    author = NoteAuthor.of(SigningKey(b"a" * 32))
    return author.write(kind=ISSUE, tags=(), content=content, now=number)


def test_an_event_that_is_too_long_is_skipped() -> None:
    """Any user can write such an event, so it must not block the events behind it."""

    async def run() -> None:
        events = [json.loads(note(9 - number).encode()) for number in range(9)]
        for number, size in ((1, 140_000), (2, 600_000), (3, 2 << 20)):
            events[number]["content"] = "x" * size
        events[4]["tags"] = [["t", "x" * 100_000]]
        relay = Store(events, [])
        async with running(relay) as url, connect_relay(url) as connection:
            assert {each.created_at for each in await connection.ask({"kinds": [ISSUE]})} == {9, 4, 3, 2, 1}
        assert relay.count == 1

    asyncio.run(run())


TAKEN, SLOW, LOGIN = (True, ""), (False, "rate-limited: slow down"), (False, "auth-required: log in")


def test_an_event_is_delivered_only_when_the_relay_confirms_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nostr, "SLOW", nostr.Patience(0.0, tries_min=3, pause_s_max=0.0))

    async def publish(*answers: tuple[bool, str]) -> str:
        relay = Store([], list(answers))
        async with running(relay) as url, connect_relay(url) as connection:
            refusal = await connection.publish(note(1))
        assert not relay.answers, "each answer was waited for"
        return refusal

    assert not asyncio.run(publish(TAKEN))
    assert not asyncio.run(publish(SLOW, SLOW, TAKEN))
    assert not asyncio.run(publish((False, "duplicate: have it")))
    assert asyncio.run(publish((False, "blocked: not here"))) == "blocked: not here"
    assert asyncio.run(publish((False, "restricted: not a member"))) == "restricted: not a member"
    with pytest.raises(TemporaryError, match="slow down"):
        asyncio.run(publish(SLOW, SLOW, SLOW))
    with pytest.raises(NotAuthorisedError, match="log in"):
        asyncio.run(publish(LOGIN))


def test_a_relay_that_requires_a_login_is_reported() -> None:
    async def run() -> None:
        relay = Relay('["CLOSED", "megalfs-1", "auth-required: members only"]')
        async with running(relay) as url, connect_relay(url) as connection:
            await connection.ask({"kinds": [1]})

    with pytest.raises(NotAuthorisedError, match="members only"):
        asyncio.run(run())


def test_a_relay_that_never_answers_is_given_up(monkeypatch):
    monkeypatch.setattr(nostr, "ANSWER_S_MAX", 0.05)

    async def run(port):
        async with asyncio.timeout(30), connect_relay(f"ws://127.0.0.1:{port}"):
            pass

    with create_server(("127.0.0.1", 0)) as silent, pytest.raises(TemporaryError, match="does not answer"):
        asyncio.run(run(silent.getsockname()[1]))


@pytest.mark.parametrize("times", [(9, 5, 5, 4, 3), (5, 5, 5, 4, 4, 3), (1, 1, 0, 0)])
def test_a_second_that_fills_a_page_hides_no_older_event(times: tuple[int, ...]) -> None:
    async def run() -> list[Note]:
        events = [json.loads(note(time, str(number)).encode()) for number, time in enumerate(times)]
        async with running(Store(events, [])) as url, connect_relay(url) as connection:
            return await connection.ask({"kinds": [ISSUE]})

    assert {each.created_at for each in asyncio.run(run())} == set(times)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (["", False, "invalid: too long"], "invalid: too long"),  # as nostr-relay does
        ([note(1).id, False, ""], "it refuses an event without a reason"),
    ],
)
def test_a_refusal_may_lack_the_id_or_the_reason(answer: list[object], reason: str) -> None:
    messages = [["OK", "", True, ""], ["OK", note(2).id, False, "blocked: another"], ["OK", *answer]]
    received = [Mock(data=text) for text in (*map(json.dumps, messages), None)]

    async def publish() -> str:
        connection = nostr.NostrConnection(AsyncMock(receive=AsyncMock(side_effect=received)))
        await connection.hear()
        return await connection.publish(note(1))

    assert asyncio.run(publish()) == reason


# A refused query is not an empty answer, and one unreadable event hides no other.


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
    monkeypatch.setattr(nostr, "SLOW", nostr.Patience(0.0, tries_min=2, pause_s_max=0.0))
    closed = [json.dumps(["CLOSED", "NAME", reason])]
    assert ask(closed, ['["EOSE","NAME"]']) == 2
    with pytest.raises(TemporaryError, match=reason):
        ask(closed, closed)


@pytest.mark.parametrize("field", ['"content":"\\ud83d"', '"created_at":1e999'])
def test_an_unreadable_event_is_skipped(field: str) -> None:
    assert ask([f'["EVENT","NAME",{{"id":"a",{field}}}]', '["EOSE","NAME"]']) == 1


# Notes that a Nostr relay refuses block no others, and are sent again later.


@pytest.mark.parametrize("reconnect_s", [0, 7200], ids=["at-once", "when-retries-are-due"])
def test_refused_notes_block_no_later_one(monkeypatch: pytest.MonkeyPatch, reconnect_s: int) -> None:
    notes = [MagicMock(id=str(number)) for number in range(10)]
    unwanted, stored, refusals, problems = notes[:-1], list[object](), list[int](), list[str]()
    node, repos, relay = MagicMock(settings=MagicMock(sync_interval_s=0)), MagicMock(), MagicMock()
    node.now.return_value, repos.relays.return_value, repos.access.readers.return_value = 0, [relay], []
    repos.notes().all.return_value = notes
    syncing = relays.RelaySync(node.store, lambda: node.settings, node.key, node.now, repos, AsyncMock())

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
