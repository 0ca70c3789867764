"""Posts notices to a Matrix room (client-server API v3) or a Mastodon account (API v1). All calls block."""

import html
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from email.utils import format_datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct

from megalfs.engine.net import reach
from megalfs.engine.net.web.http import HttpClient, Reply, check_status, retry_after_s
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.errors import (
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    PolicyError,
    RemoteProtocolError,
    UsageError,
)
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.forge.board.core.notices import Notice

RECENT_POSTS = 40  # the most that Mastodon lists at once
ANSWER_S_MAX = 60.0
PAUSE_S, PAUSE_S_MAX = 60.0, 86400.0
_URL = re.compile(r"matrix://(?P<matrix>[^/@\s]+)/(?P<room>[#!]\S+)|mastodon://(?P<mastodon>[^/@\s]+)/?")


class RateLimitError(OriginRefusedError):
    """The server asks for a pause."""

    def __init__(self, server: str, pause_s: float) -> None:
        super().__init__(f"{server} asks for a pause of {pause_s:.0f} s")
        self.pause_s = pause_s


class BadNoticeError(OriginRefusedError):
    """The server will never take this request."""


class SocialUrl(Struct, frozen=True):
    """A Matrix room, or without `room` a Mastodon server."""

    server: str
    room: str

    @classmethod
    def parse(cls, text: str) -> SocialUrl:
        """Raises UsageError. The message does not repeat the text, which may contain a token."""
        found = _URL.fullmatch(unquote(text))
        if found is None:
            raise UsageError(
                "not the URL of a Matrix room or a Mastodon server",
                hint="'matrix://HOMESERVER/#ALIAS:DOMAIN', 'matrix://HOMESERVER/!ROOM_ID' or mastodon://SERVER",
            )
        authority = found["matrix"] or found["mastodon"]
        host = HostPort.parse(authority, default_port=443).host
        scheme = "http" if host == "localhost" or is_loopback(host) else "https"
        return cls(f"{scheme}://{authority}", found["room"] or "")

    def client(self, token: str, proxies: Mapping[str, str]) -> MatrixClient | MastodonClient:
        """A client for its server."""
        api = _BearerApi(self.server, token, proxies)
        return MatrixClient(api, self.room) if self.room else MastodonClient(api)


class _ApiFault(Struct):
    error: str = ""
    retry_after_ms: float | None = None


class _BearerApi:
    def __init__(self, server: str, token: str, proxies: Mapping[str, str]) -> None:
        self._server = server
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self._http = HttpClient(proxies=proxies, timeout_s=ANSWER_S_MAX)
        reach.name([server])

    def call[Shape](
        self, shape: type[Shape], method: str, path: str, body: object = None, **headers: str
    ) -> Shape:
        content = None if body is None else msgspec.json.encode(body)
        reply = self._http.send(method, self._server + path, content, headers=self._headers | headers)
        if reply.status >= 300:
            self._fail(reply)
        return reply.read(shape)

    def _fail(self, reply: Reply) -> None:
        fault = _ApiFault()
        with suppress(RemoteProtocolError):
            fault = reply.read(_ApiFault)
        if reply.status == 429:
            raise RateLimitError(self._server, min(max(_pause_s(reply, fault), 1.0), PAUSE_S_MAX))
        if reply.status in _REFUSALS:
            raise _REFUSALS[reply.status](
                f"{self._server} answers {reply.status} {fault.error[:200]}".rstrip()
            )
        check_status(reply.status, self._server)


_REFUSALS = {401: NotAuthorisedError, 403: NotAuthorisedError, 404: NotFoundError} | dict.fromkeys(
    (400, 413, 422), BadNoticeError
)


def _pause_s(reply: Reply, fault: _ApiFault) -> float:
    """Matrix names the pause in Retry-After or in the body. Mastodon names its end in X-RateLimit-Reset."""
    if fault.retry_after_ms is not None:
        return fault.retry_after_ms / 1000
    value = reply.header("Retry-After")
    with suppress(ValueError):
        value = value or format_datetime(datetime.fromisoformat(reply.header("X-RateLimit-Reset")))
    pause_s = retry_after_s(value, reply.header("Date"))
    return PAUSE_S if pause_s is None else pause_s


class _MatrixAnswer(Struct):
    """The fields that we read of any answer or event."""

    room_id: str = ""
    user_id: str = ""
    event_id: str = ""
    joined_rooms: list[str] = []
    content: dict[str, Any] = {}
    chunk: list[_MatrixAnswer] = []


class MatrixClient:
    """`target` is a room id."""

    def __init__(self, api: _BearerApi, room: str) -> None:
        self._api, self._room = api, room

    def find_target(self) -> str:
        """Checks the token and the room. Raises NotAuthorisedError, NotFoundError or PolicyError."""
        joined, room = self._get("joined_rooms").joined_rooms, self._room
        if room.startswith("#"):
            room = self._get(f"directory/room/{_segment(room)}").room_id
        if room not in joined:
            raise NotAuthorisedError(
                f"the token's account is not in {self._room}", hint="join the room first"
            )
        self._check_unencrypted(room)
        return room

    def post(self, target: str, notice: Notice) -> str:
        """Returns the id of the message."""
        self._check_unencrypted(target)
        path = f"/_matrix/client/v3/rooms/{_segment(target)}/send/m.room.message/{notice.id}"
        body = {"msgtype": "m.notice", "body": notice.text, "m.mentions": {}}
        return self._api.call(_MatrixAnswer, "PUT", path, body).event_id

    def recent(self, target: str) -> list[tuple[str, str]]:
        """The id and text of the account's latest messages, the newest first."""
        own = msgspec.json.encode({"senders": [self._get("account/whoami").user_id]})
        found = self._get(f"rooms/{_segment(target)}/messages?dir=b&limit={RECENT_POSTS}&filter={quote(own)}")
        return [(event.event_id, str(event.content.get("body"))) for event in found.chunk]

    def _check_unencrypted(self, room: str) -> None:
        with suppress(NotFoundError):
            self._get(f"rooms/{_segment(room)}/state/m.room.encryption/")
            raise PolicyError(f"the room {self._room} is encrypted, which megalfs does not support")

    def _get(self, path: str) -> _MatrixAnswer:
        return self._api.call(_MatrixAnswer, "GET", f"/_matrix/client/v3/{path}")


class _MastodonEntity(Struct):
    """An account or a status."""

    id: str
    content: str = ""


class MastodonClient:
    """`target` is an account id."""

    def __init__(self, api: _BearerApi) -> None:
        self._api = api

    def find_target(self) -> str:
        """Checks that the token may read the account's statuses. Raises NotAuthorisedError."""
        target = self._api.call(_MastodonEntity, "GET", "/api/v1/accounts/verify_credentials").id
        self.recent(target)
        return target

    def post(self, _target: str, notice: Notice) -> str:
        """Returns the id of the status."""
        headers = {"Idempotency-Key": notice.id}
        return self._api.call(
            _MastodonEntity, "POST", "/api/v1/statuses", {"status": notice.text}, **headers
        ).id

    def recent(self, target: str) -> list[tuple[str, str]]:
        """The id and text of the account's latest statuses, the newest first."""
        path = f"/api/v1/accounts/{_segment(target)}/statuses?limit={RECENT_POSTS}"
        found = self._api.call(list[_MastodonEntity], "GET", path)
        return [(each.id, html.unescape(re.sub(r"<[^<>]*>", "", each.content))) for each in found]


def _segment(text: str) -> str:
    return quote(text, safe="")
