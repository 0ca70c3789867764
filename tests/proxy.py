"""A TCP proxy with chosen faults: it refuses, stalls or cuts connections, or corrupts lanes.

It stands in front of an honest node, so what a test sees is a bad path, not another program.
"""

import contextlib
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from megalfs.engine.net.peer.sealed import LANE_MAGIC

BLOCK_BYTES = 64 << 10
LANE_BYTES = 1 << 20
POLL_S = 0.1
TRICKLE_S = 1.0


class Proxy:
    """Forwards connections to `address`, both ways.

    Attributes:
        address: `127.0.0.1:PORT` to dial instead.
        passed: bytes that came from the server so far, over all connections.
        stall_after: bytes from the server after which one byte a second passes; None for never.
        cut_after: bytes from the server after which every connection ends at once; None for never.
        heard: if set to a bytearray, it collects the traffic in both directions.
        spoil_lanes: "cut" ends each lane after `LANE_BYTES` from the server, "flip" changes a bit there.
    """

    def __init__(self, upstream: str, *, stall_after: int | None = None, is_closed: bool = False) -> None:
        host, _, port = upstream.rpartition(":")
        self._upstream = (host, int(port))
        self._listener = socket.socket()
        self._listener.bind(("127.0.0.1", 0))
        self._listener.settimeout(POLL_S)
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.passed = 0
        self.stall_after = stall_after
        self.cut_after: int | None = None
        self.spoil_lanes = ""
        self.spoilt_count = 0
        self.heard: bytearray | None = None
        if not is_closed:
            self.open()

    def open(self) -> None:
        """Connections are refused until this is called."""
        self._listener.listen()
        self._start(self._accept)

    def close(self) -> None:
        """Ends every connection."""
        self._stop.set()
        self._listener.close()
        for thread in self._threads:
            thread.join(10)

    def _start(self, function: object, *arguments: object) -> None:
        thread = threading.Thread(target=function, args=arguments, daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while not self._stop.is_set():
            try:
                client, _ = self._listener.accept()
            except TimeoutError:
                continue
            except OSError:
                return
            self._start(self._forward, client)

    def _forward(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection(self._upstream) as server:
            self._pump(client, server)

    def _pump(self, client: socket.socket, server: socket.socket) -> None:
        left = LANE_BYTES if self.spoil_lanes and client.recv(4, socket.MSG_PEEK) == LANE_MAGIC else None
        while not self._stop.is_set() and not self._is_cut():
            readable, _, _ = select.select([client, server], [], [], POLL_S)
            for source in readable:
                block = source.recv(BLOCK_BYTES if source is client else self._allowance())
                if not block:
                    return
                if self.heard is not None:
                    self.heard += block
                if source is server and left is not None:
                    left -= len(block)
                    if left <= 0:
                        self.spoilt_count += 1
                        if self.spoil_lanes == "cut":
                            return
                        block, left = block[:-1] + bytes([block[-1] ^ 1]), None
                (server if source is client else client).sendall(block)
                if source is server:
                    with self._lock:
                        self.passed += len(block)

    def _is_cut(self) -> bool:
        return self.cut_after is not None and self.passed >= self.cut_after

    def _allowance(self) -> int:
        """How many bytes from the server may pass now. Waits if stalled to one byte a second."""
        if self.stall_after is None:
            return BLOCK_BYTES
        left = self.stall_after - self.passed
        if left <= 0:
            self._stop.wait(TRICKLE_S)
        return max(1, min(left, BLOCK_BYTES))


@contextmanager
def proxy(upstream: str, *, stall_after: int | None = None, is_closed: bool = False) -> Iterator[Proxy]:
    """A proxy for the length of a test."""
    made = Proxy(upstream, stall_after=stall_after, is_closed=is_closed)
    try:
        yield made
    finally:
        made.close()
