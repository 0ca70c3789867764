"""A small blocking HTTP client on the standard library: bounded answers, safe redirects, ranges into buffers.

Runs in threads. Peers and trackers are asked directly; origins may go through the user's proxy. `http.client`
reads a body straight into the caller's buffer, which is what a web seed needs.
"""

import contextlib
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Iterable, Mapping
from datetime import UTC
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urljoin, urlsplit

import msgspec
from msgspec import Struct, field

from megalfs.engine.net import reach, socks
from megalfs.engine.net.retries import NoConnectionError
from megalfs.engine.net.web.idle import idle
from megalfs.engine.net.web.proxy import Proxy
from megalfs.engine.net.web.routes import LinkHeaders, usual_route
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
    UsageError,
)
from megalfs.redact import shown_url as shown_url
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    import http.client

REDIRECTS_MAX = 5
TIMEOUT_S = 10.0
# The lowest average speed after the first TIMEOUT_S. Without it, one byte a second would never time out.
BYTES_PER_S_MIN = 16 << 10
READ_BYTES = 256 << 10
USER_AGENT = "megalfs/0.1"
JSON_BYTES_MAX = 4 << 20
SKIP_S = 0.02  # the wait for the body of a redirect, which usually arrives with its headers
RETRY_AFTER_S_MAX = 30.0  # after this long without data, a pull seeks other sources (manifest_switch_s)
_SPACE_OR_CONTROL = re.compile(r"[\x00-\x20\x7f]")
_SECRET_HEADERS = frozenset({"authorization", "cookie", "proxy-authorization"})


