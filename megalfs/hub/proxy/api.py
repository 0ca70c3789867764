"""Answers the Hub's API, from the Hub or from the answers that stand in for it. It never writes to the Hub."""

import json
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.errors import TemporaryError
from megalfs.hub.answers import commit_of_branch, revision_of
from megalfs.hub.client import (
    FROM_CACHE_HEADER,
    Hub,
    HubAbsentError,
    HubLimitError,
    HubStatusError,
    is_from_cache,
)
from megalfs.hub.core.values import MASK, HfRepo
from megalfs.hub.proxy import ollama
from megalfs.hub.proxy.forwarding import forward, next_link
from megalfs.hub.proxy.llama_cpp import chosen_gguf
from megalfs.hub.proxy.loaded import LoadedModels
from megalfs.hub.proxy.refusals import BRIEFLY_AWAY, forwarded_headers, refusal
from megalfs.hub.proxy.unlisted import OF_THE_DISK
from megalfs.hub.proxy.xet import XetReads

if TYPE_CHECKING:
    from megalfs.engine.net.web.http import Reply
    from megalfs.hub.proxy.clients import Clients


class ApiRoutes:
    """The handlers below `/api/`, and those for GGUF files by their tag."""

    def __init__(self, clients: Clients, loaded: LoadedModels, xet: XetReads) -> None:
        self._clients = clients
        self._loaded = loaded
        self._xet = xet

    async def get(self, request: web.Request) -> web.StreamResponse:
        """Answers a GET, and notes which revision the client has asked for."""
        path = request.rel_url.raw_path_qs
        if path.startswith("/api/agent-harnesses"):
            return refusal(404, "no such page")  # each `hf` command asks, and the Hub need not know
        hub = replace(self._clients.hub(request), awaits_branch=True)
        async with signs_of_life(request):
            try:
                reply = await in_daemon_thread(hub.ask, path)
            except HubStatusError:
                raise
            except OF_THE_DISK:
                reply = await in_daemon_thread(Hub(hub.url, hub.token, hub.proxies).ask, path)
        if (asked := revision_of(path)) is not None:
            self._loaded.was_asked_for(hub, *asked)
            if (commit := commit_of_branch(path, reply)) is not None:
                await for_asker(self._clients.note_told, request, *asked, commit)
        return _answer(request, self._clients.url, reply)

    async def post(self, request: web.Request) -> web.StreamResponse:
        """Passes on the one POST that only reads, and refuses all other writes."""
        if request.method != "POST" or "/paths-info/" not in request.path:
            return refusal(501, "megalfs only reads from the Hub: unset HF_ENDPOINT to write to it")
        path, body = request.rel_url.raw_path_qs, await read_body(request)
        kind = request.headers.get("Content-Type", "")
        return _answer(
            request,
            self._clients.url,
            await in_daemon_thread(self._clients.hub(request).post, path, body, kind),
        )

    async def forward(self, request: web.Request) -> web.StreamResponse:
        """Passes on a request once."""
        try:
            return await forward(request, self._clients.hub(request))
        except TemporaryError as error:
            return refusal(BRIEFLY_AWAY, error.line)  # raising it would repeat the request

    async def xet_token(self, request: web.Request) -> web.StreamResponse:
        """Gives a client the token for this node's Xet routes."""
        hub, asked = self._clients.hub(request), request.match_info
        repo = HfRepo.parse(f"{asked['kind']}/{asked['repo']}")
        response = await self._xet.token(request, hub, repo)
        self._loaded.was_asked_for(hub, repo, asked["revision"])
        return response

    async def quantized(self, request: web.Request) -> web.StreamResponse:
        """Names the GGUF file of a tag, for Ollama or llama.cpp."""
        if ollama.is_ollama(request):
            return await ollama.manifest(request, self._clients.hub(request))
        hub, repo, tag = (
            self._clients.hub(request),
            HfRepo.parse(request.match_info["repo"]),
            request.match_info["tag"],
        )
        try:
            reply = await in_daemon_thread(hub.quantized, repo, tag)
        except HubAbsentError, HubLimitError, TemporaryError:  # a mirror may not support this request
            commit = await in_daemon_thread(hub.commit, repo, "main")
            return web.json_response(chosen_gguf(await in_daemon_thread(hub.files, repo, commit.id), tag))
        return web.Response(
            body=reply.body, headers=forwarded_headers(reply), content_type="application/json"
        )


def _answer(request: web.Request, hub_url: str, reply: Reply) -> web.Response:
    """The Hub's answer without Xet hashes, so that clients download by plain HTTP."""
    headers, body = forwarded_headers(reply), reply.body
    if b'"xetHash"' in body:
        body = json.dumps(json.loads(body, object_hook=_without_xet)).encode()
    if is_from_cache(reply):
        headers[FROM_CACHE_HEADER] = "1"
    if link := next_link(request, hub_url, reply):
        headers["Link"] = link
    return web.Response(body=body, headers=headers, content_type="application/json")


def _without_xet(entry: dict[str, object]) -> dict[str, object]:
    if not entry.get("lfs"):
        return entry  # only the hash tells a file of a Xet V2 repository from a small one
    return {name: value for name, value in entry.items() if name != "xetHash" or value == MASK}
