"""The source of an address decides whether we may dial it, and whether we reveal our identity to it.

An address that the user typed or configured is always allowed. Any other address is checked at dial time, after name
resolution, by the rule in `engine/protocol/endpoints.py`. Such an address may lead to this machine only if one of the
user's own nodes listens there. This exception lets people try out several nodes on one machine. Each listening node
marks its port with a locked file while it runs.
"""

import fcntl
import os
import socket
import stat
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from urllib.parse import urlsplit

from megalfs import on_disk
from megalfs.engine.net import socks
from megalfs.engine.protocol.endpoints import endpoint_fault, is_loopback, meanings
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.errors import PolicyError
from megalfs.syntax.hostport import HostPort

MARK_TRIES, MARK_PAUSE_S = 25, 0.02
CONNECT_S_MIN = 2.0  # for each address of a host; TCP repeats a lost SYN after one second

Endpoint = HostPort | str
"""An address, or a URL."""

_named: set[tuple[str, int]] = set()
_guides: set[tuple[str, int]] = set()
_led: set[tuple[str, int]] = set()
_redirect_networks: list[str] = []


def name(endpoints: Iterable[Endpoint]) -> None:
    """Records addresses that the user named on the command line, in the settings or in git's configuration."""
    _named.update(map(_key, endpoints))


def is_named(endpoint: Endpoint) -> bool:
    """Whether the user named this host and port."""
    return _key(endpoint) in _named


def guide(url: str) -> None:
    """Like `name`, but also trusts the server's redirects, such as from a Hub mirror to its storage.

    This applies to servers in the user's own network, and to their redirects within it.
    """
    if url:
        name([url])
        _guides.add(_key(url))


def allow_redirects(networks: Iterable[str]) -> None:
    """Applies the setting `redirect_networks`."""
    _redirect_networks[:] = networks


def lead(url: str, target: str) -> None:
    """Checks a redirect from a server that was passed to `guide`, or that such a server redirected to. Blocks.

    Raises:
        PolicyError: a public server redirects to an internal address.
    """
    if _key(url) not in _guides or not (sources := _addresses(url)):
        return
    if is_named(url) and all(map(is_loopback, sources)):
        _led.add(_key(target))
    elif all(map(_is_public, sources)) and not is_named(target):
        if refused := [each for each in _addresses(target) if not (_is_public(each) or _is_allowed(each))]:
            raise PolicyError(
                f"{_key(url)[0]} is a public server, and redirects to the internal address {_key(target)[0]}",
                hint=f"if that is its storage, add {refused[0]} or its network to the setting redirect_networks",
            )
        _guides.add(_key(target))


