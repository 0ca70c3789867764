"""The node: one process with a store, an HTTP port, peers, and the swarms it takes part in.

It owns the event loop's long-lived parts and little else. `Peers` manages connections, `swarms.py` manages swarms,
`ports.py` listens, `engine/pull` runs each pull, and the announcer talks to trackers.

A higher layer extends a node with a service, which has its own routes and starts and stops with the node.

The node does not depend on git. An entry point passes in the services (an LFS server, the repository layer), so imports
keep pointing inward.
"""

import asyncio
import logging
import resource
import secrets
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.config.values import with_owners
from megalfs.engine.disk.mounts import MountHangError
from megalfs.engine.disk.page_cache import page_cache
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.names.renewing import keep_renewed
from megalfs.engine.names.service import NameService
from megalfs.engine.net import reach, socks
from megalfs.engine.net.lan import Neighbours
from megalfs.engine.net.limiter import TierLimits
from megalfs.engine.net.peer.certificates import server_context
from megalfs.engine.net.peer.cluster import Cluster, secrets_in_force
from megalfs.engine.net.peer.relayed import MEET, answer_meeting
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.sockets import SocketOptions, reachable_host
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.http import HttpClient
from megalfs.engine.node.access import NodeAccess
from megalfs.engine.node.answers import Answers
from megalfs.engine.node.http.guard import Guard, read_token_file
from megalfs.engine.node.ports import HttpServer, Ports
from megalfs.engine.node.reached import Reached
from megalfs.engine.node.referrals import Referrer
from megalfs.engine.node.relay import WAIT, Relay
from megalfs.engine.node.unnamed import UnnamedFiles
from megalfs.engine.node.watch import Watch
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.protocol.health import Keeping, Trouble
from megalfs.engine.protocol.messages import Join, PeerAddress, PeerExchange
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.foreign import Foreign
from megalfs.engine.store.joining import follow_settings
from megalfs.engine.store.state import FileState, state_of
from megalfs.engine.swarm import speed
from megalfs.engine.swarm.announcer import Announcer
from megalfs.engine.swarm.driver import SwarmDriver
from megalfs.engine.swarm.last_answers import LastAnswers, endpoints_of
from megalfs.engine.swarm.peers import Peers, PeersOptions
from megalfs.engine.swarm.swarms import Swarms
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.engine.node.control import SeedOptions
    from megalfs.engine.store.foreign import FoundFiles

log = logging.getLogger(__name__)

ASKERS_MAX = 8192  # sessions of a tracker: twice as many as the machines it shows (`fleet/core/machines.py`)
# A pull checks its reachability only after this delay. Most pulls have ended by then.
PULL_S = 2.0
SECRET_POLL_S = 2.0


