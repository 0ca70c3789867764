"""Finds the credentials, region and endpoint for S3. boto3 does this, in the same way as the AWS tools.

Keys and their session token come from one source: AWS_* variables, a profile of `~/.aws` (also `credential_process`,
single sign-on, and roles), a web identity token, or the role of a container or EC2 instance. boto3 renews credentials
that expire. Only this module imports boto3, which takes a third of a second.
"""

import os
import threading
from contextlib import suppress
from datetime import datetime
from functools import lru_cache, partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote

import boto3  # type: ignore[import-untyped]
import botocore.session  # type: ignore[import-untyped]
from botocore import UNSIGNED
from botocore.auth import S3SigV4QueryAuth  # type: ignore[import-untyped]
from botocore.awsrequest import AWSRequest  # type: ignore[import-untyped]
from botocore.config import Config  # type: ignore[import-untyped]
from botocore.exceptions import ClientError  # type: ignore[import-untyped]
from botocore.httpsession import URLLib3Session, where  # type: ignore[import-untyped]
from botocore.utils import parse_timestamp  # type: ignore[import-untyped]

from megalfs.engine.net.authorities import bundle
from megalfs.engine.net.web.libraries import proxy_headers, send_by_library

type Client = Any  # boto3 makes its methods at run time, from Amazon's description of S3

REGION = "us-east-1"  # the name used by servers without regions
CONNECT_S_MAX, READ_S_MAX = 3, 30
TRIES_MAX = 4
CONNECTIONS_MAX = 32  # eight objects at once, each in four parts
# The DMI files that identify an EC2 instance: the first on Nitro, the second on Xen. On other machines the metadata
# address is silent, or belongs to another service.
_MACHINE = {"sys_vendor": "Amazon EC2", "bios_version": "amazon"}
_OTHER_REGION = frozenset({301, 400})  # the statuses for a request that was signed for a wrong region
_IDENTITY = Path("/sys/class/dmi/id")
_lock = threading.Lock()  # boto3 makes clients in one thread at a time


def connect(bucket: str, *, is_anonymous: bool = False) -> Client:
    """A client for the bucket's region. It signs if there are credentials. Raises botocore's errors."""
    return _connect(bucket, is_anonymous)[0]


class Signer:
    """Signs the URLs of one bucket with botocore's signer alone. A client takes far longer for each.

    It keeps the keys that it began with, and renews only those that their provider renews. Thread-safe.
    """

    def __init__(self, bucket: str, *, pays: bool = False, is_anonymous: bool = False) -> None:
        """Raises botocore's errors."""
        client, self._credentials = _connect(bucket, is_anonymous)
        # The client's own URL shows how this bucket is addressed, and for which region it is signed.
        base, _, query = client.generate_presigned_url(
            "get_object", {"Bucket": bucket, "Key": "k"}
        ).partition("?")
        self._base = str(base).removesuffix("k")
        self._scope = dict(parse_qsl(query)).get("X-Amz-Credential", "///").split("/")[-3:-1]
        self._query = "?x-amz-request-payer=requester" if pays else ""

    def url(self, key: str) -> str:
        """The URL of an object, without a query."""
        return self._base + quote(key, safe="/~")

    def signed(self, method: str, key: str, life_s: int) -> str:
        """The URL with its signature, if there are credentials."""
        request = AWSRequest(method, self.url(key) + self._query)
        if self._credentials is not None:
            region, service = self._scope
            S3SigV4QueryAuth(self._credentials.get_frozen_credentials(), service, region, life_s).add_auth(
                request
            )
        return str(request.url)


def _connect(bucket: str, is_anonymous: bool) -> tuple[Client, Any]:
    """A client, and its credentials."""
    environ = os.environ  # noqa: TID251 - where every program that speaks S3 looks
    variables = tuple(
        sorted(each for each in environ.items() if each[0].startswith("AWS_") or each[0] == "HOME")
    )
    with _lock:
        session = _session(variables, _files_changed_at(dict(variables)))
        credentials = None if is_anonymous else session.get_credentials()
        is_signed = credentials is not None
        client = _client(session, None, is_signed=is_signed)
    region = _region_of(client, bucket)
    with _lock:
        return _client(session, region, is_signed=is_signed), credentials


