"""A client for Nostr relays (NIP-01). A relay stores events and serves them to any client.

A refused note is sent again after an hour or a restart, and some relays then delay other notes for minutes. A note
that reaches the relay over ten minutes late may take an hour to appear. Of notes with one timestamp, only one
query's worth is read, usually a few hundred.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

import msgspec

from megalfs.engine.net import socks
from megalfs.engine.net.authorities import refusal, system_context
from megalfs.engine.net.retries import Patience, Retries
from megalfs.errors import NotAuthorisedError, RemoteProtocolError, TemporaryError, UsageError
from megalfs.forge.board.core.notes import NOTE_BYTES_MAX, Note

if TYPE_CHECKING:
    from aiohttp import ClientWebSocketResponse

log = logging.getLogger(__name__)

ANSWER_S_MAX = 20.0
HEARTBEAT_S = 30.0
EVENTS_MAX = 20_000  # per query
HEARD_MAX = 100  # unread messages
FILTERS_MAX = 10  # per subscription; relays refuse long requests
# Relays accept events of 512 kB, some even more. A message above this limit ends the connection.
MESSAGE_BYTES_MAX = 8 << 20
SLOW = Patience(31.0, pause_s_max=16.0)  # for a rate-limited event or query
LOGIN = ("auth-required", "restricted")  # prefixes of refusals (NIP-42)
SLOW_DOWN, FAULT = "rate-limited:", "error:"
LATER = (SLOW_DOWN, FAULT)  # prefixes of temporary refusals (NIP-01)

PARTS = {"EVENT": 3, "OK": 3, "EOSE": 2, "CLOSED": 2}
_EVENT_START = re.compile(r'\s*\[\s*"EVENT"\s*,\s*"([^"]*)"\s*,\s*\{')

Filter = dict[str, Any]


class _Event(msgspec.Struct):
    """The fields that we need of every event, even if it is not a note."""

    id: str
    created_at: int


@asynccontextmanager
async def connect_relay(url: str) -> AsyncIterator[NostrConnection]:
    """Connects to a relay for the duration of the `with` block.

    Raises:
        TemporaryError: the relay is unreachable, does not answer, or disconnected.
        RemoteProtocolError: the server is not a relay.
    """
    import aiohttp

    async def refuse(*_: object) -> None:
        raise ValueError("it redirects elsewhere")  # a redirect could lead to a local service

    context = system_context() if url.startswith(("wss:", "https:")) else True
    trace = aiohttp.TraceConfig()
    trace.on_request_redirect.append(refuse)
    try:
        async with (
            asyncio.timeout(2 * ANSWER_S_MAX) as handshake,  # a new circuit of Tor is slow
            aiohttp.ClientSession(connector=socks.connector(), trace_configs=[trace]) as session,
            session.ws_connect(
                url, max_msg_size=MESSAGE_BYTES_MAX, heartbeat=HEARTBEAT_S, ssl=context
            ) as socket,
        ):
            handshake.reschedule(None)
            connection = NostrConnection(socket)
            hearing = asyncio.create_task(connection.hear())
            try:
                yield connection
            finally:
                hearing.cancel()
                await asyncio.gather(hearing, return_exceptions=True)
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise refusal("the relay", error) or TemporaryError(str(error) or "it does not answer") from error


class NostrConnection:
    """The protocol on one connection."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket = socket
        self._heard: asyncio.Queue[str] = asyncio.Queue(HEARD_MAX)  # an empty message marks the end
        self._asked: list[Filter] = []  # since the last `wait`
        self._seen: set[str] = set()  # ids of the events that were received since then
        self._count = 0

    async def hear(self) -> None:
        """Queues the relay's messages. It needs its own task: aiohttp disconnects when a receive is cancelled."""
        while isinstance(message := (await self._socket.receive()).data, str) and message:
            await self._heard.put(
                message if len(message) <= 2 * NOTE_BYTES_MAX else _without_content(message)
            )
        await self._heard.put("")

    async def ask(self, *filters: Filter, since: int = 0) -> list[Note]:
        """The notes since `since` that match a filter. Skips events that are not notes or are too long.

        Relays return only the latest few hundred events, so older ones are requested page by page.

        Raises:
            NotAuthorisedError: the relay requires a login.
            TemporaryError: the relay limits the rate, or has an internal error.
        """
        self._asked += filters
        found: dict[str, Note] = {}
        for each in filters:
            seen: set[str] = set()
            page = await self._ask({**each, "since": since})
            while len(found) < EVENTS_MAX and not seen >= page.keys():
                seen |= page.keys()
                found |= {identity: note for identity, (_, note) in page.items() if note is not None}
                oldest = min(created for created, _ in page.values())
                size = len(page)
                page = await self._ask({**each, "since": since, "until": oldest})
                if len(page) >= size > 1 and seen >= page.keys() and oldest > since:
                    # One second may fill a page. NIP-01 cannot page within it, so continue before it.
                    page = await self._ask({**each, "since": since, "until": oldest - 1})
        return list(found.values())

    async def _ask(self, wanted: Filter) -> dict[str, tuple[int, Note | None]]:
        """Requests one page. Maps each event's id to its creation time and its note, if it is one."""
        retries = Retries(SLOW)
        events, reason = await self._ask_once(wanted)
        while reason.startswith(LATER):
            await retries.wait_async(TemporaryError(f"it answers no more queries for now: {reason}"))
            events, reason = await self._ask_once(wanted)
        if reason:
            log.info("a relay refuses a query: %s", reason)
        return events

    async def _ask_once(self, wanted: Filter) -> tuple[dict[str, tuple[int, Note | None]], str]:
        """The events of one page, and the relay's reason if it closed the subscription."""
        events: dict[str, tuple[int, Note | None]] = {}
        question, reason = self._next_question(), ""
        async with asyncio.timeout(ANSWER_S_MAX):
            await self._socket.send_json(["REQ", question, wanted])
            while len(events) < EVENTS_MAX:
                answer = await self._receive()
                if answer[0] == "EVENT" and answer[1] == question:
                    with suppress(msgspec.ValidationError):
                        event = msgspec.convert(answer[2], _Event)
                        events[event.id] = event.created_at, _note(answer[2])
                elif answer[0] in {"EOSE", "CLOSED"} and answer[1] == question:
                    _check_login(answer[2:])
                    reason = " ".join(map(str, answer[2:]))[:200] if answer[0] == "CLOSED" else ""
                    break
            await self._socket.send_json(["CLOSE", question])
        self._seen |= events.keys()
        return events, reason

    def _next_question(self) -> str:
        """A new subscription id. Ids are not reused, since some relays continue the previous subscription."""
        self._count += 1
        return f"megalfs-{self._count}"

    async def publish(self, note: Note) -> str:
        """Sends an event. Returns the relay's reason for refusing it, or "".

        Raises:
            NotAuthorisedError: the relay requires a login.
            TemporaryError: the relay limits the rate.
        """
        retries = Retries(SLOW)
        while True:
            async with asyncio.timeout(ANSWER_S_MAX):
                await self._socket.send_str(f'["EVENT",{note.encode().decode()}]')
                while not _is_verdict(answer := await self._receive(), note):
                    pass
            reason = " ".join(str(each) for each in answer[3:])[:200]
            if answer[2] or reason.startswith("duplicate:"):
                return ""
            if not reason.startswith("restricted"):  # it may still take the events of other authors
                _check_login(answer[3:])
            if not reason.startswith(SLOW_DOWN):  # a fault may concern only this event, and may last
                break
            await retries.wait_async(TemporaryError(f"it takes no more events for now: {reason}"))
        log.info("a relay refuses %s of kind %d: %s", note.id, note.kind, reason)
        return reason or "it refuses an event without a reason"

    async def wait(self, news: asyncio.Event, *, since: int, timeout_s: float) -> None:
        """Waits until a new event matches the recent queries, or `news` signals that there is more to publish."""
        asked, self._asked = self._asked[:FILTERS_MAX], []
        seen, self._seen = self._seen, set()
        question = self._next_question()
        await self._socket.send_json(["REQ", question, *({**each, "since": since} for each in asked)])
        event = asyncio.ensure_future(self._new_event(question, seen))
        waiting = asyncio.ensure_future(news.wait())
        try:
            await asyncio.wait([event, waiting], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in (event, waiting):
                each.cancel()
            await asyncio.gather(event, waiting, return_exceptions=True)
        if not event.cancelled():
            event.result()
        async with asyncio.timeout(ANSWER_S_MAX):  # relays allow only a few dozen open subscriptions
            await self._socket.send_json(["CLOSE", question])

    async def _new_event(self, question: str, seen: set[str]) -> None:
        """Waits for an event that is not in `seen`. The stored events include those that arrived after the queries."""
        while (answer := await self._receive())[:2] != ["EOSE", question]:
            if answer[:2] == ["EVENT", question] and len(self._seen) < EVENTS_MAX:
                with suppress(msgspec.ValidationError):
                    self._seen.add(msgspec.convert(answer[2], _Event).id)
        while self._seen <= seen and (await self._receive())[:2] != ["EVENT", question]:
            pass

    async def _receive(self) -> list[Any]:
        """The next message, checked to have the elements that its type requires.

        Raises:
            TemporaryError: the relay disconnected.
            RemoteProtocolError: the message is malformed.
        """
        text = await self._heard.get()
        if not text:
            raise TemporaryError("it closed the connection")
        with suppress(msgspec.DecodeError, RecursionError):
            message = msgspec.json.decode(text)
            kind = message[0] if isinstance(message, list) and message else None
            if isinstance(kind, str) and len(message) >= PARTS.get(kind, 1):
                return list(message)
        # Relays pass on events with half a surrogate pair, which is invalid here. Any author can write one.
        if found := _EVENT_START.match(text):
            return ["EVENT", found[1], None]
        raise RemoteProtocolError(f"it sent {text[:80]!r}, which is not a relay message")


def _is_verdict(message: list[Any], note: Note) -> bool:
    """Whether a message accepts or refuses the one pending event. The refusals of nostr-relay have no id."""
    return message[:2] == ["OK", note.id] or message[:3] == ["OK", "", False]


def _without_content(text: str) -> str:
    """Reduces an event that is too long for a note to its id and time, which paging needs."""
    try:
        kind, question, event = msgspec.json.decode(text, type=tuple[str, str, _Event])
    except msgspec.DecodeError, RecursionError:
        return text
    return msgspec.json.encode([kind, question, event]).decode()


def _note(event: object) -> Note | None:
    try:
        return Note.read(msgspec.json.encode(event))
    except UsageError:
        return None


def _check_login(reasons: Sequence[object]) -> None:
    """Raises NotAuthorisedError if a relay's refusal asks for a login."""
    reason = str(reasons[0])[:200] if reasons else ""
    if reason.startswith(LOGIN):
        raise NotAuthorisedError(f"it requires a login, and megalfs has none: {reason}")
