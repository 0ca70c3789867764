"""An S3 bucket, `s3://BUCKET/PREFIX`, as an origin that we can also upload to. Needs the extra `megalfs[s3]`.

    PREFIX/<oid>               the unchanged blob: any program can read it, and any S3 serves its ranges
    PREFIX/<oid>.megalfs       its manifest, above 64 KiB: a client with another version fetches only changed chunks
    PREFIX/names/<name>/<key>  that key's signed record for the name

A blob is one object, not one per chunk, because S3 requests cost more than bytes. A pull reads an object like any
origin, by a signed URL (`engine/net/web/signed_urls.py`). It also finds files that other tools stored under their file
names.

`engine/net/web/aws.py` finds the keys, region and endpoint. If a client may not list the bucket, S3 answers 403 for a
missing object (HeadObject in Amazon's API reference). So a 403 for one object does not mean that the whole bucket is
forbidden. All calls block.
"""

import base64
import hashlib
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.manifest_fields import MANIFEST_BYTES_MAX
from megalfs.engine.net import reach, socks
from megalfs.engine.net.extras import add_packages
from megalfs.engine.net.retries import NoConnectionError
from megalfs.engine.net.web.http import HttpConnection, connection_errors, parse_url
from megalfs.engine.net.web.signed_urls import sign_with
from megalfs.engine.protocol.names import NAME_RECORD_BYTES_MAX
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    TemporaryError,
    UsageError,
)

if TYPE_CHECKING:
    from boto3.s3.transfer import TransferConfig  # type: ignore[import-untyped]

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.web.aws import Client, Signer
    from megalfs.engine.protocol.names import SignedName
    from megalfs.syntax.node_key import NodeKey

