"""The agent's connection to its node. It uses the C module behind `socket`, which is faster to import."""

import _socket
import select

from megalfs.engine.disk.machine import read_text
from megalfs.git.agent.node import host_directory, node_address
from megalfs.git.agent.wire import FailedError, NodeLostError, Wire, dumps, loads

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from collections.abc import Iterator


CONNECT_S_MAX = 5.0


class Line:
    """One connection to the node for all requests of this agent: JSON lines both ways, in one HTTP request.

    A connection per object would cost the node more than the object's transfer.
    """

    def __init__(self, wire: Wire, root: str) -> None:
        self._wire = wire
        self._root = root
        self._sock: _socket.socket | None = None
        self._received = b""
        self._lines = b""
        self._is_answered = False

    def ask(self, question: dict[str, object], timeout_s: float | None = None) -> Iterator[dict[str, object]]:
        """Yields the node's replies. The caller must recognise the last one.

        Raises:
            FailedError: the node does not start, or refuses us.
            NodeLostError: the node cannot be reached, or ends without a reply.
        """
        try:
            if self._sock is None:
                self._sock = self._open()
            content = dumps(question) + b"\n"
            self._sock.sendall(b"%x\r\n%b\r\n" % (len(content), content))
            while True:
                line, separator, rest = self._lines.partition(b"\n")
                if separator:
                    self._lines = rest
                    yield loads(line)
                else:
                    self._read(self._sock, timeout_s)
        except OSError as error:
            self.close()
            raise NodeLostError(str(error)) from error

    def close(self) -> None:
        """Closes the connection."""
        if self._sock is not None:
            self._sock.close()
        self._sock, self._received, self._lines, self._is_answered = None, b"", b"", False

    def _open(self) -> _socket.socket:
        address = node_address(self._wire, self._root)
        token = read_text(host_directory(self._root) + "/token").strip()
        name = f"[{address[0]}]" if ":" in address[0] else address[0]
        head = (
            f"POST /v1/local/lfs HTTP/1.1\r\nHost: {name}:{address[1]}\r\nAuthorization: Bearer {token}\r\n"
            "Content-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        sock = _socket.socket(_socket.AF_INET6 if ":" in address[0] else _socket.AF_INET, _socket.SOCK_STREAM)
        sock.settimeout(CONNECT_S_MAX)
        sock.connect(address)
        sock.sendall(head.encode())
        return sock

    def _read(self, sock: _socket.socket, timeout_s: float | None) -> None:
        """Reads and decodes chunked data (RFC 9112 section 7.1). Without a timeout, waits while git-lfs runs."""
        if timeout_s is None:
            while not self._wire.wait(sock, 1.0):
                pass
        elif not select.select([sock], [], [], timeout_s)[0]:
            raise OSError("it timed out")
        block = sock.recv(65536)
        if not block:
            raise OSError("it stopped in the middle of its answer")
        self._received += block
        if not self._is_answered:
            header, separator, rest = self._received.partition(b"\r\n\r\n")
            if not separator:
                return
            if header.split(b" ", 2)[1] != b"200":
                raise FailedError(f"the node answered {(header[:32] + rest[:200]).decode('latin-1')!r}")
            self._is_answered, self._received = True, rest
        while b"\r\n" in self._received:
            length, _, rest = self._received.partition(b"\r\n")
            size = int(length, 16)
            if len(rest) < size + 2:
                return
            self._lines, self._received = self._lines + rest[:size], rest[size + 2 :]
