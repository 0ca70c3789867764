"""The relay for nodes that cannot be dialled. Such a node waits here, and connects back for each caller.

    waiting node   opens a stream of service `wait`, and receives a token of 16 random bytes for each call
    caller         names the wanted key in TLS, or sends `CALL_MAGIC` in front of a lane
    waiting node   connects with `RING_MAGIC` and the token, receives both ends' addresses, and is joined to the caller

Traffic is encrypted end to end. The relay sees the called key, the caller's address and the traffic volume. It first
dials a node at its source address, to check that the node needs a relay.

Machines of our cluster and keys whose repositories we follow may wait at any node. Strangers may wait only where
`relay` is set, and each has a daily traffic limit.
"""

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
from msgspec import Struct

from megalfs.engine.net.peer.stream import Stream
from megalfs.engine.net.peer.tls import connect
from megalfs.engine.net.sockets import send_at_once
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.endpoints import crowd_of, network_of, slot_for
from megalfs.engine.protocol.relaying import (
    CALL_BYTES,
    CALL_MAGIC,
    RING_BYTES,
    RING_MAGIC,
    TOKEN_BYTES,
    Ends,
    ObservedAddress,
)
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

WAIT = RemoteStream("wait", Callers.ANYONE)  # the subject is the port that the waiting node listens on
WAITING_MAX = 128  # half of the streams that a node has at one time
HERE_S = 30.0  # keep-alive interval of a waiting node; it also refreshes the NAT mapping
CALLS_MAX = 64  # concurrent calls per waiting node
JOINED_MAX = 1000
RING_S_MAX = 10.0
TRY_S_MAX = 3.0
DAY_S = 86400.0
STRANGER_BYTES_A_DAY = 10_000_000_000


class _Waiting:
    """A node that waits."""

    def __init__(self, stream: Stream, *, is_stranger: bool) -> None:
        self.stream = stream
        self.is_stranger = is_stranger
        self.rings: asyncio.Queue[bytes] = asyncio.Queue(CALLS_MAX)


class _Call(Struct):
    """A call. It is pending until the waiting node connects back."""

    caller: socket.socket
    host: str
    waiting: _Waiting
    deadline: asyncio.TimerHandle
    joining: asyncio.Task[None] | None = None


class _Used(Struct):
    """The bytes relayed for a stranger since a given time."""

    since: float
    size: int = 0


