"""Blocking TCP sockets, tuned for the data path.

Bulk bytes move on plain blocking sockets in threads: 4.5 GB/s verified, where asyncio reached 3.7.
asyncio is imported lazily: it takes 30 ms, and `megalfs publish` needs only `reachable_host`.
"""

import contextlib
import errno
import fcntl
import select
import socket
import struct
import sys
import termios
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.net import socks
from megalfs.engine.net.interfaces import ELSEWHERE, interfaces, ipv6_addresses, source_towards
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError, TemporaryError, UsageError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from asyncio.trsock import TransportSocket

    from megalfs.engine.net.tls_socket import TlsSocket

# A lossy path may need three SYN retransmissions (1 + 2 + 4 s). After that the host counts as dead.
CONNECT_S_MAX = 7.0
# By default TCP probes after two hours, and gives up after 15 minutes. Queues on slow links hold at most 10 s.
ALIVE_S, PROBE_S, PROBES = 10, 5, 3
SILENCE_S_MAX = 20
PATH_SILENCE_S = 4  # replaces these where another path can take over
# The gap between progress reports for a slow granule. With TRICKLE_S, it is half the scheduler's shortest timeout.
RECEIVE_TIMEOUT_S = 0.5
# A thread that waits for a block of this size wakes only when all of it has arrived, or after TRICKLE_S. Waking every
# few segments causes a third of a swarm's context switches. Larger blocks occur only on fast links.
TRICKLE_BYTES_MIN, TRICKLE_BYTES_MAX = 16 << 10, 288 << 10
TRICKLE_S = 0.2
# The unsent bytes that the kernel may hold before the socket becomes unwritable. The limit is small, so that an upload
# does not count as done while it is still queued. With 256 KiB, a whole piece, up to fifteen uploads shared an uplink
# of eight slots. The congestion window is unaffected.
NOTSENT_LOWAT_BYTES = 16 * 1024
# The lowest such limit, in segments. `sendfile` holds back a partial segment for 0.2 s. With a lower limit it would
# wait for that segment to leave before queueing more. On loopback a segment has 64 KiB.
NOTSENT_SEGMENTS_MIN = 4
LONG_RUN_BYTES = 4 << 20
# conda's Python is built with old headers, which lack the name.
TCP_NOTSENT_LOWAT = 25

_MIN_RTT = struct.Struct("148xI")  # `tcpi_min_rtt` in `struct tcp_info` of <linux/tcp.h>
_MOVED = struct.Struct("120xQQ")  # `tcpi_bytes_acked` and `tcpi_bytes_received`


class SocketOptions(Struct, frozen=True):
    """What the operator may set on bulk sockets. `congestion` names a TCP congestion control, "" the system's."""

    congestion: str = ""


