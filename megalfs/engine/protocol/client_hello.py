"""Reads the protocols and the server name from an unencrypted TLS ClientHello (RFC 8446, 4.1.2).

One port serves nodes and browsers, so the server must tell them apart before the handshake.
"""

from msgspec import Struct

RECORD_HEAD_BYTES = 5
_SERVER_NAME, _PROTOCOLS = 0, 16  # extensions: RFC 6066, RFC 7301


class ClientHello(Struct, frozen=True):
    """The client's protocols and server name. Each is empty if the client did not send it."""

    protocols: tuple[str, ...] = ()
    server_name: str = ""


def record_bytes(head: bytes) -> int:
    """Returns a record's length, head included, from its first `RECORD_HEAD_BYTES`."""
    return RECORD_HEAD_BYTES + int.from_bytes(head[3:5], "big")


def parse_client_hello(record: bytes) -> ClientHello:
    """Reads the first record of a connection. The result is empty if the record is not a ClientHello."""
    try:
        return _parse(_Bytes(record[RECORD_HEAD_BYTES:]))
    except IndexError, UnicodeDecodeError:
        return ClientHello()


def _parse(hello: _Bytes) -> ClientHello:
    hello.take(4 + 2 + 32)  # type and length, version, random
    for length_bytes in (1, 2, 1):  # session, cipher suites, compression
        hello.vector(length_bytes)
    extensions = hello.vector(2)
    protocols: list[str] = []
    server_name = ""
    while extensions.is_left:
        kind, body = extensions.number(2), extensions.vector(2)
        if kind == _PROTOCOLS:
            names = body.vector(2)
            while names.is_left:
                protocols.append(names.vector(1).rest().decode("ascii"))
        elif kind == _SERVER_NAME:
            names = body.vector(2)
            if names.number(1) == 0:
                server_name = names.vector(2).rest().decode("ascii")
    return ClientHello(tuple(protocols), server_name)


class _Bytes:
    """Reads bytes in order; raises IndexError if too few are left."""

    def __init__(self, raw: bytes) -> None:
        self._raw = raw
        self._at = 0

    @property
    def is_left(self) -> bool:
        return self._at < len(self._raw)

    def take(self, size: int) -> bytes:
        if self._at + size > len(self._raw):
            raise IndexError(size)
        self._at += size
        return self._raw[self._at - size : self._at]

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), "big")

    def vector(self, length_bytes: int) -> _Bytes:
        """Reads a length-prefixed field."""
        return _Bytes(self.take(self.number(length_bytes)))

    def rest(self) -> bytes:
        return self._raw[self._at :]
