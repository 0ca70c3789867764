"""Finds out how peers can reach this node: at a direct address, or through relays where it waits.

The node asks its trackers, its bootstrap nodes and the relays of peers that it dialled. Each reports the source address
that it sees, and whether it can dial us there. If it cannot, it may offer to relay for us. Two relays are enough.
Relayed calls go to `FrontDoor` like any other connection.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain

import msgspec

from megalfs.engine.net.peer.connection import DialRoute
from megalfs.engine.net.peer.dial import PeerStream
from megalfs.engine.net.peer.relayed import Guest, take_call
from megalfs.engine.net.peer.tls import TlsCarrier
from megalfs.engine.net.sockets import notice_death, reachable_host, watch_network
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.node.relay import HERE_S, WAIT
from megalfs.engine.protocol.endpoints import is_loopback, is_public
from megalfs.engine.protocol.relaying import ObservedAddress, at_relay
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import MegalfsError, RemoteProtocolError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

RELAYS_WANTED = 2
ASKED_AT_ONCE = 4
LOOK_S = 1.0
AGAIN_S = 300.0  # addresses and the behaviour of relays can change
RETRY_S = 5.0
SETTLE_S_MAX = 5.0
ANSWER_S_MAX = 15.0  # a relay tries for some seconds to dial us


Candidates = Callable[[], Iterable[tuple[HostPort, NodeKey | None]]]
"""Returns the nodes that can test our reachability, best first, with their keys if known."""


class Reached:
    """Tests reachability periodically, and waits at relays if necessary."""

    def __init__(self, peers: Peers, *, port: Callable[[], int], take: Callable[[Guest], None]) -> None:
        """
        Args:
            port: returns our listening port.
            take: gets the connection of each relayed call.
        """
        self.candidates: list[Candidates] = []
        self.listeners: list[Callable[[], None]] = []  # called when our addresses change
        self._peers = peers
        self._key = peers.key
        self._port = port
        self._take = take
        self._seen: dict[HostPort, HostPort] = {}  # the address at which each candidate reached us
        self._relays: dict[HostPort, NodeKey] = {}  # the relays at which we wait
        self._not_before: dict[HostPort, float] = {}
        self._asking: dict[HostPort, asyncio.Task[None]] = {}
        self._settled = asyncio.Event()  # set once the first candidate has answered
        self._refused: HostPort | None = None  # a node that neither reaches us nor relays for us
        self._own_host = ""
        self._stop_watching: Callable[[], None] = lambda: None
        self._tasks = Tasks()

    @property
    def addresses(self) -> tuple[HostPort, ...]:
        """Our confirmed addresses: direct ones, then relayed ones."""
        return tuple(dict.fromkeys([*self._direct, *self.relayed]))

    @property
    def _direct(self) -> list[HostPort]:
        """A node on this machine may see us on loopback, which is of no use to other machines."""
        return [each for each in self._seen.values() if not is_loopback(each.host)]

    @property
    def is_confirmed(self) -> bool:
        """Whether any node reaches us or relays for us, even one on this machine."""
        return bool(self._seen or self._relays)

    @property
    def relays(self) -> tuple[HostPort, ...]:
        """Where we wait for calls."""
        return tuple(self._relays)

    @property
    def relayed(self) -> tuple[HostPort, ...]:
        """Our addresses by way of relays."""
        return tuple(at_relay(relay, self._key.public) for relay in self._relays)

    @property
    def is_missed_by(self) -> HostPort | None:
        """A node that failed to reach us. None if we have any direct or relayed address."""
        return None if self.addresses else self._refused

    def known_at(self, endpoint: HostPort) -> HostPort | None:
        """The address that the node at `endpoint` should list for us. None means the address that it sees."""
        if endpoint in self._seen or not self._relays:
            return None
        return at_relay(endpoint if endpoint in self._relays else next(iter(self._relays)), self._key.public)

    async def endpoints_for(self, own: HostPort) -> tuple[list[HostPort], bool]:
        """Returns the addresses to share, and whether they also work outside our network.

        If the best address is a relay, the other relay is included, since either may go down.

        Args:
            own: our listening address according to the routing table.
        """
        await self.settle()
        found = [*self._direct, *self._relays, own]
        best, *others = sorted(found, key=lambda each: not is_public(each.host))
        is_good = is_public(best.host)
        also = [
            each for each in others if {best, each} <= self._relays.keys() and is_public(each.host) is is_good
        ]
        return [best, *also], is_good and self.is_missed_by is None

    async def settle(self) -> None:
        """Waits up to a few seconds for the first reachability result."""
        await wait_at_most(SETTLE_S_MAX, self._settled)

    async def settle_with(self, endpoint: HostPort) -> None:
        """Waits until one of the candidates has answered or failed, unless we have enough relays."""
        while len(self._relays) < RELAYS_WANTED and endpoint not in {*self._relays, *self._not_before}:  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(0.05)

    def start(self, *, after_s: float = 0.0) -> None:
        """Starts testing reachability."""
        self._own_host = reachable_host("::")
        self._stop_watching = watch_network(self._network_changed)
        self._tasks.keep_running(self._ask_for_ever, after_s)

    async def close(self) -> None:
        """Stops testing, and disconnects from all relays."""
        self._stop_watching()
        await self._tasks.close()

    def _network_changed(self) -> None:
        """Discards all results when our address changes, since we may be in another network."""
        before, self._own_host = self._own_host, reachable_host("::")
        if self._own_host != before:
            log.info("this machine has another address now")
            self._not_before.clear()
            self._seen.clear()
            for asking in self._asking.values():
                asking.cancel()
            self._changed()

    async def _ask_for_ever(self, after_s: float) -> None:
        await asyncio.sleep(after_s)
        while True:
            now = asyncio.get_running_loop().time()
            self._not_before = {endpoint: at for endpoint, at in self._not_before.items() if at > now}
            for endpoint, key in chain.from_iterable(those() for those in self.candidates):
                is_enough = len(self._relays) >= RELAYS_WANTED or len(self._asking) >= ASKED_AT_ONCE
                if not is_enough and endpoint not in self._asking and endpoint not in self._not_before:
                    self._asking[endpoint] = self._tasks.start(self._ask(endpoint, key))
            if not self._asking:
                self._settled.set()
            await asyncio.sleep(LOOK_S)

    async def _ask(self, endpoint: HostPort, key: NodeKey | None) -> None:
        pause_s = AGAIN_S
        try:
            if key is None:  # a session also conveys more, such as our cluster membership
                key = (await self._peers.connect(endpoint.host, endpoint.port)).key
            if key not in self._relays.values():  # it may already be our relay at another address
                link = await TlsCarrier(self._key).dial(endpoint, key)
                remote = await PeerStream.on(link, WAIT.name, str(self._port()))
                try:
                    await self._wait(endpoint, remote)
                finally:
                    await remote.close()
        except OwnNodeError:
            pass
        except asyncio.CancelledError:
            pause_s = 0.0
            raise
        except (MegalfsError, TimeoutError) as error:
            pause_s = RETRY_S
            log.debug("cannot use %s as a relay: %s", endpoint, error)
        finally:
            self._settled.set()
            if self._relays.pop(endpoint, None) is not None:
                pause_s = 0.0
                self._changed()
            self._asking.pop(endpoint, None)
            self._not_before[endpoint] = asyncio.get_running_loop().time() + pause_s

    async def _wait(self, endpoint: HostPort, remote: PeerStream) -> None:
        """Receives our observed address from a node, then accepts calls for as long as it is our relay."""
        stream = remote.stream
        if stream.connection.way != DialRoute() and not stream.connection.way.is_proxied:
            return  # it is behind a relay itself
        async with asyncio.timeout(ANSWER_S_MAX):
            seen = _seen(await stream.receive())
        before = self.addresses
        self._seen.pop(endpoint, None)
        if seen.is_reached:
            self._seen[endpoint] = HostPort.parse(seen.address)
        if seen.is_waiting:
            self._relays[endpoint] = stream.peer
            log.info("waits for calls at %s", endpoint)
        if not (seen.is_reached or seen.is_waiting):
            self._refused = endpoint
        self._settled.set()
        if self.addresses != before:
            self._changed()
        if not seen.is_waiting:
            return
        notice_death(stream.connection.socket, is_always_read=True)
        staying = asyncio.create_task(_say_here(remote))
        try:
            while token := await stream.receive():
                self._tasks.start(self._answer(remote, token))
        finally:
            staying.cancel()

    def _changed(self) -> None:
        for tell in self.listeners:
            tell()

    async def _answer(self, remote: PeerStream, token: bytes) -> None:
        try:
            self._take(await take_call(remote.stream.connection, token))
        except TemporaryError as error:
            log.debug("%s", error)


async def _say_here(remote: PeerStream) -> None:
    with suppress(TemporaryError):  # the reading task notices the disconnect too
        while True:
            await asyncio.sleep(HERE_S)
            await remote.stream.send(b"\0")


def _seen(frame: bytes) -> ObservedAddress:
    try:
        return msgspec.msgpack.decode(frame, type=ObservedAddress)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError("the relay did not report our address") from error
