"""Streams between nodes that know each other by key, over any carrier.

    carrier = TlsCarrier(...) or QuicCarrier(...)
    link = await carrier.dial(address, key)            fails unless the peer has `key`
    stream = await link.open("git-upload-pack", repo)
    reception.serve(RemoteStream(...), handler)        handler(stream): accept, or refuse with a reason

Each stream has its own connection. The first frame, `Open`, names the service. Frames then flow both ways: a big-endian
u32 length, then the payload. Three lengths are special:

    0                  end: this side sends no more frames
    0x8000_0000 + n    credit: n bytes were consumed, so n more may be sent
    0xffff_ffff        abort

The end marker is needed because TLS cannot half-close without losing data in flight. It also distinguishes a cut from a
clean end. Credit gives backpressure on QUIC too, where aioquic's writer never waits.

A carrier only provides a `Connection` to a key. This module does the rest.
"""

import asyncio
import contextlib
import os
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Annotated, NoReturn, Protocol

import msgspec
from msgspec import Meta, Struct

from megalfs.engine.net.peer.connection import HANDSHAKE_S_MAX, Connection
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.endpoints import is_loopback, is_public, slot_for
from megalfs.engine.protocol.refusals import error_of, refusal_of
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.errors import (
    LocalProtocolError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

FRAME_BYTES_MAX = 256 << 10
WINDOW_BYTES = 1 << 20  # unread bytes in flight; allows 100 MB/s at a round trip of 10 ms
CREDIT_BYTES = WINDOW_BYTES // 4
LINGER_S_MAX = 60.0  # a window takes 8 s at 1 Mbit/s
ACCESS_CHECK_S = 1.0  # a running transfer checks this often that its peer still has access
STREAMS_MAX = 256  # one file descriptor and one task each; excess streams are dropped

FIRST_BYTES = 5  # enough to tell the type of a connection

_LENGTH = struct.Struct(">I")
_END, _CREDIT, _ABORT = 0, 0x8000_0000, 0xFFFF_FFFF


class Open(Struct, frozen=True, array_like=True):
    """The first frame of a stream: the requested service, and its subject (a repository, or empty).

    `cluster` is the proof of membership, as in `Hello`.
    """

    service: Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,31}$")]
    subject: Annotated[str, Meta(max_length=256)]
    cluster: bytes = b""


_read_open = msgspec.msgpack.Decoder(Open)


def opens_stream(first: bytes) -> bool:
    """Whether these first bytes open a stream. `Open` is a list, and no control frame starts like a list."""
    return first[FIRST_BYTES - 1] & 0x80 != 0


