"""Access control for HTTP: the Host check, the local token, and allow-list mode.

DNS rebinding can make a local browser send any request to this node. So the Host must be an IP address, a name without
a dot, or a known name of this node. An attacker's domain is none of these. In allow-list mode, a remote request must
come from a node that has proven a listed key. `/healthz` and `/readyz` answer all clients.
"""

import asyncio
import base64
import binascii
import hmac
import ipaddress
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.net.peer.certificates import key_of
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.http.callers import Users, is_from_here
from megalfs.errors import ConfigError, MegalfsError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.text import decode_text

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.engine.formats.ids import Oid

OPEN_PATHS = frozenset({"/healthz", "/readyz"})
LOOK_PATHS = frozenset({"/", "/metrics", "/v1/checkpoints", "/v1/fleet", "/v1/served", "/v1/status"})
NODE_PATHS = ("/v1/file/", "/v1/files", "/v1/unnamed/")  # nodes use calls for everything else
NEEDS_TOKEN = "this needs the token of the root"  # noqa: S105 - a message
_LOCAL_SUFFIXES = (".local", ".localhost", ".internal", ".lan", ".home.arpa", ".megalfs")


class Guard(Struct, frozen=True):
    """The access rules of one node."""

    local_token: str
    advertise_host: str
    allow_keys: frozenset[NodeKey]
    is_ours: Callable[[NodeKey | None], bool]
    read_token: str = ""
    host_names: tuple[str, ...] = ()
    logins: list[Callable[[web.Request], bool]] = field(default_factory=list)  # services admit more clients
    # Services let clients without a key read blobs. These functions block.
    grants: list[Callable[[web.Request, Oid], bool]] = field(default_factory=list)
    # This machine's fully qualified name, from the resolver.
    _full_name: list[asyncio.Task[str]] = field(default_factory=list)

    def is_local(self, request: web.Request) -> bool:
        """Whether the request carries this root's token, which only this user can read."""
        return hmac.compare_digest(_bearer(request).encode(), self.local_token.encode())

    def refusal(self, request: web.Request, users: Users | None = None) -> tuple[int, str] | None:
        """The status and message that refuse a request before any handler runs. None if the request is allowed.

        Args:
            users: who may use the route, if it is a local one.
        """
        if request.path in OPEN_PATHS:
            return None
        host = request.headers.get("Host", "")
        if not self.is_our_name(host):
            return (
                403,
                f"{host!r:.100} is not one of this node's names; its owner can add it to the setting host_names",
            )
        is_foreign = request.headers.get("Origin") not in {None, f"http://{host}", f"https://{host}"}
        if is_foreign or _is_for_another_page(request):
            return 403, "cross-origin requests are refused"
        key = self.key_of(request)
        if key is not None and not request.path.startswith(NODE_PATHS):
            # A peer that comes through a relay on this machine appears to have a local address.
            return 403, "nodes may request only files here"
        if users is not None:
            return None if self.is_local(request) or users.admits(request) else (401, NEEDS_TOKEN)
        return self._refusal_of_public_route(request, key)

    def _refusal_of_public_route(self, request: web.Request, key: NodeKey | None) -> tuple[int, str] | None:
        is_look = request.path in LOOK_PATHS
        if (
            not (is_look or self.allow_keys)
            or self.is_local(request)
            or self.is_ours(key)
            or key in self.allow_keys
            or (is_look and self.may_look(request))
            or any(is_let_in(request) for is_let_in in self.logins)
        ):
            return None
        allowed = (
            "this machine, and to clients with the token from the file that read_token names"
            if is_look
            else "listed keys"
        )
        return 401, f"this node answers only to {allowed}"

    async def look_up_name(self, host_header: str) -> None:
        """Resolves this machine's full name once, if that is needed to check a Host header.

        The resolver may take many seconds. Only requests with an unrecognised Host wait for it.
        """
        if not self.is_our_name(host_header):
            if not self._full_name:
                self._full_name.append(asyncio.create_task(in_daemon_thread(socket.getfqdn)))
            await asyncio.shield(self._full_name[0])

    def may_look(self, request: web.Request) -> bool:
        """Whether a client may see the status. Needs the read token, or a local client and no `allow_keys`."""
        return self.has_read_token(request) or (is_from_here(request) and not self.allow_keys)

    def has_read_token(self, request: web.Request) -> bool:
        """Whether the request carries the token for monitoring, as a Bearer token or as a browser's password."""
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() == "basic":
            with suppress(binascii.Error, ValueError):
                given = base64.b64decode(given).decode("utf-8", "replace").partition(":")[2]
        return bool(self.read_token) and hmac.compare_digest(given.strip().encode(), self.read_token.encode())

    def is_allowed_key(self, key: NodeKey) -> bool:
        """Whether a peer with this key may take part."""
        return not self.allow_keys or key in self.allow_keys or self.is_ours(key)

    def is_our_name(self, host_header: str) -> bool:
        """Whether a Host header may be meant for this node: an attacker's domain is not."""
        try:
            host = HostPort.parse(host_header, default_port=80).host.rstrip(".").lower()
        except UsageError:
            return False
        if "." not in host or host.endswith(_LOCAL_SUFFIXES):
            return True
        try:
            ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            names = {self.advertise_host, socket.gethostname(), *self.host_names}
            names |= {task.result() for task in self._full_name if task.done()}
            return host in {name.lower() for name in names}
        return True

    def key_of(self, request: web.Request) -> NodeKey | None:
        """The proven key of the requesting node. None for other clients."""
        tls = request.transport.get_extra_info("ssl_object") if request.transport is not None else None
        with suppress(MegalfsError):
            return key_of(tls.getpeercert(binary_form=True)) if tls is not None else None
        return None


def _is_for_another_page(request: web.Request) -> bool:
    """Whether a browser sent the request for a foreign page, for example to load an image.

    Such a request has no Origin header. Following a link to this node is allowed if the route only displays something.
    """
    is_shown = request.path in LOOK_PATHS or request.path.startswith(NODE_PATHS)
    if is_shown and request.headers.get("Sec-Fetch-Mode") == "navigate":
        return False
    return request.headers.get("Sec-Fetch-Site", "none") not in {"none", "same-origin"}


def _bearer(request: web.Request) -> str:
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def read_token_file(path: str, setting: str = "read_token") -> str:
    """Reads the token from the file that the settings name. Raises ConfigError."""
    if not path:
        return ""
    try:
        word = decode_text(Path(path).read_bytes(), name=f"{setting}: {path!r}").strip()
    except OSError as error:
        raise ConfigError(f"{setting}: cannot read {path!r}: {error}") from error
    if not word:
        raise ConfigError(f"{setting}: {path!r} is empty")
    return word