MANIFEST_SUFFIX = ".megalfs"
NAMES = "names"
PUBLISHERS_MAX = 16  # how many publishers of a name are listed if none is trusted
KEYS_S = 2.0  # then `SignedUrls` looks again for keys, which other programs renew
URL_S = 24 * 3600  # the lifetime of a signed URL, unless its keys expire earlier
PART_BYTES_MIN = 8 << 20
PARTS_AT_ONCE = 4  # parts in memory for each of up to eight objects
PARTS_MAX = 9_000  # S3 takes 10,000
_REFUSED_HINT = (
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or ~/.aws/credentials, of the user who runs megalfs; "
    "without s3:ListBucket this is also the answer for a missing object; "
    "a bucket whose readers pay needs the setting requester_pays"
)
# S3 sends these codes with status 400 for expired or wrong keys: "Error responses" in its API reference.
_BAD_KEYS = frozenset(
    {"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "AuthorizationHeaderMalformed"}
)
_PLAIN_REFUSALS = frozenset({"403", "Forbidden", "AccessDenied", "Access Denied"})  # they give no reason
_signatures = itertools.count()


class Bucket(Struct, frozen=True):
    """One bucket and prefix.

    Each request may raise:
        UsageError: the extra is not installed.
        NotAuthorisedError: the keys have no access, or the credential provider does not supply them.
        TemporaryError: S3 or the credential provider does not answer.
    """

    url: str
    is_anonymous: bool = False

    @contextmanager
    def asked(self, name: str) -> Iterator[Client]:
        """Yields the client for requests about one object."""
        socks.direct(f"S3 ({self.url})")
        try:
            from megalfs.engine.net.web.aws import connect
        except ImportError as error:
            raise UsageError(f"{self.url} needs the extra s3", hint=add_packages("boto3")) from error
        with _mapped(f"{self.url}/{name}"):
            yield connect(urlsplit(self.url).netloc, is_anonymous=self.is_anonymous)

    def _at(self, name: str) -> dict[str, str]:
        """The request arguments that identify an object."""
        return {"Bucket": urlsplit(self.url).netloc, "Key": self.key_of(name)}

    def key_of(self, name: str) -> str:
        """The key of an object below the prefix."""
        return f"{urlsplit(self.url).path.strip('/')}/{name}".lstrip("/")

    def size_of(self, name: str) -> int | None:
        """The size of an object in bytes; None if it is missing. Raises MegalfsError."""
        with suppress(NotFoundError), self.asked(name) as client:
            size: int = client.head_object(**self._at(name))["ContentLength"]
            return size
        return None

    def has(self, oid: Oid, size: int) -> bool:
        """Whether the bucket has the whole blob. False if access is denied."""
        with suppress(NotAuthorisedError):
            return self.size_of(str(oid)) == size
        return False

    def sizes(self, count_max: int) -> dict[str, int] | None:
        """The size of each object by its name. None if there are more than `count_max`, or listing is denied."""
        at, found = self._at(""), dict[str, int]()
        with suppress(NotAuthorisedError, NotFoundError), self.asked("") as client:
            pages = client.get_paginator("list_objects_v2")
            for page in pages.paginate(Bucket=at["Bucket"], Prefix=at["Key"], Delimiter="/"):
                found |= {
                    each["Key"].removeprefix(at["Key"]): each["Size"] for each in page.get("Contents", ())
                }
                if len(found) > count_max:
                    return None
            return found
        return None

    def put(
        self, oid: Oid, size: int, path: Path, manifest: bytes, *, reached: Callable[[int], None]
    ) -> None:
        """Uploads a manifest and its blob. The blob becomes visible only when it is complete.

        `reached` is called with the number of bytes read from the file so far. Its exceptions propagate.

        Raises:
            IntegrityError: the file changed during the upload.
            MegalfsError: the bucket did not accept the upload.
        """
        with path.open("rb") as file, self.asked(str(oid)) as client:
            # The manifest goes first, since an uploader that finds the blob sends nothing.
            self.write(f"{oid}{MANIFEST_SUFFIX}", manifest)
            client.upload_fileobj(
                _UploadBody(file, oid, reached), **self._at(str(oid)), Config=_parts_of(size)
            )

    def find(
        self, oid: Oid, size: int | None, *, name: str = "", in_tree: str = ""
    ) -> tuple[str, Manifest | None]:
        """The URL of the blob for `engine/net/web/webseed.py`, and its manifest if the bucket has a valid one.

        Args:
            size: the blob's size in bytes, if known.
            name, in_tree: a file name, and a path in a directory, to try if no object is stored under the oid.

        Raises:
            NotFoundError: the bucket does not have the blob.
            MegalfsError: the request failed.
        """
        refusal: MegalfsError | None = None
        for key in filter(None, dict.fromkeys((str(oid), in_tree, name))):
            try:
                found = self.size_of(key)
            except NotAuthorisedError as error:
                refusal = error
                continue
            if found is not None and size in {None, found}:
                break
        else:
            raise refusal or NotFoundError(f"{self.url} has no object {oid}")
        urls = SignedUrls(self)
        sign_with(url := urls.url(self.key_of(key)), partial(urls.signed, "GET", self.key_of(key)))
        reach.name([url])  # the endpoint of buckets is the user's own choice
        with suppress(MegalfsError):
            return url, self._manifest(oid)
        return url, None

    def _manifest(self, oid: Oid) -> Manifest:
        encoded = self._read(f"{oid}{MANIFEST_SUFFIX}", MANIFEST_BYTES_MAX)
        return Manifest.decode(encoded, oid=oid)

    def _read(self, name: str, bytes_max: int) -> bytes:
        """Reads a whole object. Raises NotFoundError if it is missing or larger than `bytes_max`."""
        with self.asked(name) as client:
            answer = client.get_object(**self._at(name))
            if answer["ContentLength"] > bytes_max:
                raise NotFoundError(f"{self.url}/{name} has more than {bytes_max} bytes")
            return bytes(answer["Body"].read())

    def write(self, name: str, content: bytes) -> None:
        """Stores a whole object. An answer without an ETag may be a proxy's page, so it proves nothing."""
        with self.asked(name) as client:
            answer = client.put_object(**self._at(name), Body=content)
            if "ETag" not in answer and self.size_of(name) != len(content):
                raise KeyError("ETag")  # `_mapped` reports missing fields

    # --- names -------------------------------------------------------------------------------------------------

    def put_name(self, signed: SignedName) -> None:
        """Stores a name record, replacing the same key's previous record. Raises MegalfsError."""
        self.write(f"{NAMES}/{signed.record.name}/{signed.key}", signed.encode())

    def records(self, name: str, keys: Iterable[NodeKey]) -> list[bytes]:
        """The unparsed records of these keys for a name. If they have none, the records of some other keys.

        Raises:
            MegalfsError: the request failed.
        """
        found = [self._record(f"{NAMES}/{name}/{key}") for key in keys]
        if not any(found):
            wanted = self._at(f"{NAMES}/{name}/")
            with self.asked(f"{NAMES}/{name}") as client:
                listed = client.list_objects_v2(
                    Bucket=wanted["Bucket"], Prefix=wanted["Key"], Delimiter="/", MaxKeys=PUBLISHERS_MAX
                )
            others = [each["Key"].rpartition("/")[2] for each in listed.get("Contents", [])]
            found = [self._record(f"{NAMES}/{name}/{key}") for key in others if key]
        return [record for record in found if record is not None]

    def _record(self, name: str) -> bytes | None:
        with suppress(NotFoundError, NotAuthorisedError):
            return self._read(name, NAME_RECORD_BYTES_MAX)
        return None


class SignedUrls:
    """Signs many URLs of one bucket. Thread-safe. Methods raise as those of `Bucket`."""

    def __init__(self, bucket: Bucket, *, pays: bool = False) -> None:
        self._bucket = bucket
        self._pays = pays
        self._signer: Signer | None = None
        self._until = 0.0
        self._lock = threading.Lock()

    def url(self, key: str) -> str:
        """The URL of an object, without a query."""
        return self._current().url(key)

    def signed(self, method: str, key: str) -> str:
        """That URL for one request. Each result differs, even within one second, since a refused URL is useless."""
        signer = self._current()
        with _mapped(f"{self._bucket.url}/{key}"):
            return signer.signed(method, key, URL_S - next(_signatures) % 3600)

    def _current(self) -> Signer:
        with self._lock:
            if self._signer is None or time.monotonic() > self._until:
                with self._bucket.asked(""):
                    from megalfs.engine.net.web.aws import Signer

                    self._signer = Signer(
                        urlsplit(self._bucket.url).netloc,
                        pays=self._pays,
                        is_anonymous=self._bucket.is_anonymous,
                    )
                self._until = time.monotonic() + KEYS_S
            return self._signer


class SmallUploads:
    """Stores each blob with one PUT to a signed URL. boto3 takes several times the CPU time for that. Thread-safe."""

    def __init__(self, bucket: Bucket, proxies: Mapping[str, str]) -> None:
        self._bucket = bucket
        self._proxies = proxies
        self._urls = SignedUrls(bucket)
        self._idle: list[HttpConnection] = []

    def put(self, oid: Oid, content: bytes) -> None:
        """Raises MegalfsError. After any failure boto3 sends the blob, since it can retry and explain."""
        url = self._urls.signed("PUT", self._bucket.key_of(str(oid)))
        reach.name([url])
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = HttpConnection(parse_url(url), proxies=self._proxies)
        digest = base64.b64encode(hashlib.md5(content, usedforsecurity=False).digest()).decode()
        with suppress(MegalfsError, *connection_errors()):
            answer = connection.request("PUT", url, headers={"Content-MD5": digest}, body=content)
            if answer.status == 200 and answer.headers["ETag"] and not answer.read(1):
                self._idle.append(connection)
                return
        connection.close()
        self._bucket.write(str(oid), content)

    def close(self) -> None:
        """Closes the connections."""
        while self._idle:
            self._idle.pop().close()


def _parts_of(size: int) -> TransferConfig:
    """boto3's multipart settings for an object of `size` bytes."""
    from boto3.s3.transfer import TransferConfig

    part_bytes = max(PART_BYTES_MIN, -(-size // PARTS_MAX))
    parts = TransferConfig(
        multipart_threshold=part_bytes,
        multipart_chunksize=part_bytes,
        max_concurrency=PARTS_AT_ONCE,
        use_threads=size >= part_bytes,
    )
    parts.max_in_memory_upload_chunks = PARTS_AT_ONCE
    return parts


class _UploadBody:
    """The file object that boto3 uploads. If a read raises, no part of the object appears in the bucket."""

    def __init__(self, file: BinaryIO, oid: Oid, reached: Callable[[int], None]) -> None:
        self._file, self._oid, self._reached = file, oid, reached
        self._hasher = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        """The next bytes, which are fewer than asked for only at the end."""
        block = self._file.read(size)
        self._hasher.update(block)
        if (size < 0 or len(block) < size) and self._hasher.digest() != self._oid.raw:
            raise IntegrityError(f"{self._file.name!r} changed while it was sent", hint="publish it again")
        self._reached(self._file.tell())
        return block


@contextmanager
def _mapped(shown: str) -> Iterator[None]:
    """Converts botocore's exceptions to MegalfsError."""
    from botocore import exceptions  # type: ignore[import-untyped]

    try:
        yield
    except exceptions.ClientError as error:
        raise _refusal(shown, error.response) from error
    except exceptions.EndpointConnectionError as error:
        endpoint = urlsplit(str(error.kwargs["endpoint_url"]))
        raise NoConnectionError(f"{shown}: cannot reach {endpoint.scheme}://{endpoint.netloc}") from error
    except (exceptions.ConnectionError, exceptions.HTTPClientError, exceptions.IncompleteReadError) as error:
        raise TemporaryError(f"{shown}: {error}") from error
    except KeyError as error:  # boto3 takes a login or maintenance page with status 200 for an answer
        raise TemporaryError(
            f"{shown}: the answer lacks {error}", hint="check the S3 endpoint, and any proxy in front of it"
        ) from error
    except (exceptions.BotoCoreError, ValueError, RuntimeError) as error:
        # These errors come from the settings, files or programs that supply the keys and the endpoint.
        raise NotAuthorisedError(f"{shown}: {error}", hint=_REFUSED_HINT) from error
    except OSError as error:
        if error.filename is None:
            raise
        raise NotAuthorisedError(
            f"{shown}: {error}", hint=_REFUSED_HINT
        ) from error  # a token file or a program


def _refusal(shown: str, answer: Mapping[str, Any]) -> MegalfsError:
    """What an error of S3 means, by its status and code."""
    status, code = answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"].get("Code", "")
    reason = escape_for_terminal((answer["Error"].get("Message") or code)[:400])
    if status in {404, 410}:
        return NotFoundError(f"{shown} does not exist")
    if status in {401, 403} or code in _BAD_KEYS:
        why = "" if reason in _PLAIN_REFUSALS else f": {reason}"
        return NotAuthorisedError(f"{shown} refused{why}", hint=_REFUSED_HINT)
    if status in {301, 307}:
        region = answer["ResponseMetadata"]["HTTPHeaders"].get("x-amz-bucket-region", "another region")
        return OriginRefusedError(f"{shown} is in {region}", hint="AWS_REGION names the region of a bucket")
    if status in {408, 429} or status >= 500 or code == "RequestTimeout":  # that code has status 400
        return TemporaryError(f"{shown}: {reason}")
    return OriginRefusedError(f"{shown}: {reason} ({status})")