class Stream:
    """Frames to and from one peer, for one service and subject."""

    def __init__(self, connection: Connection) -> None:
        assert connection.peer is not None
        self.peer = connection.peer
        self.service = ""
        self.subject = ""
        self._connection = connection
        self._raw = bytearray()
        self._frames: deque[bytes] = deque()
        self._buffered = 0
        self._consumed = 0
        self._may_send = WINDOW_BYTES
        self._is_ended = False
        self._has_finished = False
        self._is_gone = False
        self._error: MegalfsError | None = None
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.moved_at = self._loop.time()  # the time of the last send or receive
        self._check: Callable[[], Awaitable[object]] | None = None
        self._checked_at = self.moved_at
        connection.attach(self._received, self._lost)

    @property
    def connection(self) -> Connection:
        """The underlying connection."""
        return self._connection

    @property
    def host(self) -> str:
        """The address that the peer is at; empty where the connection cannot tell."""
        return self._connection.remote[0]

    async def receive(self) -> bytes:
        """The next frame; empty when the peer has finished sending.

        Raises:
            TemporaryError: the connection ended early.
            RemoteProtocolError: the peer broke the protocol.
        """
        while not self._frames:
            if self._is_ended:
                return b""
            if self._error is not None:
                raise self._error
            await self._wait()
        await self._check_access()
        frame = self._frames.popleft()
        self._buffered -= len(frame)
        self._consumed += len(frame)
        if self._consumed >= CREDIT_BYTES and not self._is_ended and self._error is None:
            self._connection.write(_LENGTH.pack(_CREDIT | self._consumed))
            self._consumed = 0
        return frame

    async def send(self, frame: bytes) -> None:
        """Sends one frame, once the peer has room for it.

        Raises:
            TemporaryError: the connection ended.
        """
        if not 0 < len(frame) <= FRAME_BYTES_MAX or self._has_finished:
            raise LocalProtocolError(f"a frame of {len(frame)} bytes cannot be sent now")
        await self._check_access()
        while self._may_send < len(frame):
            if self._error is not None:
                raise self._error
            await self._wait()
        if self._error is not None:
            raise self._error
        self._may_send -= len(frame)
        self.moved_at = self._loop.time()
        self._connection.write(_LENGTH.pack(len(frame)) + frame)

    async def finish(self) -> None:
        """Sends the end marker. The other direction stays open."""
        if not self._has_finished and self._error is None:
            self._has_finished = True
            self._connection.write(_LENGTH.pack(_END))

    async def linger(self) -> None:
        """Waits a limited time for the peer to close, so that our close does not destroy data in flight.

        The peer's end marker is not enough. If credit arrives at a closed socket, the kernel resets the connection and
        drops the unsent data.
        """
        with contextlib.suppress(TimeoutError, MegalfsError):
            async with asyncio.timeout(LINGER_S_MAX):
                while self._has_finished and await self.receive():
                    pass
                while self._has_finished and not self._is_gone and self._error is None:
                    await self._wait()

    async def close(self) -> None:
        """Closes the stream. Sends an abort first, unless both sides have finished."""
        if self._error is None and not (self._is_ended and self._has_finished):
            self._connection.write(_LENGTH.pack(_ABORT))
        self._fail(TemporaryError("the stream is closed"))
        self._connection.close()

    # --- the answer of a server ------------------------------------------------------------------------

    async def accept(self, check: Callable[[], Awaitable[object]] | None = None) -> None:
        """Accepts the request.

        Args:
            check: raises MegalfsError once the peer has lost its access. Frames pass only after a recent check.
        """
        await self.send(b"\0")
        self._check = check

    async def refuse(self, error: MegalfsError) -> None:
        """Refuses the request with a reason. The peer raises the same kind of error."""
        kind, reason = refusal_of(error)
        await self.send(bytes((1, kind)) + reason.encode())
        await self.finish()

    # --- internals ---------------------------------------------------------------------------------------

    async def _check_access(self) -> None:
        if self._check is not None and self._loop.time() - self._checked_at >= ACCESS_CHECK_S:
            try:
                await self._check()
            except MegalfsError:
                await self.close()
                raise
            self._checked_at = self._loop.time()

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _received(self, octets: bytes) -> None:
        self._raw += octets
        self.moved_at = self._loop.time()
        at = 0
        while len(self._raw) - at >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._raw, at)
            start = at + _LENGTH.size
            if not self._is_frame(length):
                at = start
                continue
            if len(self._raw) < start + length:
                break
            at = start + length
            self._frames.append(bytes(self._raw[start:at]))
            self._buffered += length
        del self._raw[:at]
        self._changed.set()

    def _is_frame(self, length: int) -> bool:
        """Whether a payload follows this length. Handles the special lengths, which have none."""
        if length == _ABORT:
            raise TemporaryError("the peer aborted the stream")
        if length & _CREDIT:
            self._may_send += length & ~_CREDIT
            if self._may_send > WINDOW_BYTES:
                raise RemoteProtocolError("the peer consumed more than was sent")
            return False
        if self._is_ended:
            raise RemoteProtocolError("a frame after the end")
        if length == _END:
            self._is_ended = True
            return False
        if length > FRAME_BYTES_MAX or self._buffered + length > WINDOW_BYTES:
            raise RemoteProtocolError(f"a frame of {length} bytes with {self._buffered} unread")
        return True

    def _lost(self, error: Exception | None) -> None:
        """Handles the end of the connection. The end is clean only if both sides had finished."""
        if isinstance(error, MegalfsError):
            self._fail(error)
        elif error is not None:
            self._fail(TemporaryError(f"the link broke: {error}"))
        elif self._is_ended and self._has_finished:
            self._is_gone = True
            self._changed.set()
        else:
            self._fail(TemporaryError("the peer disconnected"))

    def _fail(self, error: MegalfsError) -> None:
        self._error = self._error or error
        self._changed.set()


Handler = Callable[[Stream], Awaitable[None]]
IsAllowed = Callable[[NodeKey, bytes], bool]


Connect = Callable[[], Coroutine[None, None, Connection]]