class Relay:
    """The nodes that wait at this one, and the connections that were joined."""

    def __init__(self, private: SigningKey, *, is_open: bool) -> None:
        """
        Args:
            is_open: whether strangers may wait here.
        """
        self.knows: list[Callable[[NodeKey], bool]] = []  # tests for known keys; called in a thread
        self._private = private
        self._is_open = is_open
        self._waiting: dict[NodeKey, _Waiting] = {}
        self._calls: dict[bytes, _Call] = {}
        self._used: dict[NodeKey, _Used] = {}
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()

    # --- waiting nodes ---------------------------------------------------------------------------------------

    async def wait(self, stream: Stream) -> None:
        """Answers the service `WAIT`."""
        try:
            address = HostPort(stream.host, _port(stream.subject))
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept()
        is_reached = await self._reaches(address, stream.peer)
        is_stranger = not await asyncio.to_thread(self._knows, stream.peer)
        is_waiting = not is_reached and (self._is_open or not is_stranger) and self._has_slot(stream.host)
        await stream.send(msgspec.msgpack.encode(ObservedAddress(str(address), is_reached, is_waiting)))
        if is_waiting:
            await self._hold(_Waiting(stream, is_stranger=is_stranger))
        await stream.finish()

    def is_waiting(self, key: NodeKey) -> bool:
        """Whether a node waits here now."""
        return key in self._waiting

    def _has_slot(self, host: str) -> bool:
        """Whether another node can wait here. At the limit, evicts the oldest from the busiest network."""
        if len(self._waiting) < WAITING_MAX:
            return True
        streams = [waiting.stream for waiting in self._waiting.values()]
        crowd = crowd_of((stream.host for stream in streams), host)
        oldest = next((stream for stream in streams if network_of(stream.host) == crowd), None)
        if oldest is not None:
            self._tasks.start(oldest.close())
        return oldest is not None

    def _knows(self, key: NodeKey) -> bool:
        return any(knows(key) for knows in self.knows)

    async def _reaches(self, address: HostPort, key: NodeKey) -> bool:
        """Whether a node can be dialled at its source address."""
        if not address.port:
            return False
        try:
            async with asyncio.timeout(TRY_S_MAX):
                connection = await connect(address, self._private, key=key)
        except MegalfsError, TimeoutError:
            return False
        connection.close()
        return True

    async def _hold(self, waiting: _Waiting) -> None:
        """Notifies a node of its calls until it leaves or reconnects."""
        key = waiting.stream.peer
        before, self._waiting[key] = self._waiting.get(key), waiting
        for token, call in self._calls.items():
            if call.waiting is before and call.joining is None:  # the old connection may be dead
                waiting.rings.put_nowait(token)
        log.info("%s waits here", key)
        telling = asyncio.create_task(self._tell(waiting))
        try:
            while True:
                async with asyncio.timeout(3 * HERE_S):
                    if not await waiting.stream.receive():
                        return
        except TimeoutError:
            log.info("%s no longer waits here: it timed out", key)
        finally:
            telling.cancel()
            await asyncio.gather(telling, return_exceptions=True)
            if self._waiting.get(key) is waiting:
                del self._waiting[key]

    async def _tell(self, waiting: _Waiting) -> None:
        while True:
            await waiting.stream.send(await waiting.rings.get())

    # --- callers ---------------------------------------------------------------------------------------------

    def lead(self, caller: socket.socket, key: NodeKey | None, node: Callable[[socket.socket], None]) -> None:
        """Routes a caller by the key that it names. Calls for this node go to `node`."""
        if key in {None, self._private.public}:
            node(caller)
        else:
            assert key is not None
            self._call(caller, key)

    def call_lane(self, caller: socket.socket, octets: bytes) -> None:
        """Takes over a lane to a node that waits here, of which `CALL_BYTES` were read."""
        if len(octets) == CALL_BYTES:
            self._call(caller, NodeKey(octets[len(CALL_MAGIC) :]))
        else:
            caller.close()

    def _call(self, caller: socket.socket, key: NodeKey) -> None:
        """Notifies a waiting node of a call. Closes the socket without a reply if the key does not wait here."""
        waiting, host = self._waiting.get(key), None
        with suppress(OSError):
            host = _endpoint(caller).host
        if (
            waiting is None
            or host is None
            or waiting.rings.full()
            or self._is_spent(waiting)
            or not self._make_room(host, waiting)
        ):
            caller.close()
            return
        token = secrets.token_bytes(TOKEN_BYTES)
        deadline = self._loop.call_later(RING_S_MAX, self._give_up, token)
        self._calls[token] = _Call(caller, host, waiting, deadline)
        waiting.rings.put_nowait(token)

    def _make_room(self, host: str, waiting: _Waiting) -> bool:
        """Whether another call fits. At a limit, evicts the oldest call of the busiest network."""
        taken = {token: call.host for token, call in self._calls.items() if call.waiting is waiting}
        if len(taken) < CALLS_MAX:
            if len(self._calls) < JOINED_MAX:
                return True
            taken = {token: call.host for token, call in self._calls.items()}
        if (oldest := slot_for(host, taken)) is not None:
            self._give_up(oldest)
        return oldest is not None

    def _give_up(self, token: bytes) -> None:
        call = self._calls.pop(token)
        call.deadline.cancel()
        if call.joining is None:
            call.caller.close()
        else:
            self._loop.call_soon(call.joining.cancel)  # after its start, so that it closes its sockets

    def ring(self, sock: socket.socket, octets: bytes) -> None:
        """Takes over the socket of a waiting node that connects back for a call."""
        token = octets[len(RING_MAGIC) :]
        call = self._calls.get(token) if len(octets) == RING_BYTES else None
        if call is None or call.joining is not None:
            sock.close()
            return
        call.deadline.cancel()
        call.joining = self._tasks.start(self._join(token, call, sock))

    async def _join(self, token: bytes, call: _Call, sock: socket.socket) -> None:
        passed = partial(self._passed, call.waiting)
        caller, waiting = _End(passed), _End(passed)
        caller.other, waiting.other = waiting, caller
        try:
            ends = msgspec.msgpack.encode(Ends(str(_endpoint(call.caller)), str(_endpoint(sock))))
            await self._loop.sock_sendall(sock, bytes([len(ends)]) + ends)
            await self._loop.connect_accepted_socket(lambda: waiting, sock)
            await self._loop.connect_accepted_socket(lambda: caller, call.caller)
            await asyncio.gather(caller.ended, waiting.ended)
        except OSError as error:
            log.debug("a call was lost: %s", error)
        finally:
            self._calls.pop(token, None)
            for end, its_socket in ((caller, call.caller), (waiting, sock)):
                end.abort()
                if end.transport is None:
                    its_socket.close()

    # --- limits ----------------------------------------------------------------------------------------------

    def _is_spent(self, waiting: _Waiting) -> bool:
        used = self._used.get(waiting.stream.peer)
        if used is not None and self._loop.time() - used.since > DAY_S:
            del self._used[waiting.stream.peer]
            used = None
        return waiting.is_stranger and used is not None and used.size > STRANGER_BYTES_A_DAY

    def _passed(self, waiting: _Waiting, size: int) -> bool:
        """Counts the bytes relayed for a node. Returns whether it is still within its limit."""
        if not waiting.is_stranger:
            return True
        used = self._used.setdefault(waiting.stream.peer, _Used(self._loop.time()))
        used.size += size
        return used.size <= STRANGER_BYTES_A_DAY

    async def close(self) -> None:
        """Closes all joined connections and pending calls."""
        for token in list(self._calls):
            self._give_up(token)
        await self._tasks.close()


class _End(asyncio.Protocol):
    """One side of a joined connection. Forwards incoming bytes to the other side, with back-pressure."""

    def __init__(self, passed: Callable[[int], bool]) -> None:
        self.other: _End
        self.transport: asyncio.Transport | None = None
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._passed = passed
        self.is_over = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        send_at_once(transport.get_extra_info("socket"))
        if self.other.transport is None:
            transport.pause_reading()
        else:
            self.other.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        assert self.other.transport is not None
        if self._passed(len(data)):
            self.other.transport.write(data)
        else:
            self.abort()

    def eof_received(self) -> bool:
        assert self.other.transport is not None
        self.is_over = True
        if not self.other.transport.is_closing():
            self.other.transport.write_eof()
        return not self.other.is_over  # the other direction goes on

    def pause_writing(self) -> None:
        if self.other.transport is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other.transport is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, _: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)
        self.other.close()

    def close(self) -> None:
        """Closes the connection after flushing its buffer."""
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Closes the connection immediately."""
        if self.transport is not None:
            self.transport.abort()


def _endpoint(sock: socket.socket) -> HostPort:
    host, port = sock.getpeername()[:2]
    return HostPort(str(host).removeprefix("::ffff:"), port)


def _port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) < 6 and int(text) < 1 << 16):
        raise UsageError(f"not a port: {text[:20]!r}")
    return int(text)
