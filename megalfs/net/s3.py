"""An S3 bucket, `s3://BUCKET/PREFIX`, with the extra `megalfs[s3]`: an origin that we can also fill.

    PREFIX/<oid>               the blob as it is: any other program can read it, and any S3 serves its ranges
    PREFIX/<oid>.megalfs       its manifest, so that who has another version fetches only chunks that changed
    PREFIX/names/<name>/<key>  what that key says that the name stands for, signed

A blob is one object, never one object a chunk: requests cost more than bytes there. A pull reads an object like any
origin, by a signed URL (`net/signed_urls.py`). A bucket that somebody filled by other means has files under their
names: they are found too.

Keys, region and endpoint are found by `net/aws.py`. S3 answers 403 for what is not there to who may not list the bucket
(HeadObject in Amazon's API reference), so a refusal of one object is no refusal of the bucket. Everything here blocks.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.core.manifest import Manifest
from megalfs.core.names import NAME_RECORD_BYTES_MAX
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    TemporaryError,
    UsageError,
)
from megalfs.formats.manifest_fields import MANIFEST_BYTES_MAX
from megalfs.net import reach, socks
from megalfs.net.extras import add_packages
from megalfs.net.signed_urls import sign_with

if TYPE_CHECKING:
    from boto3.s3.transfer import TransferConfig  # type: ignore[import-untyped]

    from megalfs.core.names import SignedName
    from megalfs.core.node_key import NodeKey
    from megalfs.formats.ids import Oid
    from megalfs.net.aws import Client

MANIFEST_SUFFIX = ".megalfs"
NAMES = "names"
PUBLISHERS_MAX = 16  # of one name, that are told when none of them is trusted
URL_S = 24 * 3600  # life of a signed URL, where the keys that sign it live as long
PART_BYTES_MIN = 8 << 20
PARTS_AT_ONCE = 4  # in memory, of each of up to eight objects
PARTS_MAX = 9_000  # S3 takes 10,000
_REFUSED_HINT = (
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or ~/.aws/credentials, of whoever runs megalfs; "
    "without s3:ListBucket this is also the answer for what is not there"
)
# What S3 answers with status 400 to keys that have ended or are wrong: "Error responses" in its API reference.
_BAD_KEYS = frozenset(
    {"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "AuthorizationHeaderMalformed"}
)
_signatures = itertools.count()


class Bucket(Struct, frozen=True):
    """One bucket and prefix.

    Each question may raise:
        UsageError: the extra is not installed.
        NotAuthorisedError: these keys do not open it, or the place that has the keys does not give them.
        TemporaryError: somebody of them does not answer.
    """

    url: str

    @contextmanager
    def _asked(self, name: str) -> Iterator[Client]:
        """The client, for questions about one object."""
        socks.direct(f"S3 ({self.url})")
        try:
            from megalfs.net.aws import connect
        except ImportError as error:
            raise UsageError(f"{self.url} needs the extra s3", hint=add_packages("boto3")) from error
        with _mapped(f"{self.url}/{name}"):
            yield connect(urlsplit(self.url).netloc)

    def _at(self, name: str) -> dict[str, str]:
        """The arguments that say which object is meant."""
        parts = urlsplit(self.url)
        return {"Bucket": parts.netloc, "Key": f"{parts.path.strip('/')}/{name}".lstrip("/")}

    def size_of(self, name: str) -> int | None:
        """The bytes of an object, None when there is none; raises MegalfsError."""
        with suppress(NotFoundError), self._asked(name) as client:
            size: int = client.head_object(**self._at(name))["ContentLength"]
            return size
        return None

    def has(self, oid: Oid, size: int) -> bool:
        """Whether the blob is there, whole, as far as we may know."""
        with suppress(NotAuthorisedError):
            return self.size_of(str(oid)) == size
        return False

    def put(
        self, oid: Oid, size: int, path: Path, manifest: bytes, *, reached: Callable[[int], None]
    ) -> None:
        """Sends a manifest and its blob; nothing of the blob is visible before all of it is there.

        Raises:
            IntegrityError: the file changed meanwhile.
            MegalfsError: it did not take it.
            Whatever `reached` raises, which is told how many bytes of the file were taken.
        """
        with self._asked(str(oid)) as client, path.open("rb") as file:
            # First, since who finds the blob there sends nothing.
            client.put_object(**self._at(f"{oid}{MANIFEST_SUFFIX}"), Body=manifest)
            client.upload_fileobj(
                _UploadBody(file, oid, reached), **self._at(str(oid)), Config=_parts_of(size)
            )

    def find(self, oid: Oid, size: int | None, *, name: str = "") -> tuple[str, Manifest | None]:
        """The URL of the blob, which `net/webseed.py` reads, and its manifest when there is a good one.

        Args:
            size: in bytes, where it is known.
            name: of a file that may be the blob, when nothing is there under its oid.

        Raises:
            NotFoundError: it is not there.
            MegalfsError: the bucket did not say.
        """
        refusal: MegalfsError | None = None
        for key in filter(None, (str(oid), name)):
            try:
                found = self.size_of(key)
            except NotAuthorisedError as error:
                refusal = error
                continue
            if found is not None and size in {None, found}:
                break
        else:
            raise refusal or NotFoundError(f"{self.url} has no object {oid}")
        signer = partial(self._sign, key)
        url, _, signature = signer().partition("?")
        if signature:
            sign_with(url, signer)
        reach.name([url])  # the endpoint of buckets is the user's own choice
        with suppress(MegalfsError):
            return url, self._manifest(oid)
        return url, None

    def _sign(self, name: str) -> str:
        """Another URL each time, also within a second: one that was refused is of no use."""
        life_s = URL_S - next(_signatures) % 3600
        with self._asked(name) as client:
            return str(client.generate_presigned_url("get_object", self._at(name), ExpiresIn=life_s))

    def _manifest(self, oid: Oid) -> Manifest:
        encoded = self._read(f"{oid}{MANIFEST_SUFFIX}", MANIFEST_BYTES_MAX)
        return Manifest.decode(encoded, oid=oid)

    def _read(self, name: str, bytes_max: int) -> bytes:
        """A whole object; raises NotFoundError when there is none of so few bytes."""
        with self._asked(name) as client:
            answer = client.get_object(**self._at(name))
            if answer["ContentLength"] > bytes_max:
                raise NotFoundError(f"{self.url}/{name} has more than {bytes_max} bytes")
            return bytes(answer["Body"].read())

    # --- names -------------------------------------------------------------------------------------------------

    def put_name(self, signed: SignedName) -> None:
        """Says what a name stands for, in place of what the same key said before; raises MegalfsError."""
        name = f"{NAMES}/{signed.record.name}/{signed.key}"
        with self._asked(name) as client:
            client.put_object(**self._at(name), Body=signed.encode())

    def records(self, name: str, keys: Iterable[NodeKey]) -> list[bytes]:
        """What these keys say of a name, unread; where they say nothing, what some others do.

        Raises:
            MegalfsError: the bucket did not say.
        """
        found = [self._record(f"{NAMES}/{name}/{key}") for key in keys]
        if not any(found):
            wanted = self._at(f"{NAMES}/{name}/")
            with self._asked(f"{NAMES}/{name}") as client:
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


def _parts_of(size: int) -> TransferConfig:
    """How boto3 sends an object of so many bytes."""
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
    """A file that is being sent, as boto3 reads it. When this raises, nothing of the object appears over there."""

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
    """Foreign exceptions become ours."""
    from botocore import exceptions  # type: ignore[import-untyped]

    try:
        yield
    except exceptions.ClientError as error:
        raise _refusal(shown, error.response) from error
    except exceptions.EndpointConnectionError as error:
        endpoint = urlsplit(str(error.kwargs["endpoint_url"]))
        raise TemporaryError(f"{shown}: cannot reach {endpoint.scheme}://{endpoint.netloc}") from error
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        raise TemporaryError(f"{shown}: {error}") from error
    except exceptions.BotoCoreError as error:  # of the files and programs that have the keys
        raise NotAuthorisedError(f"{shown}: {error}", hint=_REFUSED_HINT) from error


def _refusal(shown: str, answer: Mapping[str, Any]) -> MegalfsError:
    """What an error of S3 means, by its status and code."""
    status, code = answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"].get("Code", "")
    reason = answer["Error"].get("Message") or code
    if status in {404, 410}:
        return NotFoundError(f"{shown} does not exist")
    if status in {401, 403} or code in _BAD_KEYS:
        why = "" if status == 403 and code in {"403", "AccessDenied"} else f": {reason}"
        return NotAuthorisedError(f"{shown} refused{why}", hint=_REFUSED_HINT)
    if status in {301, 307}:
        region = answer["ResponseMetadata"]["HTTPHeaders"].get("x-amz-bucket-region", "another region")
        return OriginRefusedError(f"{shown} is in {region}", hint="AWS_REGION names the region of a bucket")
    if status in {408, 429} or status >= 500:
        return TemporaryError(f"{shown}: {reason}")
    return OriginRefusedError(f"{shown}: {reason} ({status})")
