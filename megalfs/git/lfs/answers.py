"""What LFS servers answer to the Batch API: https://github.com/git-lfs/git-lfs/blob/main/docs/api/batch.md."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import TypeVar
from urllib.parse import urljoin

import msgspec
from msgspec import Struct, field

from megalfs.errors import RemoteProtocolError, TemporaryError
from megalfs.git.lfs.transfer import Action
from megalfs.net.http import shown_url

Shape = TypeVar("Shape")


class ActionLink(Struct):
    """Where to send one request, and for how long that is good."""

    href: str
    header: dict[str, str] | None = None
    expires_at: str | None = None
    expires_in: float | None = None

    def action(self, base: str, *, authenticated: bool) -> Action:
        """Where to go, seen from the URL that answered; raises TemporaryError when it is too late."""
        if is_over(self.expires_in, self.expires_at):
            raise TemporaryError(f"the link to {shown_url(self.href)} has expired")
        return Action(urljoin(base, self.href), self.header or {}, authenticated)


def is_over(expires_in: float | None, expires_at: str | None) -> bool:
    """Whether a time has passed; servers prefer seconds, and those written in Go say the year 1 for never."""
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
    """What a server says of one object. `_links` is what `actions` was called long ago."""

    oid: str
    size: int = 0
    authenticated: bool = False
    actions: dict[str, ActionLink] | None = None
    links: dict[str, ActionLink] | None = field(default=None, name="_links")
    error: ObjectError | None = None

    def action(self, name: str, base: str) -> Action | None:
        """Where to go for that; None when the server says nothing of it."""
        found = (self.actions or self.links or {}).get(name)
        return found.action(base, authenticated=self.authenticated) if found is not None else None


class BatchAnswer(Struct):
    """To a question about several objects."""

    objects: list[BatchEntry]
    transfer: str | None = None
    hash_algo: str | None = None
    url: str = ""  # that answered


class Login(Struct):
    """As `log_in` answers."""

    href: str = ""
    header: dict[str, str] | None = None
    expires_in: float = 0
    expires_at: str = ""
    credential: str = ""
    error: str = ""


def read(text: bytes, url: str, shape: type[Shape]) -> Shape:
    """An answer as a value of that type; an empty one says nothing."""
    try:
        return msgspec.json.decode(text or b"{}", type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(
            f"{shown_url(url)} answers with something else than it should: {error}"
        ) from error
