"""Reads the short files of a data set by `engine/net/web/short_gets.py`. A `Reader` takes those that it leaves out."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.http import TIMEOUT_S, USER_AGENT
from megalfs.engine.net.web.proxy import Proxy
from megalfs.engine.net.web.short_gets import (
    SHORT_BYTES_MAX,
    Server,
    ShortConnections,
    UnusualError,
    fields_of,
    headers_of,
    is_plain_url,
)
from megalfs.engine.net.web.signed_urls import signed
from megalfs.engine.net.web.webseed import bare_etag

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from megalfs.catalogs.core.listing import Entry
    from megalfs.engine.net.web.routes import LinkHeaders


class ShortReads:
    """Serves one listing, until its first unusual answer. Use `close`."""

    def __init__(self, link: Callable[[Entry], tuple[str, LinkHeaders]], *, is_used: bool) -> None:
        """`link` is as `Catalog.link`."""
        self.is_used = is_used
        self._link = link
        self._connections = ShortConnections()
        self._signing = (
            asyncio.Lock()
        )  # many threads would only take turns at Python's lock, and starve the loop

    def close(self) -> None:
        """Closes the connections."""
        self._connections.close()

    async def read(self, entries: Iterable[Entry]) -> dict[str, bytes]:
        """The listed versions of some of these files, by their paths. Raises MegalfsError."""
        short = [each for each in entries if each.foreign_id and 0 < (each.size or 0) <= SHORT_BYTES_MAX]
        contents: dict[str, bytes] = {}
        if not (self.is_used and short):
            return contents
        try:
            async with self._signing:
                requests = await in_daemon_thread(lambda: list(map(self._request, short)))
            for entry, request in zip(short, requests, strict=True):
                if not self.is_used:
                    break
                head, body = await self._connections.get(*request, entry.size or 0)
                headers = headers_of(head)
                is_other = entry.etag and bare_etag(headers.get("etag", "")) != bare_etag(entry.etag)
                if is_other or "content-encoding" in headers:
                    raise UnusualError
                contents[entry.path] = body
        except UnusualError:
            self.is_used = False
        return contents

    def _request(self, entry: Entry) -> tuple[Server, str, str]:
        """The server, the signed URL and the header lines. Blocks."""
        url, headers = self._link(entry)
        route = headers.route(url)
        with suppress(ValueError):
            if is_plain_url(parts := urlsplit(url)) and Proxy.of(parts, route.proxies or {}) is None:
                usual = {"Host": parts.netloc, "User-Agent": USER_AGENT, "Accept-Encoding": "identity"}
                fields = fields_of([*usual.items(), *route.headers.items(), *headers.items()])
                return Server(parts, route.context, TIMEOUT_S), signed(url), fields
        raise UnusualError
