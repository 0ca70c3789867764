"""Chooses the catalog of an address, and repeats its failed listings."""

from functools import partial
from typing import TYPE_CHECKING

from megalfs.catalogs.core.addresses import BUCKETS
from megalfs.engine.net import socks
from megalfs.engine.net.extras import add_packages
from megalfs.engine.net.retries import LONG, Retries
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.catalogs.buckets import Cloud
    from megalfs.catalogs.catalog import Catalog, User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry, Listing
    from megalfs.catalogs.first_answer import FirstAnswer
    from megalfs.engine.net.web.routes import LinkHeaders


_EXTRAS = {"gs": ["google-cloud-storage"], "az": ["azure-storage-blob", "azure-identity"]}


def open_catalog(
    address: Address, user: User, *, absent_s: float = 0.0, first: FirstAnswer | None = None
) -> PatientCatalog:
    """Makes no request, and imports only the address's own scheme.

    Args:
        absent_s: how long a source may take before it first listens.
        first: gets the answer to a URL's first request.
    """
    return PatientCatalog(_of_scheme(address, user, first), str(address), absent_s)


class PatientCatalog:
    """A catalog whose listings and logins outlast a passing fault.

    Attributes:
        patience: of a listing.
    """

    def __init__(self, catalog: Catalog, shown: str, absent_s: float = 0.0) -> None:
        self.patience = LONG
        self._catalog = catalog
        self._shown = shown
        self._absent_s: float | None = absent_s

    def list(self) -> Listing:
        """As `Catalog.list`."""
        retries = Retries(self.patience, absent_s=self._absent_s, shown=self._shown)
        listing, self._absent_s = retries.run(self._catalog.list), None
        return listing

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Catalog.link`."""
        return Retries(LONG, shown=self._shown).run(lambda: self._catalog.link(entry))


def _of_scheme(address: Address, user: User, first: FirstAnswer | None) -> Catalog:
    if address.scheme in BUCKETS:
        from megalfs.catalogs.buckets import BucketCatalog

        return BucketCatalog(address, partial(_cloud, address, user))
    if address.scheme in {"oci", "ollama"}:
        from megalfs.catalogs.registries import RegistryCatalog

        return RegistryCatalog(address, user)
    from megalfs.catalogs.urls import UrlCatalog

    return UrlCatalog(address, user, first)


def _cloud(address: Address, user: User, is_anonymous: bool) -> Cloud:
    """Finds the login for a bucket. Blocks."""
    if address.scheme == "s3":
        from megalfs.catalogs.clouds.amazon import AmazonBucket

        return AmazonBucket(address, user, is_anonymous=is_anonymous)
    socks.direct(str(address))
    try:
        if address.scheme == "gs":
            from megalfs.catalogs.clouds.google import GoogleBucket

            return GoogleBucket(address, user, is_anonymous=is_anonymous)
        from megalfs.catalogs.clouds.azure import AzureContainer

        return AzureContainer(address, user, is_anonymous=is_anonymous)
    except ImportError as error:
        hint = add_packages(*_EXTRAS[address.scheme])
        raise UsageError(f"{address} needs the extra {address.scheme}", hint=hint) from error
