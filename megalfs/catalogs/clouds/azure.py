"""Microsoft's Azure Blob Storage. Its library lists the blobs. A signature or a token goes with each read.

The account and the login are those of `az storage`: a connection string, a key or a SAS, each from its variable or from
`~/.azure/config`. Otherwise the login is that of `az login`, of a service principal, or of the machine or pod. Without
any, only public containers can be read.
"""

import configparser
import re
import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlsplit

import requests
from azure.core.exceptions import AzureError, ClientAuthenticationError, HttpResponseError
from azure.core.pipeline.transport import RequestsTransport
from azure.storage.blob import ContainerClient, generate_blob_sas

from megalfs.catalogs.buckets import Object
from megalfs.catalogs.clouds.common import (
    MALFORMED,
    TIMEOUT_S,
    age_s,
    is_machine_of,
    malformed,
    refused,
    routed,
    unanswered,
)
from megalfs.catalogs.logins import home_of, may_log_in, text_of
from megalfs.engine.net import reach
from megalfs.engine.net.web.signed_urls import sign_with
from megalfs.errors import ConfigError, NotAuthorisedError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from azure.core.credentials import AccessToken, TokenCredential
    from azure.storage.blob import BlobProperties

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry
    from megalfs.engine.net.web.routes import LinkHeaders

API_VERSION = "2021-08-06"  # without one, Azure takes no token; emulators lack the newest ones
SCOPE = "https://storage.azure.com/.default"
SIGNATURE_LIFE = timedelta(hours=24)
TOKEN_MARGIN_S = 120
LOGIN_HINT = (
    "az login with the role Storage Blob Data Reader, or AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN or "
    "AZURE_STORAGE_CONNECTION_STRING, for the user who runs megalfs"
)
_ASSET_TAG = "7783-7084-3265-9085-8269-3286-77"  # of every virtual machine of Azure
_IDENTITY_SERVERS = frozenset({"IDENTITY_ENDPOINT", "MSI_ENDPOINT", "AZURE_POD_IDENTITY_AUTHORITY_HOST"})
_VARIABLE = re.compile(r"AZURE_STORAGE_(\w+)")
_ACCOUNT = re.compile(r"[a-z0-9]{3,24}\Z")


