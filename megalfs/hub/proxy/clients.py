"""Says who may use the Hub's routes, and shows each client the Hub with its own token and its own cache."""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address, ip_network

from aiohttp import web

from megalfs.config import Settings
from megalfs.engine.node.http.callers import is_from_here, may_steer, uid_of
from megalfs.engine.node.http.requests import route_of
from megalfs.errors import MegalfsError
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.core.branch_loads import Asking
from megalfs.hub.core.owners import TOKEN_PREFIX
from megalfs.hub.core.values import CachedCommit, HfRepo, best_of, is_provisional, merged
from megalfs.hub.others import Others

_PATHS = ("/api/", "/reconstruction", "/v1/reconstructions/", "/v2/", "/oauth/", "/papers/")


class Clients:
    """The Hub's clients on this machine and in `hub_clients`.

    Attributes:
        url: of the Hub; empty if it is turned off.
    """

    def __init__(
        self,
        settings: Settings,
        cache: HfCache,
        found: FoundModels,
        others: Others,
        answers: HubAnswers,
        proxies: Mapping[str, str],
    ) -> None:
        self.url = (settings.hub_upstream or "").rstrip("/")
        self._networks = [ip_network(each) for each in settings.hub_clients]
        self._cache = cache
        self._found = found
        self._others = others
        self._answers = answers
        self._proxies = proxies

    def is_client(self, request: web.Request) -> bool:
        """Whether this is a Hub request from an allowed address. Such a request carries the Hub's token, not ours."""
        if not is_hub_route(request) or not request.remote:
            return False
        address = ip_address(request.remote.removeprefix("::ffff:").partition("%")[0])
        return is_from_here(request) or any(address in each for each in self._networks)

    def hub(self, request: web.Request) -> KnownHub:
        """The Hub, as this client sees it."""
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        return self.hub_for(request, token.strip() if scheme.lower() == "bearer" else "")

    def hub_for(self, request: web.Request, token: str) -> KnownHub:
        """As `hub`, for a request that does not carry the token itself."""
        what = f"{request.method} {request.rel_url} {request.headers.get('Range', '')}"
        return KnownHub(
            self.url,
            "" if token.startswith(TOKEN_PREFIX) else token,
            self._proxies,
            answers=self._answers,
            cached=partial(self._cached, request),
            own_commit=partial(self._own_commit, request),
            is_owner=partial(is_owner, request),
            asking=Asking(what, time.monotonic()),
        )

    def note_told(self, request: web.Request, repo: HfRepo, revision: str, commit: str) -> None:
        """Remembers the commit that another local user has got for a branch. Blocks."""
        if (refs := self._told(request)) is not None:
            with suppress(MegalfsError, OSError):
                refs.set_ref(repo, revision, commit)

    def _own_commit(self, request: web.Request, repo: HfRepo, revision: str) -> str | None:
        """The commit of a branch in a local client's cache. For another user, it is the last one they were told."""
        refs = self._cache if is_owner(request) else self._told(request)
        return None if refs is None else refs.commit(repo, revision)

    def _told(self, request: web.Request) -> HfCache | None:
        """The node's copy of another local user's refs, since it does not read that user's cache. Blocks."""
        if (uid := uid_of(request)) is None or is_owner(request):
            return None
        return HfCache(self._others.directory / "told" / str(uid))

    def _cached(
        self, request: web.Request, repo: HfRepo, revision: str, within_s: float | None
    ) -> CachedCommit | None:
        """A revision from a cache in the cluster or in `hub_caches`, while the Hub is away or limits the rate. Blocks.

        No token can be checked then. So only users who control the node get it, and never if it is known to be gated.
        `hub_caches` may belong to other users, so only root and the node's own user get models from them.
        """
        if self._others.is_closed(repo) or not may_steer(request):
            return None
        own = self._cache.listing(repo, revision)  # the client must not get less than its own cache has
        revision = revision if own is None else own.id
        found = self._others.cached(repo, revision, within_s)
        if (found is None or is_provisional(found.files)) and is_owner(request):
            found = merged([found, self._found.best_listing(repo, revision, besides=self._cache)])
        if found is None or found.is_closed:
            return None
        return found if own is None else best_of([own, found])


def is_hub_route(request: web.Request) -> bool:
    """Whether a request has matched one of the Hub's routes."""
    route = route_of(request)
    return route.startswith((*_PATHS, "/{repo}/raw/")) or "/resolve/" in route


def is_owner(request: web.Request) -> bool:
    """Whether the client runs as the node's user or as root, and so can read the cluster's secret."""
    return uid_of(request) in {0, os.getuid()}
