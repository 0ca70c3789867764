"""What LFS servers answer to the Batch API: https://github.com/git-lfs/git-lfs/blob/main/docs/api/batch.md."""

import re
from base64 import b64encode
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import unquote_to_bytes, urljoin

import msgspec
from msgspec import Struct, field

from megalfs.engine.net.web.http import shown_url
from megalfs.errors import RemoteProtocolError, TemporaryError
from megalfs.git.lfs.client.requests import merged, sendable
from megalfs.git.lfs.git_user import git_user
from megalfs.git.lfs.transfer import Action
from megalfs.git.lfs_settings import is_true

_LOGIN = re.compile(r"(https?://)([^/?]*)@")


class ActionLink(Struct, omit_defaults=True):
    """The URL for one request, and its expiry time."""

    href: str
    header: dict[str, str] | None = None
    expires_at: str | None = None
    expires_in: int | float | None = None

    def url(self, name: str, base: str) -> str:
        """The URL of the action `name`, after the user's rewriting. `base` is the URL that answered."""
        href, settings = self.href, git_user().settings
        if name != "verify" and is_true(settings.get("lfs.transfer.enablehrefrewrite") or ""):
            href = settings.rewritten(href, is_push=name == "upload")
        return href if href.startswith(("http://", "https://")) else urljoin(base, href)

    def action(self, name: str, base: str, *, authenticated: bool) -> Action:
        """The link as git-lfs uses it; raises TemporaryError if it has expired."""
        if is_over(self.expires_in, self.expires_at):
            raise TemporaryError(f"the link to {shown_url(self.href)} has expired")
        url, headers = sendable(self.url(name, base)), self.header or {}
        if (found := _LOGIN.match(url)) is None:
            return Action(url, headers, authenticated)
        user, colon, password = found[2].partition(":")
        if colon or authenticated:  # otherwise the user's own login is needed, as for Azure DevOps
            pair = b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
            headers = merged({"Authorization": f"Basic {pair}"}, headers)
        return Action(found[1] + url[found.end() :], headers, authenticated, user)


def is_over(expires_in: float | None, expires_at: str | None) -> bool:
    """Whether a link has expired. `expires_in` takes precedence. Go servers send the year 1 for "never"."""
    if expires_in:
        return expires_in < 0
    with suppress(ValueError):
        at = datetime.fromisoformat(expires_at or "")
        return at.year > 1 and at.astimezone(UTC) < datetime.now(UTC)
    return False


class ObjectError(Struct):
    """Why an object cannot be transferred; the codes are those of HTTP."""

    code: int = 0
    message: str = ""


class BatchEntry(Struct):
    """A server's answer for one object. `_links` is the old name of `actions`."""

    oid: str
    size: int = 0
    authenticated: bool = False
    actions: dict[str, ActionLink] | None = None
    links: dict[str, ActionLink] | None = field(default=None, name="_links")
    error: ObjectError | None = None

    @property
    def given(self) -> dict[str, ActionLink]:
        """The links as the server gave them, by action."""
        return self.actions or self.links or {}

    def action(self, name: str, base: str) -> Action | None:
        """The action with this name; None if the server sent none."""
        found = self.given.get(name)
        return found.action(name, base, authenticated=self.authenticated) if found is not None else None


class BatchAnswer(Struct):
    """The response to a batch request."""

    objects: list[BatchEntry]
    transfer: str | None = None
    hash_algo: str | None = None
    url: str = ""  # the URL that answered


class Login(Struct):
    """The result of `log_in`."""

    href: str = ""
    header: dict[str, str] | None = None
    expires_in: float = 0
    expires_at: str = ""
    credential: str = ""
    error: str = ""


def read[Shape](text: bytes, url: str, shape: type[Shape]) -> Shape:
    """Decodes a response as `shape`. An empty response counts as `{}`."""
    try:
        return msgspec.json.decode(text or b"{}", type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"{shown_url(url)} sent an invalid response: {error}") from error
