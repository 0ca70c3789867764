"""Between which two machines bulk may go in the clear: where both know that nobody else is on the wire.

Each end says the two addresses of their connection as it sees them, if it has named the other's network. Where the two
do not see the same, something translates addresses in between.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from megalfs.core.places import is_loopback
from megalfs.net.p2p.connection import Connection, DialRoute


def named_path(connection: Connection, networks: Sequence[str]) -> str:
    """Our address and the other end's, when that is in one of these networks and no relay is between; else nothing."""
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
