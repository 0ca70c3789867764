"""Makes and accepts connections through a relay, with TCP hole punching.

A relay joins two TCP connections and cannot read them: TLS and sealed lanes are end to end. The two nodes first try
hole punching. Over a relayed connection, the waiting node reports its address as the relay sees it. Both nodes then
connect to each other at once, from the ports that the relay has seen (RFC 9293, 3.5: simultaneous open). This works if
both NATs keep their port mappings. Otherwise all traffic stays on the relay.

If the relay sees both nodes at one address, they share a network. Its NAT rarely supports hairpinning, so one node
dials the other's local address.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from megalfs.engine.net import socks
from megalfs.engine.net.peer.connection import HANDSHAKE_S_MAX, Connection, DialRoute
from megalfs.engine.net.peer.stream import PeerLink, Stream
from megalfs.engine.net.sockets import reachable_host
from megalfs.engine.net.tasks import abandon
from megalfs.engine.protocol.relaying import CALL_MAGIC, RING_MAGIC, Ends, is_fit_to_meet
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import BusyError, MegalfsError, PolicyError, TemporaryError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

MEET = RemoteStream("meet", Callers.ANYONE)  # the service that coordinates hole punching
# The caller's SYN finds the other gateway open, so it needs one round trip. TCP would repeat it only after a second.
PUNCH_ROUND_TRIPS = 2
PUNCH_S_MIN = 0.25  # the other end may be busy
PUNCH_S_MAX = 1.0
PUNCH_AGAIN_S = 0.02  # after a gateway refused
UNMET_S = 600.0  # the pause after failed hole punching, which delays a connection
UNMET_MAX = 1000
MEETINGS_A_MINUTE = 120  # limits the dials that callers and relays can trigger at a waiting node

_unmet: dict[tuple[NodeKey, str], float] = {}  # times of failure, by the peer's key and our address
_meetings: deque[float] = deque(maxlen=MEETINGS_A_MINUTE)


class Guest(socket.socket):
    """An incoming connection that did not use a listening port. Only nodes may use it."""

    way: DialRoute

    @classmethod
    def of(cls, sock: socket.socket, way: DialRoute) -> Guest:
        """Takes over the descriptor of `sock`."""
        guest = cls(fileno=sock.detach())
        guest.setblocking(False)
        guest.way = way
        return guest


# --- the caller ------------------------------------------------------------------------------------------------


class AtRelay:
    """A node that waits at a relay."""

    def __init__(
        self, reach: Callable[[], Awaitable[socket.socket]], key: NodeKey, private: SigningKey
    ) -> None:
        """
        Args:
            reach: connects to the relay; raises MegalfsError.
            private: the key with which we authenticate to the node.
        """
        self._reach = reach
        self._key = key
        self._private = private

    async def connect(self) -> Connection:
        """Opens a mutually authenticated connection, without the relay if possible.

        Raises:
            MegalfsError: as `Connection.shake`. TemporaryError may also mean that the key is not at this relay.
        """
        spare: list[asyncio.Task[Connection]] = []  # a relayed connection opens during hole punching
        try:
            sock = await self._meet(meanwhile=lambda: spare.append(asyncio.create_task(self._call())))
            if sock is not None:
                with suppress(MegalfsError):  # another host answers at the address that the relay saw
                    return await Connection.over(
                        sock, self._private, expected=self._key, way=DialRoute(again=self.again)
                    )
            return await (spare.pop() if spare else self._call())
        finally:
            for call in spare:
                abandon(call)

    async def _call(self) -> Connection:
        way = DialRoute(is_relayed=True, again=self.again)
        return await Connection.over(await self._reach(), self._private, expected=self._key, way=way)

    async def again(self) -> socket.socket:
        """A bare connection to the node, for a lane; raises OSError."""
        try:
            sock = await self._meet()
            if sock is None:
                sock = await self._reach()
                await asyncio.get_running_loop().sock_sendall(sock, CALL_MAGIC + self._key.raw)
        except MegalfsError as error:
            raise ConnectionError(str(error)) from error
        return sock

    async def _meet(self, *, meanwhile: Callable[[], None] = lambda: None) -> socket.socket | None:
        """Tries hole punching. Returns the direct connection, or None.

        Args:
            meanwhile: called once the node has agreed.

        Raises:
            MegalfsError: the node is unreachable even through the relay.
        """
        if socks.server():
            return None
        clock, pair = asyncio.get_running_loop().time, (self._key, reachable_host("::"))
        now = clock()
        if now - _unmet.get(pair, -UNMET_S) < UNMET_S:
            return None
        link = PeerLink(await self._call(), self._call)
        try:
            asked_at = clock()
            stream = await link.open(MEET.name)
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                endpoint = _check_punch_address(
                    (await stream.receive()).decode(), stream.connection, is_near=True
                )
            meanwhile()
            for_s = max(PUNCH_S_MIN, PUNCH_ROUND_TRIPS * (clock() - asked_at))
            sock = await _punch_hole(endpoint, stream.connection, min(for_s, PUNCH_S_MAX))
        except BusyError, TemporaryError:
            return None  # this failure says nothing about the NATs
        except MegalfsError, OSError, TimeoutError, ValueError:
            sock = None
        finally:
            await link.close()
        if sock is None:
            _unmet[pair] = now
            if len(_unmet) > UNMET_MAX:
                del _unmet[next(iter(_unmet))]
        return sock


# --- the called node -------------------------------------------------------------------------------------------


async def take_call(relay: Connection, token: bytes) -> Guest:
    """Accepts an incoming connection at a relay. The caller's bytes are still unread.

    Args:
        relay: our connection to the relay, on which the token arrived.

    Raises:
        TemporaryError: the caller or the relay has disconnected.
    """
    loop = asyncio.get_running_loop()
    try:
        sock = await relay.again()
        try:
            await loop.sock_sendall(sock, RING_MAGIC + token)
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                (size,) = await _receive(sock, 1)
                ends = msgspec.msgpack.decode(await _receive(sock, size), type=Ends)
        except BaseException:
            sock.close()
            raise
    except (OSError, TimeoutError, msgspec.MsgspecError) as error:
        raise TemporaryError(f"a call at a relay was lost: {error}") from error
    return Guest.of(sock, DialRoute(is_relayed=True, ends=ends))


async def answer_meeting(stream: Stream, take: Callable[[Guest], None], port: Callable[[], int]) -> None:
    """Answers the service `MEET`.

    Args:
        take: called with the direct connection if hole punching succeeds.
        port: returns our listening port.
    """
    connection, loop = stream.connection, asyncio.get_running_loop()
    try:
        if socks.server():  # the caller must learn nothing about this machine, not even the server's address
            raise PolicyError("this node is reached only through its relay")
        if (ends := connection.way.ends) is None:
            raise UsageError("this connection is not relayed")
        endpoint, own = _check_punch_address(ends.caller, connection), HostPort.parse(ends.waiting)
        if len(_meetings) == MEETINGS_A_MINUTE and loop.time() - _meetings[0] < 60.0:
            raise BusyError("too many requests for hole punching")
    except MegalfsError as error:
        await stream.refuse(error)
        return
    _meetings.append(loop.time())
    is_one_network = own.host == endpoint.host
    if is_one_network:
        own = HostPort(connection.socket.getsockname()[0], port())
    await stream.accept()
    await stream.send(str(own).encode())
    await stream.finish()
    if not is_one_network and (sock := await _punch_hole(endpoint, connection, PUNCH_S_MAX)) is not None:
        take(Guest.of(sock, DialRoute()))


# --- both ------------------------------------------------------------------------------------------------------


def _check_punch_address(address: str, relayed: Connection, *, is_near: bool = False) -> HostPort:
    """Checks the peer's reported address. Neither peer nor relay may make us dial arbitrary addresses.

    Args:
        is_near: whether the address may be in our own network.
    """
    endpoint, sock = HostPort.parse(address), relayed.socket
    ends = [sock.getpeername(), sock.getsockname()] if is_near else [sock.getpeername()]
    if not any(is_fit_to_meet(endpoint, str(end[0]).removeprefix("::ffff:")) for end in ends):
        raise PolicyError(f"hole punching is not allowed to {endpoint}")
    return endpoint


async def _punch_hole(endpoint: HostPort, relayed: Connection, for_s: float) -> socket.socket | None:
    """Tries a simultaneous open from the port that the relay has seen. Returns None on failure."""
    loop, own = asyncio.get_running_loop(), relayed.socket.getsockname()
    until = loop.time() + for_s
    while loop.time() < until:
        sock = socket.socket(socket.AF_INET6 if ":" in own[0] else socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # `dialler` must set it too
            sock.bind(own)
            async with asyncio.timeout_at(until):
                await loop.sock_connect(sock, (endpoint.host, endpoint.port))
        except OSError, TimeoutError:
            sock.close()
            await asyncio.sleep(PUNCH_AGAIN_S)
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    return None


async def _receive(sock: socket.socket, size: int) -> bytes:
    """Reads exactly `size` bytes, without reading ahead. Raises OSError."""
    octets = b""
    while len(octets) < size:
        more = await asyncio.get_running_loop().sock_recv(sock, size - len(octets))
        if not more:
            raise ConnectionError("the relay closed the connection")
        octets += more
    return octets