class Reply(Struct, frozen=True):
    """A whole, bounded answer."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    url: str

    def header(self, name: str) -> str:
        """The value of a header, or "" if it is missing. The name is case-insensitive."""
        return next((value for each, value in self.headers.items() if each.lower() == name.lower()), "")

    def read[Shape](self, shape: type[Shape]) -> Shape:
        """The body, which is JSON of that shape; raises RemoteProtocolError."""
        try:
            return msgspec.json.decode(self.body, type=shape)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise RemoteProtocolError(f"{self.url} sent a malformed answer: {error}") from error


def parse_url(url: str) -> SplitResult:
    """Splits an http or https URL.

    Raises:
        UsageError: another scheme, no host, user info, or control characters (header injection).
    """
    if _SPACE_OR_CONTROL.search(url):
        raise UsageError(f"a URL with white space or control characters: {shown_url(url)[:80]!r}")
    try:
        parts = urlsplit(url)
        port_is_valid = parts.port is None or parts.port > 0
    except ValueError as error:
        raise UsageError(f"not a URL: {shown_url(url)[:80]!r} ({error})") from error
    if parts.scheme not in {"http", "https"} or not parts.hostname or not port_is_valid:
        raise UsageError(f"not an http or https URL: {shown_url(url)[:80]!r}")
    if parts.username is not None or parts.password is not None:
        raise UsageError(
            "a URL must not carry a user name or password", hint="credentials do not belong in links"
        )
    return parts


def check_status(status: int, url: str) -> None:
    """Raises the MegalfsError for an HTTP status, unless it is 2xx."""
    if 200 <= status < 300:
        return
    if status in {404, 410}:
        raise NotFoundError(f"{url} does not exist ({status})")
    if status in {401, 407}:
        raise NotAuthorisedError(f"{url} requires a login ({status})")
    if status in {403, 429, 451}:
        raise OriginRefusedError(f"{url} refused ({status})")
    if status >= 500 or status == 408:
        raise TemporaryError(f"{url} is unavailable ({status})")
    raise RemoteProtocolError(f"{url} answers with status {status}")


def retry_after_s(value: str | None, date: str | None = None) -> float | None:
    """The seconds that a Retry-After header requests (RFC 9110 section 10.2.3); None without the header.

    Args:
        date: the Date header of the same response. An absolute time refers to the server's clock.
    """
    text = (value or "").strip()
    if text.isascii() and text.isdecimal():
        return float(text[:10])
    try:
        when = _timestamp(text)
    except ValueError:
        return None
    now = time.time()  # noqa: TID251 - compared with another host's clock
    with contextlib.suppress(ValueError):
        now = _timestamp(date or "")
    return max(0.0, when - now)


def _timestamp(text: str) -> float:
    """A date of HTTP, in any of its three forms; all mean UTC."""
    from email.utils import parsedate_to_datetime

    found = parsedate_to_datetime(text)
    return (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()


def connection_errors() -> tuple[type[Exception], ...]:
    """The errors of a request or of reading its answer. As a function, it imports `http.client` only when needed."""
    from http.client import HTTPException

    return OSError, HTTPException


class HttpConnection:
    """One kept-alive connection to one host, through a proxy if `proxies` names one.

    GET and HEAD requests use an idle connection of this process if there is one. Connections to nodes are not shared.
    """

    def __init__(
        self,
        parts: SplitResult,
        *,
        proxies: Mapping[str, str],
        timeout_s: float = TIMEOUT_S,
        private: SigningKey | None = None,
        context: ssl.SSLContext | None = None,
    ) -> None:
        """
        Args:
            private: the key to authenticate with, if the host is a node.
            context: the certificates to trust, if the user configured them for this host.
        """
        from megalfs.engine.net.tls_socket import system_context
        from megalfs.engine.net.web.transports import NodeConnection, PlainConnection, TlsConnection

        assert parts.hostname is not None
        self.parts = parts
        self.answer_s = 0.0  # from the last request to its answer, without handshakes
        self._proxy = through = Proxy.of(parts, proxies) if proxies else None
        if through is not None:
            reach.name([f"http://{HostPort(through.host, through.port)}"])
            reach.check_unresolved(parts.geturl())
        self._is_absolute = through is not None and parts.scheme == "http"
        self._is_cut = self._is_connecting = False
        self._pid = os.getpid()
        self._cutting = threading.Lock()  # a late `cut` must not hit the socket's next user
        self._response: http.client.HTTPResponse | None = None  # the last one, if its socket may be shared
        # `http.client` forgets both if the server will close the connection.
        self._detached: tuple[socket.socket, http.client.HTTPResponse] | None = None
        host, port = parts.hostname, parts.port
        if private is not None:
            self.http: http.client.HTTPConnection = NodeConnection(
                host, port, timeout=timeout_s, private=private
            )
        elif parts.scheme == "https":
            context = context or system_context()
            self.http = TlsConnection(host, port, timeout=timeout_s, context=context, proxy=through)
        else:
            self.http = PlainConnection(host, port, timeout=timeout_s, proxy=through)
        self._way = (
            None if private else (parts.scheme, host, parts.port, repr(through), socks.server(), context)
        )

    def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | Iterable[bytes] | None = None,
    ) -> http.client.HTTPResponse:
        """Sends one request and returns the answer with its body unread; raises TemporaryError."""
        from http.client import BadStatusLine

        self._leave_to_parent()
        parts = urlsplit(url)
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        if self._is_absolute:
            target = f"{parts.scheme}://{parts.netloc}{target}"
        sent = {"User-Agent": USER_AGENT, "Accept-Encoding": "identity", **headers}
        if self._proxy is not None and self._is_absolute:
            sent |= self._proxy.headers
        self._response, is_shared = None, self._way is not None and method in {"GET", "HEAD"}
        if is_shared and self.http.sock is None and (sock := idle.take(self._way)) is not None:
            sock.settimeout(self.http.timeout)
            self.http.sock = sock
        if self._is_cut:
            self.cut()  # the earlier call left the socket open if it was idle
        is_kept = self.http.sock is not None
        try:
            try:
                response = self._send(method, target, body, sent)
            except ConnectionError, BadStatusLine:
                if not is_kept or self._is_cut or method == "POST":
                    raise
                self.close()  # servers close idle connections silently: RFC 9112 section 9.3.1
                response = self._send(method, target, body, sent)
        except connection_errors() as error:
            raise self._silence(error) from error
        if self._proxy is not None:
            if response.status == 407:
                self.close()
            self._proxy.check_answer(response.status)
        is_final = response.status >= 200  # `http.client` skips no interim response but 100
        self._response = response if is_shared and is_final else None
        return response

    def _leave_to_parent(self) -> None:
        """Drops a socket that was inherited by a fork. Two processes would read parts of each other's answers."""
        if self._pid != os.getpid():
            self._pid, self._response, self._detached = os.getpid(), None, None
            self.http.close()

    def skip_body(self) -> None:
        """Reads the body of a redirect if it has arrived, so that the connection stays usable after `close`."""
        if self._response is not None and self._response.length and self.http.sock is not None:
            with contextlib.suppress(*connection_errors()):
                self.http.sock.settimeout(SKIP_S)
                self._response.read1(READ_BYTES)

    def _send(
        self, method: str, target: str, body: bytes | Iterable[bytes] | None, headers: Mapping[str, str]
    ) -> http.client.HTTPResponse:
        self._connect()
        asked_at = time.monotonic()
        self.http.request(method, target, body=body, headers=headers)
        sock, response = self.http.sock, self.http.getresponse()
        self.answer_s = time.monotonic() - asked_at
        self._detached = (sock, response) if response.will_close else None
        return response

    def open(self) -> None:
        """Connects ahead of `request`, if necessary. Raises TemporaryError."""
        try:
            self._connect()
        except OSError as error:
            raise self._silence(error) from error

    def _connect(self) -> None:
        if self._proxy is not None:
            self._proxy.check_login()
        self._is_connecting = self.http.sock is None
        if self._is_connecting:
            self.http.connect()
        self._is_connecting = False

    def _silence(self, error: Exception) -> MegalfsError:
        self.close()
        if self._proxy is not None:
            self._proxy.check_answer(error)
        why = getattr(error, "strerror", None) or str(error) or type(error).__name__
        through = f" through {self._proxy}" if self._proxy is not None else ""
        kind = NoConnectionError if self._is_connecting else TemporaryError
        return kind(f"{self.parts.netloc} did not answer{through}: {why}")

    def cut(self) -> None:
        """Aborts the connection, which wakes any thread that is blocked on it. An idle socket stays open."""
        with self._cutting, contextlib.suppress(OSError):
            self._is_cut = True
            sock, detached = self.http.sock, self._detached
            if sock is None and detached is not None:
                sock = detached[0]
            if sock is not None and not self._is_idle:
                sock.shutdown(socket.SHUT_RDWR)

    @property
    def _is_idle(self) -> bool:
        return (response := self._response) is not None and response.length == 0

    def close(self) -> None:
        """Passes the socket to `idle` if the last response was read to its end. Otherwise closes it."""
        self._leave_to_parent()
        with self._cutting:
            sock, self._response = self.http.sock if self._is_idle else None, None
            if sock is not None:
                self.http.sock = None
            detached, self._detached = self._detached, None
        self.http.close()
        if detached is not None:
            detached[1].close()
        if sock is not None:
            idle.put(self._way, sock)