@lru_cache(maxsize=16)
def _region_of(client: Client, bucket: str) -> str | None:
    """The bucket's region; None if it is the client's. boto3 redirects requests there, but not signed URLs."""
    regions, is_amazon = [client.meta.region_name], "amazonaws.com" in client.meta.endpoint_url

    def hear(parsed_response: dict[str, Any] | None, **_: object) -> None:
        answer = (parsed_response or {}).get("ResponseMetadata", {})
        # Other servers may name a place that is no region for signatures, as Cloudflare's R2 does.
        if is_amazon or answer.get("HTTPStatusCode") in _OTHER_REGION:
            regions.append(answer.get("HTTPHeaders", {}).get("x-amz-bucket-region", regions[-1]))

    client.meta.events.register("response-received.s3.HeadBucket", hear)
    try:
        with suppress(ClientError):  # S3 names the region even if we may not list the bucket
            client.head_bucket(Bucket=bucket)
    finally:
        client.meta.events.unregister("response-received.s3.HeadBucket", hear)
    return None if regions[-1] == regions[0] else regions[-1]


def _files_changed_at(environ: dict[str, str]) -> tuple[int, ...]:
    """The modification times of the AWS files. Other programs write new keys there, some every hour."""
    home = Path(environ.get("HOME", "/"), ".aws")
    files = (
        environ.get("AWS_CONFIG_FILE", home / "config"),
        environ.get("AWS_SHARED_CREDENTIALS_FILE", home / "credentials"),
    )
    found = []
    for path in files:
        with suppress(OSError):
            found.append(Path(path).expanduser().stat().st_mtime_ns)
    return tuple(found)


@lru_cache(maxsize=4)
def _session(variables: tuple[tuple[str, str], ...], _changed_at: tuple[int, ...]) -> boto3.session.Session:
    session, environ = botocore.session.Session(), dict(variables)
    if not (_is_instance() or session.get_config_variable("ec2_metadata_service_endpoint")):
        session.get_component("credential_provider").remove("iam-role")
    session.register("before-send", partial(_send, session.get_config_variable("ca_bundle") or ""))
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_time)
    region = environ.get("AWS_REGION") or session.get_config_variable("region") or REGION
    return boto3.session.Session(botocore_session=session, region_name=region)


@lru_cache(maxsize=16)
def _client(session: boto3.session.Session, region: str | None, *, is_signed: bool) -> Client:
    config = Config(
        retries={"total_max_attempts": TRIES_MAX, "mode": "standard"},
        parameter_validation=False,  # validation takes a third of a request's time
        # By default URLs would use signature version 2, which newer regions refuse.
        signature_version="s3v4" if is_signed else UNSIGNED,
    )
    client = session.client("s3", region_name=region, config=config)
    if "amazonaws.com" in client.meta.endpoint_url:
        chosen = client.meta.config.s3 or {}
        if chosen.get("addressing_style", "auto") != "auto":
            return client
        # With "auto", boto3 signs URLs for the global host, which refuses the regions opened after March 2019.
        config = config.merge(Config(s3={**chosen, "addressing_style": "virtual"}))
        return session.client("s3", region_name=region, config=config)
    # Servers other than Amazon's may refuse the trailing checksum of each part.
    checksums = os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")  # noqa: TID251 - as above
    config = config.merge(Config(request_checksum_calculation=checksums.lower()))
    return session.client("s3", region_name=region, config=config)


def _parse_time(value: object) -> datetime:
    """As botocore's parser, which takes much of the time of a listing."""
    if isinstance(value, str) and value.endswith("Z"):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    parsed: datetime = parse_timestamp(value)
    return parsed


def _send(own_bundle: str, request: Any, **_: object) -> Any:
    """Sends each request of a session, also those that fetch its keys."""
    trusted = bundle(where(), own_bundle) if request.url.startswith("https:") else where()
    return send_by_library(request.url, lambda proxy: _connections(proxy, trusted).send(request))


@lru_cache(maxsize=4)
def _connections(proxy: str | None, trusted: str) -> URLLib3Session:
    session = URLLib3Session(
        verify=trusted,
        proxies={"http": proxy, "https": proxy} if proxy else {},
        timeout=(CONNECT_S_MAX, READ_S_MAX),
        max_pool_connections=CONNECTIONS_MAX,
    )
    session._proxy_config.proxy_headers_for = proxy_headers  # noqa: SLF001 - botocore has no setting for it
    return session


def _is_instance() -> bool:
    for name, word in _MACHINE.items():
        with suppress(OSError):
            if word in (_IDENTITY / name).read_text(encoding="utf-8"):
                return True
    return False


os.register_at_fork(after_in_child=_connections.cache_clear)  # they stay with the parent
os.register_at_fork(after_in_child=_client.cache_clear)