class PeerNode:
    """A running node. Use `start` and `close`, or as an async context manager after `start`."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        key: SigningKey,
        *,
        proxies: Mapping[str, str] | None = None,
        services: Sequence[ServiceFactory] = (),
        rng: Random | None = None,
        is_tracker: bool = False,
        has_root: bool = True,  # see `Scope`
    ) -> None:
        self.store = store
        self.settings = settings
        self.key = key
        self.is_tracker = is_tracker
        tracks = is_tracker or settings.follow_cluster  # any member may be named as the tracker
        self.proxies: Mapping[str, str] = proxies or {}
        reach.name(settings.sources.endpoints)
        page_cache.choose(drops=settings.drop_pages)
        reach.allow_redirects(settings.redirect_networks)
        self.cluster = cluster_of(key.public, settings, store.access.membership.ended())
        self.peer_http = HttpClient(private=key)
        self.access = self._make_access(has_root=has_root)
        self.is_ready = self.is_draining = False
        self.host = ""
        self.port = 0
        self.troubles: dict[str, Trouble] = {}  # this machine's problems, for the cluster's operator
        self.foreign = Foreign()
        self.unnamed = UnnamedFiles()
        self.seed_options: list[SeedOptions] = []  # from later `seed` commands; they outlast a reload
        self.unpublish_count = 0  # when this changes, running HTTP downloads recheck their blob
        self._hashing: dict[Oid, asyncio.Task[None]] = {}
        self._loop = asyncio.get_running_loop()
        self.limits = TierLimits(settings)
        self.guard = self._make_guard()
        labels = Labels(settings.host, settings.rack, settings.zone)
        rng = rng or Random(secrets.randbits(64))  # noqa: S311 - schedules, not secrets
        self.peers = self._make_peers(peers_options(settings, labels, is_tracker=tracks))
        self.watch = Watch(store, returned=lambda _: self.announcer.wake(), owner=lambda: self.foreign.owner)
        self.swarms = self._make_swarms(labels, rng)
        self.calls = self.peers.calls
        self.last_answers = LastAnswers(endpoints_of(settings))
        self._serve_answers()
        self.announcer = self._make_announcer(is_tracker=tracks)
        self.neighbours = Neighbours(self.peers.instance.hex())
        self.naming = NameService(
            store,
            settings,
            self.peers,
            self.announcer,
            neighbours=self.neighbours,
            access=self.access,
            own_addresses=self.own_addresses,
            is_tracker=tracks,
        )
        self.names, self.rulings, self.orders = self.naming.answers, self.naming.rulings, self.naming.orders
        self.relay = self._make_relay()
        self.ports = Ports(settings, key, store.root.host, peers=self.peers, relay=self.relay)
        self.peers.streams.serve(
            MEET, partial(answer_meeting, take=self.ports.door.take, port=lambda: self.link_port or self.port)
        )
        self.reached = self._make_reached()
        self.services = [make(self) for make in services]
        self.peer_listeners: dict[ManifestId, Callable[[Sequence[PeerAddress]], None]] = {}
        self._tasks = Tasks()
        self.started_at = self._loop.time()

    def _make_swarms(self, labels: Labels, rng: Random) -> Swarms:
        return Swarms(
            self.store,
            self.settings,
            self.peers,
            labels=labels,
            rng=rng,
            may_read=self.may_read,
            may_be_base=self.access.may_be_base,
            found=lambda: self.found,
            doubt=self.watch.wake,
        )

    def _make_announcer(self, *, is_tracker: bool) -> Announcer:
        return Announcer(
            self.store,
            self.settings,
            self.swarms,
            self.peers,
            is_tracker=is_tracker,
            readable=self.access.tellable,
            open_names=partial(self.access.names_for, None),
            passed_on=lambda: self.naming.announced(),  # noqa: PLW0108 - `naming` is made later
            last_answers=self.last_answers,
            elsewhere=self._elsewhere,
            stand_ins=lambda: self.naming.stand_ins.members(),  # noqa: PLW0108 - likewise
            on_new_name=lambda signed: self.names.changes.tell(signed),  # noqa: PLW0108 - likewise
            on_foreign_name=lambda: self.naming.settling.note_name(),  # noqa: PLW0108 - likewise
        )

    @property
    def found(self) -> FoundFiles | None:
        """The models on this disk, once a pull or a service has opened their caches."""
        return self.foreign.found

    @property
    def hub_owners(self) -> tuple[str, ...]:
        """The reserved owners: those of the settings, and those of the operator's orders."""
        return with_owners(self.settings.hub_owners, self.orders.book.hub_owners if self.orders else ())

    @property
    def link_port(self) -> int:
        """The port of the peer-to-peer layer, or 0 if no service has opened it."""
        return self.ports.second_port

    @property
    def keeps_names(self) -> bool:
        """Whether one of the services keeps names."""
        return any(isinstance(each, KeepsNames) for each in self.services)

    def keeping(self) -> Keeping:
        """The state of the names that are kept here."""
        return next((each.keeping() for each in self.services if isinstance(each, KeepsNames)), Keeping())

    def keeping_version(self) -> object:
        """As `KeepsNames.version`."""
        return [each.version() for each in self.services if isinstance(each, KeepsNames)]

    def may_read(self, key: NodeKey | None, oid: Oid) -> bool:
        """As `NodeAccess.may_read`."""
        return self.access.may_read(key, oid)

    def _make_access(self, *, has_root: bool) -> NodeAccess:
        follow_settings(self.store, self.settings)
        return NodeAccess(
            self.store,
            self.key.public,
            self.cluster,
            allow_keys=lambda: self.settings.allow_keys,
            found=lambda oids: self.found.reasons(oids) if self.found and oids else {},
            personal=lambda oids: self.found.personal(oids) if self.found else set(),
            has_root=has_root,
        )

    def _make_relay(self) -> Relay:
        relay = Relay(self.key, is_open=self.settings.relay)
        relay.knows.append(self.cluster.has)
        self.peers.streams.serve(WAIT, relay.wait)
        return relay

    def _serve_answers(self) -> None:
        answers = Answers(
            self.store,
            self.swarms,
            absence=self.absence,
            found_for=lambda key: self.found if self.cluster.has(key) else None,
            hashed=self.hashed,
            access=self.access,
        )
        answers.serve(self.calls)
        speed.Sender(self.peers, lambda: self.settings)
        Referrer(
            self.peers,
            self.swarms.labels,
            is_on=self._refers,
            known=self.known,
            readable=self.access.readable,
            readers_of=self.access.readers_of,
        )

    def _refers(self) -> bool:
        """Whether this node names its leechers to each other. With a tracker, they are known there anyway."""
        is_tracked = self.is_tracker or bool(self.settings.trackers)
        return self.settings.discover or (is_tracked and not socks.server())

    def _make_peers(self, options: PeersOptions) -> Peers:
        return Peers(
            self.key,
            options,
            limits=self.limits,
            find_swarm=self._find_swarm,
            open_swarm=self._open_swarm,
            exchange=self._exchanged,
            may_go_plain=self.access.may_go_plain,
            cluster=self.cluster,
            is_allowed=self.guard.is_allowed_key,
        )

    def _make_guard(self) -> Guard:
        settings = self.settings
        return Guard(
            self.store.root.identity.token(),
            settings.advertise.host if settings.advertise else "",
            settings.allow_keys,
            is_ours=self.cluster.has,
            read_token=read_token_file(settings.read_token),
            host_names=settings.host_names,
        )

    def _make_reached(self) -> Reached:
        reached = Reached(
            self.peers,
            port=lambda: 0 if socks.server() else self.link_port or self.port,
            take=self.ports.door.take,
        )
        reached.candidates.append(self._relays)
        reached.listeners.append(self._moved)
        return reached

    def _elsewhere(self, tracker: HostPort) -> tuple[HostPort, HostPort] | None:
        """Our relayed and our local address, if the tracker cannot dial us."""
        relayed = self.reached.known_at(tracker)
        if relayed is None or self.settings.advertise is not None:
            return None
        return relayed, self.own_addresses()[0]

    # --- lifecycle -----------------------------------------------------------------------------------

    async def start(
        self,
        listen: HostPort,
        *,
        http: HttpServerFactory,
        ports: range | None = None,
        opened: socket.socket | None = None,
        answers_at_once: bool = True,
    ) -> None:
        """Starts listening, on the socket `opened` if it is given.

        With `ports`, the node uses the first free one, or any port if all are taken.

        Args:
            http: creates the HTTP server.
            answers_at_once: False for a node that may end before any HTTP client connects. The HTTP server then
                starts on the first HTTP connection, which waits for it.

        Raises:
            BusyError: the port is taken. See `cannot_listen` for other errors.
        """
        listen = socks.listen_at(listen)
        sock = await self.ports.open(listen, http=partial(http, self), ports=ports, opened=opened)
        self.host, self.port = sock.getsockname()[:2]
        self.peers.listen_at(self.host, 0 if socks.server() else self.port)
        if answers_at_once or self.services:
            await self.ports.http_protocol()
            server_context(self.key)  # cached, so that the first session does not wait for it
        self.ports.answer_at(sock, "" if opened else listen.host)
        for service in self.services:
            await service.start()
        self.peers.start()
        self._tasks.keep_running(self.swarms.close_idle)
        self._tasks.keep_running(self.announcer.run)
        self._tasks.keep_running(self.names.changes.run)
        if self.orders is not None and answers_at_once:
            self._tasks.keep_running(self.orders.run)
        if not self.cluster.is_alone:
            self._tasks.keep_running(repeat, self._take_new_secret, SECRET_POLL_S)
        self.reached.start(after_s=0.0 if answers_at_once else PULL_S)

    async def _take_new_secret(self) -> None:
        """`cluster join` cannot tell a program's own node to reload."""

        def read() -> tuple[bytes, ...]:
            return secrets_in_force(self.settings.cluster_secret, self.store.access.membership.ended())

        with suppress(MegalfsError):  # an editor may be writing the file; a reload reports its faults
            known = await in_daemon_thread(read)
            if (
                known
                and known[0] not in self.cluster.secrets
                and not set(known).isdisjoint(self.cluster.secrets)
            ):
                (self.orders or self.peers).use_secrets(known)
                self.announcer.wake()

    def set_ready(self) -> None:
        """Call this once the node has what it was started to serve. Until then, a missing blob is only "not yet"."""
        self.is_ready = True

    def take_seed_options(self, options: SeedOptions) -> None:
        """Remembers the options of a `seed` command, so that they outlast a reload."""
        self.seed_options = [*(each for each in self.seed_options if each != options), options]

    def note_unpublished(self) -> None:
        """Makes running HTTP downloads check their blob again."""
        self.unpublish_count += 1

    def look_after_files(self) -> None:
        """Starts rehashing files that change, and renewing names. Meant for a long-running node."""
        self._tasks.keep_running(self.watch.run)
        if self.cluster.is_alone and not self.store.root.is_read_only:
            self._tasks.keep_running(keep_renewed, self.store)

    def known(self, oids: Sequence[Oid]) -> tuple[set[Oid], set[Oid]]:
        """Those of the blobs that are recorded, and those that are only found in a cache. Blocks."""
        unknown = self.store.index.unknown(oids)
        return set(oids) - unknown, set() if self.found is None else set(filter(self.found.has, unknown))

    def _is_being_hashed(self, oid: Oid) -> bool:
        """Whether a blob belongs to a model found on disk. The first request starts hashing it."""
        if self.found is None or not self.found.has(oid):
            return False
        self._loop.call_soon_threadsafe(self._start_hashing, oid)
        return True

    def _start_hashing(self, oid: Oid) -> None:
        if oid not in self._hashing:
            self._hashing[oid] = self._tasks.start(self._take_up(oid))

    async def hashed(self, oid: Oid, timeout_s: float) -> bool:
        """Waits while a found file is being hashed. Returns False if that takes too long."""
        await asyncio.sleep(0)  # a thread may have only just queued `_start_hashing`
        if (task := self._hashing.get(oid)) is not None:
            await asyncio.wait({task}, timeout=timeout_s)
        return task is None or task.done()

    async def _take_up(self, oid: Oid) -> None:
        assert self.found is not None
        try:
            if await in_daemon_thread(self.found.take_up, oid):
                self.announcer.wake()
        except MegalfsError as error:
            log.warning("cannot hash the model file %s: %s", oid, error)
        finally:
            del self._hashing[oid]

    def absence(self, what: str, oid: Oid | None = None) -> MegalfsError:
        """The error for a missing `what`: TemporaryError if it is expected soon, else NotFoundError. Thread-safe.

        Args:
            oid: the blob whose file could not be opened, if any.
        """
        if not self.is_ready:
            return TemporaryError(f"no {what} here yet: this node is not ready")
        blob = self.store.find(oid) if oid is not None else None
        is_lost = blob is None or state_of(blob) not in {FileState.WHOLE, FileState.SUSPECT}
        if oid is not None and is_lost and self._is_being_hashed(oid):  # also if another model has lost it
            return TemporaryError(f"no {what} here yet: its file is being hashed")
        if blob is not None and is_lost and self.store.hangs(blob.oid):
            return MountHangError(f"no {what} here now: its disk does not answer")
        if blob is not None and self.watch.expects(blob):
            return TemporaryError(f"no {what} here yet: its file changed and is being checked")
        return NotFoundError(f"no {what} here")

    async def close(self) -> None:
        """Stops answering, ends every swarm and session; what is being sent right now is cut off."""
        self.is_draining = True
        self.is_ready = False
        self.access.scope.close()
        await self._tasks.close()
        await self.reached.close()
        for service in reversed(self.services):
            await service.close()
        if self.orders is not None:
            await self.orders.close()
        await self.neighbours.close()
        await self.announcer.leave()
        self.swarms.close()
        await self.peers.close()
        await self.relay.close()
        await self.ports.close()

    # --- addresses -------------------------------------------------------------------------------------

    def own_addresses(self) -> tuple[HostPort, ...]:
        """This node's known addresses, nearest first. Empty before it listens."""
        if self.settings.advertise is not None:
            return (self.settings.advertise,)
        if socks.server():
            return self.reached.relayed
        if not self.port:
            return ()
        return tuple(dict.fromkeys([HostPort(reachable_host(self.host), self.port), *self.reached.addresses]))

    def _relays(self) -> Iterable[tuple[HostPort, None]]:
        """Nodes that can test our reachability: trackers, and the relays of peers that we dialled."""
        yield from ((endpoint_of(tracker), None) for tracker in self.settings.trackers)
        for session in list(self.peers.sessions.values()):
            for address in session.dialled:
                if waiting := split_relayed(HostPort(*address)):
                    yield waiting[0], None

    def _moved(self) -> None:
        """Notifies trackers and peers that our addresses have changed."""
        self.peers.wait_at(self.reached.relayed)
        self.announcer.wake()
        for driver in self.swarms.drivers():
            driver.exchange.tell_relays(driver.sessions())

    # --- figures -----------------------------------------------------------------------------------------

    def now(self) -> float:
        """The loop's clock, in seconds."""
        return self._loop.time()

    # --- peers ---------------------------------------------------------------------------------------

    def _find_swarm(self, manifest_id: ManifestId) -> SwarmDriver | None:
        return self.swarms.driver(manifest_id)

    def _open_swarm(self, key: NodeKey, join: Join) -> SwarmDriver | None:
        """The swarm that a peer wants to take part in, if it may."""
        driver = self.swarms.driver(join.manifest)
        if driver is None:
            return self.swarms.open(join) if self.may_read(key, join.oid) and not self.is_draining else None
        if join.oid != driver.manifest.oid:
            return None
        may_read = self.may_read(key, join.oid)
        return driver if driver.admit(key, may_read=may_read, is_complete=join.is_seeder) else None

    def _exchanged(self, session: Session, message: PeerExchange) -> None:
        own = [peer for peer in message.peers if peer.instance == session.hello.instance]
        if own and (driver := self.swarms.driver(message.manifest)) is not None:
            driver.exchange.update_addresses(session, own)
        listener = self.peer_listeners.get(message.manifest)
        if listener is not None and self.settings.discover:
            others = [peer for peer in message.peers if peer.instance != self.peers.instance]
            listener([replace(peer, host=host_named_by(session.host, peer.host)) for peer in others])


