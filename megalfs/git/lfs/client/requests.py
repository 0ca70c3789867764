"""HTTP requests to LFS servers and their links. As in git-lfs, the user's git settings for each host apply.

If a busy server sends Retry-After, all requests to it wait that long. A failing server is retried as often as git-lfs
would retry it.
"""

import asyncio
import json
import logging
import re
import socket
import string
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

import aiohttp
from yarl import URL

from megalfs.engine.net import reach, socks
from megalfs.engine.net.authorities import refusal, system_context
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.web.http import USER_AGENT, follow, retry_after_s, shown_url
from megalfs.engine.net.web.proxy import Proxy
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.git.lfs.git_user import git_user
from megalfs.git.lfs.setup import MEDIA_TYPE
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from aiohttp.abc import ResolveResult

log = logging.getLogger(__name__)

CONNECT_S_MAX = 10.0
ANSWER_S_MAX = 60.0
STALL_S_MAX = 120.0  # an upload makes no progress, or the server does not confirm it
ANSWER_BYTES_MAX = 4 << 20
LATER_S_MAX = 3600.0  # a longer Retry-After is reported as an error instead of waited for
PATIENCE = Patience(0.0, asked_s_max=LATER_S_MAX, asked_max=8, tries_min=8, pause_s_max=10.0)  # as git-lfs
BUSY = frozenset({429, 500, 502, 503, 504})
REDIRECTS_MAX = 5
WRITE_BYTES = 256 << 10
_ORIGIN_AND_TARGET = re.compile(r"([^/]*//[^/?#]*|)([^#]*)")

Body = Callable[[], bytes | AsyncIterator[bytes] | None]  # made anew for each try
Reader = Callable[[aiohttp.ClientResponse], Awaitable[bytes]]  # consumes a body, from its start for each try


class SilentError(TemporaryError):
    """The server did not answer."""


class ForbiddenError(NotAuthorisedError):
    """The server answered 403: the client lacks permission, even if it has logged in."""


class BadRequestError(OriginRefusedError):
    """The server answered 400. S3 and Google Cloud Storage do so for a link whose token has expired."""


class NoServerError(NotFoundError):
    """The URL is not an LFS server. An LFS server would report what is missing in JSON."""


class MovedError(RemoteProtocolError):
    """The server redirects to `location`."""

    location = ""


class _LaterError(TemporaryError):
    """The server is busy."""


