"""Sends requests for one blob to a plain HTTP server, over one connection. `reader.py` reads a file with them.

These failures are distinguished, since each needs a different reaction: the file is missing, the server refuses, it
ignores Range (usable for the whole file only), the file changed during the download, or the server is unavailable or
limits the rate.

Three kinds of recovery cost nothing. A connection that breaks after delivering data is resumed, since some servers
close every connection after a megabyte. A redirect's target is cached only until it fails, since signed URLs expire.
An expired link is renewed if its `LinkHeaders` have a `renew` function.
"""

import logging
import math
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.sinks import Fill
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.web.connections import Share
from megalfs.engine.net.web.http import (
    REDIRECTS_MAX,
    RETRY_AFTER_S_MAX,
    HttpConnection,
    Reply,
    check_status,
    connection_errors,
    follow,
    parse_url,
    retry_after_s,
    shown_url,
)
from megalfs.engine.net.web.refusals import BODY_BYTES_MAX, with_reason
from megalfs.engine.net.web.routes import LinkHeaders
from megalfs.engine.net.web.signed_urls import signed
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
)

if TYPE_CHECKING:
    import http.client

log = logging.getLogger(__name__)

READERS_HEADER = "Megalfs-Readers"  # in a node's response: the access list of a restricted blob
# The bytes per progress report. Reads from a slow origin are small, or the origin would seem stalled.
READ_BYTES_FIRST, READ_BYTES = 8 << 10, 1 << 20
SIGN_S = 0.5
RESUME_BYTES_MIN = 4 << 10  # a connection that broke after fewer bytes is not resumed at once
ANSWER_BYTES_MAX = 50_000_000_000  # CloudFront, the Hub's CDN, answers 400 to a request for more
PART_BYTES = 1 << 30  # the length of the ranges in which a larger file is read
TURN_S, NEAR_S = 0.1, 0.005
EXPIRED = frozenset({400, 401, 403, 404, 410, 618})  # the statuses of an expired signed URL; 618 is GitHub's
# Other connections may have used up a new link, so retry. A link that always fails will not recover.
RENEWALS_MAX = 4
BUSY_MAX = 3  # how often one request obeys Retry-After
SHORT_PAUSE_S = 1.0  # a request may wait this long in a swarm, which repeats it only after a longer silence
# RFC 9110 section 14.1: range units are case-insensitive.
_CONTENT_RANGE = re.compile(r"bytes (\d+)-(\d+)/(\d+|\*)\s*\Z", re.IGNORECASE)
_REFUSES_RANGE = frozenset({400, 403, 405, 406, 416, 501})  # an empty file gives 416 too
_RESET = re.compile(r"\bt=([0-9]{1,6})\b")
# The registered HTTP content codings that compress. Other values in the header leave the bytes unchanged.
_COMPRESSING = frozenset({"br", "compress", "deflate", "gzip", "x-compress", "x-gzip", "zstd"})


def origin_url(template: str, *, oid: Oid, name: str | None, in_tree: str = "") -> str:
    """The URL of a blob at an origin: `{oid}` and `{name}` are filled in; a base (ends in `/`) gets name or oid.

    Args:
        in_tree: the file's path in a directory. A URL without `{oid}` or `{name}` then names the directory.
    """
    if "{oid}" in template or "{name}" in template:
        url = template.replace("{oid}", str(oid)).replace("{name}", quote(name or str(oid)))
    elif template.endswith("/"):
        url = template + quote(in_tree or name or str(oid))
    elif in_tree:
        base, mark, query = template.partition("?")
        url = f"{base.removesuffix('/')}/{quote(in_tree)}{mark}{query}"
    else:
        url = template
    parse_url(url)
    return url


class OtherSizeError(IntegrityError):
    """A source reports an unexpected size. None of its bytes were used, and the pointer may be wrong."""


class NoRangeError(RemoteProtocolError):
    """The server answers a range request with the whole file, or with another range."""


class OtherVersionError(RemoteProtocolError):
    """The server's file does not have the expected ETag or size."""


