"""Answers the Hugging Face Hub's clients on this machine as the Hub does: they set HF_ENDPOINT and nothing else.

The Hub decides which files a repository has and who may read them. The node asks it with the client's token.
Bytes come from this disk, from other nodes, and from the Hub once for all of them.
This file joins the parts, and gives each route its handler.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net import reach
from megalfs.engine.net.web.webseed import OriginLimitError
from megalfs.engine.node.http.callers import hides_its_page, may_steer
from megalfs.engine.node.http.requests import ConditionalRoute, is_stranger, route_of
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import HubStatusError
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.others import ALONE, Others, found_models
from megalfs.hub.private.models import Models, VersionsOf
from megalfs.hub.private.owners import OWNERS, tell_owners
from megalfs.hub.private.reading import Reads
from megalfs.hub.private.routes import PrivateRoutes
from megalfs.hub.private.uploads import BATCH_PATH, UploadRoutes
from megalfs.hub.proxy import ollama
from megalfs.hub.proxy.access import HubAccess
from megalfs.hub.proxy.api import ApiRoutes
from megalfs.hub.proxy.clients import Clients, is_hub_route
from megalfs.hub.proxy.files import HubFiles
from megalfs.hub.proxy.forwarding import FORWARDED_GETS, FORWARDED_POSTS, STREAMS, forward_stream
from megalfs.hub.proxy.loaded import LoadedModels
from megalfs.hub.proxy.range_reads import RangeReads
from megalfs.hub.proxy.refusals import BRIEFLY_AWAY, forwarded_headers, refusal, status_for
from megalfs.hub.proxy.resolve import FileRoute
from megalfs.hub.proxy.retries import Repeater
from megalfs.hub.proxy.revisions import Revisions
from megalfs.hub.proxy.room import ClientRoom
from megalfs.hub.proxy.sending import Sender
from megalfs.hub.proxy.small_files import SmallFiles
from megalfs.hub.proxy.spoiled import may_keep_error
from megalfs.hub.proxy.xet import TOKEN_PATH, UNIT_PATH, XetReads

if TYPE_CHECKING:
    from collections.abc import Mapping

    from megalfs.engine.node.http.requests import Handler
    from megalfs.engine.node.node import PeerNode


log = logging.getLogger(__name__)


class HubGateway:
    """As `node.node.Service`."""

    def __init__(
        self,
        node: PeerNode,
        cache: HfCache,
        proxies: Mapping[str, str],
        listed: Callable[[], Awaitable[Iterable[str]]] | None = None,
        versions: VersionsOf | None = None,
    ) -> None:
        """`listed` and `versions` are as for `Models`."""
        self._node = node
        found = found_models(node, cache)
        self._others = others = Others(node, found)
        others.serve()
        answers, room, access = HubAnswers(others), ClientRoom(cache), HubAccess(node.now, others)
        self._clients = clients = Clients(node.settings, cache, found, others, answers, proxies)
        self._repeater = Repeater(node.now, lambda: node.is_draining, clients, answers.outage)
        self._files = files = HubFiles(node, cache, found, others, room)
        self._ranges = RangeReads(node, files)
        self._small = small = SmallFiles(node, cache, found, others, room)
        self._xet = xet = XetReads(node.key, node.now, files, clients.hub_for, access.check, others.is_closed)
        anonymous = KnownHub(clients.url, proxies=proxies, answers=answers)
        self._loaded = loaded = LoadedModels(
            node.store, node.settings, node.announcer, found, others, anonymous
        )
        revisions = Revisions(node.now, clients, found, others, answers)
        sender = Sender(node, files, self._ranges, small, self._repeater)
        self._api = ApiRoutes(clients, loaded, xet)
        self._file = FileRoute(clients, revisions, access, loaded, xet, files, small, sender)
        models = Models(node, listed, versions)
        reads, self._uploads = Reads(node.store, models, files, self._file), UploadRoutes(node, models)
        self._private = PrivateRoutes(
            node.settings, node.store, lambda: node.hub_owners, models, reads, self._uploads
        )
        node.calls.serve(OWNERS, partial(tell_owners, lambda: node.hub_owners))
        reach.guide(clients.url)
        node.guard.logins.append(self._is_client)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The Hub's routes that its clients use."""
        if not (self._clients.url or self._node.hub_owners or self._node.orders):
            return []
        reconstruction = self._for_clients(self._xet.reconstruction)
        return [
            web.get(TOKEN_PATH, self._for_clients(self._api.xet_token)),
            web.get(UNIT_PATH, self._for_clients(self._xet.unit)),
            web.get("/reconstruction/{hash}", reconstruction),  # hf_xet before 1.1.10
            web.get("/reconstructions/{hash}", reconstruction),  # before 1.3
            web.get("/v1/reconstructions/{hash}", reconstruction),
            web.get("/v2/reconstructions/{hash}", self._for_clients(_has_no_such_version)),
            web.get("/v2/{repo:.+?}/manifests/{tag}", self._for_clients(self._api.quantized)),
            web.get(
                "/v2/{repo:.+?}/blobs/{digest}",
                self._for_clients(lambda r: ollama.blob(r, self._clients.hub(r))),
            ),
            *(web.get(path, self._for_clients(self._forward_stream)) for path in STREAMS),
            *(web.get(path, self._for_clients(self._api.forward)) for path in FORWARDED_GETS),
            *(web.post(path, self._for_clients(self._api.forward)) for path in FORWARDED_POSTS),
            web.get("/api/{path:.+}", self._for_clients(self._api.get)),
            *(
                web.route(method, "/api/{path:.+}", self._for_clients(self._api.post))
                for method in ("POST", "PUT", "PATCH", "DELETE")
            ),
            # The LFS server for git has this path for all other owners.
            ConditionalRoute(
                "POST",
                BATCH_PATH,
                self._for_clients(self._api.post),
                lambda path: is_reserved(self._node.hub_owners, path.removeprefix("/")),
            ),
            # The longest name is tried first, since a repository or its owner may be named `resolve`.
            web.get(
                "/{repo:(?:(?:models|datasets|spaces|kernels)/)?[^/]+(?:/[^/]+)?}/resolve/{revision}/{path:(?s:.+)}",
                self._for_clients(self._file.answer),
            ),
            web.get(
                "/{repo:(?:(?:models|datasets|spaces|kernels)/)?[^/]+(?:/[^/]+)?}/raw/{revision}/{path:(?s:.+)}",
                self._for_clients(self._api.forward),
            ),
        ]

    async def start(self) -> None:
        """Starts announcing models."""
        await asyncio.to_thread(self._others.restore)
        if self._node.settings.discover:
            await self._node.neighbours.browse(self._node.host)
        await self._loaded.start()
        await self._uploads.start()

    async def close(self) -> None:
        """Stops the downloads for clients."""
        await self._uploads.close()
        await self._loaded.close()
        await self._small.close()
        await self._ranges.close()
        await self._files.close()

    def _is_client(self, request: web.Request) -> bool:
        if route_of(request) == BATCH_PATH:
            return may_steer(request)
        return self._clients.is_client(request) or (is_hub_route(request) and self._private.admits(request))

    def _for_clients(self, handler: Handler) -> Handler:
        """Wraps a handler: admits only allowed clients, and reports errors in the Hub's format."""

        async def answer(request: web.Request) -> web.StreamResponse:
            response = await respond(request)
            if response.status >= 400 and may_steer(request):
                is_stranger.set(False)  # the user can mend a full disk or a cache's permissions
            if response.status >= 400 and may_keep_error(request):
                return web.Response(status=response.status, headers=response.headers)
            return response

        async def respond(request: web.Request) -> web.StreamResponse:
            if not self._is_client(request):
                return refusal(
                    403,
                    f"this node serves no models to {request.remote}: on its machine, use 127.0.0.1 in HF_ENDPOINT"
                    " and no proxy; otherwise add the address to hub_clients",
                )
            if hides_its_page(request):
                return refusal(403, "a browser gets models only at localhost or over https")
            if self._node.orders is not None:  # an owner may have been reserved while this node was off
                await self._node.orders.confirm()
            if self._private.takes(request):
                return await self._private.answer(request)
            return await of_the_hub(request)

        async def of_the_hub(request: web.Request) -> web.StreamResponse:
            if not self._clients.url:
                return refusal(
                    404, "this node serves only the models of hub_owners, since hub_upstream is empty"
                )
            try:
                return await self._repeater.outlasting(handler, request)
            except (HubStatusError, OriginLimitError) as error:
                reply = error.reply
                return refusal(
                    reply.status, reply.header("X-Error-Message") or str(error), forwarded_headers(reply)
                )
            except MegalfsError as error:
                if not isinstance(error, NotFoundError | TemporaryError):
                    log.warning("%s: %s", escape_for_terminal(request.path), error.line)
                is_alone = self._node.cluster.is_alone and not self._node.settings.trusted_keys
                if isinstance(error, TemporaryError) and is_alone:
                    error.hint = error.hint or ALONE
                is_brief = isinstance(error, TemporaryError) and self._repeater.would_outlast(request, error)
                return refusal(BRIEFLY_AWAY if is_brief else status_for(error), error.line)

        return answer

    async def _forward_stream(self, request: web.Request) -> web.StreamResponse:
        return await forward_stream(request, self._clients.hub(request), lambda: self._node.is_draining)


async def _has_no_such_version(_: web.Request) -> web.StreamResponse:
    """Xet clients request version 2 first, and fall back to version 1 after a 404."""
    return refusal(404, "only /v1/reconstructions is supported")
