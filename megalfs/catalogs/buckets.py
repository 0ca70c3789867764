"""`s3://`, `gs://` and `az://`: the objects below a prefix, or one object. `clouds/` has what differs between them.

A version of an object is known by its ETag and size. The clouds' checksums are no oids: after a multipart upload, even
S3's `ChecksumSHA256` is a hash of hashes, and not every call says so.
"""

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from megalfs.catalogs.core.listing import Entry, Listing, check_count, foreign_id
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from megalfs.catalogs.core.addresses import Address
    from megalfs.engine.net.web.routes import LinkHeaders


class Object(Struct, frozen=True):
    """One object of a bucket.

    Attributes:
        version: changes with its bytes.
        etag: that of each answer, if its cloud promises one.
        age_s: since its upload. 0 if that is unknown.
    """

    key: str
    size: int
    version: str
    etag: str = ""
    age_s: float = 0.0


class Cloud(Protocol):
    """One bucket, with the login that the cloud's own tools would use. Its methods block, and raise MegalfsError."""

    @property
    def endpoint(self) -> str:
        """The server's URL, without a final slash."""

    def find(self, key: str) -> Object:
        """Raises NotFoundError for a missing object."""

    def below(self, prefix: str) -> Iterator[Object]:
        """All objects whose keys begin with a prefix."""

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""


class BucketCatalog:
    """Without a final slash, an address means the object of that name, unless that only marks a folder."""

    def __init__(self, address: Address, connect: Callable[[bool], Cloud]) -> None:
        """`connect` is told whether to leave out the login."""
        self._address = address
        self._connect = connect
        self._cloud: Cloud | None = None

    def list(self) -> Listing:
        """As `Catalog.list`. After a refusal it tries without the login, and the next call looks for one again."""
        try:
            return self._list(self._connected())
        except NotAuthorisedError:
            self._cloud = None
            with suppress(MegalfsError):
                listing = self._list(anonymous := self._connect(True))
                if listing.entries:
                    self._cloud = anonymous
                    return listing
            raise

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""
        url, headers = self._connected().link(entry)
        headers.shown = self._address.of_key(entry.key)
        return url, headers

    def _connected(self) -> Cloud:
        self._cloud = cloud = self._cloud or self._connect(False)
        return cloud

    def _list(self, cloud: Cloud) -> Listing:
        path = self._address.path
        if not path or path.endswith("/"):
            return self._below(cloud, path)
        try:
            found = cloud.find(path)
        except NotFoundError, NotAuthorisedError:  # a policy may allow only the prefix
            return self._below(cloud, f"{path}/")
        if not found.size:
            try:
                if (inside := self._below(cloud, f"{path}/")).entries:
                    return inside
            except NotAuthorisedError:  # a policy may allow only the object
                pass
        return Listing((self._entry(cloud, found, path.rpartition("/")[2]),), is_file=True)

    def _below(self, cloud: Cloud, prefix: str) -> Listing:
        entries, ages_s = [], {}
        for each in cloud.below(prefix):
            if each.size or not each.key.endswith("/"):  # consoles show such an object as a folder
                # A key may have two slashes in a row. The clouds' tools write it with one.
                names = (name for name in each.key.removeprefix(prefix).split("/") if name not in {"", "."})
                entries.append(
                    self._entry(cloud, each, "/".join(names) + ("/" if each.key.endswith("/") else ""))
                )
                ages_s[entries[-1].path] = each.age_s
                check_count(str(self._address), len(entries))
        quiet_s = min(ages_s.values(), default=math.inf)
        return Listing(tuple(entries), may_be_torn=True, quiet_s=quiet_s, ages_s=ages_s)

    def _entry(self, cloud: Cloud, found: Object, path: str) -> Entry:
        address = self._address
        known = foreign_id(address.scheme, cloud.endpoint, address.host, found.key, found.version, found.size)
        return Entry(
            path, found.size, foreign_id=known, etag=found.etag, key=found.key, version=found.version
        )
