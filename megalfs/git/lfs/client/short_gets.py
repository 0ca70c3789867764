"""Downloads many short objects with little CPU time. aiohttp needs five times as much for such a request.

This module handles only the usual case: a direct connection, status 200, and the object's size as Content-Length.
After any other response it leaves that host to `Requests`, which follows redirects, retries and explains.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import re
import ssl
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit

from msgspec import Struct

from megalfs.engine.net import reach, socks
from megalfs.engine.net.authorities import system_context
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.http import USER_AGENT, retry_after_s
from megalfs.errors import MegalfsError
from megalfs.git.lfs.client.requests import ANSWER_S_MAX, BUSY, directory_of, merged, proxy_for
from megalfs.git.lfs.git_user import git_user

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.git.lfs.client.requests import Requests
    from megalfs.git.lfs.transfer import Action

SHORT_BYTES_MAX = 128 << 10  # above this, the body costs more than the request
CONNECT_S_MAX = 1.0  # then aiohttp takes over, which tries several addresses at once
_TARGET = re.compile(r"/[!$-~]*")
_FIELD = re.compile(r"[A-Za-z0-9-]+: [ -~]*")
_STATUS = re.compile(r"HTTP/1\.[01] ([0-9]{3})")

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _UnusualError(Exception):
    """The request or its response needs a full HTTP client."""


class _Way(Struct, frozen=True):
    """How the user's settings reach the links in one directory."""

    parts: SplitResult
    headers: dict[str, str]
    context: ssl.SSLContext | None
    timeout_s: float


class ShortGets:
    """The connections for one series of downloads, on behalf of one user. Use `close`."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._way = functools.lru_cache(maxsize=8)(_way)
        self._fields = functools.lru_cache(maxsize=8)(_fields)
        self._idle: defaultdict[tuple[str, str], list[_Connection]] = defaultdict(list)
        self._unusual: set[tuple[str, str]] = set()

    def close(self) -> None:
        """Closes the connections."""
        for connections in self._idle.values():
            for _, writer in connections:
                writer.transport.abort()
        self._idle.clear()

    async def get(self, action: Action, oid: Oid, size: int) -> bytes | None:
        """The proven object; None if `Requests` must download it."""
        way = self._way(directory_of(action.href)) if size <= SHORT_BYTES_MAX else None
        if way is None or way.parts[:2] in self._unusual or self._requests.pause_s(action.href):
            return None
        with suppress(
            _UnusualError, MegalfsError, OSError, EOFError, UnicodeError, asyncio.LimitOverrunError
        ):
            body = await self._exchange(way, action, size)
            if hashlib.sha256(body).digest() == oid.raw:
                return body
        self._unusual.add(way.parts[:2])
        return None

    async def _exchange(self, way: _Way, action: Action, size: int) -> bytes:
        target = action.href[len(f"{way.parts.scheme}://{way.parts.netloc}") :]
        fields = self._fields(*way.headers.items(), *action.headers.items())
        if not _TARGET.fullmatch(target):
            raise _UnusualError
        idle = self._idle[way.parts[:2]]
        reader, writer = idle.pop() if idle else await _connect(way)
        is_kept, timer = False, asyncio.get_running_loop().call_later(way.timeout_s, writer.transport.abort)
        try:
            writer.write(f"GET {target} HTTP/1.1\r\n{fields}\r\n".encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            fields_in = head.lower()
            if not head.startswith("HTTP/1.1 200") or f"\r\ncontent-length: {size}\r\n" not in fields_in:
                self._obey(action.href, head)
                raise _UnusualError
            body = await reader.readexactly(size)
            is_kept = "\r\nconnection: close" not in fields_in
            return body
        finally:
            timer.cancel()
            if is_kept:
                idle.append((reader, writer))
            else:
                writer.transport.abort()

    def _obey(self, url: str, head: str) -> None:
        """Passes on the Retry-After of a busy server."""
        if (status := _STATUS.match(head)) and int(status[1]) in BUSY:
            lines = (line.partition(":") for line in head.split("\r\n"))
            headers = {name.lower(): value.strip() for name, _, value in lines}
            self._requests.pause(url, retry_after_s(headers.get("retry-after"), headers.get("date")) or 0.0)


def _fields(*headers: tuple[str, str]) -> str:
    """The header lines of a request. Of two headers with one name, the later wins."""
    lines = [
        f"{name}: {value}" for name, value in merged(*({name: value} for name, value in headers)).items()
    ]
    if not all(map(_FIELD.fullmatch, lines)):
        raise _UnusualError
    return "".join(f"{line}\r\n" for line in lines)


def _way(directory: str) -> _Way | None:
    """None if the URL is unusual, or is reached through a proxy."""
    user = git_user()
    with suppress(MegalfsError, ValueError):
        parts, route = urlsplit(directory), user.route(directory)
        is_usual = parts.scheme in {"http", "https"} and "@" not in parts.netloc and parts.port != 0
        if is_usual and not socks.server() and proxy_for(directory, route.proxies or {}) is None:
            headers = merged({"Host": parts.netloc, "User-Agent": USER_AGENT}, route.headers)
            return _Way(
                parts, headers, route.context, user.settings.activity_timeout_s(directory, ANSWER_S_MAX)
            )
    return None


async def _connect(way: _Way) -> _Connection:
    host, is_tls = way.parts.hostname or "", way.parts.scheme == "https"
    port = way.parts.port or (443 if is_tls else 80)
    async with asyncio.timeout(CONNECT_S_MAX):
        sock = await in_daemon_thread(reach.open_socket, host, port, CONNECT_S_MAX)
    if not is_tls:
        return await asyncio.open_connection(sock=sock)
    return await asyncio.open_connection(
        sock=sock,
        ssl=way.context or system_context(),
        server_hostname=host,
        ssl_handshake_timeout=way.timeout_s,
    )