def peers_options(settings: Settings, labels: Labels, *, is_tracker: bool) -> PeersOptions:
    """What the settings say about sessions."""
    return PeersOptions(
        str(settings.advertise) if settings.advertise else "",
        labels,
        settings.connections_max,
        min(ASKERS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2) if is_tracker else 0,
        SocketOptions(settings.congestion),
        settings.plain_networks,
        names_cards=settings.listen is not None,
    )


def cluster_of(own: NodeKey, settings: Settings, ended: Collection[str] = ()) -> Cluster:
    """The cluster of the settings, as a node with this key sees it."""
    known: tuple[bytes, ...] = ()
    with suppress(NotAuthorisedError):  # a user of a cluster machine is not a cluster member
        known = secrets_in_force(settings.cluster_secret, ended)
    return Cluster(own, known, trusted=settings.trusted_keys)


class Service(Protocol):
    """An extension of a node.

    It is created before the node listens, started once the port is known, and closed before the peer sessions.
    """

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """Routes beside the node's own; the guard runs before them too."""

    async def start(self) -> None:
        """The node listens now."""

    async def close(self) -> None:
        """The node is about to stop."""


@runtime_checkable
class KeepsNames(Protocol):
    """The service that keeps names on this machine."""

    def keeping(self) -> Keeping:
        """The state of those names."""

    def version(self) -> object:
        """A cheap value that changes with that state, except with the progress of fetches and hooks."""


ServiceFactory = Callable[[PeerNode], Service]
HttpServerFactory = Callable[[PeerNode], Awaitable[HttpServer]]
