"""A blocking TLS client connection that `http.client` can use, made for bulk.

A record holds 16 KiB, and `ssl.SSLSocket` takes two system calls and five Python frames for each: a pull
of 1 GiB over it spent more time in the interpreter than in the cipher. Here the socket is read in large blocks
into a memory BIO, and one call of the file that `http.client` reads takes all records that fit its buffer.
"""

import io
import socket
import ssl
from typing import TYPE_CHECKING

from megalfs.engine.net.authorities import refusal
from megalfs.engine.net.authorities import system_context as system_context

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

RECEIVE_BYTES = 256 << 10  # sixteen records a system call


class TlsSocket:
    """TLS over a connected socket, with the methods that `http.client` needs. Only `shutdown` is thread-safe.

    The underlying socket may be a TlsSocket too, for a tunnel through an HTTPS proxy.
    """

    def __init__(
        self, sock: socket.socket | TlsSocket, context: ssl.SSLContext, hostname: str | None
    ) -> None:
        """Runs the handshake, and closes the socket if that fails.

        Raises:
            OSError: the peer disconnected.
            CertificateError: the peer's certificate is not trusted for `hostname`.
        """
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=hostname)
        self._block = memoryview(bytearray(RECEIVE_BYTES))
        try:
            self._shake_hands()
        except OSError as error:
            sock.close()
            if hostname is not None and (refused := refusal(hostname, error)) is not None:
                raise refused from error
            raise

    @property
    def certificate(self) -> bytes | None:
        """The peer's certificate (DER)."""
        return self._tls.getpeercert(binary_form=True)

    def _shake_hands(self) -> None:
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._send_pending()
                self._receive()
            else:
                return self._send_pending()

    def _send_pending(self) -> None:
        if self._outgoing.pending:
            self._sock.sendall(self._outgoing.read())

    def _receive(self) -> None:
        count = self._sock.recv_into(self._block)
        if count:
            self._incoming.write(self._block[:count])
        else:
            self._incoming.write_eof()

    def read_into(self, view: memoryview) -> int:
        """Reads the available bytes into `view`, waiting only for the first. Returns their count, or 0 at the end."""
        got = 0
        try:
            while got < len(view):
                try:
                    # typeshed declares bytes, but with a buffer `read` returns a count.
                    count: int = self._tls.read(len(view) - got, view[got:])  # type: ignore[assignment]
                except ssl.SSLWantReadError:
                    self._send_pending()  # the answer to a KeyUpdate
                    if got:
                        break
                    self._receive()
                else:
                    if not count:
                        break
                    got += count
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            pass  # HTTP detects truncation itself
        return got

    def sendall(self, block: ReadableBuffer) -> None:
        """Encrypts and sends the whole block."""
        self._tls.write(block)
        self._send_pending()

    def recv_into(self, view: memoryview) -> int:
        """Like `socket.recv_into`."""
        return self.read_into(view)

    def fileno(self) -> int:
        """The descriptor of the connection below."""
        return self._sock.fileno()

    def getsockopt(self, level: int, name: int) -> int:
        """An option of the connection below."""
        return self._sock.getsockopt(level, name)

    def setsockopt(self, level: int, name: int, value: int) -> None:
        """Sets an option of the connection below."""
        self._sock.setsockopt(level, name, value)

    def settimeout(self, timeout_s: float | None) -> None:
        """Sets the time-out of the connection below."""
        self._sock.settimeout(timeout_s)

    def makefile(
        self, mode: str = "rb", buffering: int = io.DEFAULT_BUFFER_SIZE
    ) -> io.BufferedReader | io.RawIOBase:
        """The file that a response is read from; the connection stays open until it is closed as well."""
        assert mode == "rb"
        raw = _TlsReader(self, self._sock.makefile("rb", buffering=0))
        return io.BufferedReader(raw, buffering) if buffering else raw

    def shutdown(self, how: int) -> None:
        """Shuts the connection down, which wakes any thread that is blocked on it."""
        self._sock.shutdown(how)

    def close(self) -> None:
        """Closes the connection, once all files from `makefile` are closed."""
        self._sock.close()


class _TlsReader(io.RawIOBase):
    """The decrypted bytes; keeps the socket open by a file of its own."""

    def __init__(self, tls: TlsSocket, hold: io.IOBase) -> None:
        self._tls, self._hold = tls, hold

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        return self._tls.read_into(memoryview(buffer).cast("B"))

    def close(self) -> None:
        self._hold.close()
        super().close()
