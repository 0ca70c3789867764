"""Google's Cloud Storage. Its library lists the objects, and a token of the login goes with each read.

The login is the first of these: a token in `CLOUDSDK_AUTH_ACCESS_TOKEN`, a file of Application Default Credentials,
the account of `gcloud`, the service account of the machine or pod. Without any, only public buckets can be read.
"""

import shutil
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

import google.auth
import requests
from google.api_core.exceptions import GoogleAPICallError
from google.auth import exceptions
from google.auth.credentials import AnonymousCredentials
from google.auth.transport.requests import AuthorizedSession, Request
from google.cloud.storage import Client  # type: ignore[import-untyped]
from google.oauth2.credentials import Credentials

from megalfs import on_disk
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
from megalfs.catalogs.logins import gcloud_token, home_of, may_log_in
from megalfs.engine.net import reach
from megalfs.errors import ConfigError, NotAuthorisedError, NotFoundError, TemporaryError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Entry
    from megalfs.engine.net.web.routes import LinkHeaders

SCOPES = ("https://www.googleapis.com/auth/devstorage.read_only",)
GCLOUD_TOKEN_LIFE = timedelta(minutes=10)  # gcloud does not print it, and may give a token that it has stored
LOGIN_HINT = "gcloud auth login, or GOOGLE_APPLICATION_CREDENTIALS, for the user who runs megalfs"
_FIELDS = "items(name,size,generation,timeCreated),nextPageToken"
_DEFAULT_FILE = "application_default_credentials.json"
_PROJECTS = ("CLOUDSDK_BILLING_QUOTA_PROJECT", "GOOGLE_CLOUD_PROJECT", "CLOUDSDK_CORE_PROJECT")


class GoogleBucket:
    """Implements `buckets.Cloud`. A version is a generation. Thread-safe."""

    def __init__(self, address: Address, user: User, *, is_anonymous: bool) -> None:
        self._address = address
        self._user = user
        self._lock = threading.Lock()
        self._request = Request(routed(requests.Session()))
        with self._asking(address.path):
            self._login, project = _login(user.environ, self._request, is_anonymous=is_anonymous)
        authorised = AuthorizedSession(self._login, auth_request=self._request, max_refresh_attempts=1)  # type: ignore[no-untyped-call]
        client = Client(project=None, credentials=self._login, _http=routed(authorised))
        self.endpoint = str(client.api_endpoint).rstrip("/")
        if not (isinstance(self._login, AnonymousCredentials) or may_log_in(self.endpoint)):
            raise NotAuthorisedError(f"megalfs sends no login to {self.endpoint}, which has no TLS")
        self._payer = None
        if user.pays_for(address):
            self._payer = next(filter(None, map(user.environ.get, _PROJECTS)), project)
            if self._payer is None:
                raise ConfigError(f"no project pays for {address}", hint="name it in GOOGLE_CLOUD_PROJECT")
        self._bucket = client.bucket(address.host, user_project=self._payer)

    def find(self, key: str) -> Object:
        """As `Cloud.find`."""
        with self._asking(key):
            blob = self._bucket.get_blob(key, timeout=TIMEOUT_S, retry=None)
        if blob is None:
            raise NotFoundError(f"{self._address.of_key(key)} does not exist")
        return _object(blob)

    def below(self, prefix: str) -> Iterator[Object]:
        """As `Cloud.below`."""
        with self._asking(prefix):
            blobs = self._bucket.list_blobs(prefix=prefix, fields=_FIELDS, timeout=TIMEOUT_S, retry=None)
            yield from map(_object, blobs)

    def link(self, entry: Entry) -> tuple[str, LinkHeaders]:
        """As `Cloud.link`."""
        query = {"alt": "media", "ifGenerationMatch": entry.version}
        query |= {"userProject": self._payer} if self._payer else {}
        place = f"b/{self._address.host}/o/{quote(entry.key, safe='')}"
        reach.guide(url := f"{self.endpoint}/download/storage/v1/{place}?{urlencode(query)}")
        return url, self._user.headers(self._authorisation(is_refused=False), renew=self._renew)

    def _renew(self, url: str, status: int) -> tuple[str, Mapping[str, str]]:
        return url, self._authorisation(is_refused=status == 401)

    def _authorisation(self, *, is_refused: bool) -> dict[str, str]:
        login, headers = self._login, dict[str, str]()
        with self._lock, self._asking(self._address.path):
            if is_refused and not isinstance(login, AnonymousCredentials):
                login.refresh(self._request)
            login.before_request(self._request, "GET", self.endpoint, headers)
        return headers

    @contextmanager
    def _asking(self, key: str) -> Iterator[None]:
        """Converts the library's exceptions to MegalfsError."""
        shown = self._address.of_key(key)
        try:
            yield
        except GoogleAPICallError as error:
            said = error.errors[0].get("message") if error.errors else None
            raise refused(shown, error.code or 0, said or error.message, login_hint=LOGIN_HINT) from error
        except (requests.RequestException, exceptions.TransportError) as error:
            raise unanswered(shown, error) from error
        except exceptions.GoogleAuthError as error:
            if error.retryable:
                raise TemporaryError(f"{shown}: {error}") from error
            raise NotAuthorisedError(f"{shown}: {error}", hint=LOGIN_HINT) from error
        except MALFORMED as error:
            raise malformed(shown, error) from error


def _object(blob: Any) -> Object:
    return Object(blob.name, blob.size, str(blob.generation), age_s=age_s(blob.time_created))


def _login(environ: Mapping[str, str], request: Request, *, is_anonymous: bool) -> tuple[Any, str | None]:
    """The library's credentials, and their project. It would try the metadata address of any machine."""
    if not is_anonymous and (token := environ.get("CLOUDSDK_AUTH_ACCESS_TOKEN")):
        return Credentials(token), None  # type: ignore[no-untyped-call]
    if is_anonymous or environ.get("STORAGE_EMULATOR_HOST"):
        return AnonymousCredentials(), None  # type: ignore[no-untyped-call]
    folder = Path(environ.get("CLOUDSDK_CONFIG") or home_of(environ) / ".config" / "gcloud")
    has_file = environ.get("GOOGLE_APPLICATION_CREDENTIALS") or on_disk.exists(folder / _DEFAULT_FILE)

    def from_gcloud(*_: object, **__: object) -> tuple[str, datetime]:
        return gcloud_token(environ), datetime.now(UTC).replace(tzinfo=None) + GCLOUD_TOKEN_LIFE

    if (
        not has_file
        and on_disk.exists(folder / "credentials.db")
        and shutil.which("gcloud", path=environ.get("PATH"))
    ):
        return Credentials(None, refresh_handler=from_gcloud), None  # type: ignore[no-untyped-call]
    if (
        has_file
        or is_machine_of("product_name", "Google")
        or {"GCE_METADATA_HOST", "K_SERVICE"} & environ.keys()
    ):
        return google.auth.default(SCOPES, request=request)
    return AnonymousCredentials(), None  # type: ignore[no-untyped-call]