class UnpackedError(OtherVersionError):
    """A server lists the size of a compressed file, and sends the file unpacked. Cloud Storage does so."""


class GarbledError(TemporaryError):
    """TLS found that bytes were changed between the server and this machine."""


class CrowdedError(TemporaryError):
    """The server has refused one of a download's connections. The others go on, and can take its request."""


class OriginLimitError(TemporaryError, OriginRefusedError):
    """The server limits the rate of requests. A pull keeps it as a source, unless its pauses are too long in all."""

    exit_code = OriginRefusedError.exit_code

    def __init__(self, reply: Reply, *, paused_s: float) -> None:
        super().__init__(f"{reply.url} refused ({reply.status})")
        self.reply = reply
        self.is_retryable = paused_s + (wanted_pause_s(reply) or 0.0) <= RETRY_AFTER_S_MAX


class _BusyError(TemporaryError):
    """The server has answered 429 or 503."""

    def __init__(self, reply: Reply, response: http.client.HTTPResponse) -> None:
        super().__init__(f"{reply.url} is busy ({reply.status})")
        self.reply, self.response = reply, response
        self.retry_after_s = wanted_pause_s(reply)


def _names_pause(error: MegalfsError) -> bool:
    return isinstance(error, _BusyError) and error.retry_after_s is not None


class PausingLink(LinkHeaders):
    """A link whose owner sits out rate limits. A request does not wait: it records the pause here, and fails."""

    def __init__(self, headers: Mapping[str, str], *, patience_s: float) -> None:
        """`patience_s` is the longest pause that the owner sits out."""
        link = headers if isinstance(headers, LinkHeaders) else LinkHeaders(headers)
        super().__init__(link, route=link.route, renew=link.renew, patience=link.patience, shown=link.shown)
        self.paused_until: float | None = None  # a `time.monotonic` value, until `resume`
        self._patience_s = patience_s
        self._pauses = 0  # in a row without progress

    def takes_pause(self, reply: Reply) -> bool:
        """Records the pause that a 429 asks for. Returns False if the owner will not sit it out."""
        pause_s = wanted_pause_s(reply) or 0.0
        if self._pauses >= BUSY_MAX or not SHORT_PAUSE_S < pause_s <= self._patience_s:
            return False
        last, self.paused_until = self.paused_until, time.monotonic() + pause_s
        if last is None:
            log.warning("%s limits the rate of requests; waiting %.0f s", shown_url(reply.url), pause_s)
        return True

    def resume(self) -> None:
        """Ends the pause."""
        self.paused_until, self._pauses = None, self._pauses + 1

    def progressed(self) -> None:
        """Forgets the earlier pauses."""
        self._pauses = 0


def wanted_pause_s(reply: Reply) -> float | None:
    """The pause that a server requests in `RateLimit` (an IETF draft) or `Retry-After` (RFC 9110)."""
    found = _RESET.search(reply.header("RateLimit")) if reply.status == 429 else None
    return float(found[1]) if found else retry_after_s(reply.header("Retry-After"))


def _broken_answer(url: str, error: Exception) -> TemporaryError:
    if "BAD_RECORD_MAC" in str(error) or "RECORD_LAYER_FAILURE" in str(error):  # the latter in newer OpenSSL
        return GarbledError(f"bytes from {url} were changed in transit")
    return TemporaryError(f"{url} stopped in the middle of an answer")


def part_bytes(size: int, total: int) -> int:
    """How many of `size` wanted bytes one request may ask for, in a blob of `total` bytes."""
    return size if total <= ANSWER_BYTES_MAX else min(size, PART_BYTES)


def total_of(response: http.client.HTTPResponse, at: int) -> int | None:
    """The size of the blob that a response reports. Its body starts at `at`, and is unread."""
    match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
    if response.status == 206 and match:
        return None if match[3] == "*" else int(match[3])
    return None if response.length is None else at + response.length


