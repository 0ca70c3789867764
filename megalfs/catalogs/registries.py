"""`oci://` and `ollama://`: a manifest lists the oids of its files. The login follows the server's challenge.

The protocol is the OCI distribution specification, with Docker's token authentication.
"""

import ipaddress
import re
import secrets
import socket
import ssl
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlencode, urlsplit

from msgspec import Struct

from megalfs.catalogs.core.manifests import INDEX_TYPES, MANIFEST_TYPES, listing_of
from megalfs.catalogs.logins import DOCKER_HUB, Login, may_log_in, ollama_signature, registry_login
from megalfs.engine.net import reach, socks
from megalfs.engine.net.web.http import HttpClient, Reply, parse_url
from megalfs.engine.net.web.refusals import check_reply, with_reason
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import NotAuthorisedError, NotFoundError, RemoteProtocolError, TemporaryError, UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry, Listing
    from megalfs.engine.net.web.routes import LinkHeaders

FRESH_S = 1.0  # all connections of a pull find their token expired at once, and share the next one
EXPIRED = frozenset(
    {400, 401, 403, 404}
)  # Amazon's ECR answers an expired login with 403, and others differ again
_ACCEPT = {"Accept": ", ".join((*MANIFEST_TYPES, *INDEX_TYPES))}
_PARAMETER = re.compile(r'(\w+)=(?:"([^"]*)"|([^\s,]*))')
_WORD = re.compile(r"[!-~]+\Z")


class _Token(Struct):
    token: str | None = None
    access_token: str | None = None


