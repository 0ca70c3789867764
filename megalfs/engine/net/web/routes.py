"""The certificates, proxy and headers that the user configured for a host.

This module also describes expiring links. A reader requests a new link when the old one has expired.
"""

import ssl
from collections.abc import Callable, Mapping

from msgspec import Struct, field

from megalfs.engine.net.retries import Patience


class Route(Struct, frozen=True):
    """How one URL is reached. A field that is None takes its value from the process's environment."""

    headers: Mapping[str, str] = field(default_factory=dict)
    context: ssl.SSLContext | None = None
    proxies: Mapping[str, str] | None = None


def usual_route(_: str) -> Route:
    """The route for a host without configuration."""
    return Route()


Renew = Callable[[str, int], tuple[str, Mapping[str, str]]]
"""Given a link and the status that refused it, returns a new link and its headers. Blocks; raises MegalfsError."""


class LinkHeaders(dict[str, str]):
    """A link's headers, with the route to its host and the function that renews the link."""

    def __init__(
        self,
        headers: Mapping[str, str],
        *,
        route: Callable[[str], Route] = usual_route,
        renew: Renew | None = None,
        patience: Patience | None = None,
        shown: str = "",
    ) -> None:
        super().__init__(headers)
        self.route = route
        self.renew = renew
        self.patience = patience  # with a failing or busy server, if not the usual one
        self.shown = shown  # the file as the user knows it; its refusals then give the server's reason
