"""GETs of many short files on the event loop. aiohttp and `http.client` need several times the CPU time for each.

This module handles only the usual case: a direct connection, status 200, and the file's size as Content-Length.
After any other answer, its callers leave that server to a full client, which follows redirects, retries and explains.
"""

import asyncio
import re
import ssl
from collections import defaultdict
from collections.abc import Iterable
from urllib.parse import SplitResult

from msgspec import Struct

from megalfs.engine.net import reach, socks
from megalfs.engine.net.authorities import system_context
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.errors import MegalfsError

SHORT_BYTES_MAX = 128 << 10  # above this, the body costs more than the request
CONNECT_S_MAX = 1.0  # then the full client takes over
_TARGET = re.compile(r"/[!$-~]*")
_FIELD = re.compile(r"[A-Za-z0-9-]+: [ -~]*")

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class UnusualError(Exception):
    """The request or its answer needs a full client. `head` is that of the answer, if there is one."""

    def __init__(self, head: str = "") -> None:
        self.head = head


class Server(Struct, frozen=True):
    """A server that is reached without a proxy. Without a `context`, the system's authorities count."""

    parts: SplitResult
    context: ssl.SSLContext | None
    timeout_s: float


def is_plain_url(parts: SplitResult) -> bool:
    """Whether a URL needs nothing that this module lacks, apart from an HTTP proxy. Raises ValueError."""
    is_usual = parts.scheme in {"http", "https"} and "@" not in parts.netloc and parts.port != 0
    return is_usual and not socks.server()


def fields_of(headers: Iterable[tuple[str, str]]) -> str:
    """The header lines of a request. Of two headers with one name, the later wins. Raises UnusualError."""
    lines = {name.lower(): f"{name}: {value}" for name, value in headers}.values()
    if not all(map(_FIELD.fullmatch, lines)):
        raise UnusualError
    return "".join(f"{line}\r\n" for line in lines)


def headers_of(head: str) -> dict[str, str]:
    """The headers of an answer, by their names in lower case."""
    lines = (line.partition(":") for line in head.split("\r\n")[1:])
    return {name.lower(): value.strip() for name, _, value in lines}


class ShortConnections:
    """The connections of one series of requests. Use `close`."""

    def __init__(self) -> None:
        self._idle: defaultdict[tuple[str, str], list[_Connection]] = defaultdict(list)

    def close(self) -> None:
        """Closes the connections."""
        for connections in self._idle.values():
            for _, writer in connections:
                writer.transport.abort()
        self._idle.clear()

    async def get(self, server: Server, url: str, fields: str, size: int) -> tuple[str, bytes]:
        """The head and the body of the answer. Raises UnusualError."""
        if not _TARGET.fullmatch(target := url[len(f"{server.parts.scheme}://{server.parts.netloc}") :]):
            raise UnusualError
        try:
            return await self._exchange(server, f"GET {target} HTTP/1.1\r\n{fields}\r\n", size)
        except (MegalfsError, OSError, EOFError, UnicodeError, asyncio.LimitOverrunError) as error:
            raise UnusualError from error

    async def _exchange(self, server: Server, request: str, size: int) -> tuple[str, bytes]:
        idle = self._idle[server.parts[:2]]
        reader, writer = idle.pop() if idle else await _connect(server)
        timer = asyncio.get_running_loop().call_later(server.timeout_s, writer.transport.abort)
        is_kept = False
        try:
            writer.write(request.encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            lower = head.lower()
            has_size = f"\r\ncontent-length: {size}\r\n" in lower and "\r\ntransfer-encoding:" not in lower
            if not (head.startswith("HTTP/1.1 200") and has_size):
                raise UnusualError(head)
            body = await reader.readexactly(size)
            is_kept = "\r\nconnection: close" not in lower
            return head, body
        finally:
            timer.cancel()
            if is_kept:
                idle.append((reader, writer))
            else:
                writer.transport.abort()


async def _connect(server: Server) -> _Connection:
    host, is_tls = server.parts.hostname or "", server.parts.scheme == "https"
    port = server.parts.port or (443 if is_tls else 80)
    async with asyncio.timeout(CONNECT_S_MAX):
        sock = await in_daemon_thread(reach.open_socket, host, port, CONNECT_S_MAX)
    if not is_tls:
        return await asyncio.open_connection(sock=sock)
    return await asyncio.open_connection(
        sock=sock,
        ssl=server.context or system_context(),
        server_hostname=host,
        ssl_handshake_timeout=server.timeout_s,
    )
