"""What is said to a relay of Nostr (NIP-01): a server that keeps events, and gives them to whoever asks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

import msgspec

from megalfs.core.repos.notes import NOTE_BYTES_MAX, Note
from megalfs.errors import NotAuthorisedError, RemoteProtocolError, TemporaryError, UsageError
from megalfs.net import socks

if TYPE_CHECKING:
    from aiohttp import ClientWebSocketResponse

log = logging.getLogger(__name__)

ANSWER_S_MAX = 20.0
HEARTBEAT_S = 30.0
EVENTS_MAX = 20_000  # that one question brings
HEARD_MAX = 100  # messages that nobody has looked at yet
FILTERS_MAX = 10  # of one question; relays refuse long ones
MESSAGE_BYTES_MAX = (
    8 << 20
)  # relays accept events of 512 kB, and some of more: a longer message ends the connection
SLOW_S = (1.0, 2.0, 4.0, 8.0, 16.0)  # pauses before an event is sent again that came too fast
LOGIN = ("auth-required", "restricted")  # what refusals begin with (NIP-42)

PARTS = {"EVENT": 3, "OK": 3, "EOSE": 2, "CLOSED": 2}

Filter = dict[str, Any]


class _Event(msgspec.Struct):
    """What is needed of an event that may be no note."""

    id: str
    created_at: int


@asynccontextmanager
async def talk_with(url: str) -> AsyncIterator[RelayTalk]:
    """Is connected to a relay for as long as the block runs.

    Raises:
        TemporaryError: it is not reached, does not answer, or hung up.
        RemoteProtocolError: it is no relay.
    """
    import aiohttp

    async def refuse(*_: object) -> None:
        raise ValueError("it sends us elsewhere")  # perhaps to what listens on this machine

    trace = aiohttp.TraceConfig()
    trace.on_request_redirect.append(refuse)
    try:
        async with (
            aiohttp.ClientSession(connector=socks.connector(), trace_configs=[trace]) as session,
            session.ws_connect(url, max_msg_size=MESSAGE_BYTES_MAX, heartbeat=HEARTBEAT_S) as socket,
        ):
            talk = RelayTalk(socket)
            hearing = asyncio.create_task(talk.hear())
            try:
                yield talk
            finally:
                hearing.cancel()
                await asyncio.gather(hearing, return_exceptions=True)
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise TemporaryError(str(error) or "it does not answer") from error


class RelayTalk:
    """The protocol on one connection."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket = socket
        self._heard: asyncio.Queue[str] = asyncio.Queue(HEARD_MAX)  # an empty one is the last
        self._asked: list[Filter] = []  # since it waited last
        self._count = 0

    async def hear(self) -> None:
        """Takes what the relay says: whoever stops waiting for that must not end the connection, as aiohttp does."""
        while isinstance(message := (await self._socket.receive()).data, str) and message:
            await self._heard.put(
                message if len(message) <= 2 * NOTE_BYTES_MAX else _without_content(message)
            )
        await self._heard.put("")

    async def ask(self, *filters: Filter, since: int = 0) -> list[Note]:
        """The events since then that fit one of the filters. What is no note, or too long for one, is skipped.

        Relays give the latest few hundred. Older ones are asked for after these.

        Raises:
            NotAuthorisedError: the relay answers only after a login.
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
                page = await self._ask({**each, "since": since, "until": oldest})
        return list(found.values())

    async def _ask(self, wanted: Filter) -> dict[str, tuple[int, Note | None]]:
        """Events by id: when each was made, and the note that it is."""
        events: dict[str, tuple[int, Note | None]] = {}
        question = self._next_question()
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
                    break
            await self._socket.send_json(["CLOSE", question])
        return events

    def _next_question(self) -> str:
        """Another name for each, since some relays go on with the last one."""
        self._count += 1
        return f"megalfs-{self._count}"

    async def publish(self, note: Note) -> str:
        """Gives the relay an event; returns why it refuses that, or an empty text.

        Raises:
            NotAuthorisedError: the relay takes events only after a login.
            TemporaryError: it wants fewer events for now, or has a fault.
        """
        reason = ""
        for pause_s in (*SLOW_S, None):
            async with asyncio.timeout(ANSWER_S_MAX):
                await self._socket.send_str(f'["EVENT",{note.encode().decode()}]')
                while (answer := await self._receive())[0] != "OK" or answer[1] != note.id:
                    pass
            reason = " ".join(str(each) for each in answer[3:])[:200]
            if answer[2] or reason.startswith("duplicate:"):
                return ""
            _check_login(answer[3:])
            if not reason.startswith(("rate-limited:", "error:")):
                break
            if pause_s is None:
                raise TemporaryError(f"it takes no more events for now: {reason}")
            await asyncio.sleep(pause_s)
        log.info("a relay refuses %s of kind %d: %s", note.id, note.kind, reason)
        return reason

    async def wait(self, news: asyncio.Event, *, since: int) -> None:
        """Until the relay hears of something like what was asked for, or `news` says that there is more for it."""
        asked, self._asked = self._asked[:FILTERS_MAX], []
        question = self._next_question()
        await self._socket.send_json(["REQ", question, *({**each, "since": since} for each in asked)])
        told = asyncio.ensure_future(self._is_told(question))
        waiting = asyncio.ensure_future(news.wait())
        try:
            await asyncio.wait([told, waiting], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in (told, waiting):
                each.cancel()
            await asyncio.gather(told, waiting, return_exceptions=True)
        if told.done() and not told.cancelled():
            told.result()
        await self._socket.send_json(["CLOSE", question])

    async def _is_told(self, question: str) -> None:
        """What it has already comes first."""
        for kind in ("EOSE", "EVENT"):
            while (await self._receive())[:2] != [kind, question]:
                pass

    async def _receive(self) -> list[Any]:
        """One message, with as many parts as its kind has.

        Raises:
            TemporaryError: the relay hung up.
            RemoteProtocolError: no relay says that.
        """
        text = await self._heard.get()
        if not text:
            raise TemporaryError("it hung up")
        with suppress(msgspec.DecodeError, RecursionError):
            message = msgspec.json.decode(text)
            kind = message[0] if isinstance(message, list) and message else None
            if isinstance(kind, str) and len(message) >= PARTS.get(kind, 1):
                return list(message)
        raise RemoteProtocolError(f"it says {text[:80]!r}, which is nothing that relays say")


def _without_content(text: str) -> str:
    """A message without the event in it, which is too long for a note: its id and time say where to go on."""
    try:
        kind, question, event = msgspec.json.decode(text, type=tuple[str, str, _Event])
    except (msgspec.DecodeError, RecursionError):
        return text
    return msgspec.json.encode([kind, question, event]).decode()


def _note(event: object) -> Note | None:
    try:
        return Note.read(msgspec.json.encode(event))
    except UsageError:
        return None


def _check_login(reasons: Sequence[object]) -> None:
    """Raises NotAuthorisedError where a relay refuses something because nobody has logged in."""
    reason = str(reasons[0])[:200] if reasons else ""
    if reason.startswith(LOGIN):
        raise NotAuthorisedError(f"it wants a login, and megalfs has none: {reason}")