class PeerLink:
    """Opens streams to one authenticated peer. Each stream has its own connection."""

    def __init__(
        self, ready: Connection, connect: Connect, *, close: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """
        Args:
            ready: the first connection, which the first stream takes.
            connect: makes another one to the same key.
            close: ends what carries the connections.
        """
        assert ready.peer is not None
        self.peer = ready.peer
        self._ready: Connection | None = ready
        self._connect = connect
        self._close = close
        self._streams: list[Stream] = []

    async def open(self, service: str, subject: str = "", *, proof: bytes = b"") -> Stream:
        """Opens a stream, and waits until the peer accepts it.

        Args:
            proof: our proof of cluster membership.

        Raises:
            MegalfsError: the peer refused, with this kind of error.
            TemporaryError: the link broke or timed out.
        """
        connection, self._ready = self._ready, None
        stream = Stream(connection or await self._connect())
        stream.service, stream.subject = service, subject
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                await stream.send(msgspec.msgpack.encode(Open(service, subject, proof)))
                answer = await stream.receive()
            if answer != b"\0":
                _raise_refusal(answer)
        except TimeoutError as error:
            await stream.close()
            raise TemporaryError(
                f"{self.peer.peer_id} did not answer within {HANDSHAKE_S_MAX:.0f} s"
            ) from error
        except BaseException:
            await stream.close()
            raise
        self._streams.append(stream)
        return stream

    async def close(self) -> None:
        """Ends the link and its streams."""
        if self._ready is not None:
            self._ready.close()
            self._ready = None
        for stream in self._streams:
            await stream.close()
        self._streams.clear()
        if self._close is not None:
            await self._close()


class Carrier(Protocol):
    """One way to reach nodes by key."""

    async def dial(self, address: HostPort, key: NodeKey) -> PeerLink:
        """Connects to `key` at an address.

        Raises:
            TemporaryError: the address does not answer.
            NotAuthorisedError: another key answers.
        """


class UnreachableError(TemporaryError):
    """An address does not answer."""


def unreachable(
    key: NodeKey | None, address: HostPort, error: Exception, *, protocol: str
) -> UnreachableError:
    """The error for a failed dial. It avoids asyncio's message, which repeats the address."""
    hint = None
    if isinstance(error, socket.gaierror):  # its codes are not errno values
        reason = f"no such host is known ({error.strerror})"
    else:
        number = getattr(error, "errno", None)
        reason = os.strerror(number).lower() if number else str(error) or "no answer in time"
        if not (is_public(address.host) or is_loopback(address.host)):
            hint = (
                f"only its own network reaches {address.host}: elsewhere, ask its owner for another address"
            )
    peer = key.peer_id if key is not None else "a node"
    return UnreachableError(f"cannot reach {peer} at {address} ({protocol}): {reason}", hint=hint)


class Reception:
    """Accepts connections: waits for the handshake and the first frame, then passes the stream to a handler."""

    def __init__(self, is_allowed: IsAllowed, refusal: Callable[[Callers, NodeKey, str], str | None]) -> None:
        """
        Args:
            is_allowed: decides whether to serve a peer, given its key and its cluster proof.
            refusal: why a peer, with its key and its host, is not among some callers.
        """
        self._served: dict[str, tuple[RemoteStream, Handler]] = {}
        self._is_allowed = is_allowed
        self._refusal = refusal
        self._tasks = Tasks()
        self._serving: dict[Connection, str] = {}  # the remote host of each connection, oldest first
        self._is_closed = False

    def serve(self, declared: RemoteStream, handler: Handler) -> None:
        """Registers the handler of a stream."""
        self._served[declared.name] = declared, handler

    def take(self, connection: Connection) -> None:
        """Serves an accepted connection, before or after its handshake."""
        host = connection.remote[0]
        if self._is_closed or not self._has_slot(host):
            connection.abort()
        else:
            self._serving[connection] = host
            serving = self._tasks.start(self._serve(connection))
            serving.add_done_callback(lambda _: self._serving.pop(connection, None))

    def _has_slot(self, host: str) -> bool:
        """Whether `host` gets a slot. If none is free, evicts the oldest connection of the busiest address."""
        if len(self._serving) < STREAMS_MAX:
            return True
        oldest = slot_for(host, self._serving)
        if oldest is not None:
            oldest.abort()
            del self._serving[oldest]
        return oldest is not None

    def end(self, is_refused: Callable[[NodeKey], bool]) -> None:
        """Aborts the streams of keys that are no longer allowed."""
        for connection in list(self._serving):
            if connection.peer is not None and is_refused(connection.peer):  # others are checked later
                connection.abort()

    async def _serve(self, connection: Connection) -> None:
        with contextlib.suppress(MegalfsError):  # the peer's fault; it sees the stream end
            await connection.shake()
            stream = Stream(connection)
            try:
                await self._answer(stream)
                await stream.linger()
            finally:
                await stream.close()

    async def _answer(self, stream: Stream) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                frame = await stream.receive()
        except TimeoutError as error:
            raise TemporaryError("the peer sent no request") from error
        try:
            opened = _read_open.decode(frame)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise RemoteProtocolError("the first frame is not a valid request for a stream") from error
        if not (opened.subject.isprintable() or not opened.subject):
            raise RemoteProtocolError("a subject with control characters")
        stream.service, stream.subject = opened.service, opened.subject
        try:
            handler = self._handler_for(stream, opened.cluster)
        except MegalfsError as error:
            await stream.refuse(error)
        else:
            await handler(stream)

    def _handler_for(self, stream: Stream, proof: bytes) -> Handler:
        if not self._is_allowed(stream.peer, proof):
            raise NotAuthorisedError(f"this node answers only keys it lists, and not {stream.peer}")
        if stream.service not in self._served:
            raise NotFoundError(f"no service {stream.service!r} here")
        declared, handler = self._served[stream.service]
        if (refusal := self._refusal(declared.callers, stream.peer, stream.host)) is not None:
            raise NotAuthorisedError(refusal)
        return handler

    async def close(self) -> None:
        """Ends all streams, and accepts no more."""
        self._is_closed = True
        await self._tasks.close()


def _raise_refusal(answer: bytes) -> NoReturn:
    if len(answer) < 2 or answer[0] != 1:
        raise RemoteProtocolError("the server neither accepted nor refused")
    raise error_of(answer[1], answer[2:].decode(errors="replace"))
