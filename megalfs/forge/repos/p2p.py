"""A node's base peer-to-peer layer: listens on TLS and QUIC, finds peers by key, passes streams to services.

It does not depend on git. A higher layer registers its services (`git-upload-pack`, `state`, ...) and opens streams to
a key. The key's addresses come from the caller, from gossip, or from the bootstrap nodes.
"""

import asyncio
import logging
import ssl
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.files import write_if_changed
from megalfs.engine.net import reach, socks
from megalfs.engine.net.peer.certificates import certificate_of
from megalfs.engine.net.peer.dial import Dial, PeerStream, dials_to, first_link
from megalfs.engine.net.peer.quic import QuicCarrier, QuicListener
from megalfs.engine.net.peer.stream import Carrier, Handler, Stream
from megalfs.engine.net.peer.tls import TlsCarrier
from megalfs.engine.net.resolved_hosts import ResolvedHosts
from megalfs.engine.net.sockets import reachable_host
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import asker
from megalfs.engine.protocol.remote_calls import RemoteStream
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError, NotFoundError, StoreError
from megalfs.forge.repos import gossip as gossip_driver
from megalfs.forge.repos.core.announcements import Announcement, NodeBody
from megalfs.forge.repos.gossip import GossipDriver
from megalfs.forge.repos.known_nodes import KnownNode
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_address import NodeAddress
from megalfs.syntax.node_key import NodeKey
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

DEFAULT_ADDR = HostPort("0.0.0.0", 9000)  # noqa: S104 - the system we come from; any port when it is taken
CERTIFICATE_NAME = "node-certificate.pem"
PORT_TRIES = 16  # TCP and UDP must have the same number; another program may hold one of them
ADDRESSES_TRIED_MAX = 8
REACHED_MAX = 1000
NOTE_S = 300.0
SILENT_S = 30.0


class P2pOptions(Struct, frozen=True, kw_only=True):
    """The user's options. If `addr` is None, the default port is used, or any port if that is taken."""

    alias: str = ""
    addr: HostPort | None = None
    bootstrap: tuple[NodeAddress, ...] = ()
    certificates: Path | None = None


