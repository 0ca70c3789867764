"""Streams between nodes that know each other by key, whatever carries them.

    carrier = TlsCarrier(...) or QuicCarrier(...)
    link = await carrier.dial(address, key)            the peer reached is `key`, or it fails
    stream = await link.open("git-upload-pack", repo)
    reception.handlers["git-upload-pack"] = handler    handler(stream): accept, or refuse with a reason

A stream is a connection of its own. Its first frame says what it is for: `Open`. Then it carries frames both ways: u32
big-endian length, then so many bytes. Three lengths mean something else: 0, nothing more from this side;
0x8000_0000 + n, n bytes were consumed, send as many more; 0xffff_ffff, given up. So an end can be said on TLS (which
cannot half-close without losing what is under way), a cut is never taken for an end, and a sender waits for
its reader on QUIC too (aioquic's writer never does).

A carrier is a way to get a `Connection` to a key; everything else is here.
"""

from __future__ import annotations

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

from megalfs.core.node_key import NodeKey
from megalfs.core.places import is_loopback, is_public, place_for
from megalfs.core.refusals import error_of, refusal_of
from megalfs.errors import (
    LocalProtocolError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.formats.hostport import HostPort
from megalfs.net.p2p.connection import HANDSHAKE_S_MAX, Connection
from megalfs.net.tasks import Tasks

FRAME_BYTES_MAX = 256 << 10
WINDOW_BYTES = 1 << 20  # what may be under way unread; one 10 ms round trip then carries 100 MB/s
CREDIT_BYTES = WINDOW_BYTES // 4
LINGER_S_MAX = 60.0  # a window takes 8 s at 1 Mbit/s
STREAMS_MAX = 256  # one file descriptor and one task each; more are hung up on

FIRST_BYTES = 5  # of a connection: so many show what it is

_LENGTH = struct.Struct(">I")
_END, _CREDIT, _ABORT = 0, 0x8000_0000, 0xFFFF_FFFF


class Open(Struct, frozen=True, array_like=True):
    """The first frame of a stream: which service is wanted, of what (a repository, or nothing).

    `cluster` is what a `Hello` says there.
    """

    service: Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,31}$")]
    subject: Annotated[str, Meta(max_length=256)]
    cluster: bytes = b""


_read_open = msgspec.msgpack.Decoder(Open)


def opens_stream(first: bytes) -> bool:
    """Whether a connection that begins so is a stream: `Open` is a list, whose first byte no control frame has."""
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
        self.moved_at = self._loop.time()  # when something came or went last
        connection.attach(self._received, self._lost)

    @property
    def connection(self) -> Connection:
        """What it is on."""
        return self._connection

    @property
    def host(self) -> str:
        """The address that the peer is at; empty where the connection cannot tell."""
        return self._connection.remote[0]

    async def receive(self) -> bytes:
        """The next frame; empty when the peer has no more to say.

        Raises:
            TemporaryError: the connection ended before that.
            RemoteProtocolError: the peer broke the protocol.
        """
        while not self._frames:
            if self._is_ended:
                return b""
            if self._error is not None:
                raise self._error
            await self._wait()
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
        """Says that no frame follows; the other direction goes on."""
        if not self._has_finished and self._error is None:
            self._has_finished = True
            self._connection.write(_LENGTH.pack(_END))

    async def linger(self) -> None:
        """Waits a while until the peer closes, so that closing here does not destroy what it still has to read.

        That it has no more to say is not enough: a socket that is closed while credit comes in is reset, and what
        the kernel had not sent by then is lost.
        """
        with contextlib.suppress(TimeoutError, MegalfsError):
            async with asyncio.timeout(LINGER_S_MAX):
                while self._has_finished and await self.receive():
                    pass
                while self._has_finished and not self._is_gone and self._error is None:
                    await self._wait()

    async def close(self) -> None:
        """Lets go: at once after both sides have finished, else the peer is told that we gave up."""
        if self._error is None and not (self._is_ended and self._has_finished):
            self._connection.write(_LENGTH.pack(_ABORT))
        self._fail(TemporaryError("the stream is closed"))
        self._connection.close()

    # --- the answer of a server ------------------------------------------------------------------------

    async def accept(self) -> None:
        """Says yes to what was asked for."""
        await self.send(b"\0")

    async def refuse(self, error: MegalfsError) -> None:
        """Says no, and why; the peer raises the same kind of error."""
        kind, reason = refusal_of(error)
        await self.send(bytes((1, kind)) + reason.encode())
        await self.finish()

    # --- the inside --------------------------------------------------------------------------------------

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
        """Whether so many bytes follow; else the length was a message by itself, and is done with."""
        if length == _ABORT:
            raise TemporaryError("the peer gave up")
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
        """The connection ended: well, when both sides had said all."""
        if isinstance(error, MegalfsError):
            self._fail(error)
        elif error is not None:
            self._fail(TemporaryError(f"the link broke: {error}"))
        elif self._is_ended and self._has_finished:
            self._is_gone = True
            self._changed.set()
        else:
            self._fail(TemporaryError("the peer left"))

    def _fail(self, error: MegalfsError) -> None:
        self._error = self._error or error
        self._changed.set()


