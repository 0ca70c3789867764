"""`https://`: one file. Its version is its `#sha256=`, or else its strong ETag and size."""

from __future__ import annotations

import http.client
import re
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from megalfs.catalogs.core.listing import Entry, Listing, foreign_id
from megalfs.catalogs.logins import may_log_in, netrc_login
from megalfs.engine.net import reach
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import NotAuthorisedError, PolicyError

if TYPE_CHECKING:
    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.engine.net.web.routes import LinkHeaders

_TOTAL = re.compile(r"bytes (?:0-0|\*)/([0-9]{1,19})\s*\Z", re.IGNORECASE)
_STRONG_ETAG = re.compile(r'"[!#-~]{1,200}"\Z')  # RFC 9110 section 8.8.3


class UrlCatalog:
    """The login comes from `~/.netrc`, as for curl and aria2."""

    def __init__(self, address: Address, user: User) -> None:
        self._address = address
        self._user = user
        self._url = f"{address.scheme}://{address.host}/{address.path}" + (
            address.query and f"?{address.query}"
        )
        self._login: dict[str, str] = {}

    def list(self) -> Listing:
        """Asks for one byte, since a signed URL often does not allow HEAD."""
        address = self._address
        reach.guide(self._url)
        login = netrc_login(self._user.environ, self._url) if may_log_in(self._url) else None
        self._login = {} if login is None else {"Authorization": login.basic}
        try:
            answer = Origin(self._url, proxies={}, headers=self._user.headers(self._login)).first_byte()
        except NotAuthorisedError as error:
            error.hint = (
                error.hint
                or f"add a line to ~/.netrc: machine {urlsplit(self._url).hostname} login USER password WORD"
            )
            raise
        if answer.headers.get_content_type() == "text/html" and not (
            address.digest or address.name.endswith((".html", ".htm"))
        ):
            raise PolicyError(
                f"{address} is a web page, not a file", hint="copy the address of its download link"
            )
        size, etag = _size_of(answer), answer.headers.get("ETag", "")
        has_ranges = answer.status == 206 and size is not None
        if address.digest is not None or size is None or not _STRONG_ETAG.match(etag):
            entry = Entry(address.name, size, address.digest, has_ranges=has_ranges)
        else:
            version = foreign_id("https", self._url, etag, size)
            entry = Entry(address.name, size, foreign_id=version, etag=etag, has_ranges=has_ranges)
        return Listing((entry,), is_file=True)

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""
        return self._url, self._user.headers(self._login, etag=entry.etag)


def _size_of(answer: http.client.HTTPResponse) -> int | None:
    if answer.status == 416:
        return 0  # an empty file has no first byte
    if answer.status == 206:
        found = _TOTAL.match(answer.headers.get("Content-Range", ""))
        return found and int(found[1])
    length = answer.headers.get("Content-Length", "")
    return int(length) if length.isascii() and length.isdecimal() and len(length) < 20 else None