class P2p:
    """Streams from and to other nodes."""

    def __init__(self, node: PeerNode, repos: Repos, options: P2pOptions) -> None:
        self.options = options
        reach.name(each.address for each in options.bootstrap)
        self.address: HostPort | None = None
        self._node = node
        self._repos = repos
        self._quic = QuicCarrier(node.key)
        self._udp: QuicListener | None = None
        self._silent: dict[HostPort, float] = {}
        self._reached: dict[NodeKey, HostPort] = {}
        self._noted: dict[NodeKey, float] = {}
        self._writes = Tasks()
        self._bootstrap_hosts = ResolvedHosts([each.address.host for each in options.bootstrap])
        _write_certificate(self.key, options.certificates or node.store.root.host)
        self._carriers: dict[str, Carrier] = {"tls": TlsCarrier(node.key), "quic": self._quic}
        self.gossip = GossipDriver(
            node.key,
            node.settings,
            bootstrap=[each.key for each in options.bootstrap],
            dial=lambda key: self.open(key, gossip_driver.SERVICE.name, prefer="quic"),
            describe_self=self._describe_self,
            rng=node.swarms.make_rng(),
        )

    @property
    def key(self) -> NodeKey:
        """This node's key."""
        return self._node.key.public

    def register(self, service: RemoteStream, handler: Handler) -> None:
        """Registers the stream handler of a service."""
        self._node.peers.streams.serve(service, partial(_serve, handler))

    # --- lifecycle -----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Listens with TLS on TCP and with QUIC on UDP, on one port.

        Raises:
            BusyError: the port that was asked for is taken.
        """
        if self.options.addr is not None:
            await self._listen(self.options.addr)
        else:
            try:
                await self._listen(DEFAULT_ADDR)
            except BusyError:
                await self._listen(HostPort(DEFAULT_ADDR.host, 0))
        await self._bootstrap_hosts.start()
        self.register(gossip_driver.SERVICE, self.gossip.handle)
        self._node.reached.candidates.append(self._relays)
        self._node.reached.listeners.append(self.gossip.tick)
        self.gossip.start()

    async def _listen(self, address: HostPort) -> None:
        """Binds UDP first. A UDP port can be released, but the node keeps each TCP port that it listens on."""
        address = socks.listen_at(address)
        for left in reversed(range(PORT_TRIES)):
            udp = await self._listen_on_udp(address)
            try:
                tcp = self._node.ports.listen_too(udp.address if udp else address, flag="--addr")
            except BusyError:
                if udp is not None:
                    await udp.close()
                if address.port or not left:
                    raise
                continue
            self._udp = udp
            self.address = HostPort(address.host, tcp.port)
            return

    async def _listen_on_udp(self, address: HostPort) -> QuicListener | None:
        """Returns None if this machine forbids UDP. Nodes then connect over TCP."""
        if socks.server():
            return None
        try:
            return await self._quic.listen(address, self._node.peers.streams)
        except NotAuthorisedError as error:
            log.warning("%s; going on with TCP", error)
            return None

    async def close(self) -> None:
        """Ends every stream and accepts no new ones."""
        await self._bootstrap_hosts.close()
        await self.gossip.close()
        await self._node.peers.streams.close()
        if self._udp is not None:
            await self._udp.close()

    # --- known nodes ---------------------------------------------------------------------------------------

    def own_addresses(self) -> tuple[HostPort, ...]:
        """Where others can dial us, as far as we know."""
        if self.address is None:
            return ()
        if socks.server():
            return self._node.own_addresses()
        own = HostPort(self._reachable_host(self.address.host), self.address.port)
        return tuple(dict.fromkeys([own, *self._node.reached.addresses]))

    def http_addresses(self) -> tuple[HostPort, ...]:
        """Where others find our swarm and HTTP, as far as we know."""
        if not self._node.port or self._node.settings.advertise is not None or socks.server():
            return self._node.own_addresses()
        own = HostPort(self._reachable_host(self._node.host), self._node.port)
        return tuple(dict.fromkeys([own, *self._node.reached.addresses]))

    def _reachable_host(self, host: str) -> str:
        """The address by which peers reach a socket bound to `host`: as advertised, else by the routing table."""
        if self._node.settings.advertise is not None:
            return self._node.settings.advertise.host
        return reachable_host(host, towards=self._bootstrap_hosts.addresses)

    def _describe_self(self, digest: bytes) -> NodeBody:
        alias, addresses = self.options.alias, self.own_addresses()
        return NodeBody(alias, addresses, self.http_addresses(), "full", __version__, digest.hex())

    async def endpoints_for_others(self) -> tuple[list[HostPort], bool]:
        """Addresses for URLs to share, and whether they also work outside this network."""
        assert self.address is not None
        own = HostPort(self._reachable_host(self.address.host), self.address.port)
        if self._node.settings.advertise is not None:
            return [self._node.settings.advertise if socks.server() else own], True
        return await self._node.reached.endpoints_for(own)

    def _relays(self) -> Iterable[tuple[HostPort, NodeKey]]:
        """Nodes that can test our reachability: the bootstrap nodes, then neighbours that we dialled."""
        yield from ((each.address, each.key) for each in self.options.bootstrap)
        yield from ((self._reached[key], key) for key in self.gossip.gossip.peers if key in self._reached)

    def note_node(self, announcement: Announcement) -> None:
        """Saves a node's announcement: immediately for a new node, otherwise at most once per `NOTE_S`."""
        body = announcement.body
        assert isinstance(body, NodeBody)
        now = asyncio.get_running_loop().time()
        if now - self._noted.get(announcement.key, -NOTE_S) < NOTE_S:
            return
        self._noted[announcement.key] = now
        node = KnownNode(
            announcement.key,
            body.alias,
            body.addresses,
            body.http,
            body.node_type,
            body.version,
            announcement.time // 1000,
        )
        self._writes.start(asyncio.to_thread(self._repos.nodes.put, node))

    def nodes(self) -> list[KnownNode]:
        """All known nodes. An entry from gossip takes precedence over the saved one."""
        heard = {
            each.key: KnownNode(
                each.key,
                each.body.alias,
                each.body.addresses,
                each.body.http,
                each.body.node_type,
                each.body.version,
                each.time // 1000,
            )
            for each in self.gossip.gossip.known("node")
            if isinstance(each.body, NodeBody)
        }
        heard.pop(self.key, None)
        return [*heard.values(), *(node for node in self._repos.nodes.all() if node.key not in heard)]

    def addresses_of(self, key: NodeKey) -> tuple[HostPort, ...]:
        """A key's addresses in order. Only the first few are dialled, so the best of each source precedes the rest."""
        named = [each.address for each in self.options.bootstrap if each.key == key]
        known = next((node.addresses for node in self.nodes() if node.key == key), ())
        reached = filter(None, [self._reached.get(key)])
        saved = self._repos.nodes.find(key)  # `name set` may have put an address first
        preferred = saved.addresses[:1] if saved else ()
        return tuple(dict.fromkeys([*named, *known[:1], *reached, *preferred, *known]))

    async def open(
        self,
        key: NodeKey,
        service: str,
        subject: str = "",
        *,
        addresses: Iterable[HostPort] = (),
        via: str | None = None,
        prefer: str = "tls",
    ) -> PeerStream:
        """Opens a stream to a key. Tries `addresses` before known ones, and the preferred carrier first.

        Args:
            addresses: addresses that the user gave.
            via: the only carrier to use.

        Raises:
            NotFoundError: no address of the key is known.
            TemporaryError: no address answers.
            MegalfsError: the peer refused.
        """
        addresses = tuple(addresses)
        reach.name(addresses)
        now = asyncio.get_running_loop().time()
        self._silent = {each: at for each, at in self._silent.items() if now - at < SILENT_S}
        tried = tuple(dict.fromkeys([*addresses, *self.addresses_of(key)]))[:ADDRESSES_TRIED_MAX]
        dials = dials_to(tried, via=via, prefer=prefer, silent=self._silent)
        if not dials:
            raise NotFoundError(
                f"no address of {key.peer_id} is known",
                hint="?addr=HOST:PORT in the URL, or --bootstrap-node",
            )

        dial, link = await first_link(
            dials, lambda dial: self._carriers[dial.carrier].dial(dial.address, key), failed=self._failed
        )
        self.remember(key, dial.address)
        return await PeerStream.on(link, service, subject, proof=self._node.cluster.proof(key))

    def _failed(self, dial: Dial) -> None:
        """Avoids QUIC to a failed address for a while, because a UDP timeout costs seconds."""
        if dial.carrier == "quic":
            self._silent[dial.address] = asyncio.get_running_loop().time()

    def remember(self, key: NodeKey, address: HostPort) -> None:
        """Records in memory where a key answered. git drops a URL's `?addr=` from a submodule's `../lib.git`."""
        self._reached.pop(key, None)
        self._reached[key] = address
        if len(self._reached) > REACHED_MAX:
            del self._reached[next(iter(self._reached))]

    async def save_address(self, key: NodeKey) -> None:
        """Stores where a key last answered, so that this node can dial it after a restart."""
        if (address := self._reached.get(key)) is not None:
            try:
                await asyncio.to_thread(self._repos.nodes.put_address, key, address)
            except MegalfsError as error:
                log.warning("the address of %s is not stored: %s", key.peer_id, error)


async def _serve(handler: Handler, stream: Stream) -> None:
    asker.set(stream.host or str(stream.peer))  # limit by address, since keys are free to create
    try:
        await handler(stream)
    except MegalfsError as error:
        log.debug("%s for %s: %s", stream.service, stream.peer, error)
        raise


def _write_certificate(key: NodeKey, directory: Path) -> None:
    """Writes this node's TLS certificate to a file, so that users can compare it; raises StoreError."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        pem = ssl.DER_cert_to_PEM_cert(certificate_of(key))
        write_if_changed(directory / CERTIFICATE_NAME, pem.encode("ascii"))
    except OSError as error:
        raise StoreError(f"cannot write the certificate in {str(directory)!r}: {error.strerror}") from error
