"""Selects the HTTP proxy for an origin from the environment, and records which variable named it."""

import base64
import ipaddress
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import SplitResult, quote, unquote, urlsplit

from msgspec import Struct

from megalfs.engine.net import socks
from megalfs.engine.net.retries import REFUSED_S
from megalfs.errors import NotAuthorisedError, UsageError
from megalfs.syntax.hostport import HostPort

DEFAULT_PORTS = {"http": 80, "https": 443}
REFUSALS_MAX = 2  # in a row; one may be the proxy's own fault
_refusals: dict[str, tuple[int, float]] = {}  # their count and the time of the last one, by `Proxy.url`


class Proxy(Struct, frozen=True):
    """One proxy. Errors include its `str()`, so that its refusal is not mistaken for the origin's."""

    host: str
    port: int
    variable: str
    headers: Mapping[str, str]  # a login, where the variable has one
    is_tls: bool = (
        # Set by https:// in the variable. The proxy's certificate is then checked, and the login is encrypted.
        False
    )

    @classmethod
    def of(cls, parts: SplitResult, proxies: Mapping[str, str]) -> Proxy | None:
        """The proxy for a URL, or None. The setting `socks` replaces all HTTP proxies.

        Args:
            proxies: maps `http`, `https` and `all` to URLs, and `no` to the hosts that are reached directly.

        Raises:
            UsageError: the variable does not name an HTTP proxy.
        """
        variable = next((name for name in (parts.scheme, "all") if proxies.get(name)), None)
        if variable is None or socks.server() or _is_exempt(parts, proxies.get("no", "")):
            return None
        text = proxies[variable]
        scheme, _, rest = (text if "://" in text else f"http://{text}").partition("://")
        login, _, address = rest.rpartition("@")
        with suppress(ValueError):  # an invalid port or IPv6 address
            # A password may contain characters that end the host part of a URL.
            found = urlsplit(f"{scheme}://{quote(login, safe=':%')}{'@' if login else ''}{address}")
            if found.scheme in DEFAULT_PORTS and found.hostname:
                port = found.port or DEFAULT_PORTS[found.scheme]
                is_tls = found.scheme == "https"
                return cls(found.hostname, port, f"{variable}_proxy", login_headers(found), is_tls)
        raise UsageError(
            f"{variable}_proxy names {scheme}://{address.partition('/')[0]}, which is not an HTTP proxy",
            hint=f"unset it, or add {parts.hostname} to no_proxy",
        )

    @property
    def url(self) -> str:
        """With its login, escaped as the libraries need it."""
        pair = base64.b64decode(self.headers.get("Proxy-Authorization", "").removeprefix("Basic "))
        user, _, password = pair.partition(b":")
        login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if pair else ""
        return f"{'https' if self.is_tls else 'http'}://{login}{HostPort(self.host, self.port)}"

    def check_login(self) -> None:
        """Call it before a request. Raises NotAuthorisedError while a refused login rests."""
        count, last_at = _refusals.get(self.url, (0, 0.0))
        if count >= REFUSALS_MAX and time.monotonic() < last_at + REFUSED_S:
            raise self._refusal()

    def check_answer(self, answer: int | Exception) -> None:
        """Takes a request's status or error. Raises NotAuthorisedError if this proxy has refused it."""
        if (
            answer == 407
            or "Tunnel connection failed: 407" in f"{answer} {getattr(answer, '__context__', '')}"
        ):
            if self.headers:
                _refusals[self.url] = _refusals.get(self.url, (0, 0.0))[0] + 1, time.monotonic()
            raise self._refusal()
        if isinstance(answer, int):
            _refusals.pop(self.url, None)

    def _refusal(self) -> NotAuthorisedError:
        if self.headers:
            hint = "correct the password in its URL; a running process sends this one once an hour"
            return NotAuthorisedError(f"{self} refused the login (407)", hint=hint)
        return NotAuthorisedError(
            f"{self} requires a login", hint="put USER:PASSWORD@ before the host in its URL"
        )

    def __str__(self) -> str:
        return f"the proxy {self.host}:{self.port} ({self.variable})"


def login_headers(parts: SplitResult) -> dict[str, str]:
    """The header for the login in a proxy's URL, in UTF-8."""
    if parts.username is None:
        return {}
    pair = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
    return {"Proxy-Authorization": f"Basic {base64.b64encode(pair).decode()}"}


def _is_exempt(parts: SplitResult, exceptions: str) -> bool:
    """Whether `no_proxy` names the host, its domain, or a network that its address is in.

    The syntax is that of curl and Go ("Environment variables" in curl's manual, Go's x/net/http/httpproxy). Commas or
    spaces separate entries. `*` matches all hosts. An entry with a port matches only that port.
    """
    host, port = (parts.hostname or "").rstrip("."), parts.port or DEFAULT_PORTS[parts.scheme]
    return any(_covers(entry.lower(), host, port) for entry in re.split(r"[,\s]+", exceptions) if entry)


def _covers(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    with suppress(ValueError):  # before ports: an IPv6 address has colons of its own
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    name, colon, only = entry.rpartition(":")
    if colon and only.isdecimal() and not entry.endswith("]"):
        return int(only) == port and _covers(name, host, port)
    name = entry.removeprefix("*").strip(".")
    return bool(name) and (host == name or host.endswith(f".{name}"))
