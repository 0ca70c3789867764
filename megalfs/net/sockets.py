"""Blocking TCP sockets as the data path wants them.

Bulk bytes move on plain blocking sockets in threads: 4.5 GB/s verified, where asyncio reached 3.7.
asyncio is imported lazily: it takes 30 ms, and `megalfs publish` needs only `reachable_host`.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError, TemporaryError, UsageError
from megalfs.formats.hostport import HostPort
from megalfs.net import socks

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

# Whatever the default route is: addresses for documentation (RFC 5737, RFC 3849).
_ELSEWHERE = ("192.0.2.1", "2001:db8::1")
# Three SYN retransmissions (1 + 2 + 4 s) is what a lossy but living path needs; more is a dead host.
CONNECT_S_MAX = 7.0
# TCP itself would ask after two hours, and give up after a quarter of one. The queues of slow links hold 10 s at worst.
ALIVE_S, PROBE_S, PROBES = 10, 5, 3
SILENCE_S_MAX = 20
# How long a slow granule may keep the scheduler without a sign of life; far below its shortest patience.
RECEIVE_TIMEOUT_S = 0.5
# A thread that waits for a relayed part on a slow link is woken for so many bytes of it, not for every few segments,
# which costs a swarm on thin links a third of its context switches. Longer runs are those of fast links, where bytes do
# not trickle.
LOW_WATER_BYTES = 32 << 10
TRICKLE_BYTES_MAX = 256 << 10
# Unsent bytes the kernel may hold before it calls the socket unwritable. Small, so that an upload is not over for
# us while all of it still waits here: with 256 KiB, a whole piece, up to fifteen shared an uplink of eight slots.
# The congestion window itself is untouched.
NOTSENT_LOWAT_BYTES = 16 * 1024
# Never below this many segments: `sendfile` holds back one that is not full for 0.2 s, hoping for more, and would
# wait for it to leave before it gives more. On loopback a segment has 64 KiB.
NOTSENT_SEGMENTS_MIN = 4
LONG_RUN_BYTES = 4 << 20


class SocketOptions(Struct, frozen=True):
    """What the operator may set on bulk sockets. `congestion` names a TCP congestion control, "" the system's."""

    congestion: str = ""


def cannot_listen(
    address: HostPort, error: OSError | UnicodeError, *, flag: str, kind: str = ""
) -> MegalfsError:
    """Why nobody can listen there: a taken port is busy, a low one not ours, no address of this machine nonsense.

    Args:
        error: of `bind`; a UnicodeError is a host name that IDNA cannot write.
        flag: how the user names another address.
    """
    line = f"cannot listen on {address}{kind}: {getattr(error, 'strerror', None) or error}"
    match getattr(error, "errno", None):
        case errno.EADDRINUSE:
            return BusyError(line, hint=f"another program uses that port; choose one with {flag} HOST:PORT")
        case errno.EACCES | errno.EPERM:
            return NotAuthorisedError(line, hint=f"choose a port above 1023 with {flag} HOST:PORT")
        case _:
            return UsageError(line, hint=f"{flag} takes an address of this machine, or 0.0.0.0")


def reachable_host(bound: str, *, towards: Sequence[str] = ()) -> str:
    """Where others find a socket of this machine: what it is bound to, else the address that the routes start from.

    Args:
        towards: hosts that should reach us, where any are known. Nothing is sent.
    """
    if bound not in {"0.0.0.0", "::"}:  # noqa: S104 - compared
        return bound
    if socks.server():
        return socks.LOOPBACK
    for there in (*towards, *_ELSEWHERE):
        if (bound == "::" or ":" not in there) and (found := _route_from(there)):
            return found
    from megalfs.net.lan import ipv6_addresses, lan_addresses  # with asyncio, which a publish does without

    # A network without a router has no default route. Who has no IPv4 is reached by the other one: a node has both.
    return (
        next(iter(lan_addresses()), None)
        or _route_from(_ELSEWHERE[1])
        or next(iter(ipv6_addresses()), "127.0.0.1")
    )


def _route_from(there: str) -> str | None:
    """Our address on the way to a host, if there is a way."""
    family = socket.AF_INET6 if ":" in there else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((there, 9))  # on UDP this only asks the routing table
            return str(probe.getsockname()[0])
    except OSError:
        return None


def notice_death(sock: socket.socket | TransportSocket, *, is_always_read: bool = False) -> None:
    """Has a connection end within seconds when a gateway forgot it, or the machine at its other end is gone.

    Args:
        is_always_read: whether both ends read whatever comes: then one is also dead that does not take what was sent.
            Elsewhere nothing tells that from a reader who pauses.
    """
    options = {"TCP_KEEPIDLE": ALIVE_S, "TCP_KEEPINTVL": PROBE_S, "TCP_KEEPCNT": PROBES}
    if is_always_read:
        options["TCP_USER_TIMEOUT"] = SILENCE_S_MAX * 1000
    with contextlib.suppress(OSError):  # it has ended already
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in options.keys() & vars(socket):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), options[name])


