"""What the libraries of Google and Microsoft both need. They are built on `requests`."""

import logging
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import requests
from requests.adapters import HTTPAdapter
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from megalfs.engine.net.authorities import bundle
from megalfs.engine.net.retries import NoConnectionError
from megalfs.engine.net.web.libraries import proxy_headers, send_by_library
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
)

TIMEOUT_S = 30
MALFORMED = (ValueError, KeyError, AttributeError, TypeError)  # what the libraries raise for a proxy's page
_IDENTITY = Path("/sys/class/dmi/id")

for _name in ("azure", "msal", "google.auth"):  # they warn about each kind of login that they do not find
    logging.getLogger(_name).setLevel(logging.CRITICAL)


def is_machine_of(name: str, word: str) -> bool:
    """Whether a DMI file shows a cloud's machine. Elsewhere, its metadata address is silent or another service's."""
    with suppress(OSError):
        return word in (_IDENTITY / name).read_text(encoding="utf-8")
    return False


class _Adapter(HTTPAdapter):
    def proxy_headers(self, proxy: str) -> dict[str, str]:
        return proxy_headers(proxy)

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        url, send = str(request.url), super().send
        options["verify"] = bundle(DEFAULT_CA_BUNDLE_PATH) if url.startswith("https:") else True

        def send_through(proxy: str | None) -> requests.Response:
            options["proxies"] = {"all": proxy} if proxy else {}
            return send(request, *args, **options)

        return send_by_library(url, send_through)


def routed[Session: requests.Session](session: Session) -> Session:
    """Makes a session use our proxies and authorities, in place of its own reading of the environment."""
    session.trust_env = False
    for scheme in ("http://", "https://"):
        session.mount(scheme, _Adapter())
    return session


def age_s(uploaded: datetime | None) -> float:
    """As `Object.age_s`."""
    return 0.0 if uploaded is None else (datetime.now(UTC) - uploaded).total_seconds()


def refused(shown: str, status: int, reason: str, *, login_hint: str) -> MegalfsError:
    """The error for an answer of a cloud."""
    reason = escape_for_terminal(reason.partition("\n")[0][:400])
    if status in {404, 410}:
        return NotFoundError(f"{shown} does not exist: {reason}")
    if status in {401, 403}:
        return NotAuthorisedError(f"{shown} refused: {reason}", hint=login_hint)
    kind = TemporaryError if status in {408, 429} or status >= 500 else OriginRefusedError
    return kind(f"{shown}: {reason} ({status})")


def unanswered(shown: str, error: Exception) -> MegalfsError:
    """The error for a request without an answer."""
    text = str(error)
    kind = (
        NoConnectionError if "Failed to establish" in text or "Failed to resolve" in text else TemporaryError
    )
    return kind(f"{shown} did not answer: {escape_for_terminal(text[:400])}")


def malformed(shown: str, error: Exception) -> MegalfsError:
    """The error for one of `MALFORMED`."""
    text = f"{shown}: the answer is malformed: {escape_for_terminal(str(error)[:200])}"
    return RemoteProtocolError(text, hint="check the endpoint, and any proxy in front of it")
