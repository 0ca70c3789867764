"""Remote calls between nodes, over their existing connection.

    WEATHER = RemoteCall("weather", Wanted, Found, Callers.MEMBERS)
    calls.serve(WEATHER, answer)                async def answer(asker: Asker, wanted: Wanted) -> Found
    found = await calls.ask(endpoint, WEATHER, Wanted(...))

Requests and responses are Structs, sent as msgpack maps. Between different versions, an unknown field is skipped and a
missing field gets its default. A message has at most 1 MiB; longer data needs a stream (`engine/net/peer/stream.py`). A
handler's error is raised at the calling node. Every caller has proven its key and is allowed to connect.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import Annotated, Any, cast

import msgspec
from msgspec import Meta, Struct

from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import asker as asker_address
from megalfs.engine.net.threads import wait_for_loop
from megalfs.engine.protocol.codec import CALL_BYTES_MAX
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.messages import Answer, Call, Refuse
from megalfs.engine.protocol.refusals import error_of, refusal_of
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

ANSWER_S_MAX = 10.0
OPEN_CALLS_MAX = 64  # per peer
# The unanswered calls of all peers together. Short ones pass anyway, so long ones cannot stop a pull.
OPEN_BYTES_MAX, SHORT_CALL_BYTES = 64 << 20, 4 << 10

Digest32 = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""A field for the raw bytes of an id or a key."""


class OwnNodeError(RemoteProtocolError):
    """The dialled address belongs to this process."""


class DisconnectedError(TemporaryError):
    """The session ended before the response. The node itself may still be reachable."""


class Asker(Struct, frozen=True):
    """The caller: its key, its process and its source address."""

    key: NodeKey
    instance: bytes
    host: str


class _Nothing(Struct, frozen=True):
    pass


_PING = RemoteCall("ping", _Nothing, _Nothing, Callers.ANYONE)


class AheadCall(Struct, eq=False):
    """A call that may travel with our hello. `session` is set if it has, and `reply` if the answer was that quick."""

    endpoint: HostPort
    call: Call
    session: Session | None = None
    reply: Answer | Refuse | None = None


class _Service(Struct, frozen=True):
    declared: RemoteCall[Any, Any]
    answer: Callable[[Asker, Any], Awaitable[Struct]]