def tune(sock: socket.socket | TransportSocket, options: SocketOptions) -> None:
    """Sets what every connected peer socket has: no Nagle, a short unsent queue."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    notice_death(sock)
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        segment_bytes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        unsent_bytes = max(NOTSENT_LOWAT_BYTES, NOTSENT_SEGMENTS_MIN * segment_bytes)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, unsent_bytes)
    if options.congestion and hasattr(socket, "TCP_CONGESTION"):
        # A name this kernel lacks must not cost the transfer: the system's own is always right.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, options.congestion.encode("ascii"))


@contextlib.contextmanager
def longer_send_queue(sock: socket.socket, run_bytes: int) -> Iterator[None]:
    """Lets an eighth of a long run wait in the socket, so that the sending thread wakes less often.

    Only fast links get long runs: a run is what a peer receives in 50 ms.
    """
    if run_bytes < LONG_RUN_BYTES or not hasattr(socket, "TCP_NOTSENT_LOWAT"):
        yield
        return
    usual = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, min(run_bytes // 8, LONG_RUN_BYTES))
    try:
        yield
    finally:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, usual)


def dialler(family: int) -> socket.socket:
    """A socket that will connect, not blocking, from a port that is its own; raises OSError.

    Else the system lets connections to several places share one, also with those that ended a minute ago. Nobody could
    then connect from that port once more, as two nodes do that want to leave a relay.
    """
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("", 0))
    except BaseException:
        sock.close()
        raise
    return sock


async def connect_again(sock: socket.socket | TransportSocket) -> socket.socket:
    """Another connection to where `sock` is connected, not blocking; raises OSError."""
    import asyncio

    again = dialler(sock.family)
    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            await asyncio.get_running_loop().sock_connect(again, sock.getpeername())
    except BaseException:
        again.close()
        raise
    return again


def set_receive_timeout(sock: socket.socket) -> None:
    """Lets a blocked receive return now and then with what has come; the socket stays a blocking one.

    `settimeout` would make it non-blocking underneath and lose MSG_WAITALL.
    """
    seconds, microseconds = divmod(int(RECEIVE_TIMEOUT_S * 1e6), 1_000_000)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", seconds, microseconds))


def receive_exactly(
    sock: socket.socket, view: memoryview, progressed: Callable[[int], None] | None = None
) -> None:
    """Fills `view` from a blocking socket.

    Args:
        progressed: told how many bytes came whenever the receive time-out cut a wait short.

    Raises:
        TemporaryError: the connection ended first.
    """
    at_end = len(view) - LOW_WATER_BYTES
    try:
        if 0 < at_end <= TRICKLE_BYTES_MAX:
            # As long as more than that is to come, so that we are always woken.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, LOW_WATER_BYTES)
            _fill(sock, view[:at_end], progressed)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            view = view[at_end:]
        _fill(sock, view, progressed)
    except OSError as error:
        raise TemporaryError(f"the connection broke: {error.strerror or error}") from error


def _fill(sock: socket.socket, view: memoryview, progressed: Callable[[int], None] | None) -> None:
    wanted = len(view)
    got = 0
    while got < wanted:
        try:
            count = sock.recv_into(view[got:], wanted - got, socket.MSG_WAITALL)
        except BlockingIOError:
            continue
        if count == 0:
            raise TemporaryError("the connection was closed in the middle of a message")
        got += count
        if got < wanted and progressed is not None:
            progressed(count)


def abort(sock: socket.socket) -> None:
    """Ends a connection at once (RST), waking whoever is blocked on it; the other side sees no clean end."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def is_own_address(sock: socket.socket | TransportSocket) -> bool:
    """Whether this machine still has the address that a connection began with."""
    try:
        host, _, *scope = sock.getsockname()
        with socket.socket(sock.family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0, *scope))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


# Of <linux/rtnetlink.h>: links, and addresses and routes of both families.
_NETWORK_GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400


def watch_network(changed: Callable[[], None]) -> Callable[[], None]:
    """Calls `changed` on the running loop whenever this machine gets or loses an address; returns what ends that.

    So a laptop that wakes up in a train does not wait for the next try. Where the system does not tell, nothing is
    called.
    """
    import asyncio

    if not hasattr(socket, "AF_NETLINK"):
        return lambda: None
    loop = asyncio.get_running_loop()
    try:
        news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        news.bind((0, _NETWORK_GROUPS))
    except OSError:
        return lambda: None

    def read() -> None:
        with contextlib.suppress(OSError):  # too many at once: they were news all the same
            while news.recv(1 << 16):
                pass
        changed()

    def stop() -> None:
        loop.remove_reader(news)
        news.close()

    loop.add_reader(news, read)
    return stop