class Requests:
    """One session for all servers. Use `close`."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None
        self._not_before: dict[tuple[str, str], float] = {}  # the earliest retry time, by host

    async def close(self) -> None:
        """Closes the connections."""
        if self._session is not None:
            await self._session.close()

    def pause(self, url: str, after_s: float) -> None:
        """Delays all requests to the host of a URL, unless the time is above `LATER_S_MAX`."""
        if after_s <= LATER_S_MAX:
            self._not_before[_host(url)] = asyncio.get_running_loop().time() + max(after_s, self.pause_s(url))

    def pause_s(self, url: str) -> float:
        """How long a request to this URL must still wait."""
        until = self._not_before.get(_host(url)) if self._not_before else None
        return 0.0 if until is None else max(0.0, until - asyncio.get_running_loop().time())

    async def json(self, method: str, url: str, body: object, headers: Mapping[str, str]) -> bytes:
        """Sends JSON with the API's headers, and returns the answer; raises as `request`."""
        content = json.dumps(body).encode()
        sent = merged({"Accept": MEDIA_TYPE, "Content-Type": MEDIA_TYPE}, headers)
        return await self.request(method, url, lambda: content, sent, ANSWER_S_MAX)

    async def request(
        self,
        method: str,
        url: str,
        body: Body,
        headers: Mapping[str, str],
        patience_s: float | None,
        read: Reader | None = None,
    ) -> bytes:
        """Sends a request and returns the response body, after any redirects and retries.

        Raises:
            MegalfsError: the server refused, or did not answer.
        """
        tries = 0

        async def send() -> bytes:
            nonlocal tries
            tries += 1
            if left_s := self.pause_s(url):
                await asyncio.sleep(left_s)
            try:
                return await self._follow(method, url, body, headers, patience_s, read or _whole)
            except _LaterError as error:
                if (after_s := error.retry_after_s or 0.0) > LATER_S_MAX:
                    raise TemporaryError(
                        f"{error}; the server asks for a retry in {after_s:.0f} s"
                    ) from error
                if after_s:
                    self.pause(url, after_s)
                raise

        def is_passing(error: MegalfsError) -> bool:
            if isinstance(
                error, SilentError
            ):  # a server may close an idle connection just as it is used again
                if is_stale := tries == 1 and _is_cut(error.__cause__):
                    error.retry_after_s = 0.0
                return is_stale
            return isinstance(error, _LaterError)

        return await (Retries(PATIENCE, is_passing=is_passing)).run_async(send)

    async def _follow(
        self,
        method: str,
        url: str,
        body: Body,
        headers: Mapping[str, str],
        patience_s: float | None,
        read: Reader,
    ) -> bytes:
        """Follows redirects with the same method: secrets stay with their host, and https stays https."""
        for _ in range(REDIRECTS_MAX + 1):
            try:
                async with self.answer(method, url, body, headers, patience_s) as response:
                    return await read(response)
            except MovedError as moved:
                url, headers = follow(url, moved.location, headers)
        raise RemoteProtocolError(f"{url} redirects more than {REDIRECTS_MAX} times")

    @asynccontextmanager
    async def answer(
        self, method: str, url: str, body: Body, headers: Mapping[str, str], patience_s: float | None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends one request, and leaves the response body unread; raises as `request`."""
        if self._session is None:
            # Proxies and logins come from GitUser, not from the environment of this process.
            connector = socks.connector() or aiohttp.TCPConnector(resolver=_Resolver())
            self._session = aiohttp.ClientSession(trust_env=False, read_bufsize=1 << 20, connector=connector)
        reach.check_unresolved(url)
        user = git_user()
        route = user.route(url)
        patience_s = user.settings.activity_timeout_s(url, patience_s or STALL_S_MAX)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S_MAX, sock_read=patience_s)
        try:
            async with asyncio.timeout(None) as deadline:
                content = body()
                response = await self._session.request(
                    method,
                    _verbatim(url),
                    data=_watched(content, deadline, patience_s)
                    if isinstance(content, AsyncIterator)
                    else content,
                    headers=merged({"User-Agent": USER_AGENT}, route.headers, headers),
                    timeout=timeout,
                    allow_redirects=False,
                    ssl=route.context or (system_context() if url.startswith("https") else True),
                    proxy=proxy_for(url, route.proxies or {}),
                )
            async with response:
                if not 200 <= response.status < 300:
                    raise _refusal(url, response, await _whole(response))
                yield response
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            if isinstance(error.__cause__, IntegrityError):  # aiohttp wraps the error of a body
                raise error.__cause__ from None
            if (refused := refusal(_host(url)[1].rpartition("@")[2], error)) is not None:
                raise refused from error
            raise SilentError(
                f"{shown_url(url)} did not answer: {str(error) or type(error).__name__}"
            ) from error


async def _watched(
    blocks: AsyncIterator[bytes], deadline: asyncio.Timeout, patience_s: float
) -> AsyncIterator[memoryview]:
    """Moves the deadline with each part of a body. aiohttp has no limit for a server that stops reading."""
    async for block in blocks:
        for start in range(0, len(block), WRITE_BYTES):
            with suppress(RuntimeError):  # the server answered before the end of the body
                deadline.reschedule(asyncio.get_running_loop().time() + patience_s)
            yield memoryview(block)[start : start + WRITE_BYTES]


def sendable(url: str) -> str:
    """Escapes only what a request line cannot hold. A signature covers the exact spelling of the rest."""
    found = _ORIGIN_AND_TARGET.match(url)
    assert found is not None
    return found[1] + quote(found[2], safe=string.punctuation, errors="replace")


def _verbatim(url: str) -> URL:
    """A URL that aiohttp sends unchanged. It would decode some escapes, and remove `..`."""
    found = _ORIGIN_AND_TARGET.match(sendable(url))
    assert found is not None
    try:
        return URL(f"{URL(found[1])}{found[2]}", encoded=True)
    except ValueError as error:
        raise aiohttp.InvalidURL(shown_url(url)) from error


def _is_cut(error: BaseException | None) -> bool:
    kinds = (aiohttp.ServerDisconnectedError, aiohttp.ClientPayloadError, aiohttp.ClientOSError)
    return isinstance(error, kinds) and not isinstance(error, aiohttp.ClientConnectorError)


def merged(*headers: Mapping[str, str]) -> dict[str, str]:
    """Merges headers, ignoring the case of their names. Later values win."""
    found: dict[str, tuple[str, str]] = {}
    for each in headers:
        found |= {name.lower(): (name, value) for name, value in each.items()}
    return dict(found.values())


def directory_of(url: str) -> str:
    """A URL without its last segment. Many links share it, so `urlsplit` finds it in its cache."""
    head = url.partition("?")[0].rpartition("/")[0]
    return f"{head}/" if head.count("/") >= 2 else url


def _host(url: str) -> tuple[str, str]:
    return urlsplit(directory_of(url))[:2]


def proxy_for(url: str, proxies: Mapping[str, str]) -> str | None:
    """The proxy for a URL, including the proxy's login."""
    if Proxy.of(urlsplit(url), proxies) is None:
        return None
    found = proxies[urlsplit(url).scheme]
    return found if "://" in found else f"http://{found}"


async def _whole(response: aiohttp.ClientResponse) -> bytes:
    """Reads the whole response body, which may arrive in many blocks."""
    blocks, size = [], 0
    async for block in response.content.iter_any():
        blocks.append(block)
        size += len(block)
        if size > ANSWER_BYTES_MAX:
            raise RemoteProtocolError(
                f"{shown_url(str(response.url))} sent more than {ANSWER_BYTES_MAX} bytes"
            )
    return b"".join(blocks)


class _Resolver(aiohttp.ThreadedResolver):
    """Refuses forbidden addresses for hosts that the user did not name; see engine/net/reach.py."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await super().resolve(host, port, family)
        for each in found:
            reach.check_endpoint(HostPort(host, port), each["host"])
        return found


def _refusal(url: str, response: aiohttp.ClientResponse, body: bytes) -> MegalfsError:
    url, status, said = shown_url(url), response.status, _message(body)
    if 300 <= status < 400 and "Location" in response.headers:
        moved = MovedError(f"{url} has moved")
        moved.location = response.headers["Location"]
        return moved
    text = f"{url} answered {status}: {said or 'no reason given'}"
    if status in BUSY:
        later = _LaterError(text)
        later.retry_after_s = retry_after_s(response.headers.get("Retry-After"), response.headers.get("Date"))
        return later
    if status in {401, 403}:
        kind = NotAuthorisedError if status == 401 else ForbiddenError
        return kind(f"{url} refused ({status}): {said or 'no reason given'}")
    if status in {404, 405, 410, 501}:  # GitLab answers 501 if LFS is switched off
        is_server = said and status != 501
        return (
            NotFoundError(f"{url} does not exist: {said}")
            if is_server
            else NoServerError(f"{url} does not exist")
        )
    if status == 400:
        return BadRequestError(text)
    return OriginRefusedError(text) if status < 500 or status in {507, 509} else TemporaryError(text)


def _message(body: bytes) -> str:
    """The server's error message."""
    document = None
    with suppress(ValueError, RecursionError):
        document = json.loads(body)
    return str(document.get("message", ""))[:300] if isinstance(document, dict) else ""