def _addresses(url: str) -> list[str]:
    """The addresses of a URL's host; none if only a proxy resolves it."""
    host, port = _key(url)
    if host and not socks.is_used_for(host):
        with suppress(OSError, UnicodeError):
            return [str(entry[4][0]) for entry in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    return []


def _is_allowed(address: str) -> bool:
    found = ip_address(address.partition("%")[0])
    return any(found in ip_network(each, strict=False) for each in _redirect_networks)


def _is_public(address: str) -> bool:
    return all(each.is_global for each in meanings(ip_address(address.partition("%")[0])))


def _key(endpoint: Endpoint) -> tuple[str, int]:
    """The host and port that are dialled first. For a node at a relay, these are the relay's."""
    if not isinstance(endpoint, HostPort):
        try:
            parts = urlsplit(endpoint)
            port = parts.port or (443 if parts.scheme == "https" else 80)
            endpoint = HostPort(parts.hostname or "", port)
        except ValueError:  # an invalid URL cannot be dialled
            return "", 0
    relay, _ = split_relayed(endpoint) or (endpoint, None)
    return relay.host.lower(), relay.port


def check_endpoint(endpoint: HostPort, address: str) -> None:
    """Checks that `endpoint`, which resolved to `address`, may be dialled.

    Raises:
        PolicyError: the address is allowed only if the user names it, and the user did not.
    """
    if is_named(endpoint):
        return
    fault = endpoint_fault(address, endpoint.port)
    is_ours = is_loopback(address) and (_key(endpoint) in _led or _is_ours(endpoint.port))
    if fault is not None and not is_ours and is_loopback(address):
        raise PolicyError(
            f"no node of yours listens at {endpoint}, "
            "and links and peers may not lead to other programs on this machine",
            hint=f"start that node again; if another user runs it, add --peer {endpoint}",
        )
    if fault is not None and not is_ours:
        raise PolicyError(
            f"{endpoint} is not dialled, since you did not name it: {fault}",
            hint=f"if you trust that host, name it yourself, such as with --peer {endpoint}",
        )


def check_unresolved(url: Endpoint) -> None:
    """Like `check_endpoint`, for when a proxy resolves names. Only a literal address in the URL can be checked."""
    host, port = _key(url)
    address = "127.0.0.1" if host == "localhost" else host
    with suppress(OSError):  # the host is a name, not an address
        for entry in socket.getaddrinfo(address, port, flags=socket.AI_NUMERICHOST, type=socket.SOCK_STREAM):
            check_endpoint(HostPort(host, port), str(entry[4][0]))


def open_socket(host: str, port: int, timeout_s: float) -> socket.socket:
    """A TCP connection to the first address of a host that answers. The addresses share the time-out. Blocks.

    Raises:
        OSError: no address answers.
        PolicyError: as `check_endpoint`.
    """
    if socks.is_used_for(host):
        check_unresolved(HostPort(host, port))
        return socks.open_socket(host, port, timeout_s)
    # Passes the host as bytes. For a str, even an IP address, Python spends 10 ms loading IDNA's tables.
    resolved = socket.getaddrinfo(
        host.encode("ascii") if host.isascii() else host, port, type=socket.SOCK_STREAM
    )
    failure: Exception = OSError(f"no address of {host}")
    until = time.monotonic() + timeout_s
    for number, (family, kind, protocol, _, address) in enumerate(resolved):
        sock, share_s = None, (until - time.monotonic()) / (len(resolved) - number)
        try:
            check_endpoint(HostPort(host, port), str(address[0]))
            sock = socket.socket(family, kind, protocol)
            sock.settimeout(min(timeout_s, max(share_s, CONNECT_S_MIN)))
            sock.connect(address)
            sock.settimeout(timeout_s)
        except (OSError, PolicyError) as error:
            if sock is not None:
                sock.close()
            failure = error
        else:
            return sock
    raise failure


# --- this user's nodes on this machine ------------------------------------------------------------------------


def listening(port: int) -> Callable[[], None]:
    """Marks `port` as a node's, for this user's other processes. Returns a function that removes the mark.

    Another node may keep the port's mark: it is slow to end, or uses that port at another address. Ours then gets a
    suffix.
    """
    if socks.server():  # an attacker could link two nodes of this user by making one dial the other
        return lambda: None
    path = _mark_of(port)
    with suppress(OSError):
        path.parent.parent.mkdir(mode=0o700, exist_ok=True)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        for mark in (*[path] * MARK_TRIES, path.with_suffix(f".{os.urandom(4).hex()}")):
            fd = os.open(mark, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            with suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(fd).st_nlink:
                    return partial(_unmark, mark, fd)
            os.close(fd)
            time.sleep(MARK_PAUSE_S)
    return lambda: None


def _unmark(path: Path, fd: int) -> None:
    path.unlink(missing_ok=True)
    os.close(fd)


def _is_ours(port: int) -> bool:
    if socks.server():  # as in `listening`
        return False
    path = _mark_of(port)
    try:
        found = path.parent.lstat()  # any user may create directories in /var/tmp
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
            return False
        return _is_locked(path) or any(map(_is_locked, on_disk.glob(path.parent, f"{path.name}.*")))
    except OSError:
        return False


def _is_locked(path: Path) -> bool:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    finally:
        os.close(fd)
    return False


def _mark_of(port: int) -> Path:
    """The file that marks a port. Its name includes the network namespace, since each has its own ports."""
    namespace = 0
    with suppress(OSError):
        namespace = Path("/proc/self/ns/net").stat().st_ino
    return Path(f"/var/tmp/megalfs-{os.getuid()}/ports/{namespace}-{port}")  # noqa: S108 - owner is checked
