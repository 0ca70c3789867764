"""The carrier for packs and anything long: TLS 1.3 over TCP, one connection a stream."""

import asyncio
import ipaddress
import socket
from functools import partial

from megalfs.engine.net import reach, socks
from megalfs.engine.net.peer.connection import Connection, DialRoute, WrongPeerError
from megalfs.engine.net.peer.paths import Path
from megalfs.engine.net.peer.relayed import AtRelay
from megalfs.engine.net.peer.stream import PeerLink, UnreachableError, unreachable
from megalfs.engine.net.sockets import CONNECT_S_MAX, connect_from, dialler
from megalfs.engine.protocol.relaying import at_relay, split_relayed
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import PolicyError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey


async def connect(address: HostPort, private: SigningKey, *, key: NodeKey | None = None) -> Connection:
    """Opens a mutually authenticated connection. If `key` is given, the peer must have that key.

    Raises:
        TemporaryError: the address does not answer.
        WrongPeerError: another node answers, and it is not a relay for `key`.
        PolicyError: the address is allowed only if the user names it, and the user did not.
        RemoteProtocolError: the server is not a node.
    """
    waiting = split_relayed(address)
    if waiting is not None and key in {None, waiting[1]}:
        return await _by_relay(*waiting, private)
    sock = await _reach(address, key)
    way = (
        DialRoute(is_proxied=True, again=partial(_open, address)) if socks.is_used_for(address.host) else None
    )
    try:
        return await Connection.over(sock, private, expected=key, way=way)
    except WrongPeerError as error:
        if key is None:
            raise
        try:  # another node answered, which may be a relay for the key
            return await _by_relay(address, key, private)
        except TemporaryError as absent:
            hint = "its machine is off, or has another address or key now"
            raise WrongPeerError(f"{error}, and {absent}", hint=hint) from error


async def connect_on(path: Path, private: SigningKey, key: NodeKey) -> Connection:
    """Connects to a key on one path, directly. Raises as `connect`."""
    address = HostPort(path.remote, path.port)
    reach.check_endpoint(address, path.remote)
    try:
        sock = await connect_from(path.local, path.remote, path.port)
    except OSError as error:
        raise unreachable(key, address, error, protocol="TCP") from error
    return await Connection.over(sock, private, expected=key)


def open_waiting(address: HostPort, private: SigningKey) -> socket.socket:
    """Opens a raw connection to a node at a relay, for a thread without an event loop. Blocks.

    Raises:
        OSError: the node is unreachable.
    """
    waiting = split_relayed(address)
    assert waiting is not None
    return asyncio.run(_at_relay(*waiting, private).again())  # noqa: TID251 - its pool serves nothing else


def _at_relay(relay: HostPort, key: NodeKey, private: SigningKey) -> AtRelay:
    return AtRelay(partial(_reach, relay, key), key, private)


async def _by_relay(relay: HostPort, key: NodeKey, private: SigningKey) -> Connection:
    try:
        return await _at_relay(relay, key, private).connect()
    except UnreachableError as error:
        raise UnreachableError(f"{error}; a node at a relay is reachable over TCP only") from error
    except TemporaryError as error:
        raise TemporaryError(f"{key.peer_id} does not wait at {relay}") from error


async def _reach(address: HostPort, key: NodeKey | None) -> socket.socket:
    try:
        return await _open(address)
    except socks.SocksError as error:
        raise UnreachableError(f"cannot reach {address}: {error}") from error
    except (OSError, UnicodeError) as error:
        raise unreachable(key, address, error, protocol="TCP") from error


async def _open(address: HostPort) -> socket.socket:
    """Connects to the first address of a host that answers. A name may resolve differently each time."""
    if socks.is_used_for(address.host):
        reach.check_unresolved(f"http://{address}")
        return await socks.connect(address.host, address.port)
    loop = asyncio.get_running_loop()
    failure: OSError = OSError(f"no address of {address.host}")
    for family, endpoint in await _resolve(address):
        reach.check_endpoint(address, str(endpoint[0]))
        try:
            sock = dialler(family)
        except OSError as error:  # the address family is disabled on this machine
            failure = error
            continue
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await loop.sock_connect(sock, endpoint)
            return sock
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
    raise failure


async def settled(address: HostPort) -> HostPort:
    """Resolves an address and checks it with `reach`, for code that would resolve names without that check.

    Raises:
        TemporaryError: the host is unknown, or only the user may name it. The key counts as unreachable there.
    """
    if (waiting := split_relayed(address)) is not None:
        relay, key = waiting
        return at_relay(await settled(relay), key)
    try:
        endpoints = [str(endpoint[0]) for _, endpoint in await _resolve(address)]
    except (OSError, UnicodeError) as error:
        raise TemporaryError(f"no address of {address.host}: {error}") from error
    try:
        for endpoint in endpoints:
            reach.check_endpoint(address, endpoint)
    except PolicyError as error:
        raise TemporaryError(str(error), hint=error.hint) from error
    return HostPort(endpoints[0], address.port)


async def _resolve(address: HostPort) -> list[tuple[int, tuple[object, ...]]]:
    """Families and addresses of a host; an IP address needs no resolver, and no thread for one."""
    try:
        numeric = ipaddress.ip_address(address.host)
    except ValueError:
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        # systemd resolves a machine's own name to a link-local address first. No node would pass on such a source.
        found = sorted(found, key=lambda each: ipaddress.ip_address(each[4][0]).is_link_local)
        return [(family, endpoint) for family, _, _, _, endpoint in found]
    family = socket.AF_INET6 if numeric.version == 6 else socket.AF_INET
    return [(family, (address.host, address.port))]


class TlsCarrier:
    """Dials with `private`'s key."""

    def __init__(self, private: SigningKey) -> None:
        self._private = private

    async def dial(self, address: HostPort, key: NodeKey) -> PeerLink:
        """Reaches a key over TCP."""

        async def again() -> Connection:
            try:
                return await connect(address, self._private, key=key)
            except PolicyError as error:  # treat the peer as unreachable: other peers may have the data
                raise TemporaryError(str(error), hint=error.hint) from error

        return PeerLink(await again(), again)
