"""The one interface of all sources. Each node lists and reads with its own login.

A file without a listed oid is never named, or served to strangers, before it is whole and hashed. Each answer must
have the listed ETag, or the file comes from one answer. A file from a peer or from this disk needs a sample that
this node has read at the source, with its own login. Only members may ask for or report an alias.
"""

from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from megalfs.engine.net.retries import LONG
from megalfs.engine.net.web.routes import LinkHeaders, Renew, Route

if TYPE_CHECKING:
    from collections.abc import Mapping

    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry, Listing
    from megalfs.config import Settings


class Catalog(Protocol):
    """The files at one address. Its methods block, and raise MegalfsError."""

    def list(self) -> Listing:
        """Asks the source. The paths are not checked yet."""

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """The URL of an entry, and the headers that fetch exactly its listed version."""


class User(Struct, frozen=True):
    """The user whose logins a catalog uses.

    Attributes:
        plain_networks: registries there need no TLS.
        requester_pays: the prefixes of the buckets whose reads the user pays for.
    """

    environ: Mapping[str, str]
    proxies: Mapping[str, str]
    plain_networks: tuple[str, ...] = ()
    requester_pays: tuple[str, ...] = ()

    @classmethod
    def of(cls, environ: Mapping[str, str], proxies: Mapping[str, str], settings: Settings) -> User:
        """The user with these settings."""
        return cls(environ, proxies, settings.plain_networks, settings.requester_pays)

    def pays_for(self, address: Address) -> bool:
        """Whether the user has agreed to pay for reading a bucket."""
        return address.is_below(self.requester_pays)

    def headers(
        self, own: Mapping[str, str], *, etag: str = "", renew: Renew | None = None, shown: str = ""
    ) -> LinkHeaders:
        """The headers of a link, with this user's proxies. `If-Range` would not do, since S3 ignores it."""
        route = Route(proxies=self.proxies)
        sent = {**own, "If-Match": etag} if etag else own
        return LinkHeaders(sent, route=lambda _: route, renew=renew, patience=LONG, shown=shown)