Handler = Callable[[Stream], Awaitable[None]]
IsAllowed = Callable[[NodeKey, bytes], bool]


Connect = Callable[[], Coroutine[None, None, Connection]]


class PeerLink:
    """The way to one peer, whose key was proven; each stream is a connection of its own."""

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
        """A stream that the peer accepted.

        Args:
            proof: for nodes of our cluster.

        Raises:
            MegalfsError: of the kind of the peer's refusal.
            TemporaryError: the link broke or took too long.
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
        """Reaches `key` at an address.

        Raises:
            TemporaryError: nobody answers there.
            NotAuthorisedError: somebody else does.
        """


class UnreachableError(TemporaryError):
    """Nobody answers at an address."""


def unreachable(
    key: NodeKey | None, address: HostPort, error: Exception, *, protocol: str
) -> UnreachableError:
    """Says so; asyncio's own words repeat the address."""
    hint = None
    if isinstance(error, socket.gaierror):  # its numbers are not those of the system's errors
        reason = f"no such host is known ({error.strerror})"
    else:
        number = getattr(error, "errno", None)
        reason = os.strerror(number).lower() if number else str(error) or "no answer in time"
        if not (is_public(address.host) or is_loopback(address.host)):
            hint = (
                f"only its own network reaches {address.host}: elsewhere, ask its owner for another address"
            )
    who = key.peer_id if key is not None else "a node"
    return UnreachableError(f"cannot reach {who} at {address} ({protocol}): {reason}", hint=hint)


class Reception:
    """Takes connections in: waits for the proof and the first frame, then hands the stream to a handler."""

    def __init__(self, is_allowed: IsAllowed, handler: Handler | None = None) -> None:
        """
        Args:
            is_allowed: whether a key gets an answer, which says this in proof of its cluster.
            handler: answers what no service of `handlers` does; without one that is refused.
        """
        self.handlers: dict[str, Handler] = {}
        self._is_allowed = is_allowed
        self._handler = handler or _refuse
        self._tasks = Tasks()
        self._serving: dict[Connection, str] = {}  # in the order in which they came, with their addresses
        self._is_closed = False

    def take(self, connection: Connection) -> None:
        """A connection that was accepted; whether its keys are proven yet does not matter."""
        host = connection.remote[0]
        if self._is_closed or not self._has_place(host):
            connection.abort()
        else:
            self._serving[connection] = host
            serving = self._tasks.start(self._serve(connection))
            serving.add_done_callback(lambda _: self._serving.pop(connection, None))

    def _has_place(self, host: str) -> bool:
        """Where all places are taken, whoever has most of them loses the oldest."""
        if len(self._serving) < STREAMS_MAX:
            return True
        oldest = place_for(host, self._serving)
        if oldest is not None:
            oldest.abort()
            del self._serving[oldest]
        return oldest is not None

    def end(self, is_refused: Callable[[NodeKey], bool]) -> None:
        """Cuts the streams of keys that are not answered any more."""
        for connection in list(self._serving):
            if connection.peer is not None and is_refused(connection.peer):  # others are asked for it yet
                connection.abort()

    async def _serve(self, connection: Connection) -> None:
        with contextlib.suppress(MegalfsError):  # the peer's doing: it hears of it by the end of the stream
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
            raise TemporaryError("the peer did not say what it wants") from error
        try:
            opened = _read_open.decode(frame)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise RemoteProtocolError("the first frame opens nothing") from error
        if not (opened.subject.isprintable() or not opened.subject):
            raise RemoteProtocolError("a subject with control characters")
        stream.service, stream.subject = opened.service, opened.subject
        if self._is_allowed(stream.peer, opened.cluster):
            await self.handlers.get(stream.service, self._handler)(stream)
        else:
            await stream.refuse(
                NotAuthorisedError(f"this node answers only keys it lists, and not {stream.peer}")
            )

    async def close(self) -> None:
        """Ends what runs, and takes no more."""
        self._is_closed = True
        await self._tasks.close()


async def _refuse(stream: Stream) -> None:
    await stream.refuse(NotFoundError(f"no service {stream.service!r} here"))


def _raise_refusal(answer: bytes) -> NoReturn:
    if len(answer) < 2 or answer[0] != 1:
        raise RemoteProtocolError("the server neither accepted nor refused")
    raise error_of(answer[1], answer[2:].decode(errors="replace"))
