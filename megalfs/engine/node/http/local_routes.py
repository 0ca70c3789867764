"""The declaration of a route for programs on this machine: its path, its body, and who may use it.

`requests.checked` checks the user before a handler runs. A node refuses to start with any other route below
`/v1/local/`.
"""

from collections.abc import Awaitable, Callable, Iterable

import msgspec
from aiohttp import web

from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.requests import Handler, read_json
from megalfs.errors import UsageError

PREFIX = "/v1/local/"


class LocalRoute(web.AbstractRouteDef):
    """A local route that takes no JSON body."""

    def __init__(self, method: str, path: str, users: Users, handler: Handler) -> None:
        self.method, self.path, self.users, self._handler = method, path, users, handler

    def register(self, router: web.UrlDispatcher) -> list[web.AbstractRoute]:
        """Adds the route to an application."""
        return web.route(self.method, self.path, self._handler).register(router)


def json_route[Body: msgspec.Struct](
    path: str,
    users: Users,
    body: type[Body],
    handler: Callable[[web.Request, Body], Awaitable[web.StreamResponse]],
) -> LocalRoute:
    """A local POST route whose handler receives the decoded body."""

    async def decode(request: web.Request) -> web.StreamResponse:
        try:
            decoded = msgspec.convert(await read_json(request), body)
        except msgspec.MsgspecError as error:
            raise UsageError(f"malformed request to {path}: {error}") from error
        return await handler(request, decoded)

    return LocalRoute("POST", path, users, decode)


def users_by_path(routes: Iterable[web.AbstractRouteDef]) -> dict[str, Users]:
    """Who may use each local route. Raises ValueError for one that does not say so, or that is declared twice."""
    users: dict[str, Users] = {}
    for route in routes:
        if isinstance(route, LocalRoute) and route.path not in users:
            users[route.path] = route.users
        elif isinstance(route, LocalRoute | web.RouteDef) and route.path.startswith(PREFIX):
            raise ValueError(f"{route.path} must be declared once, as a LocalRoute")
    return users
