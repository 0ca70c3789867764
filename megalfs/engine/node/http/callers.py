"""Asks the kernel which local user sent an HTTP request, so that local users need no token."""

import grp
import ipaddress
import os
import pwd
import socket
from asyncio import BaseTransport
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from megalfs.engine.net.socket_owner import owner_of
from megalfs.engine.protocol.endpoints import host_named_by, is_loopback
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from aiohttp import web

GROUP = "megalfs"  # its members choose what a machine keeps for all its users
HOSTS_FILE = Path("/etc/hosts")
# Headers in which proxies describe their clients.
_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "Via")
_asked: WeakKeyDictionary[BaseTransport, int | None] = WeakKeyDictionary()  # the uid of each connection


class Users(Enum):
    """Who may use a local route. A client with the root's token may use all of them."""

    OWNER = "nobody else; only the node's user can read the token"
    STEERING = "the node's user, root, and the members of the group `megalfs`"
    ALL = "every user of this machine"

    def admits(self, request: web.Request) -> bool:
        """Whether a client without the token is among these users."""
        if self is Users.ALL:
            return uid_of(request) is not None
        return self is Users.STEERING and may_steer(request)


def is_proxied(request: web.Request) -> bool:
    """Whether the request came through a proxy."""
    return any(name in request.headers for name in _PROXY_HEADERS)


def is_from_here(request: web.Request) -> bool:
    """Whether a local program sent the request for itself, not as a proxy or as a browser for a foreign page.

    An attacker who controls a name in this network can serve a page to a local browser, and then rebind the name to
    127.0.0.1. So the Host must be a name that only this machine has.
    """
    if is_proxied(request) or not is_loopback(request.remote or ""):
        return False
    try:
        host = HostPort.parse(request.host, default_port=80).host.rstrip(".").lower()
    except UsageError:
        return False
    with suppress(ValueError):
        return bool(ipaddress.ip_address(host.partition("%")[0]))
    return host == "localhost" or host.endswith(".localhost") or _is_own_name(host)


def _is_own_name(host: str) -> bool:
    """Whether a name is this machine's. A longer form of it must be in the hosts file, which DNS cannot overrule."""
    full = socket.gethostname().lower()
    short = full.partition(".")[0]
    if host in {full, short, f"{short}.local"}:
        return True
    with suppress(OSError):
        return host.startswith(f"{short}.") and host in HOSTS_FILE.read_text("latin-1").lower().split()
    return False


def hides_its_page(request: web.Request) -> bool:
    """Whether a browser sent the request, and any page may have caused it.

    Browsers send `Sec-Fetch-Site` only to localhost and over https, and no `Origin` for an image.
    """
    headers = request.headers
    is_browser = headers.get("User-Agent", "").startswith("Mozilla/") and "Accept-Language" in headers
    return is_browser and "Sec-Fetch-Site" not in headers


def host_for(request: web.Request, host: str) -> str:
    """The host at which a client reaches a peer that this node knows as `host`."""
    return host if is_from_here(request) else host_named_by(request.url.host or "", host)


def may_steer(request: web.Request) -> bool:
    """Whether the local client runs as the node's user, as root, or as a member of the group `megalfs`."""
    uid = uid_of(request)
    if uid is None:
        return False
    if uid in {0, os.getuid()}:
        return True
    with suppress(KeyError):
        user = pwd.getpwuid(uid)
        return grp.getgrnam(GROUP).gr_gid in os.getgrouplist(user.pw_name, user.pw_gid)
    return False


def uid_of(request: web.Request) -> int | None:
    """The uid of a client on loopback. None for other clients, or if the kernel does not report it."""
    transport = request.transport
    ours = transport.get_extra_info("sockname") if transport is not None else None
    theirs = transport.get_extra_info("peername") if transport is not None else None
    if transport is None or not ours or not theirs or not is_from_here(request):
        return None
    if transport not in _asked:
        _asked[transport] = owner_of(theirs, connected_to=ours)
    return _asked[transport]
