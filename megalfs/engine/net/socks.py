"""The setting `socks`: every connection of this process leaves through one SOCKS5 server, which also resolves names.

Loopback stays direct. Code that cannot use the server calls `direct`, which refuses. This module reads the setting
itself, so an entry point cannot forget to pass it.
"""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs import on_disk
from megalfs.config import PERSONA_FILE, load, root_path
from megalfs.engine.net.extras import add_packages
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.errors import ConfigError, NotFoundError, PolicyError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    import aiohttp

CONNECT_S_MAX = 60.0  # Tor may have to build a circuit first
USER_FILE = "socks-user"  # in a root: Tor gives each user name its own circuits
LOOPBACK = "127.0.0.1"
_WILDCARDS = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - compared
_ENVIRON = os.environ  # noqa: TID251 - see the module's docstring


class SocksError(ConnectionError):
    """The SOCKS server is down, or could not connect. The message names the server."""


class BypassError(PermissionError):
    """An operation would bypass the SOCKS server."""


def server() -> HostPort | None:
    """The server of this process. Raises ConfigError if the settings cannot be read."""
    return _configured(_ENVIRON.get("MEGALFS_SOCKS"), _ENVIRON.get("MEGALFS_ROOT"))


@cache
def _configured(*_variables: str | None) -> HostPort | None:
    """Reads the files once. A program that imports megalfs may still set the variables later."""
    return load(flags={}, environ=_ENVIRON).socks


def check_unchanged(variable: str) -> None:
    """Raises PolicyError if the user has chosen a server since this node started.

    Args:
        variable: MEGALFS_SOCKS of the command that asks this node to connect.
    """
    wanted = variable
    with suppress(ConfigError):  # a node keeps its settings while the file is broken
        wanted = wanted or str(load(flags={}, environ=_ENVIRON).socks or "")
    if wanted and HostPort.parse(wanted) != server():
        raise PolicyError(
            f"the running node does not use the SOCKS server {wanted}",
            hint="megalfs node stop, then start it with the setting socks",
        )


def is_used_for(host: str) -> bool:
    """Whether connections to a host go through the server."""
    return not _is_local(host) and server() is not None


def _is_local(host: str) -> bool:
    return host == "localhost" or is_loopback(host)


def direct(what: str) -> None:
    """Raises PolicyError if a server is set. `what` names an operation that cannot use it."""
    if server() is not None:
        raise PolicyError(f"{what} cannot go through the SOCKS server {server()} (setting socks)")


def listen_at(address: HostPort) -> HostPort:
    """The address to bind: with a server, loopback replaces all interfaces. Raises ConfigError for another host."""
    if not is_used_for(address.host):
        return address
    if address.host not in _WILDCARDS:
        raise ConfigError(f"with the setting socks a node listens on loopback only, not on {address}")
    return HostPort(LOOPBACK, address.port)


def host_name() -> str:
    """This machine's name as other nodes may learn it. It often contains the user's name, so a persona hides it."""
    with suppress(OSError, NotFoundError):
        if on_disk.exists(root_path(_ENVIRON) / PERSONA_FILE):
            return "anonymous"
    return "anonymous" if server() else socket.gethostname()


# --- connections -----------------------------------------------------------------------------------------------


def proxy_url(address: HostPort, user: str, scheme: str = "socks5h") -> str:
    """The server as git and curl name it."""
    return f"{scheme}://{user}:{user}@{address}" if user else f"{scheme}://{address}"


def url(scheme: str = "socks5h") -> str:
    """`proxy_url` of this process; empty without a server."""
    address, user = server(), ""
    if address is None:
        return ""
    with suppress(OSError, NotFoundError):
        user = user_of(root_path(_ENVIRON))
    return proxy_url(address, user, scheme)


def user_of(root: Path) -> str:
    """A root's user name at the server; empty if it has none."""
    with suppress(OSError):
        user = (root / USER_FILE).read_text(encoding="ascii", errors="ignore").strip()
        return user if user.isalnum() else ""
    return ""


