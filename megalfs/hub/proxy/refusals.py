"""Reports errors in the Hub's format, with the statuses that make its clients do the right thing."""

from collections.abc import Mapping

from aiohttp import web

from megalfs.engine.net.web.http import Reply
from megalfs.engine.node.http.requests import status_of
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError, NotAuthorisedError, SpaceError, TemporaryError
from megalfs.hub.client import AWAY

BRIEFLY_AWAY = 502  # clients retry it for 23 s, but not `AWAY`. Old clients use their cache only afterwards
_FORWARDED_HEADERS = frozenset(
    {"x-error-code", "x-error-message", "x-repo-commit", "ratelimit", "retry-after"}
)


def refusal(status_code: int, why: str, headers: Mapping[str, str] | None = None) -> web.Response:
    """An error response in the Hub's format, so that clients show the message."""
    error_headers = {"X-Error-Message": escape_for_terminal(why), **(headers or {})}
    return web.json_response({"error": why}, status=status_code, headers=error_headers)


def status_for(error: MegalfsError) -> int:
    """A status that clients neither retry nor blame on their token."""
    if isinstance(error, TemporaryError):
        return AWAY
    return status_of(SpaceError("") if isinstance(error, NotAuthorisedError) else error)


def forwarded_headers(reply: Reply) -> dict[str, str]:
    """The headers of the Hub's reply that its clients read."""
    return {name: value for name, value in reply.headers.items() if name.lower() in _FORWARDED_HEADERS}