class _Goals:
    """The redirects' targets that have failed. Duplicates share them, so that only one asks for an expired URL."""

    def __init__(self) -> None:
        self.failed: set[str] = set()
        self._asking = threading.Lock()

    @contextmanager
    def turn(self, round_trip_s: float) -> Iterator[None]:
        """Waits briefly for the answer to a duplicate's request, unless the server is far."""
        has_turn = self._asking.acquire(timeout=TURN_S if round_trip_s < NEAR_S else 0)
        try:
            yield
        finally:
            if has_turn:
                self._asking.release()


class Origin:
    """One blob at one plain HTTP server, over one kept-alive connection. Not shared between threads."""

    def __init__(
        self,
        url: str,
        *,
        proxies: Mapping[str, str],
        headers: Mapping[str, str] | None = None,
        private: SigningKey | None = None,
        may_pause: bool = True,
        share: Share | None = None,
    ) -> None:
        """
        Args:
            private: the key to authenticate with, if the server is a node.
            may_pause: wait for a busy server, if it says how long.
            share: that of the download's other connections.
        """
        self.url = url
        self.share = share or Share(url)
        self.readers: tuple[str, ...] = ()  # the blob's access list, from the last response
        self._private = private
        self._may_pause = may_pause
        self._proxies = proxies
        self._link = headers if isinstance(headers, LinkHeaders) else LinkHeaders(headers or {})
        self._at, self._headers = url, dict(self._link)  # replaced when the link expires
        self._renewals = 0  # since the last successful response
        # The target of the last redirect, and the headers for it.
        self._goal: tuple[str, dict[str, str]] | None = None
        self._goals = _Goals()
        self._connection: HttpConnection | None = None
        self._read_bytes = READ_BYTES_FIRST  # follows the speed of the connection
        self._etags: list[str] = []  # the first one that the server sent
        self._is_one_version = False
        self.is_cut = threading.Event()

    @property
    def name(self) -> str:
        """The file for display. A URL loses its query."""
        return self._link.shown or shown_url(self.url)

    def duplicate(self) -> Origin:
        """The same blob over another connection. It skips the redirects that this one has followed."""
        duplicate = Origin(
            self.url,
            proxies=self._proxies,
            headers=self._link,
            private=self._private,
            may_pause=self._may_pause,
            share=self.share,
        )
        duplicate._goal, duplicate._goals = self._goal, self._goals
        if self._is_one_version:
            duplicate._etags, duplicate._is_one_version = self._etags, True
        return duplicate

    def demand_one_version(self, etag: str = "") -> None:
        """Makes later duplicates insist on one ETag. Verified bytes need not, and mirrors of one name may differ."""
        self._is_one_version = True
        self._etags = [bare_etag(etag)] if etag else self._etags

    def size(self) -> int | None:
        """The blob's size in bytes, if the server reports it. Raises the errors of `check_status`.

        It requests one byte, since a signed URL often does not allow HEAD.
        """
        response = self._open({"Range": "bytes=0-0"})
        if response.status == 206 and response.length == 1 and self._connection is not None:
            self._connection.skip_body()  # the first range can use the connection
        self.close()
        check_status(response.status, self.name)
        match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
        reported = match[3] if match else response.headers.get("Content-Length", "")
        return int(reported) if reported.isdecimal() and (match or response.status == 200) else None

    def first_byte(self) -> http.client.HTTPResponse:
        """As `size`, but returns the answer for its headers. A server that refuses a range is asked for the file."""
        try:
            response = self._open({"Range": "bytes=0-0"})
            if response.status in _REFUSES_RANGE:
                self.close()
                response = self._open({})
            self._check(response)
            if response.status == 206 and response.length == 1 and self._connection is not None:
                self._connection.skip_body()
            return response
        finally:
            self.close()

    def fetch_range(self, offset: int, size: int, total: int) -> http.client.HTTPResponse:
        """Asks for exactly `size` bytes at `offset` of a blob of `total` bytes; the body is unread.

        Raises:
            RemoteProtocolError: the server ignores Range, sends another range, or the file there changed.
            MegalfsError: as `check_status` maps refusals.
        """
        response = self._open({"Range": f"bytes={offset}-{offset + size - 1}"})
        if response.status == 200 and offset == 0 and size == total:
            reported = response.headers.get("Content-Length")
            self._check_encoding(response, reported, total)
            return self._same_file(response, total, reported)
        if response.status == 200:
            self.close()
            raise NoRangeError(f"{self.name} ignores Range")
        if response.status == 416:
            self.close()
            raise OtherVersionError(f"{self.name} reports a size other than {total} bytes")
        self._check(response)
        match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
        self._check_encoding(response, match and match[3], total)
        if match is None or (int(match[1]), int(match[2])) != (offset, offset + size - 1):
            self.close()
            raise NoRangeError(f"{self.name} sent a range that was not requested")
        return self._same_file(response, total, match[3])

    def fetch_from(self, offset: int, *, total: int | None = None) -> tuple[http.client.HTTPResponse, int]:
        """Asks for the rest of a blob, of `total` bytes where that is known; returns the answer and where it starts.

        An answer with status 206 may end earlier: see `part_bytes`.
        """
        last = ""
        # Azure Blob Storage ignores a range without an end if the request names no API version.
        if total is not None and offset < total and (offset or total > ANSWER_BYTES_MAX):
            last = str(offset + part_bytes(total - offset, total) - 1)
        is_range = bool(offset or last)
        response = self._open({"Range": f"bytes={offset}-{last}"} if is_range else {})
        if response.status == 400 and total is None:
            self.close()
            if (total := self.size()) is not None and total > ANSWER_BYTES_MAX:
                return self.fetch_from(offset, total=total)
        if is_range and response.status == 206:
            match = _CONTENT_RANGE.match(response.headers.get("Content-Range", ""))
            if match is not None and int(match[1]) == offset:
                self._check_encoding(response, match[3], total)
                return self._same_version(response) if self._is_one_version else response, offset
        if is_range and response.status in {206, 416}:  # the range failed, so request the whole file
            self.close()
            response = self._open({})
        self._check(response)
        if response.status == 206:
            self.close()
            raise RemoteProtocolError(f"{self.name} sent a range that was not requested")
        self._check_encoding(response, response.headers.get("Content-Length"), total)
        return self._same_version(response) if self._is_one_version else response, 0

    def fill_range(self, offset: int, size: int, total: int) -> Fill:
        """Like `fetch_range`, but returns a function that fills views with the bytes of the range, in order."""
        at, stop = offset, offset + size

        def ask() -> tuple[http.client.HTTPResponse, int, int]:
            """The next response, with its start and end."""
            count = part_bytes(stop - at, total)
            return self.fetch_range(at, count, total), at, at + count

        response, opened_at, ends_at = ask()

        def fill(view: memoryview, progressed: Callable[[int], None]) -> None:
            nonlocal at, opened_at, ends_at, response
            start, end = at, at + len(view)

            def came(count: int) -> None:
                nonlocal at
                at += count
                progressed(count)

            while at < end:
                if at == ends_at:
                    response, opened_at, ends_at = ask()
                try:
                    until = min(end, ends_at)
                    self.fill_from(response)(view[at - start : until - start], came)
                    at = until
                except TemporaryError:
                    self.close()
                    if at - opened_at < RESUME_BYTES_MIN or self.is_cut.is_set():
                        raise
                    response, opened_at, ends_at = ask()
                if at == ends_at:
                    self.end(response)

        return fill

    def fill_from(self, response: http.client.HTTPResponse) -> Fill:
        """Reads a body into views; raises TemporaryError when it ends early."""

        def fill(view: memoryview, progressed: Callable[[int], None]) -> None:
            got = 0
            try:
                while got < len(view):
                    began_at, size = time.monotonic(), self._read_bytes
                    count = response.readinto(view[got : got + size])
                    is_slow = count < min(size, len(view) - got) or time.monotonic() - began_at > SIGN_S
                    size = size // 2 if is_slow else min(2 * size, max(READ_BYTES, len(view)))
                    self._read_bytes = max(size, READ_BYTES_FIRST)
                    if not count:
                        raise TemporaryError(f"{self.name} closed the connection in the middle of an answer")
                    got += count
                    self.share.arrived(count)
                    if got < len(view):
                        progressed(count)
            except connection_errors() as error:
                raise _broken_answer(self.name, error) from error

        return fill

    def read_into(self, response: http.client.HTTPResponse, view: memoryview, *, is_eager: bool) -> int:
        """Reads the next bytes of a body; with `is_eager` only those that have come. Returns 0 at its end."""
        try:
            if is_eager:
                block = response.read1(len(view))
                view[: (count := len(block))] = block
            else:
                count = response.readinto(view)
        except connection_errors() as error:
            raise _broken_answer(self.name, error) from error
        self.share.arrived(count)
        return count

    def end(self, response: http.client.HTTPResponse) -> bool:
        """Reads the end of a response, so that the connection can be reused. Returns whether it had more bytes."""
        try:
            has_more = not response.isclosed() and bool(response.read(1))
        except connection_errors():
            self.close()
            return False
        if has_more:
            self.close()
        return has_more

    def cut(self) -> None:
        """Aborts the connection. Wakes a thread that is blocked on it, or that waits for a busy server."""
        self.is_cut.set()
        if (connection := self._connection) is not None:
            connection.cut()

    def close(self) -> None:
        """Gives up the connection."""
        self._read_bytes = READ_BYTES_FIRST
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _open(self, headers: Mapping[str, str]) -> http.client.HTTPResponse:
        """Sends the request, and repeats it if a busy server says how long to wait. Raises OriginLimitError."""
        asked_at, patience = time.monotonic(), self._link.patience
        pause_s_max = RETRY_AFTER_S_MAX if patience is None else patience.asked_s_max
        pauses = Patience(0.0, asked_s_max=pause_s_max, asked_max=BUSY_MAX if self._may_pause else 0)
        retries = Retries(pauses, is_passing=_names_pause, shown=self.name if patience else "")
        try:
            return retries.run(lambda: self._unless_busy(headers, asked_at), self.is_cut)
        except _BusyError as busy:
            if self.is_cut.is_set():
                raise TemporaryError("the pull has ended") from None
            if busy.reply.status == 429:
                raise OriginLimitError(busy.reply, paused_s=retries.paused_s) from None
            return busy.response

    def _unless_busy(self, headers: Mapping[str, str], asked_at: float) -> http.client.HTTPResponse:
        if (response := self._follow(headers)).status not in {429, 503}:
            return response
        self.close()
        self.share.refused(asked_at)
        busy = _BusyError(reply := Reply(response.status, dict(response.headers), b"", self.name), response)
        if reply.status == 429 and isinstance(self._link, PausingLink) and self._link.takes_pause(reply):
            raise OriginLimitError(reply, paused_s=math.inf)  # the swarm drops the origin
        if busy.retry_after_s is None and self.share.open > 1:
            raise CrowdedError(f"{self.name} refused a further connection ({reply.status})")
        raise busy

    def _follow(self, headers: Mapping[str, str]) -> http.client.HTTPResponse:
        """Sends the request to the last redirect's target. If that fails, falls back to the original URL."""
        if self._goal is not None:
            goal, self._goal = self._goal, None
            with self._goals.turn(self.share.pipe().round_trip_s):
                if goal[0] not in self._goals.failed:
                    response = self._walk(*goal, headers)
                    if response.status < 400 or response.status in {416, 429, 503}:  # a new URL is no better
                        return response
                    self._goals.failed.add(goal[0])
            self.close()
        response = self._walk(signed(self._at), self._headers, headers)
        while response.status in EXPIRED and self._link.renew is not None and self._renewals < RENEWALS_MAX:
            self.close()
            at, renewed = self._link.renew(self._at, response.status)
            is_last = at == self._at and (
                response.status == 401 or renewed == self._headers
            )  # a login, not a link
            self._at, self._headers = at, dict(renewed)
            self._renewals = RENEWALS_MAX if is_last else self._renewals + 1
            response = self._walk(signed(self._at), self._headers, headers)
        if response.status < 300:
            self._renewals = 0
        return response

    def _walk(self, url: str, own: dict[str, str], headers: Mapping[str, str]) -> http.client.HTTPResponse:
        for _ in range(REDIRECTS_MAX + 1):
            route = self._link.route(url)
            if self._connection is None:
                self._connection = HttpConnection(
                    parse_url(url),
                    proxies=self._proxies if route.proxies is None else route.proxies,
                    private=self._private,
                    context=route.context,
                )
            if self.is_cut.is_set():  # `cut` may have run before this connection existed
                raise TemporaryError("the pull has ended")
            response = self._connection.request("GET", url, headers={**route.headers, **own, **headers})
            if response.status == 206:
                self.share.answered(self._connection.answer_s)
            self.readers = tuple(response.headers.get(READERS_HEADER, "").split())
            if response.status not in {301, 302, 303, 307, 308} or self._private is not None:
                self._goal = None if url == self._at or response.status >= 400 else (url, own)
                if self._goal is not None:
                    self._goals.failed.discard(url)
                return response
            url, own = follow(url, response.headers.get("Location", ""), own)
            self._connection.skip_body()
            self.close()
        raise RemoteProtocolError(f"{self.name} redirects more than {REDIRECTS_MAX} times")

    def _check(self, response: http.client.HTTPResponse) -> None:
        """Raises the error of a refusal, as `check_status` does."""
        if response.status == 412:
            raise OtherVersionError(f"{self.name} changed while it was read (412)")
        try:
            check_status(response.status, self.name)
        except MegalfsError as error:
            body = b""
            with suppress(ValueError, *connection_errors()):
                body = response.read(BODY_BYTES_MAX) if self._link.shown else b""
            reply = Reply(response.status, dict(response.headers), body, self.name)
            has_login = response.status == 401 and "authorization" in map(str.lower, self._headers)
            text = f"{self.name} refused the login (401)" if has_login else str(error)
            raise type(error)(with_reason(text, reply)) from None

    def _check_encoding(
        self, response: http.client.HTTPResponse, reported: str | None, total: int | None
    ) -> None:
        """Rejects a response that was compressed for the transfer.

        A file that is stored compressed may have the same header. It is accepted, because it has the expected size.

        Args:
            reported: the total size in bytes that the server reports.
        """
        words = {each.strip().lower() for each in response.headers.get("Content-Encoding", "").split(",")}
        is_stored = reported is not None and reported.isdecimal() and total in {None, int(reported)}
        if words & _COMPRESSING and not is_stored:
            self.close()
            raise RemoteProtocolError(f"{self.name} compresses the file, which must be sent unchanged")

    def _same_file(
        self, response: http.client.HTTPResponse, total: int, reported: str | None
    ) -> http.client.HTTPResponse:
        self._same_version(response)
        if reported not in {None, "*"} and reported != str(total):
            self.close()
            raise OtherVersionError(f"{self.name} has {reported} bytes instead of {total}")
        return response

    def _same_version(self, response: http.client.HTTPResponse) -> http.client.HTTPResponse:
        given = response.headers.get("ETag", "")
        etag = bare_etag(given)
        if etag and not self._etags:
            self._etags.append(etag)
        if self._etags and etag != self._etags[0] and (etag or self._is_one_version):
            self.close()
            raise OtherVersionError(f"{self.name} changed while it was read")
        is_packed = response.headers.get("x-goog-stored-content-encoding") == "gzip"
        is_altered = is_packed or (given.startswith("W/") and response.chunked and response.status == 200)
        if self._is_one_version and is_altered and "Content-Encoding" not in response.headers:
            self.close()
            raise UnpackedError(f"{self.name} is unpacked while it is sent")
        return response


def bare_etag(etag: str) -> str:
    """An ETag for the weak comparison of RFC 9110. Azure quotes it only for some versions of its API."""
    return etag.removeprefix("W/").strip('"')


def blocks(response: http.client.HTTPResponse, url: str, size: int) -> Iterator[bytes]:
    """The body as it comes, in blocks of at most `size` bytes; raises TemporaryError when it ends early."""
    try:
        while block := response.read1(size):
            yield block
    except connection_errors() as error:
        raise _broken_answer(url, error) from error
    if response.length:  # read1 does not report a truncated body
        raise TemporaryError(f"{url} ended early")
