"""Asks the kernel which local user sent an HTTP request, so that local users need no token."""

from __future__ import annotations

import grp
import ipaddress
import os
import pwd
import socket
import sys
from asyncio import BaseTransport
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from megalfs.core.places import is_loopback
from megalfs.errors import UsageError
from megalfs.formats.hostport import HostPort

if TYPE_CHECKING:
    from aiohttp import web

GROUP = "megalfs"  # its members choose what a machine keeps for all its users
# Headers in which proxies describe their clients.
_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "Via")
# Cached for each connection. The kernel lists all sockets of the machine, which is slower than serving a small object.
_asked: WeakKeyDictionary[BaseTransport, int | None] = WeakKeyDictionary()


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
    own = socket.gethostname().lower().partition(".")[0]
    return host == "localhost" or host.endswith(".localhost") or host.partition(".")[0] == own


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
        pair = [_kernel_name(theirs), _kernel_name(ours)]
        # The kernel reports a closed socket as owned by root, without an inode. A closed socket never reopens, so the
        # owner counts only if a second lookup still finds the socket open.
        uid = next(_owners(pair), None)
        _asked[transport] = uid if next(_owners(pair), None) is not None else None
    return _asked[transport]


def _owners(pair: list[str]) -> Iterator[int]:
    """Yields the uid that owns the open socket with this local and remote address."""
    mapped = [f"0000000000000000FFFF0000{name}" for name in pair]  # IPv4-mapped IPv6 addresses
    for path, ends in (("/proc/net/tcp", pair), ("/proc/net/tcp6", pair), ("/proc/net/tcp6", mapped)):
        try:
            with Path(path).open(encoding="ascii") as table:
                rows = (fields for line in table if (fields := line.split())[1:3] == ends)
                yield from (int(fields[7]) for fields in rows if fields[9] != "0")
        except OSError:
            continue


def _kernel_name(address: tuple[str, int]) -> str:
    """An address as /proc/net/tcp writes it: 32-bit words in native byte order."""
    packed = ipaddress.ip_address(address[0].partition("%")[0]).packed
    words = (int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4))
    return "".join(f"{word:08X}" for word in words) + f":{address[1]:04X}"
