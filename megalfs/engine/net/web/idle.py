"""Keeps idle HTTP connections for a few seconds, so that the next file needs no handshakes.

A file of the Hub takes two requests, to two hosts. New TLS connections would triple its round trips.

Only GET and HEAD reuse idle connections, since they can be repeated.
"""

import atexit
import os
import select
import threading
import time
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    import socket
    from collections.abc import Hashable

    from megalfs.engine.net.tls_socket import TlsSocket

IDLE_S = 5.0  # short, since a NAT may drop an idle connection, and the next request would then hang
IDLE_MAX = 64  # eight files at once, each with four connections to the Hub and four to its storage


class _Idle(Struct, frozen=True, eq=False):
    way: Hashable
    sock: socket.socket | TlsSocket
    until: float  # a `time.monotonic` value


class IdleConnections:
    """Thread-safe. A `way` names all that a connection depends on: host, proxy and trusted certificates."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may close a connection at any point
        self._idle: list[_Idle] = []  # the oldest first
        self._is_watched = False

    def put(self, way: Hashable, sock: socket.socket | TlsSocket) -> None:
        """Takes over a connection whose last response has been read to its end."""
        with self._lock:
            self._idle.append(_Idle(way, sock, time.monotonic() + IDLE_S))
            if len(self._idle) > IDLE_MAX:
                self._idle.pop(0).sock.close()
            if not self._is_watched:
                threading.Thread(target=self._close_old, name="megalfs-idle", daemon=True).start()
                self._is_watched = True

    def take(self, way: Hashable) -> socket.socket | TlsSocket | None:
        """The newest usable connection. It belongs to the caller from now on."""
        while (sock := self._pop(way)) is not None:
            if sock.fileno() >= 0 and _is_silent(
                sock
            ):  # a system call, for which no other thread should wait
                return sock
            sock.close()
        return None

    def _pop(self, way: Hashable) -> socket.socket | TlsSocket | None:
        with self._lock:
            for each in self._idle[::-1]:
                if each.way == way:
                    self._idle.remove(each)
                    return each.sock
        return None

    def close(self) -> None:
        """Closes all connections."""
        with self._lock:
            while self._idle:
                self._idle.pop().sock.close()

    def after_fork(self) -> None:
        """Leaves the connections to the parent. Programs such as PyTorch's data loader fork."""
        self._lock, self._is_watched = threading.RLock(), False
        self.close()

    def _close_old(self) -> None:
        while True:
            with self._lock:
                now = time.monotonic()
                while self._idle and self._idle[0].until <= now:
                    self._idle.pop(0).sock.close()
                if not self._idle:
                    self._is_watched = False
                    return
                pause_s = self._idle[0].until - now
            time.sleep(pause_s)


def _is_silent(sock: socket.socket | TlsSocket) -> bool:
    """Whether the server has neither closed the connection nor sent anything, such as a 408."""
    readable = select.poll()
    readable.register(sock, select.POLLIN)
    return not readable.poll(0)


idle = IdleConnections()
"""The connections of this process."""
os.register_at_fork(after_in_child=idle.after_fork)
atexit.register(idle.close)