def cannot_listen(
    address: HostPort, error: OSError | UnicodeError, *, flag: str, kind: str = ""
) -> MegalfsError:
    """The error for a failed bind: the port is in use, the port is privileged, or the address is not local.

    Args:
        error: the error from `bind`. A UnicodeError means that IDNA cannot encode the host name.
        flag: the option by which the user names another address.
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
    """The address at which peers reach a socket: its bound address, or for a wildcard a route's source address.

    Args:
        towards: IP addresses that should reach us, if any are known. Nothing is sent to them.
    """
    if bound not in {"0.0.0.0", "::"}:  # noqa: S104 - compared
        return bound
    if socks.server():
        return socks.LOOPBACK
    for there in (*towards, *ELSEWHERE):
        if (
            (bound == "::" or ":" not in there)
            and (found := source_towards(there))
            and not is_loopback(found)
        ):
            return found
    # A network without a router has no default route. A machine without IPv4 uses IPv6: a node listens on both.
    ipv4 = interfaces()
    if ipv4 and ipv4[0].is_external:
        return ipv4[0].host
    return source_towards(ELSEWHERE[1]) or [*(each.host for each in ipv4), *ipv6_addresses(), "127.0.0.1"][0]


def is_taken(listen: HostPort) -> bool:
    """Whether a program listens at an address of this machine."""
    try:
        socket.create_server(
            (listen.host, listen.port), family=socket.AF_INET6 if ":" in listen.host else socket.AF_INET
        ).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def notice_death(sock: socket.socket | TransportSocket, *, is_always_read: bool = False) -> None:
    """Enables keepalive, so that a connection ends within seconds if a NAT drops it or the peer's host is gone.

    Args:
        is_always_read: both ends always read, so a peer that accepts no data counts as dead too. Otherwise such a peer
            may be a reader that pauses.
    """
    options = {"TCP_KEEPIDLE": ALIVE_S, "TCP_KEEPINTVL": PROBE_S, "TCP_KEEPCNT": PROBES}
    if is_always_read:
        options["TCP_USER_TIMEOUT"] = SILENCE_S_MAX * 1000
    with contextlib.suppress(OSError):  # it has ended already
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in options.keys() & vars(socket):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), options[name])


def notice_death_soon(sock: socket.socket | TransportSocket, *, is_always_read: bool = False) -> None:
    """Shortens the times of `notice_death` to `PATH_SILENCE_S`. Of a lane, only the receiving end notices."""
    with contextlib.suppress(OSError):  # it has ended already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        if is_always_read:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PATH_SILENCE_S * 1000)


def send_at_once(sock: socket.socket | TransportSocket) -> None:
    """Turns off Nagle's algorithm, which holds a second short write for the peer's delayed ACK (40 ms).

    asyncio does that only for sockets that were created with an explicit protocol.
    """
    with contextlib.suppress(OSError):  # it has ended already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def tune(sock: socket.socket | TransportSocket, options: SocketOptions) -> None:
    """Sets what every connected peer socket has: no Nagle, a short unsent queue."""
    send_at_once(sock)
    notice_death(sock)
    segment_bytes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    unsent_bytes = max(NOTSENT_LOWAT_BYTES, NOTSENT_SEGMENTS_MIN * segment_bytes)
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, unsent_bytes)
    if options.congestion:
        # If the kernel lacks this algorithm, the transfer continues with the system's default.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, options.congestion.encode("ascii"))


@contextlib.contextmanager
def longer_send_queue(sock: socket.socket, run_bytes: int) -> Iterator[None]:
    """Lets an eighth of a long run wait in the socket, so that the sending thread wakes less often.

    Only fast links get long runs: such a run is what a peer receives in 50 ms.
    """
    if run_bytes < LONG_RUN_BYTES:
        yield
        return
    usual = sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, min(run_bytes // 8, LONG_RUN_BYTES))
    try:
        yield
    finally:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, usual)


def dialler(family: int, source: str = "") -> socket.socket:
    """A non-blocking client socket, bound to a port of its own. Raises OSError.

    Without the bind, the kernel may share the port with connections to other hosts, including those closed a minute
    ago. Hole punching could then not connect from that port again.
    """
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((source, 0))
    except BaseException:
        sock.close()
        raise
    return sock


async def connect_again(sock: socket.socket | TransportSocket) -> socket.socket:
    """Opens another non-blocking connection to the peer of `sock`. Raises OSError."""
    address = sock.getpeername()
    return await _connected(dialler(sock.family), address)


async def connect_from(source: str, host: str, port: int) -> socket.socket:
    """Opens a non-blocking connection from one of this machine's addresses to an IP address. Raises OSError."""
    return await _connected(dialler(socket.AF_INET6 if ":" in host else socket.AF_INET, source), (host, port))


async def _connected(sock: socket.socket, address: tuple[str, int]) -> socket.socket:
    import asyncio

    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock


def ends_of(sock: socket.socket | TransportSocket) -> tuple[str, str]:
    """The local and the remote IP address of a connection. Both are empty if it has ended."""
    try:
        local, remote = sock.getsockname()[0], sock.getpeername()[0]
    except OSError, IndexError:
        return "", ""
    return str(local).removeprefix("::ffff:"), str(remote).removeprefix("::ffff:")