class RegistryCatalog:
    """Thread-safe."""

    def __init__(self, address: Address, user: User) -> None:
        self._address = address
        self._user = user
        self._client = HttpClient(proxies=user.proxies)
        self._host, self._repository = address.host, address.path
        if address.host in {"docker.io", "index.docker.io"}:
            self._host, self._repository = (
                DOCKER_HUB,
                address.path if "/" in address.path else f"library/{address.path}",
            )
        self._server = f"https://{self._host}"
        self._challenge = ""
        self._has_login = False
        self._login: dict[str, str] = {}
        self._logged_in_at = -FRESH_S
        self._helper_error: NotAuthorisedError | None = None
        self._lock = threading.Lock()
        self._last: tuple[str, Listing] | None = None  # with the digest that the registry gave it

    def list(self) -> Listing:
        """As `Catalog.list`. A repeated call asks with HEAD, which registries do not count against their limits."""
        address = self._address
        path = f"manifests/{address.tag if address.digest is None else f'sha256:{address.digest}'}"
        if self._last is not None and self._last[0]:
            head = self._ask("HEAD", path)
            if head.status == 200 and head.header("Docker-Content-Digest") == self._last[0]:
                return self._last[1]
        reply = self._ask("GET", path)
        if reply.status == 404:
            raise NotFoundError(with_reason(f"{address} does not exist", reply))
        self._check(reply)
        self._last = reply.header("Docker-Content-Digest"), listing_of(address, reply.body)
        return self._last[1]

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""
        url = f"{self._server}/v2/{self._repository}/blobs/sha256:{entry.oid}"
        shown = f"'{escape_for_terminal(entry.path)}' of {self._address}"
        return url, self._user.headers(self._login, renew=self._renew, shown=shown)

    def _renew(self, url: str, status: int) -> tuple[str, Mapping[str, str]]:
        if status == 401 or (status in EXPIRED and self._challenge):
            self._log_in(self._challenge or self._client.head(url).header("WWW-Authenticate"))
        return url, self._login

    def _check(self, reply: Reply, *, is_of_login: bool = False) -> None:
        if reply.status in {401, 403} or (is_of_login and reply.status == 400):  # OAuth refuses with 400
            hint = f"docker login {self._host}, or oras login; a registry also says so of a wrong name"
            if self._helper_error is not None:
                hint = str(self._helper_error)
            elif not may_log_in(self._server):
                hint = "megalfs sends no login to a registry without TLS"
            elif self._address.scheme == "ollama":
                hint = f"check the name; a private model needs ollama signin, or docker login {self._host}"
            text = f"{self._address} needs a login that may read it ({reply.status})"
            if self._has_login:
                text = f"{self._address} refused the login ({reply.status})"
            raise NotAuthorisedError(with_reason(text, reply), hint=hint)
        check_reply(reply, str(self._address))

    def _ask(self, method: str, path: str) -> Reply:
        """Sends a request, and repeats it once if a new login may help."""
        sent, reply = self._login, self._send(method, path)
        challenge = reply.header("WWW-Authenticate") or self._challenge
        if reply.status != 401 and not (reply.status in EXPIRED and challenge):
            return reply
        self._log_in(challenge)
        return reply if self._login == sent else self._send(method, path)

    def _send(self, method: str, path: str) -> Reply:
        reach.guide(self._server)
        url = f"{self._server}/v2/{self._repository}/{path}"
        try:
            return self._client.send(method, url, None, headers=_ACCEPT | self._login)
        except TemporaryError as error:
            cause = error.__cause__
            lacks_tls = isinstance(cause, ssl.SSLError) and not isinstance(
                cause, ssl.SSLCertVerificationError
            )
            is_closed = isinstance(cause, ConnectionRefusedError) and urlsplit(self._server).port is None
            if not (self._server.startswith("https:") and (lacks_tls or is_closed)):
                raise
            if not self._may_be_plain():
                error.hint = "a registry without TLS needs @sha256:DIGEST, or its network in the setting plain_networks"
                raise
        self._server, self._login = f"http://{self._host}", {}
        try:
            return self._send(method, path)
        except TemporaryError:
            self._server = f"https://{self._host}"  # it may only be restarting
            raise

    def _may_be_plain(self) -> bool:
        """Whether the network cannot change the manifest."""
        if self._address.digest is not None or may_log_in(f"http://{self._host}"):
            return True
        host = urlsplit(self._server).hostname or ""
        networks = [ipaddress.ip_network(each, strict=False) for each in self._user.plain_networks]
        if networks and not socks.is_used_for(host):
            with suppress(OSError):
                addresses = [ipaddress.ip_address(each[4][0]) for each in socket.getaddrinfo(host, None)]
                return all(any(each in network for network in networks) for each in addresses)
        return False

    def _log_in(self, challenge: str) -> None:
        with self._lock:
            if challenge == self._challenge and time.monotonic() < self._logged_in_at + FRESH_S:
                return
            login, self._helper_error, is_safe = None, None, may_log_in(self._server)
            try:
                login = registry_login(self._user.environ, self._host, self._repository) if is_safe else None
            except NotAuthorisedError as error:  # a public repository needs no helper
                self._helper_error = error
            self._has_login = login is not None
            kind, _, rest = challenge.partition(" ")
            if kind.lower() == "bearer":
                asked = {name.lower(): quoted or bare for name, quoted, bare in _PARAMETER.findall(rest)}
                value = f"Bearer {self._token(asked, login)}"
            elif login is not None:
                value = login.basic
            else:
                value = ""
            self._login = {"Authorization": value} if value else {}
            self._challenge, self._logged_in_at = challenge, time.monotonic()

    def _token(self, asked: Mapping[str, str], login: Login | None) -> str:
        if login is not None and _WORD.match(login.registry_token):
            return login.registry_token
        try:
            host = parse_url(realm := asked.get("realm", "")).netloc
        except UsageError as error:
            raise RemoteProtocolError(
                f"{self._host} names an unusable server for its tokens: {error}"
            ) from error
        reach.lead(self._server, realm)
        if not may_log_in(realm):
            login = None
        fields = {"scope": f"repository:{self._repository}:pull"}
        fields |= {"service": asked["service"]} if asked.get("service") else {}
        if login is not None and login.identity_token:
            fields |= {
                "grant_type": "refresh_token",
                "refresh_token": login.identity_token,
                "client_id": "megalfs",
            }
            form = {"Content-Type": "application/x-www-form-urlencoded"}
            reply = self._client.post(realm, urlencode(fields).encode(), headers=form)
        else:
            signs = (
                login is None
                and self._address.scheme == "ollama"
                and host == self._host
                and may_log_in(realm)
            )
            if signs:
                fields |= {"nonce": secrets.token_urlsafe(16), "ts": str(int(time.time()))}  # noqa: TID251 - for the server
            url = f"{realm}{'&' if '?' in realm else '?'}{urlencode(sorted(fields.items()))}"
            proof = ollama_signature(self._user.environ, url) if signs else login and login.basic
            reply = self._client.get(url, headers={"Authorization": proof} if proof else {})
        self._check(reply, is_of_login=True)
        found = reply.read(_Token)
        if not _WORD.match(token := found.token or found.access_token or ""):
            raise RemoteProtocolError(f"{host} sent no token")
        return token
