"""How a host is reached where its user has said so: with which certificates, proxy and headers.

And links that a server gives for a while: whoever reads from one asks for a new one when it has expired.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping

from msgspec import Struct, field


class Route(Struct, frozen=True):
    """How one URL is reached; what is None is as this process's surroundings say."""

    headers: Mapping[str, str] = field(default_factory=dict)
    context: ssl.SSLContext | None = None
    proxies: Mapping[str, str] | None = None


def usual_route(_: str) -> Route:
    """Of a host of which nobody said anything."""
    return Route()


Renew = Callable[[str, int], tuple[str, Mapping[str, str]]]
"""Given a link and the status that refused it, returns a new link and its headers. Blocks; raises MegalfsError."""


class LinkHeaders(dict[str, str]):
    """The headers that go with a link, how its host is reached, and who gives a new link."""

    def __init__(
        self,
        headers: Mapping[str, str],
        *,
        route: Callable[[str], Route] = usual_route,
        renew: Renew | None = None,
        pause_s_max: float | None = None,
    ) -> None:
        super().__init__(headers)
        self.route = route
        self.renew = renew
        self.pause_s_max = pause_s_max  # the longest Retry-After to obey, if not the usual one