def set_receive_timeout(sock: socket.socket) -> None:
    """Lets a blocked receive return periodically with the bytes received so far. The socket stays blocking.

    `settimeout` would make it non-blocking underneath and lose MSG_WAITALL.
    """
    seconds, microseconds = divmod(int(RECEIVE_TIMEOUT_S * 1e6), 1_000_000)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", seconds, microseconds))


def receive_exactly(
    sock: socket.socket, view: memoryview, progressed: Callable[[int], None] | None = None
) -> None:
    """Fills `view` from a blocking socket.

    Args:
        progressed: called with the number of bytes received, even 0, whenever the receive timeout interrupts a wait.

    Raises:
        TemporaryError: the connection ended first.
    """
    wanted, got = len(view), 0
    if TRICKLE_BYTES_MIN <= wanted <= TRICKLE_BYTES_MAX:
        wait_for_bytes(sock, wanted, TRICKLE_S)
    while got < wanted:
        try:
            count = sock.recv_into(view[got:], wanted - got, socket.MSG_WAITALL)
            if count == 0:
                raise TemporaryError("the connection was closed in the middle of a message")
        except BlockingIOError:
            count = 0
        except OSError as error:
            raise TemporaryError(f"the connection broke: {error.strerror or error}") from error
        got += count
        if got < wanted and progressed is not None:
            progressed(count)


def wait_for_bytes(sock: socket.socket | TlsSocket, count: int, timeout_s: float) -> bool:
    """Sleeps until `count` bytes can be read or the connection ends. Returns False after a time-out.

    A thread that reads at once wakes for every few segments. Errors are left to the read that follows.
    """
    try:
        readable = select.poll()
        readable.register(sock, select.POLLIN)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
        events = readable.poll(timeout_s * 1000)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    except OSError, ValueError:  # it is closed
        return True
    return bool(events)


def gather_bytes(sock: socket.socket | TlsSocket) -> int:
    """The most bytes that a reader should wait for: a quarter of the receive buffer.

    Linux answers a higher low-water mark by clamping the receive window to it, which can throttle a long link for good.
    """
    try:
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 4
    except OSError:  # it is closed
        return 1


def bytes_waiting(sock: socket.socket | TlsSocket) -> int:
    """The number of bytes that the kernel has received and no thread has read."""
    try:
        return int.from_bytes(fcntl.ioctl(sock, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError, ValueError:  # it is closed
        return 0


def round_trip_s(sock: socket.socket | TransportSocket) -> float:
    """The shortest round trip that TCP has seen, or 0. A busy process does not lengthen it."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
        (microseconds,) = _MIN_RTT.unpack(info)
    except OSError, struct.error:  # it is closed, or the kernel is too old
        return 0.0
    return float(microseconds) / 1e6 if microseconds < 0xFFFFFFFF else 0.0


def bytes_moved(sock: socket.socket) -> int:
    """The bytes that have crossed a connection in both directions, or 0 if it is closed."""
    try:
        return sum(_MOVED.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MOVED.size)))
    except OSError, struct.error:
        return 0


def abort(sock: socket.socket) -> None:
    """Resets a connection (RST), and wakes any thread that is blocked on it. The peer sees no clean end."""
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


# From <linux/rtnetlink.h>: the groups for links, and for IPv4 and IPv6 addresses and routes.
_NETWORK_GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400


def watch_network(changed: Callable[[], None]) -> Callable[[], None]:
    """Calls `changed` on the running loop when a device, an address or a route changes. Returns a stop function.

    A laptop that wakes on another network thus need not wait for the next retry. On systems without such notifications,
    `changed` is never called.
    """
    import asyncio

    loop = asyncio.get_running_loop()
    try:
        news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        news.bind((0, _NETWORK_GROUPS))
    except OSError:
        return lambda: None

    def read() -> None:
        with contextlib.suppress(OSError):  # an overflow of the queue also means a change
            while news.recv(1 << 16):
                pass
        changed()

    def stop() -> None:
        loop.remove_reader(news)
        news.close()

    loop.add_reader(news, read)
    return stop
