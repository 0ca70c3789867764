"""Amazon's S3, and servers that speak its protocol. boto3 lists the objects and signs their URLs."""

from email.utils import parsedate_to_datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING

from megalfs.catalogs.buckets import Object
from megalfs.engine.net import reach
from megalfs.engine.net.web.s3 import Bucket, SignedUrls
from megalfs.engine.net.web.signed_urls import sign_with

if TYPE_CHECKING:
    from collections.abc import Iterator

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry
    from megalfs.engine.net.web.routes import LinkHeaders


class AmazonBucket:
    """Implements `buckets.Cloud`."""

    def __init__(self, address: Address, user: User, *, is_anonymous: bool) -> None:
        self._user = user
        self._bucket = Bucket(f"s3://{address.host}", is_anonymous)
        self._urls = SignedUrls(self._bucket, pays=user.pays_for(address))
        self._asked = {"Bucket": address.host} | (
            {"RequestPayer": "requester"} if user.pays_for(address) else {}
        )

    @cached_property
    def endpoint(self) -> str:
        """As `Cloud.endpoint`."""
        with self._bucket.asked("") as client:
            return str(client.meta.endpoint_url).rstrip("/")

    def find(self, key: str) -> Object:
        """As `Cloud.find`."""
        with self._bucket.asked(key) as client:
            found = client.head_object(**self._asked, Key=key)
            return _object(key, found["ContentLength"], found["ETag"])

    def below(self, prefix: str) -> Iterator[Object]:
        """As `Cloud.below`."""
        with self._bucket.asked(prefix) as client:
            for page in client.get_paginator("list_objects_v2").paginate(**self._asked, Prefix=prefix):
                date = page["ResponseMetadata"]["HTTPHeaders"].get("date")
                now = date and parsedate_to_datetime(date)
                for each in page.get("Contents", ()):
                    age_s = (now - each["LastModified"]).total_seconds() if now else 0.0
                    yield _object(each["Key"], each["Size"], each["ETag"], age_s)

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Cloud.link`."""
        sign_with(url := self._urls.url(entry.key), partial(self._urls.signed, "GET", entry.key))
        reach.guide(url)
        return url, self._user.headers({}, etag=entry.etag)


def _object(key: str, size: int, etag: str, age_s: float = 0.0) -> Object:
    bare = etag.strip('"')  # some servers quote it only in headers
    return Object(key, size, bare, f'"{bare}"', age_s)
