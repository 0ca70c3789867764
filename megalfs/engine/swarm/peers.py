"""This node's sessions with peers: opens them by a handshake, and forgets them. Each process has one `Peers`.

A node is identified by the key that it proves in TLS, and each process with that key is an instance. Two processes
share one control connection, regardless of which one dialled. Everything except the lanes runs on the event loop.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
from collections.abc import Callable, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from megalfs.cpus import spare_threads
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.net.limiter import TierLimits
from megalfs.engine.net.peer.certificates import server_context
from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.peer.connection import Connection
from megalfs.engine.net.peer.encoded import can_decode
from megalfs.engine.net.peer.paths import Path, own_hosts
from megalfs.engine.net.peer.plain import is_same_path, named_path
from megalfs.engine.net.peer.relayed import Guest
from megalfs.engine.net.peer.sealed import SECRET_BYTES, lane_root, machine_proof
from megalfs.engine.net.peer.session import Control, Session
from megalfs.engine.net.peer.stream import FIRST_BYTES, Reception, opens_stream
from megalfs.engine.net.peer.tls import connect, connect_on
from megalfs.engine.net.sockets import (
    SocketOptions,
    ends_of,
    is_own_address,
    round_trip_s,
    tune,
    watch_network,
)
from megalfs.engine.net.tasks import Tasks, abandon
from megalfs.engine.protocol.endpoints import endpoint_fault, is_loopback, is_public
from megalfs.engine.protocol.messages import (
    Hello,
    Join,
    PeerExchange,
)
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.width import LANES_MAX
from megalfs.engine.swarm.admission import Admission
from megalfs.engine.swarm.calls import Calls, OwnNodeError
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.dialler import Dialler
from megalfs.engine.swarm.dispatcher import Dispatcher
from megalfs.engine.swarm.lanes import Lanes
from megalfs.engine.swarm.paths import Paths, Via
from megalfs.engine.swarm.swarm_end import SwarmEnd
from megalfs.engine.swarm.widening import Widening
from megalfs.errors import (
    MegalfsError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

SESSIONS_MAX = 256


class PeersOptions(Struct, frozen=True):
    """This node's description for the handshake, and its limits.

    Attributes:
        sessions_max: the limit on sessions with peers.
        askers_max: a higher limit on all sessions, as at a tracker. Sessions that only make calls cost less.
    """

    advertise: str = ""
    labels: Labels = field(default_factory=Labels)
    sessions_max: int = SESSIONS_MAX
    askers_max: int = 0
    socket: SocketOptions = field(default_factory=SocketOptions)
    plain_networks: tuple[str, ...] = ()
    names_cards: bool = False  # `listen` is set, so `advertise` confines no lane


class Peers:
    """The sessions of one node.

    Attributes:
        admission: which nodes get a session.
        dialler: the running dials, and how long to wait for a node.
        lanes: the connections that carry pieces.
        widening: how many lanes and paths are worth using.
        dispatcher: passes on the messages of the control connections.
    """

    def __init__(
        self,
        key: SigningKey,
        options: PeersOptions,
        *,
        limits: TierLimits,
        find_swarm: Callable[[ManifestId], SwarmEnd | None],
        open_swarm: Callable[[NodeKey, Join], SwarmEnd | None],
        exchange: Callable[[Session, PeerExchange], None],
        may_go_plain: Callable[[NodeKey, Oid], bool],
        cluster: Cluster,
        is_allowed: Callable[[NodeKey], bool],
    ) -> None:
        self.key = key
        self.cluster = cluster
        self.may_go_plain = may_go_plain
        self.instance = secrets.token_bytes(16)
        self.host, self.port = "", 0  # where the node listens
        self.relayed: tuple[HostPort, ...] = ()  # our addresses at relays, in addition to the direct one
        self.sessions: dict[int, Session] = {}
        self.is_closed = False
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._ids = 0
        self._by_number: dict[int, Session] = {}  # incoming sessions only
        self._tasks = Tasks()
        self._stop_watching: Callable[[], None] = lambda: None
        self.admission = Admission(
            key.public,
            self.instance,
            cluster=cluster,
            is_allowed=is_allowed,
            sessions_max=options.sessions_max,
            askers_max=options.askers_max,
        )
        self.calls = Calls(self.connect, cluster)
        self.streams = Reception(self.admission.admits, self.calls.refusal)
        self._paths = Paths(self.calls, cluster, self._tasks, own_hosts=self._own_hosts, dial=self._dial)
        self.dialler = Dialler(self.sessions, self.calls, self._paths.dial)
        self.lanes = Lanes(
            options.labels,
            options.socket,
            limits=limits,
            tasks=self._tasks,
            find_swarm=find_swarm,
            find_session=self._by_number.get,
            ban=self.admission.ban,
        )
        self.widening = Widening(self.lanes, self._paths.search)
        self.dispatcher = Dispatcher(
            self.calls,
            self.lanes,
            self.widening,
            find_swarm=find_swarm,
            open_swarm=open_swarm,
            exchange=exchange,
            may_go_plain=lambda key, oid: bool(options.plain_networks) and may_go_plain(key, oid),
        )

    # --- opening and closing -------------------------------------------------------------------------

    def listen_at(self, host: str, port: int) -> None:
        """Notes the node's address. Peers are told the port, or 0 if they cannot dial it."""
        self.host, self.port = host, port

    def wait_at(self, relayed: tuple[HostPort, ...]) -> None:
        """Notes the addresses at which relays take calls for this node."""
        self.relayed = relayed

    def start(self) -> None:
        """Starts watching for changes of this machine's address."""
        self._stop_watching = watch_network(self._network_changed)

    def next_peer_id(self) -> PeerId:
        """Returns a new id for a session, a web seed, or any other source that the core treats as a peer."""
        self._ids += 1
        return PeerId(self._ids)

    async def connect(self, host: str, port: int) -> Session:
        """Returns the session with a node. It dials and raises as `Dialler.connect`."""
        self._check_open()
        return await self.dialler.connect(host, port)

    def expect(self, peers: Sequence[HostPort]) -> None:
        """Opens a session and one lane to each peer speculatively, which saves two round trips.

        Errors are ignored here. A caller that needs the session gets them from `connect`.
        """

        async def prepare(peer: HostPort) -> None:
            with contextlib.suppress(MegalfsError):
                self.lanes.want(await self.connect(peer.host, peer.port), 1)

        for peer in peers:
            self._tasks.start(prepare(peer))

    async def _dial(self, host: str, port: int, via: Via | None = None) -> Session:
        started_at = self._loop.time()
        connection = await (
            connect_on(via[0], self.key, via[1]) if via else connect(HostPort(host, port), self.key)
        )
        with contextlib.suppress(OSError):  # already closed; the next message detects that
            tune(connection.socket, self._options.socket)
        control, endpoint = Control(connection), HostPort(host, port)
        # The peer's hello could not make us refuse such a key, so calls and a lane need not wait for it.
        is_welcome = self.admission.is_welcome(control.peer)
        calls = self.calls.ahead_for(endpoint) if is_welcome else []
        is_far = Pipe(round_trip_s=round_trip_s(connection.socket)).first_connections() > 0
        lane = (
            asyncio.create_task(connection.again())
            if calls and is_far and self.dialler.running_count == 1
            else None
        )
        try:
            greeted_at = self._loop.time()
            control.greet(self._hello(connection), *(each.call for each in calls))
            hello = await control.greeting()
            self._check_open()
            self.admission.check(control.peer, hello)
        except BaseException:
            abandon(lane)
            connection.close()
            raise
        session = Session(
            self.next_peer_id(),
            str(HostPort(host, port)),
            hello,
            is_dialer=True,
            control=control,
            root=lane_root(hello.secret, self.key.public, control.peer),
            paths=[self._path_of(connection, hello, connection.remote[1])],
            dialled={(host, port)},
            addresses=[HostPort(host, port)],
        )
        self._measure_first(session, self._loop.time() - greeted_at)
        self.dialler.took(self._loop.time() - started_at)
        for each in calls:
            each.session = session
        registered = self._register(session)
        if registered is session and lane is not None:
            self.lanes.take_first(session, lane)
        else:
            abandon(lane)
        return registered

    def accept(self, sock: socket.socket) -> None:
        """Takes over the socket of a node that begins to speak TLS."""
        self._tasks.start(self._accept(sock))

    async def _accept(self, sock: socket.socket) -> None:
        if self.is_closed:
            sock.close()
            return
        way = sock.way if isinstance(sock, Guest) else None
        connection = Connection(server_context(self.key), way=way)
        try:
            tune(sock, self._options.socket)
            await self._loop.connect_accepted_socket(lambda: connection, sock)
        except OSError as error:
            log.debug("a connection was refused: %s", error)
            sock.close()
            return
        try:  # the connection now owns the socket, and closes it on any error
            accepted_at = self._loop.time()
            await connection.shake()
            if opens_stream(await connection.peek(FIRST_BYTES)):
                self.streams.take(connection)
            else:
                await self._accept_control(connection, self._loop.time() - accepted_at)
        except MegalfsError as error:
            log.debug("a connection was refused: %s", error)
        except asyncio.CancelledError:
            connection.abort()
            raise

    async def _accept_control(self, connection: Connection, handshake_s: float) -> None:
        control = Control(connection)
        try:
            hello = await control.greeting()
            host, _ = connection.remote
            self._check_open()
            self.admission.check(control.peer, hello, host=host)
            if evicted := self.admission.make_room(host, self.sessions.values(), self.calls.is_busy):
                self._forget(evicted)
        except OwnNodeError:
            control.greet(self._hello(connection))  # so our dialling side sees that it reached itself
            connection.close()
            raise
        except MegalfsError as error:
            control.refuse(error)
            raise
        secret, number = secrets.token_bytes(SECRET_BYTES), secrets.randbits(32)
        while number in self._by_number:
            number = secrets.randbits(32)
        control.greet(replace(self._hello(connection), number=number, secret=secret))
        session = Session(
            self.next_peer_id(),
            hello.advertise or (str(HostPort(host, hello.port)) if host else control.peer.peer_id),
            hello,
            is_dialer=False,
            control=control,
            root=lane_root(secret, control.peer, self.key.public),
            paths=[self._path_of(connection, hello, hello.port)],
            source=(host, hello.port),
            addresses=_addresses_of(hello, host),
            number=number,
        )
        self._measure_first(session, handshake_s)
        if self._register(session) is session:
            self._by_number[number] = session

    def _measure_first(self, session: Session, exchange_s: float) -> None:
        """Sets the round trip. If TCP sees only a part of the way, one exchange of the handshake stands in for it."""
        connection = session.control.connection
        is_tunnel = is_loopback(session.host) and not self._is_local(connection, session.hello)
        session.is_direct = bool(session.host) and not is_tunnel
        session.measure()
        if not session.is_direct:
            session.pipe.measured(exchange_s)

    def _register(self, session: Session) -> Session:
        """Registers a session, and returns the one to use for that process.

        If both sides dialled at once, both keep the session dialled by the lower instance id. A peer that dialled us
        twice, such as at two addresses, closes one session itself. If we chose, we might close the one that it keeps.
        The path of that session remains for the lanes of the other.
        """
        for other in list(self.sessions.values()):
            if (other.key, other.hello.instance) == (session.key, session.hello.instance):
                if other.is_dialer == session.is_dialer and session.takes_paths:
                    self.lanes.add_path(other, session.paths[0])
                if not (other.is_dialer or session.is_dialer):
                    for path in other.paths if other.takes_paths else ():
                        self.lanes.add_path(session, path)
                    continue
                session.dialled = other.dialled = session.dialled | other.dialled
                ours_is_lower = self.instance < session.hello.instance
                if other.is_dialer == session.is_dialer or other.is_dialer == ours_is_lower:
                    session.control.connection.close()
                    return other
                other.close("replaced by the session that the other side dialled")
        self.sessions[session.id] = session
        self.admission.meet(session.key)
        self._tasks.start(self._read(session))
        return session

    async def _read(self, session: Session) -> None:
        try:
            await session.read(self.dispatcher.received)
            session.close("closed the connection")
        except RemoteProtocolError as error:
            self.admission.ban(session, f"broke the protocol: {error}")
        except MegalfsError as error:
            session.close(str(error))
        finally:
            session.close("ended")
            self._forget(session)

    def _forget(self, session: Session) -> None:
        if self.sessions.pop(session.id, None) is None:
            return
        if not session.is_dialer:
            self._by_number.pop(session.number, None)
        log.info("peer %s: %s", session.name, session.closing_reason)
        self._paths.remember(session)
        self.dispatcher.left(session)

    def _network_changed(self) -> None:
        """Closes connections from a local address that is gone. TCP would take many minutes to notice."""
        for session in list(self.sessions.values()):
            if not is_own_address(session.control.connection.socket):
                session.close("this machine has another address now")

    async def close(self) -> None:
        """Ends all sessions, and the connections that are still in their handshake."""
        self.is_closed = True
        self._stop_watching()
        await self.streams.close()
        await self.calls.close()
        for session in list(self.sessions.values()):
            session.close("this node is shutting down")
        self.widening.close()
        self.lanes.close()
        await asyncio.gather(self._tasks.close(), *self.dialler.cancel(), return_exceptions=True)

    def _check_open(self) -> None:
        if self.is_closed:
            raise TemporaryError("this node is shutting down")

    # --- handshake -----------------------------------------------------------------------------------

    def unseen_address(self, connection: Connection) -> HostPort | None:
        """This node's listening address, if the peer sees another address at which the node does not listen."""
        if endpoint_fault(self.host, self.port) or not (peer := connection.remote[0]):
            return None
        # A router may forward the address that a public peer sees.
        if is_public(peer) and not is_public(self.host):
            return None
        source = (connection.transport.get_extra_info("sockname") or [self.host])[0]
        return None if source == self.host else HostPort(self.host, self.port)

    def _hello(self, connection: Connection) -> Hello:
        options = self._options
        assert connection.peer is not None
        return Hello(
            instance=self.instance,
            port=self.port,
            advertise=options.advertise or str(self.unseen_address(connection) or ""),
            labels=options.labels,
            machine=machine_proof(self.key.public, connection.peer)
            if is_loopback(connection.remote[0])
            else secrets.token_bytes(32),
            path=named_path(connection, self._options.plain_networks),
            cluster=self.cluster.proof(connection.peer),
            decodes=can_decode(),
            lanes_max=spare_threads(LANES_MAX),
        )

    def _path_of(self, connection: Connection, hello: Hello, port: int) -> Path:
        named = named_path(connection, self._options.plain_networks)
        is_plain = self._is_local(connection, hello) or is_same_path(named, hello.path)
        return Path(*ends_of(connection.socket), port, is_plain)

    def _own_hosts(self) -> list[str]:
        advertise = "" if self._options.names_cards else self._options.advertise
        return own_hosts(listen=self.host, advertise=advertise and HostPort.parse(advertise).host)

    def _is_local(self, connection: Connection, hello: Hello) -> bool:
        """Whether both ends are on this machine, where there is no eavesdropper."""
        assert connection.peer is not None
        proof = machine_proof(connection.peer, self.key.public)
        return is_loopback(connection.remote[0]) and secrets.compare_digest(proof, hello.machine)

    def use_secrets(self, known: Sequence[bytes]) -> None:
        """Changes the cluster's secrets, and ends the connections whose proofs are outdated."""
        is_outdated = self.cluster.use(known)
        for session in [each for each in self.sessions.values() if is_outdated(each.key)]:
            session.close("the cluster's secret has changed")
            self._forget(session)
        self.streams.end(is_outdated)

    def close_unauthorised(self) -> None:
        """Closes the sessions and streams of keys that are no longer allowed."""
        for session in list(self.sessions.values()):
            if not self.admission.is_allowed(session.key):
                session.close("its key is no longer allowed")
                self._forget(session)
        self.streams.end(lambda key: not self.admission.is_allowed(key))


def _addresses_of(hello: Hello, host: str) -> list[HostPort]:
    """The address for dialling an incoming peer: the advertised one, else its source host and its port."""
    if hello.advertise:
        with contextlib.suppress(UsageError):
            return [HostPort.parse(hello.advertise)]
        return []
    return [HostPort(host, hello.port)] if hello.port and host else []
