"""Who calls the LFS server, and by which way: what links must look like, and whether it is this machine's own user."""

from __future__ import annotations

import os
import re
import sys
from typing import TYPE_CHECKING, Self
from urllib.parse import quote

from msgspec import Struct

from megalfs.core.places import is_loopback
from megalfs.errors import UsageError
from megalfs.formats.hostport import HostPort
from megalfs.node.http.callers import is_from_here, is_proxied, uid_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aiohttp import web

HTTPS_PORT = 443
_PROTO = re.compile(r"proto=\"?(https?)\b", re.IGNORECASE)


class ClientRoute(Struct, frozen=True):
    """How a client reached the node, and so how the links in its answer must lead there."""

    origin: str  # scheme, host and port
    # the headers that repeat who the client is, where they stay as secret as they were
    login: Mapping[str, str]
    peer: tuple[str, ...]  # the node as a peer of the swarm, where plain HTTP leads to it

    @classmethod
    def of(cls, request: web.Request, advertise: HostPort | None) -> Self:
        """Reads it off the request; `advertise` is how the node's owner calls it."""
        host = request.headers.get("X-Forwarded-Host", request.host).split(",")[0].strip()
        told = _told_scheme(request)
        if told is None and advertise is not None and advertise.port == HTTPS_PORT:
            told = "https" if host.partition(":")[0].lower() == advertise.host.lower() else None
        scheme = told or request.scheme
        # Behind a proxy that does not say how it was called, the client may have come by https, and the link is http.
        is_same = scheme == "https" or told is not None or not is_proxied(request)
        login = request.headers.get("Authorization")
        try:
            address = str(HostPort.parse(host, default_port=80))
        except UsageError:
            address = ""
        return cls(
            f"{scheme}://{host}",
            {"Authorization": login} if login and is_same else {},
            (address,) if address and scheme == "http" else (),
        )

    @staticmethod
    def quoted(repo: str) -> str:
        """A repository's name in the path of a link."""
        return quote(repo, safe="/~+")


def _told_scheme(request: web.Request) -> str | None:
    """How the client called the first proxy, by its word."""
    text = request.headers.get("X-Forwarded-Proto", "").split(",")[0].strip().lower()
    if text in {"http", "https"}:
        return text
    found = _PROTO.search(request.headers.get("Forwarded", "").split(",")[0])
    return found[1].lower() if found else None


def is_own_user(request: web.Request, listen: str) -> bool:
    """Whether a process of this user, or of root, calls a node that listens on loopback only.

    Where the kernel does not say whose a connection is (all but Linux), loopback is taken for one user.

    Args:
        listen: the address on which the node listens.
    """
    if not is_loopback(listen) or not is_from_here(request):
        return False
    return not sys.platform.startswith("linux") or uid_of(request) in {0, os.getuid()}
