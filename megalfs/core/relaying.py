"""What is said to a relay, and how an address says that a node waits at one.

    RELAY.KEY.megalfs:PORT      the node KEY waits at RELAY:PORT: a host name like any other, wherever one may stand

Who calls a waiting node says its name to the relay: in the ClientHello of TLS, or in front of the ticket of a lane.
"""

from __future__ import annotations

import base64
import binascii
import ipaddress

from msgspec import Struct

from megalfs.core.node_key import KEY_BYTES, NodeKey
from megalfs.core.places import meanings, place_fault
from megalfs.formats.hostport import HostPort

CALL_MAGIC = b"\0MLK"  # then 32 bytes of a key, then the ticket of a lane
CALL_BYTES = len(CALL_MAGIC) + KEY_BYTES
RING_MAGIC = b"\0MLR"  # then the token by which a waiting node takes a call
TOKEN_BYTES = 16
RING_BYTES = len(RING_MAGIC) + TOKEN_BYTES
PORT_MIN = 1024

_SUFFIX = ".megalfs"
_IPV6 = ".ipv6"  # after an address whose colons became dashes


class ObservedAddress(Struct, frozen=True, array_like=True):
    """The first answer to a node that asks to wait: from where it came, and what follows from that.

    Attributes:
        address: its host as the relay sees it, with the port that it says it listens on.
        is_reached: the relay could dial it there, so it needs no relay.
        is_waiting: the relay will say when somebody calls.
    """

    address: str
    is_reached: bool
    is_waiting: bool


class Ends(Struct, frozen=True, array_like=True):
    """From where both ends of a relayed connection came, as the relay sees them: `HOST:PORT` each."""

    caller: str
    waiting: str


def server_name(key: NodeKey) -> str:
    """How TLS names a key that is called through a relay."""
    return base64.b32encode(key.raw).decode("ascii").rstrip("=").lower() + _SUFFIX


def key_called(name: str) -> NodeKey | None:
    """The key that a server name means; None for any other name."""
    label = name.lower().removesuffix(_SUFFIX)
    if label == name.lower():
        return None
    try:
        raw = base64.b32decode(label.upper() + "=" * (-len(label) % 8))
    except (binascii.Error, ValueError):
        return None
    return NodeKey(raw) if len(raw) == KEY_BYTES else None


def at_relay(relay: HostPort, key: NodeKey) -> HostPort:
    """The address of a node that waits at a relay."""
    host = relay.host.replace(":", "-") + _IPV6 if relay.is_ipv6 else relay.host.rstrip(".")
    return HostPort(f"{host}.{server_name(key)}", relay.port)


def split_relayed(address: HostPort) -> tuple[HostPort, NodeKey] | None:
    """The relay, and who waits there; None for the address of a node itself."""
    host, _, label = address.host.removesuffix(_SUFFIX).rpartition(".")
    key = key_called(label + _SUFFIX) if address.host.endswith(_SUFFIX) and host else None
    if key is None:
        return None
    if host.endswith(_IPV6):
        host = host.removesuffix(_IPV6).replace("-", ":")
    return HostPort(host, address.port), key


def is_fit_to_meet(address: HostPort, relay: str) -> bool:
    """Whether we knock where a relay says that the other end is: whoever runs one could send us to any door.

    Args:
        relay: its IP address. In a private network all three are in it.
    """
    try:
        ip, near = ipaddress.ip_address(address.host), ipaddress.ip_address(relay)
    except ValueError:
        return False
    if address.port < PORT_MIN:
        return False
    if near.is_loopback:
        return ip.is_loopback
    return place_fault(address.host, address.port) is None and all(
        each.is_global or near in ipaddress.ip_network((each, 16 if each.version == 4 else 48), strict=False)
        for each in meanings(ip)
    )
