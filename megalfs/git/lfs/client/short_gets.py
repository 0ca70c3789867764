"""Downloads short objects by `engine/net/web/short_gets.py`, with git's settings. `Requests` takes the unusual ones."""

import functools
import hashlib
import re
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.engine.net.web.http import USER_AGENT, retry_after_s
from megalfs.engine.net.web.short_gets import (
    SHORT_BYTES_MAX,
    Server,
    ShortConnections,
    UnusualError,
    fields_of,
    headers_of,
    is_plain_url,
)
from megalfs.errors import MegalfsError
from megalfs.git.lfs.client.requests import ANSWER_S_MAX, BUSY, directory_of, proxy_for
from megalfs.git.lfs.git_user import git_user

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.git.lfs.client.requests import Requests
    from megalfs.git.lfs.transfer import Action

_STATUS = re.compile(r"HTTP/1\.[01] ([0-9]{3})")


class ShortGets:
    """The connections for one series of downloads, on behalf of one user. Use `close`."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._way = functools.lru_cache(maxsize=8)(_way)
        self._fields = functools.lru_cache(maxsize=8)(fields_of)
        self._connections = ShortConnections()
        self._unusual: set[tuple[str, str]] = set()

    def close(self) -> None:
        """Closes the connections."""
        self._connections.close()

    async def get(self, action: Action, oid: Oid, size: int) -> bytes | None:
        """The proven object; None if `Requests` must download it."""
        if size > SHORT_BYTES_MAX or (way := self._way(directory_of(action.href))) is None:
            return None
        server, headers = way
        if server.parts[:2] in self._unusual or self._requests.pause_s(action.href):
            return None
        try:
            fields = self._fields((*headers, *action.headers.items()))
            _, body = await self._connections.get(server, action.href, fields, size)
            if hashlib.sha256(body).digest() == oid.raw:
                return body
        except UnusualError as error:
            self._obey(action.href, error.head)
        self._unusual.add(server.parts[:2])
        return None

    def _obey(self, url: str, head: str) -> None:
        """Passes on the Retry-After of a busy server."""
        if (status := _STATUS.match(head)) and int(status[1]) in BUSY:
            headers = headers_of(head)
            self._requests.pause(url, retry_after_s(headers.get("retry-after"), headers.get("date")) or 0.0)


def _way(directory: str) -> tuple[Server, list[tuple[str, str]]] | None:
    """The server and the headers for the links in one directory. None if the URL is unusual, or needs a proxy."""
    user = git_user()
    with suppress(MegalfsError, ValueError):
        parts, route = urlsplit(directory), user.route(directory)
        if is_plain_url(parts) and proxy_for(directory, route.proxies or {}) is None:
            timeout_s = user.settings.activity_timeout_s(directory, ANSWER_S_MAX)
            headers = [("Host", parts.netloc), ("User-Agent", USER_AGENT), *route.headers.items()]
            return Server(parts, route.context, timeout_s), headers
    return None
