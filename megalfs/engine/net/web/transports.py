"""The connections of `http.client` that `http.py` uses: plain, with TLS, and to a node.

The first request imports this module. `http.client` loads the package `email`, and a pull from peers needs neither.
"""

import http.client
import socket
import ssl
from typing import TYPE_CHECKING

from megalfs.engine.net import reach
from megalfs.engine.net.peer.certificates import ALPN_HTTP, client_context, key_of
from megalfs.engine.net.sockets import bytes_waiting, gather_bytes, send_at_once, wait_for_bytes
from megalfs.engine.net.tls_socket import RECEIVE_BYTES, TlsSocket, system_context
from megalfs.engine.net.web.proxy import Proxy
from megalfs.engine.protocol.relaying import split_relayed
from megalfs.engine.protocol.signing import SigningKey
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

# A read of at least GATHER_BYTES_MIN first waits up to GATHER_S for all its bytes, then takes those that have come.
GATHER_BYTES_MIN, GATHER_S = 64 << 10, 0.25


class _Response(http.client.HTTPResponse):
    """Reads a long body in large blocks. At 1 Gbit/s, `http.client` alone wakes its thread 12,000 times per GiB."""

    def __init__(self, sock: socket.socket, debuglevel: int = 0, method: str | None = None) -> None:
        super().__init__(sock, debuglevel, method)
        self._socket = sock

    def readinto(self, b: WriteableBuffer) -> int:
        view = memoryview(b).cast("B")
        # Buffers may hold the next bytes already. Wait only for bytes that have certainly not been received.
        count = min(len(view), (self.length or 0) - RECEIVE_BYTES - GATHER_BYTES_MIN)
        if count >= GATHER_BYTES_MIN and not self.isclosed():
            awaited = min(count, gather_bytes(self._socket))
            if not wait_for_bytes(self._socket, awaited, GATHER_S) or awaited < count:
                view = view[: max(1, bytes_waiting(self._socket))]
        return super().readinto(view)


class PlainConnection(http.client.HTTPConnection):
    """HTTP over TCP to an address that `reach` allows, or to a proxy."""

    response_class = _Response

    def __init__(self, host: str, port: int | None, *, timeout: float, proxy: Proxy | None = None) -> None:
        super().__init__(proxy.host if proxy else host, proxy.port if proxy else port, timeout=timeout)
        # The standard library's `connect` calls this. Its third argument, the source address, is never set.
        self._create_connection = lambda address, timeout, _: _dial(address, timeout, proxy)


def _dial(address: tuple[str, int], timeout: float, proxy: Proxy | None) -> socket.socket | TlsSocket:
    sock = reach.open_socket(*address, timeout)
    return TlsSocket(sock, system_context(), proxy.host) if proxy and proxy.is_tls else sock


class TlsConnection(PlainConnection):
    """HTTP over TLS. The certificate is checked for `host`, also through a proxy."""

    default_port = http.client.HTTPS_PORT

    def __init__(
        self, host: str, port: int | None, *, timeout: float, context: ssl.SSLContext, proxy: Proxy | None
    ) -> None:
        super().__init__(host, port, timeout=timeout, proxy=proxy)
        self._tls_context, self._tls_name = context, host
        if proxy is not None:
            self.set_tunnel(host, port or self.default_port, headers=dict(proxy.headers))

    def connect(self) -> None:
        super().connect()
        # TlsSocket has all the socket methods that http.client uses.
        self.sock = TlsSocket(self.sock, self._tls_context, self._tls_name)


class NodeConnection(PlainConnection):
    """HTTP over TLS with a node, in which both ends prove their keys."""

    def __init__(self, host: str, port: int | None, *, timeout: float, private: SigningKey) -> None:
        super().__init__(host, port, timeout=timeout)
        self._private = private

    def connect(self) -> None:
        waiting = split_relayed(address := HostPort(self.host, self.port))
        if waiting is None:
            super().connect()
        else:
            from megalfs.engine.net.peer.tls import open_waiting

            self.sock = open_waiting(address, self._private)
            self.sock.settimeout(self.timeout)
            send_at_once(self.sock)
        context = client_context(self._private, ALPN_HTTP)
        self.sock = sock = TlsSocket(self.sock, context, None)
        peer = key_of(sock.certificate)
        if waiting is not None and peer != waiting[1]:
            raise ConnectionError("a node with another key answers there")
