"""Decides whether bulk data may travel unencrypted. Both ends must trust the network between them.

If the peer is in a configured network, a node sends both addresses of the connection as it sees them. If the two views
differ, a NAT is in between.
"""

import ipaddress
from collections.abc import Sequence

from megalfs.engine.net.peer.connection import Connection, DialRoute
from megalfs.engine.protocol.endpoints import is_loopback


def named_path(connection: Connection, networks: Sequence[str]) -> str:
    """Our address and the peer's, if the peer is in one of `networks` and the connection is direct. Else empty."""
    host = connection.remote[0].partition("%")[0]
    if not networks or connection.way != DialRoute() or is_loopback(host):
        return ""
    if not any(ipaddress.ip_address(host) in ipaddress.ip_network(each) for each in networks):
        return ""
    own = str(connection.socket.getsockname()[0]).removeprefix("::ffff:").partition("%")[0]
    return f"{own} {host}"


def is_same_path(ours: str, theirs: str) -> bool:
    """Whether both ends named the other's network, and see the same two addresses."""
    return bool(ours) and theirs.split(" ") == ours.split(" ")[::-1]
