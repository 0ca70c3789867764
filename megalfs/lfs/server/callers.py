"""Identifies a client of the LFS server: which URLs it can use, and whether it is the node's own user."""

import os
import re
from typing import TYPE_CHECKING, Self
from urllib.parse import quote

from msgspec import Struct

from megalfs.engine.node.http.callers import is_proxied, uid_of
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aiohttp import web

HTTPS_PORT = 443
_PROTO = re.compile(r"proto=\"?(https?)\b", re.IGNORECASE)


class ClientRoute(Struct, frozen=True):
    """How a client reached the node. The links in the response must use the same route."""

    origin: str  # scheme, host and port
    # the client's login header, repeated only if the link is as secure as the request
    login: Mapping[str, str]
    peer: tuple[str, ...]  # the node's swarm address, if the client came by plain HTTP

    @classmethod
    def of(cls, request: web.Request, advertise: HostPort | None) -> Self:
        """Reads the route from a request. `advertise` is the address that the node's owner configured."""
        host = request.headers.get("X-Forwarded-Host", request.host).split(",")[0].strip()
        forwarded = _forwarded_scheme(request)
        if forwarded is None and advertise is not None and advertise.port == HTTPS_PORT:
            forwarded = "https" if host.partition(":")[0].lower() == advertise.host.lower() else None
        scheme = forwarded or request.scheme
        # If a proxy does not report the scheme, the client may have used https while the link is http.
        is_same = scheme == "https" or forwarded is not None or not is_proxied(request)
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


def _forwarded_scheme(request: web.Request) -> str | None:
    """The scheme that the client used, as the first proxy reports it."""
    text = request.headers.get("X-Forwarded-Proto", "").split(",")[0].strip().lower()
    if text in {"http", "https"}:
        return text
    found = _PROTO.search(request.headers.get("Forwarded", "").split(",")[0])
    return found[1].lower() if found else None


def is_own_user(request: web.Request, listen: str) -> bool:
    """Whether a process of this user, or of root, calls a node that listens on loopback only.

    Args:
        listen: the address on which the node listens.
    """
    return is_loopback(listen) and uid_of(request) in {0, os.getuid()}