class HttpClient(Struct, frozen=True):
    """Sends short requests, and limits the size of responses.

    Attributes:
        proxies: maps a scheme to a proxy URL, and "no" to the exempt hosts.
        private: the key to authenticate with. If set, the server must be a node and prove its own key.
    """

    proxies: Mapping[str, str] = field(default_factory=dict)
    private: SigningKey | None = None
    timeout_s: float = TIMEOUT_S

    def get(
        self, url: str, *, bytes_max: int = JSON_BYTES_MAX, headers: Mapping[str, str] | None = None
    ) -> Reply:
        """Gets a whole body of at most `bytes_max` bytes, whatever the status; follows safe redirects."""
        return self._exchange("GET", url, bytes_max=bytes_max, headers=headers or {}, body=None)

    def head(self, url: str, *, headers: Mapping[str, str] | None = None) -> Reply:
        """Sends a HEAD request. Does not follow redirects."""
        return self._exchange("HEAD", url, bytes_max=0, headers=headers or {}, body=None)

    def post(self, url: str, body: bytes, *, headers: Mapping[str, str] | None = None) -> Reply:
        """Posts a body; the answer is bounded like `get`'s."""
        return self._exchange("POST", url, bytes_max=JSON_BYTES_MAX, headers=headers or {}, body=body)

    def send(
        self,
        method: str,
        url: str,
        body: bytes | None,
        *,
        headers: Mapping[str, str],
        bytes_max: int = JSON_BYTES_MAX,
    ) -> Reply:
        """Sends a request with any method. Only a GET follows redirects."""
        return self._exchange(method, url, bytes_max=bytes_max, headers=headers, body=body)

    def _exchange(
        self, method: str, url: str, *, bytes_max: int, headers: Mapping[str, str], body: bytes | None
    ) -> Reply:
        sent, route = headers, headers.route if isinstance(headers, LinkHeaders) else usual_route
        for _ in range(REDIRECTS_MAX + 1):
            connection = HttpConnection(
                parse_url(url), proxies=self.proxies, timeout_s=self.timeout_s, private=self.private
            )
            deadline = threading.Timer(self.timeout_s, connection.cut)
            deadline.daemon = True
            deadline.start()
            try:
                response = connection.request(method, url, headers={**route(url).headers, **sent}, body=body)
                deadline.cancel()
                is_redirect = response.status in {301, 302, 303, 307, 308}
                if is_redirect and method == "GET" and self.private is None:
                    connection.skip_body()
                    url, sent = follow(url, response.headers.get("Location", ""), sent)
                    continue
                content = _read(response, bytes_max, url, timeout_s=self.timeout_s)
                return Reply(response.status, dict(response.headers), content, url)
            finally:
                deadline.cancel()
                connection.close()
        raise RemoteProtocolError(f"{url} redirects more than {REDIRECTS_MAX} times")


def follow(url: str, location: str, headers: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """The URL and headers for a redirect. Drops credentials if the host changes, and refuses https to http."""
    target = urljoin(url, location)
    try:
        old, new = parse_url(url), parse_url(target)
    except UsageError as error:
        raise RemoteProtocolError(f"{url} redirects to an unusable URL: {error}") from error
    if old.scheme == "https" and new.scheme == "http":
        raise RemoteProtocolError(f"{url} redirects from https to http")
    reach.lead(url, target)
    kept = dict(headers)
    if (old.hostname, old.port) != (new.hostname, new.port):
        kept = {name: value for name, value in kept.items() if name.lower() not in _SECRET_HEADERS}
    return target, kept


def _read(response: http.client.HTTPResponse, bytes_max: int, url: str, *, timeout_s: float) -> bytes:
    body = bytearray()
    started_s = time.monotonic()
    try:
        while block := response.read1(READ_BYTES):
            body += block
            if len(body) > bytes_max:
                raise RemoteProtocolError(f"{url} answers with more than {bytes_max} bytes")
            if time.monotonic() - started_s > timeout_s + len(body) / BYTES_PER_S_MIN:
                raise TemporaryError(f"{url} answers too slowly")
    except connection_errors() as error:
        raise TemporaryError(f"{url} stopped in the middle of its answer") from error
    if response.length:  # read1 does not report a truncated body
        raise TemporaryError(f"{url} stopped in the middle of its answer")
    return bytes(body)
