"""Chooses the catalog of an address."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from megalfs.catalogs.catalog import Catalog, User
    from megalfs.catalogs.core.addresses import Address


def open_catalog(address: Address, user: User) -> Catalog:
    """Makes no request, and imports only the address's own scheme."""
    if address.scheme == "s3":
        from megalfs.catalogs.buckets import BucketCatalog

        return BucketCatalog(address, user)
    if address.scheme in {"oci", "ollama"}:
        from megalfs.catalogs.registries import RegistryCatalog

        return RegistryCatalog(address, user)
    from megalfs.catalogs.urls import UrlCatalog

    return UrlCatalog(address, user)