def git_settings(proxy: str) -> dict[str, str]:
    """The settings by which git and git-lfs use a `proxy_url`. ssh and git:// would connect directly."""
    return {
        "http.proxy": proxy,
        "protocol.ssh.allow": "never",
        "protocol.git.allow": "never",
        "core.sshCommand": "false",
    }


@contextmanager
def _mapped() -> Iterator[None]:
    """Turns the libraries' exceptions into SocksError."""
    try:
        yield
    except ImportError as error:
        raise ConfigError(
            f"the setting socks needs {error.name}", hint=add_packages("python-socks", "aiohttp-socks")
        ) from error
    except Exception as error:
        kind = type(error)
        if not kind.__module__.startswith(("python_socks", "aiohttp_socks")):
            raise
        why = "does not answer" if kind.__name__ == "ProxyConnectionError" else f"reports: {error}"
        raise SocksError(f"the SOCKS server {server()} {why}") from error


async def connect(host: str, port: int) -> socket.socket:
    """A non-blocking connection through the server. Raises OSError."""
    with _mapped():
        from python_socks.async_.asyncio import Proxy

        return await Proxy.from_url(url("socks5"), rdns=True).connect(host, port, timeout=CONNECT_S_MAX)


def open_socket(host: str, port: int, timeout_s: float) -> socket.socket:
    """A blocking connection through the server. Raises OSError."""
    with _mapped():
        from python_socks.sync import Proxy

        sock = Proxy.from_url(url("socks5"), rdns=True).connect(host, port, timeout=CONNECT_S_MAX)
    sock.settimeout(timeout_s)
    return sock


def connector() -> aiohttp.BaseConnector | None:
    """The connector for an `aiohttp.ClientSession`; None without a server."""
    if server() is None:
        return None
    import aiohttp

    with _mapped():
        from aiohttp_socks import ProxyConnector

    local = aiohttp.TCPConnector()

    class Connector(ProxyConnector):
        async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> Any:
            if _is_local(req.url.host or ""):
                return await local.connect(req, *args, **kwargs)
            with _mapped():
                return await super().connect(req, *args, **kwargs)

        async def close(self, **kwargs: Any) -> None:
            await local.close()
            await super().close(**kwargs)

    return Connector.from_url(url("socks5"), rdns=True)


# --- the guard -------------------------------------------------------------------------------------------------


@cache
def enforce() -> None:
    """Makes Python refuse each direct connection, datagram and DNS query of this process, also those of libraries.

    Only megalfs's own programs call this. A program that imports megalfs keeps its own connections.
    """
    address = server()
    if address is None:
        return
    own = {address.host}  # the server's own name is the only one that this machine resolves
    with suppress(OSError):
        own |= {str(found[4][0]) for found in socket.getaddrinfo(address.host, address.port)}

    def check(event: str, args: tuple[Any, ...]) -> None:
        if event in {"socket.connect", "socket.sendto", "socket.sendmsg"}:
            if args[0].family in {socket.AF_INET, socket.AF_INET6} and args[1] is not None:
                host, port = args[1][:2]
                if not _is_local(host) and not (host in own and port == address.port):
                    raise BypassError(f"a connection to {host} would bypass the SOCKS server {address}")
        elif event in {"socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"}:
            host = os.fsdecode(args[0] or LOOPBACK)
            is_query = event == "socket.gethostbyaddr" or not (host in own or _is_numeric(host))
            if is_query and not _is_local(host):
                raise BypassError(f"a DNS query for {host} would bypass the SOCKS server {address}")

    sys.addaudithook(check)


def _is_numeric(host: str) -> bool:
    """Whether the resolver reads a host as an address, without a query."""
    with suppress(OSError):
        return bool(socket.inet_pton(socket.AF_INET6, host) if ":" in host else socket.inet_aton(host))
    return False