class AzureContainer:
    """Implements `buckets.Cloud`. Thread-safe."""

    def __init__(self, address: Address, user: User, *, is_anonymous: bool) -> None:
        self._address = address
        self._user = user
        self._lock = threading.Lock()
        self._token: AccessToken | None = None
        try:
            self._client = _client(address, user.environ, is_anonymous=is_anonymous)
        except ValueError as error:
            raise ConfigError(f"{address}: the settings of Azure Storage are malformed: {error}") from error
        parts = urlsplit(self._client.url)
        self._url, self._given_signature = f"{parts.scheme}://{parts.netloc}{parts.path}", parts.query
        self.endpoint = self._url.rpartition("/")[0]
        if parts.query and not may_log_in(self._url):
            raise NotAuthorisedError(f"megalfs sends no login to {self.endpoint}, which has no TLS")

    def find(self, key: str) -> Object:
        """As `Cloud.find`."""
        with self._asking(key):
            blob = self._client.get_blob_client(key).get_blob_properties()
        if _is_folder(blob):
            raise NotFoundError(f"{self._address.of_key(key)} is a folder")
        return _object(key, blob)

    def below(self, prefix: str) -> Iterator[Object]:
        """As `Cloud.below`."""
        with self._asking(prefix):
            # The library's default, Arrow, needs a newer API_VERSION.
            for blob in self._client.list_blobs(prefix or None, ["metadata"], response_format="xml"):
                if not _is_folder(blob):
                    yield _object(blob.name, blob)

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Cloud.link`."""
        reach.guide(url := f"{self._url}/{quote(entry.key)}")
        if self._given_signature or hasattr(self._client.credential, "account_key"):
            sign_with(url, partial(self._signed, url, entry.key))

        def renew(url: str, status: int) -> tuple[str, Mapping[str, str]]:
            if status == 401:
                self._token = None
            return url, self._user.headers(self._headers(), etag=entry.etag)

        return url, self._user.headers(self._headers(), etag=entry.etag, renew=renew)

    def _signed(self, url: str, key: str) -> str:
        login = self._client.credential
        signature = self._given_signature or generate_blob_sas(
            login.account_name,
            self._address.host,
            key,
            account_key=login.account_key,
            permission="r",
            expiry=datetime.now(UTC) + SIGNATURE_LIFE,
        )
        return f"{url}?{signature}"

    def _headers(self) -> dict[str, str]:
        headers = {"x-ms-version": API_VERSION}
        if hasattr(login := self._client.credential, "get_token"):
            with self._lock, self._asking(self._address.path):
                if self._token is None or self._token.expires_on < time.time() + TOKEN_MARGIN_S:  # noqa: TID251 - Azure's clock
                    self._token = login.get_token(SCOPE)
                headers["Authorization"] = f"Bearer {self._token.token}"
        return headers

    @contextmanager
    def _asking(self, key: str) -> Iterator[None]:
        """Converts the library's exceptions to MegalfsError."""
        shown = self._address.of_key(key)
        try:
            yield
        except HttpResponseError as error:
            status = error.status_code or (401 if isinstance(error, ClientAuthenticationError) else 500)
            raise refused(shown, status, str(error.message), login_hint=LOGIN_HINT) from error
        except AzureError as error:
            raise unanswered(shown, error) from error
        except MALFORMED as error:
            raise malformed(shown, error) from error


def _is_folder(blob: BlobProperties) -> bool:
    """An account with a hierarchical namespace lists each folder as an empty blob."""
    return not blob.size and "hdi_isfolder" in map(str.lower, blob.metadata or ())


def _object(key: str, blob: BlobProperties) -> Object:
    bare = blob.etag.strip('"')  # a listing does not quote it
    return Object(key, blob.size, bare, f'"{bare}"', age_s(blob.last_modified))


def _client(address: Address, environ: Mapping[str, str], *, is_anonymous: bool) -> ContainerClient:
    given = _settings(environ)
    options: dict[str, Any] = {
        "api_version": API_VERSION,
        "retry_total": 0,
        "transport": _transport(),
    }
    if text := given.get("connection_string"):
        client = ContainerClient.from_connection_string(text, address.host, **options)
        bare = client.url.partition("?")[0]
        return ContainerClient.from_container_url(bare, **options) if is_anonymous else client
    account = given.get("account") or given.get("account_name", "")
    if not (given.get("service_endpoint") or _ACCOUNT.match(account)):
        raise ConfigError(
            f"{address} needs the name of its storage account", hint="set AZURE_STORAGE_ACCOUNT"
        )
    endpoint = given.get("service_endpoint") or f"https://{account}.blob.core.windows.net"
    login: Any
    if is_anonymous:
        login = None
    elif key := given.get("key") or given.get("account_key"):
        login = {"account_name": account, "account_key": key}
    else:
        login = given.get("sas_token") or (_identity(environ) if endpoint.startswith("https:") else None)
    return ContainerClient(endpoint, address.host, login, **options)


def _transport() -> RequestsTransport:
    return RequestsTransport(session=routed(requests.Session()), session_owner=False, read_timeout=TIMEOUT_S)


def _settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The section `storage` of the settings of `az`. If variables name an account, the file's login is another's."""
    found = ((_VARIABLE.match(name), text) for name, text in environ.items())
    named = {name[1].lower(): text for name, text in found if name and text}
    if named.keys() & {"account", "account_name", "connection_string"}:
        return named
    path = Path(environ.get("AZURE_CONFIG_DIR") or home_of(environ) / ".azure", "config")
    file = configparser.RawConfigParser()
    try:
        file.read_string(text_of(path))
    except configparser.Error as error:  # its text could show a key
        raise ConfigError(f"{str(path)!r} is malformed") from error
    return (dict(file["storage"]) if "storage" in file else {}) | named


def _identity(environ: Mapping[str, str]) -> TokenCredential | None:
    """The login at Entra ID, if there is one."""
    from azure.identity import DefaultAzureCredential

    is_managed = is_machine_of("chassis_asset_tag", _ASSET_TAG) or bool(_IDENTITY_SERVERS & environ.keys())
    login = DefaultAzureCredential(exclude_managed_identity_credential=not is_managed, transport=_transport())
    try:
        login.get_token(SCOPE)
    except ClientAuthenticationError:
        return login if "AZURE_CLIENT_ID" in environ else None  # the listing then says why that login fails
    return login
