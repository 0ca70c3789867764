"""The relay's messages, and the address format of a node that waits at a relay.

    RELAY.KEY.megalfs:PORT      the node KEY waits at RELAY:PORT; valid wherever a host name is

A client tells the relay which node it wants, either in the TLS ClientHello or before the ticket of a lane.
"""

import base64
import binascii
import ipaddress

from msgspec import Struct

from megalfs.engine.protocol.endpoints import endpoint_fault, meanings
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

CALL_MAGIC = b"\0MLK"  # then 32 bytes of a key, then the ticket of a lane
CALL_BYTES = len(CALL_MAGIC) + KEY_BYTES
RING_MAGIC = b"\0MLR"  # then the token with which a waiting node accepts a connection
TOKEN_BYTES = 16
RING_BYTES = len(RING_MAGIC) + TOKEN_BYTES
PORT_MIN = 1024

_SUFFIX = ".megalfs"
_IPV6 = ".ipv6"  # after an address whose colons became dashes


class ObservedAddress(Struct, frozen=True, array_like=True):
    """The relay's first answer to a node that asks to wait there.

    Attributes:
        address: the node's host as the relay sees it, with the listening port that the node reported.
        is_reached: the relay could dial that address, so the node needs no relay.
        is_waiting: the relay will notify the node of incoming connections.
    """

    address: str
    is_reached: bool
    is_waiting: bool


class Ends(Struct, frozen=True, array_like=True):
    """The `HOST:PORT` of both ends of a relayed connection, as the relay sees them."""

    caller: str
    waiting: str


def server_name(key: NodeKey) -> str:
    """The TLS server name of a key that is dialled through a relay."""
    return base64.b32encode(key.raw).decode("ascii").rstrip("=").lower() + _SUFFIX


def key_called(name: str) -> NodeKey | None:
    """The key that a server name means; None for any other name."""
    label = name.lower().removesuffix(_SUFFIX)
    if label == name.lower():
        return None
    try:
        raw = base64.b32decode(label.upper() + "=" * (-len(label) % 8))
    except binascii.Error, ValueError:
        return None
    return NodeKey(raw) if len(raw) == KEY_BYTES else None


def at_relay(relay: HostPort, key: NodeKey) -> HostPort:
    """The address of a node that waits at a relay."""
    host = relay.host.replace(":", "-") + _IPV6 if relay.is_ipv6 else relay.host.rstrip(".")
    return HostPort(f"{host}.{server_name(key)}", relay.port)


def split_relayed(address: HostPort) -> tuple[HostPort, NodeKey] | None:
    """Returns the relay and the waiting node's key; None for a direct address."""
    host, _, label = address.host.removesuffix(_SUFFIX).rpartition(".")
    key = key_called(label + _SUFFIX) if address.host.endswith(_SUFFIX) and host else None
    if key is None:
        return None
    if host.endswith(_IPV6):
        host = host.removesuffix(_IPV6).replace("-", ":")
    return HostPort(host, address.port), key


def is_fit_to_meet(address: HostPort, relay: str) -> bool:
    """Whether hole punching may use an address from a relay. A hostile relay could name any target.

    Args:
        relay: the relay's IP address. A private address is allowed only in the relay's own network.
    """
    try:
        ip, near = ipaddress.ip_address(address.host), ipaddress.ip_address(relay)
    except ValueError:
        return False
    if address.port < PORT_MIN:
        return False
    if near.is_loopback:
        return ip.is_loopback
    return endpoint_fault(address.host, address.port) is None and all(
        each.is_global or near in ipaddress.ip_network((each, 16 if each.version == 4 else 48), strict=False)
        for each in meanings(ip)
    )