class Calls:
    """This node's call handlers and pending calls. Use it on the event loop; threads use `from_thread`."""

    def __init__(self, connect: Callable[[str, int], Awaitable[Session]], cluster: Cluster) -> None:
        """
        Args:
            connect: returns the session with the node at a host and port; raises MegalfsError.
        """
        self._connect = connect
        self._cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._services: dict[str, _Service] = {}
        self._waiting: dict[Session, dict[int, asyncio.Future[bytes]]] = {}
        self._open_count: dict[Session, int] = {}
        self._held_count: Counter[Session] = Counter()  # those of the open calls that wait for an event
        self._open_bytes = 0
        self.silent_since: dict[Session, float] = {}  # the time of the first call since the last response
        self._last_number = 0
        self._ahead: dict[int, AheadCall] = {}  # by number, while their callers wait for a session
        self._tasks = Tasks()

    # --- answering -------------------------------------------------------------------------------------------

    def serve[Question: Struct, Found: Struct](
        self, service: RemoteCall[Question, Found], answer: Callable[[Asker, Question], Awaitable[Found]]
    ) -> None:
        """Registers the handler of a call. Handlers run blocking work through `threads.for_asker`."""
        self._services[service.name] = _Service(service, answer)

    def handler_of[Question: Struct, Found: Struct](
        self, service: RemoteCall[Question, Found]
    ) -> Callable[[Asker, Question], Awaitable[Found]]:
        """Answers a call for this node itself. It raises NotFoundError if the node does not serve the call."""

        async def answer(asker: Asker, question: Question) -> Found:
            if service.name not in self._services:
                raise NotFoundError(f"this node does not serve {service.name}")
            return cast("Found", await self._services[service.name].answer(asker, question))

        return answer

    def received(self, session: Session, message: Call | Answer | Refuse) -> None:
        """Handles a message from a session's control connection."""
        if isinstance(message, Call):
            if (busy := self._lack_of_room(session, len(message.body))) is not None:
                session.send(Refuse(message.number, *refusal_of(busy)))
                return
            self._open_count[session] = self._open_count.get(session, 0) + 1
            self._open_bytes += len(message.body)
            self._tasks.start(self._answer(session, message))
            return
        self.silent_since.pop(session, None)
        if (ahead := self._ahead.get(message.number)) is not None and ahead.session is session:
            ahead.reply = message
        waiting = self._waiting.get(session, {}).pop(message.number, None)
        if waiting is None or waiting.done():
            return  # the caller no longer waits
        if isinstance(message, Answer):
            waiting.set_result(message.body)
        else:
            waiting.set_exception(error_of(message.kind, message.reason))

    def _lack_of_room(self, session: Session, size: int) -> BusyError | None:
        if self._open_count.get(session, 0) >= OPEN_CALLS_MAX:
            return BusyError(f"{OPEN_CALLS_MAX} calls are already pending")
        if size > SHORT_CALL_BYTES and self._open_bytes + size > OPEN_BYTES_MAX:
            return BusyError("too many long calls are already pending")
        return None

    async def _answer(self, session: Session, call: Call) -> None:
        asker_address.set(session.host)
        reply: Answer | Refuse
        if is_held := call.service in self._services and self._services[call.service].declared.is_held:
            self._held_count[session] += 1
        try:
            body = await self._reply(
                Asker(session.key, session.hello.instance, session.host), call.service, call.body
            )
            reply = Answer(call.number, body)
        except MegalfsError as error:
            reply = Refuse(call.number, *refusal_of(error))
        finally:
            self._open_bytes -= len(call.body)
            self._open_count[session] -= 1
            if not self._open_count[session]:
                del self._open_count[session]
            if is_held:
                self._held_count[session] -= 1
                if not self._held_count[session]:
                    del self._held_count[session]
        session.send(reply)

    def refusal(self, callers: Callers, key: NodeKey, host: str) -> str | None:
        """Why this node refuses a call or a stream of that peer; None if it admits it."""
        return callers.refusal(
            host_name(),
            is_member=self._cluster.has(key),
            is_local=is_loopback(host),
            has_cluster=not self._cluster.is_alone,
        )

    async def _reply(self, asker: Asker, name: str, body: bytes) -> bytes:
        service = self._services.get(name)
        if service is None:
            raise NotFoundError(f"no service {name!r} here")
        refusal = self.refusal(service.declared.callers, asker.key, asker.host)
        if refusal is not None:
            raise NotAuthorisedError(refusal)
        try:
            question = msgspec.msgpack.decode(body, type=service.declared.question)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise UsageError(f"malformed request to {name!r}: {error}") from error
        answer = msgspec.msgpack.encode(await service.answer(asker, question))
        if len(answer) > CALL_BYTES_MAX:
            raise TemporaryError(f"the response is too large: {len(answer)} bytes")
        return answer

    # --- asking ----------------------------------------------------------------------------------------------

    async def ask[Question: Struct, Found: Struct](
        self,
        endpoint: HostPort,
        service: RemoteCall[Question, Found],
        question: Question,
        *,
        held_s: float = 0.0,
    ) -> Found:
        """Calls a service of the node at an address.

        Args:
            held_s: how long the service may wait for an event. The node does not count as silent meanwhile.

        Raises:
            OwnNodeError: the address belongs to this node.
            TemporaryError: the node is unreachable, or the call timed out.
            RemoteProtocolError: the response is invalid.
            MegalfsError: the node refused; the class matches the kind of refusal.
        """
        session = await self._connect(endpoint.host, endpoint.port)
        return await self.ask_session(session, service, question, held_s=held_s)

    async def ask_with_key[Question: Struct, Found: Struct](
        self, endpoint: HostPort, service: RemoteCall[Question, Found], question: Question
    ) -> tuple[NodeKey, Found]:
        """As `ask`; also returns the key that the answering node has proven."""
        session, found = await self.ask_with_session(endpoint, service, question)
        return session.key, found

    async def ask_ahead[Question: Struct, Found: Struct](
        self, endpoint: HostPort, service: RemoteCall[Question, Found], question: Question
    ) -> tuple[Session, Found]:
        """As `ask_with_session`, but a round trip sooner if the node must be dialled. The call may arrive twice."""
        ahead = AheadCall(endpoint, self._call(service, question))
        self._ahead[ahead.call.number] = ahead
        try:
            session = await self._connect(endpoint.host, endpoint.port)
        finally:
            del self._ahead[ahead.call.number]
        sent = ahead if ahead.session is session else None
        return session, _decoded(
            session, await self._exchange(session, ahead.call, sent=sent), service.answer
        )

    def ahead_for(self, endpoint: HostPort) -> list[AheadCall]:
        """The calls to send right after our hello. The caller sets their `session`."""
        return [each for each in self._ahead.values() if each.endpoint == endpoint][: OPEN_CALLS_MAX // 2]

    async def ask_with_session[Question: Struct, Found: Struct](
        self, endpoint: HostPort, service: RemoteCall[Question, Found], question: Question
    ) -> tuple[Session, Found]:
        """As `ask`; also returns the session that carried the call."""
        session = await self._connect(endpoint.host, endpoint.port)
        return session, await self.ask_session(session, service, question)

    async def ask_session[Question: Struct, Found: Struct](
        self,
        session: Session,
        service: RemoteCall[Question, Found],
        question: Question,
        *,
        held_s: float = 0.0,
    ) -> Found:
        """As `ask`, for a node that is connected."""
        return _decoded(
            session,
            await self._exchange(session, self._call(service, question), held_s=held_s),
            service.answer,
        )

    async def ping(self, endpoint: HostPort) -> None:
        """Returns when a node has answered a call."""
        with contextlib.suppress(NotFoundError):  # no version has this service, so all refuse it at once
            await self.ask(endpoint, _PING, _Nothing())

    def from_thread[T](self, work: Coroutine[Any, Any, T]) -> T:
        """As `threads.wait_for_loop`, on the loop of this node."""
        return wait_for_loop(self._loop, work)

    def _call[Question: Struct, Found: Struct](
        self, service: RemoteCall[Question, Found], question: Question
    ) -> Call:
        self._last_number = (self._last_number + 1) % (1 << 32)
        return Call(self._last_number, service.name, msgspec.msgpack.encode(question))

    async def _exchange(
        self, session: Session, call: Call, *, held_s: float = 0.0, sent: AheadCall | None = None
    ) -> bytes:
        number = call.number
        waiting = self._waiting.setdefault(session, {})
        answer: asyncio.Future[bytes] = self._loop.create_future()
        waiting[number] = answer
        if not held_s:
            self.silent_since.setdefault(session, self._loop.time())
        if sent is None:
            session.send(call)
        elif sent.reply is not None:
            self.received(session, sent.reply)
        if session.is_closed:
            self.left(session)
        try:
            async with asyncio.timeout(held_s + ANSWER_S_MAX):
                return await answer
        except TimeoutError as error:
            raise TemporaryError(f"{session.name} did not answer within {ANSWER_S_MAX:.0f} s") from error
        finally:
            waiting.pop(number, None)
            # Calls made since this response arrived may be in a new table, which must stay.
            if not waiting and self._waiting.get(session) is waiting:
                del self._waiting[session]

    def is_busy(self, session: Session) -> bool:
        """Whether a call is pending in either direction."""
        return session in self._waiting or self._open_count.get(session, 0) > self._held_count[session]

    def left(self, session: Session) -> None:
        """Fails the pending calls of a session that has ended."""
        self.silent_since.pop(session, None)
        for answer in self._waiting.pop(session, {}).values():
            if not answer.done():
                answer.set_exception(
                    DisconnectedError(f"{session.name} disconnected: {session.closing_reason}")
                )

    async def close(self) -> None:
        """Cancels the running handlers."""
        await self._tasks.close()


def _decoded[Found: Struct](session: Session, answer: bytes, shape: type[Found]) -> Found:
    try:
        return msgspec.msgpack.decode(answer, type=shape)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"{session.name} sent an invalid response: {error}") from error
