"""`https://`: one file. Its version is its `#sha256=`, or else its strong ETag and size.

Mirrors and load balancers may give one file many ETags. Such a file has no id, and is read from one answer. Its listing
gets a mark instead, which tells `keep` when to read it again.
"""

import hashlib
import http.client
import re
import time
from collections import deque
from contextlib import suppress
from email.utils import collapse_rfc2231_value
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.catalogs.core.listing import Entry, Listing, foreign_id
from megalfs.catalogs.first_answer import FirstAnswer, close_all
from megalfs.catalogs.logins import may_log_in, netrc_login
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import NoRangeError, Origin
from megalfs.engine.protocol.pathrules import name_fault
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError, TemporaryError

if TYPE_CHECKING:
    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.engine.net.web.routes import LinkHeaders

PROBES = 3  # further requests after a new ETag, which show whether it stays
ETAGS_MAX = 64
MARK_BYTES = 16 << 10  # from the start, the middle and the end of a file
MARK_S = 86400.0  # a change between those places is found after this time
_TOTAL = re.compile(r"bytes (?:0-[0-9]+|\*)/([0-9]{1,19})\s*\Z", re.IGNORECASE)
_STRONG_ETAG = re.compile(r'(?!W/)("?)[!#-~]{1,200}\1\Z')  # RFC 9110 section 8.8.3; Azure may omit the quotes


class UrlCatalog:
    """The login comes from `~/.netrc`, as for curl and aria2."""

    def __init__(self, address: Address, user: User, first: FirstAnswer | None = None) -> None:
        self._first = first
        self._address = address
        self._user = user
        self._login: dict[str, str] = {}
        self._etags = deque[str](maxlen=ETAGS_MAX)  # each differs from the one before
        self._varies_since: float | None = None

    def list(self) -> Listing:
        """Asks for the file or for one byte, since a signed URL often does not allow HEAD."""
        address = self._address
        reach.guide(address.url)
        login = netrc_login(self._user.environ, address.url) if may_log_in(address.url) else None
        self._login = {} if login is None else {"Authorization": login.basic}
        answer = self._answer()
        given = _given_name(answer)
        name = given or address.name
        is_page = answer.headers.get_content_type() == "text/html" and not given
        if is_page and not (address.digest or name.endswith((".html", ".htm"))):
            raise PolicyError(
                f"{address} is a web page, not a file", hint="copy the address of its download link"
            )
        size, etag = _size_of(answer), answer.headers.get("ETag", "")
        path = "file" if name_fault(name) else name  # `-o` may still name it
        is_download = self._first is not None and self._first.is_open  # its sample tries a range
        has_ranges, mark = (answer.status == 206 or is_download) and size is not None, ""
        entry = Entry(path, size, address.digest, has_ranges=has_ranges)
        if address.digest is None and size is not None and _STRONG_ETAG.match(etag):
            if self._varies(answer):
                mark = self._mark(answer, size)
            else:
                version = foreign_id("https", address.source, etag, size)
                entry = Entry(path, size, foreign_id=version, etag=etag, has_ranges=has_ranges)
        return Listing((entry,), is_file=True, name=name, is_named_by_server=bool(given), mark=mark)

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""
        return self._address.url, self._user.headers(self._login, etag=entry.etag, shown=str(self._address))

    def _origin(self) -> Origin:
        headers = self._user.headers(self._login, shown=str(self._address))
        return Origin(self._address.url, proxies={}, headers=headers)

    def _first_byte(self) -> http.client.HTTPResponse:
        return self._origin().first_byte()

    def _download(self, first: FirstAnswer) -> http.client.HTTPResponse:
        origin = self._origin()
        try:
            answer, _ = origin.fetch_from(0)
        except MegalfsError as error:
            origin.close()
            if isinstance(error, TemporaryError):
                close_all()
            raise
        first.put(origin, answer)
        if _size_of(answer) is None:  # the answer to a range may have it
            with suppress(MegalfsError):
                if _size_of(probe := self._first_byte()) is not None and probe.status == 206:
                    first.close()
                    return probe
        return answer

    def _answer(self) -> http.client.HTTPResponse:
        try:
            return self._download(self._first) if self._first and self._first.is_due else self._first_byte()
        except NotAuthorisedError as error:
            host = urlsplit(self._address.url).hostname
            error.hint = error.hint or f"add a line to ~/.netrc: machine {host} login USER password WORD"
            raise

    def _varies(self, answer: http.client.HTTPResponse) -> bool:
        """Whether the ETag changes without the file: an earlier one has come back, or a new one does not stay."""
        etag = answer.headers["ETag"]
        if self._varies_since is None and (not self._etags or etag != self._etags[-1]):
            probes = [self._first_byte().headers for _ in range(PROBES if self._etags else 0)]
            if etag in self._etags or any(each["ETag"] != etag for each in probes):
                self._varies_since = time.monotonic()
            self._etags.append(etag)
        return self._varies_since is not None

    def _mark(self, answer: http.client.HTTPResponse, size: int) -> str:
        """Changes when the file does, as far as a few of its bytes tell, and once a day."""
        assert self._varies_since is not None
        count = min(MARK_BYTES, size)
        hasher = hashlib.sha256(b"%d" % ((time.monotonic() - self._varies_since) // MARK_S))
        hasher.update(Reader(self._origin(), size, RateLimiter(None)).read(0, count))
        for offset in ((size - count) // 2, size - count) if answer.status == 206 else ():
            with suppress(NoRangeError):
                hasher.update(
                    Reader(self._origin(), size, RateLimiter(None), may_skip=False).read(offset, count)
                )
        return hasher.hexdigest()


def _given_name(answer: http.client.HTTPResponse) -> str:
    """The name in `Content-Disposition` (RFC 6266), or "" if a server may not choose it."""
    given = [each for key, each in answer.headers.get_params([], "Content-Disposition") if key == "filename"]
    if encoded := [each for each in given if isinstance(each, tuple)]:  # `filename*` outranks `filename`
        name = collapse_rfc2231_value(encoded[0])
    else:
        name = given[0] if given else ""
        with suppress(UnicodeError):  # servers send UTF-8 there, and `http.client` takes it for Latin-1
            name = name.encode("latin-1").decode()
    name = name.strip()
    return "" if name_fault(name) or name.startswith((".", "-")) else name


def _size_of(answer: http.client.HTTPResponse) -> int | None:
    if answer.status == 206:
        found = _TOTAL.match(answer.headers.get("Content-Range", ""))
        return found and int(found[1])
    length = answer.headers.get("Content-Length", "")
    return int(length) if length.isascii() and length.isdecimal() and len(length) < 20 else None
