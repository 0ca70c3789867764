"""Answers the Hugging Face Hub's clients on this machine as the Hub does: they set HF_ENDPOINT and nothing else.

The Hub decides which files a repository has and who may read them. The node asks it with the client's token.
Bytes come from this disk, from other nodes, and from the Hub once for all of them.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from megalfs.engine.disk.files import write_atomic
from megalfs.engine.net import reach
from megalfs.engine.net.authorities import CertificateError
from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.net.web.webseed import OriginLimitError
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.callers import hides_its_page, is_from_here, may_steer, uid_of
from megalfs.engine.node.http.requests import is_stranger, route_of, status_of
from megalfs.engine.node.http.sending import range_of, send_range
from megalfs.engine.node.http.signs_of_life import send_sign_of_life, signs_of_life
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.small.in_memory import FILE_BYTES_MAX, FILES_MIN
from megalfs.engine.swarm.events import tell
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    SpaceError,
    TemporaryError,
)
from megalfs.hub.answers import HubAnswers, KnownHub, commit_of_branch, revision_of
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import (
    AWAY,
    FROM_CACHE_HEADER,
    Hub,
    HubAbsentError,
    HubClosedError,
    HubFailureError,
    HubHangError,
    HubLimitError,
    HubRefusalError,
    HubStatusError,
    is_from_cache,
)
from megalfs.hub.core.values import MASK, CachedCommit, HfRepo, best_of, is_commit, is_provisional, merged
from megalfs.hub.others import ALONE, Others, found_models
from megalfs.hub.proxy import ollama
from megalfs.hub.proxy.data_sets import DataSetFiles
from megalfs.hub.proxy.files import FileBlock, HubFiles
from megalfs.hub.proxy.forwarding import (
    FORWARDED_GETS,
    FORWARDED_POSTS,
    STREAMS,
    forward,
    forward_file,
    forward_stream,
    next_link,
)
from megalfs.hub.proxy.lists import FileLists
from megalfs.hub.proxy.llama_cpp import chosen_gguf
from megalfs.hub.proxy.loaded import LoadedModels
from megalfs.hub.proxy.range_reads import RangeReads, joins_ranges, reads_parts
from megalfs.hub.proxy.room import ClientRoom
from megalfs.hub.proxy.snapshots import show_new
from megalfs.hub.proxy.spoiled import accepted_ranges, drop_unfinished, keeps_all_bytes, may_append_whole_file
from megalfs.hub.proxy.unlisted import OF_THE_DISK, describe, has_moved, is_verdict
from megalfs.hub.proxy.xet import TOKEN_PATH, UNIT_PATH, XetReads
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from collections.abc import Mapping

    from megalfs.engine.net.web.http import Reply
    from megalfs.engine.node.http.requests import Handler
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.core.values import Commit, HfFile

    _Listing = tuple[Commit, Mapping[str, HfFile]]  # the files by path

log = logging.getLogger(__name__)

RECALLED_S = 30.0
BRIEFLY_AWAY = 502  # clients retry it for 23 s, but not `AWAY`. Old clients use their cache only afterwards
OUTAGE_S = 75.0  # a plain client survives a hang of 65 s: it tries six times
RETRY_S = 1.0
ADMITTED_S = 600.0  # before a token is shown to the Hub again
_FORWARDED_HEADERS = frozenset(
    {"x-error-code", "x-error-message", "x-repo-commit", "ratelimit", "retry-after"}
)
_START_ANEW = (
    "earlier bytes of this file may be wrong; delete the unfinished file, or use force_download=True"
)
_PATHS = ("/api/", "/reconstruction", "/v1/reconstructions/", "/v2/", "/oauth/", "/papers/")


class HubGateway:
    """As `node.node.Service`."""

    def __init__(self, node: PeerNode, cache: HfCache, proxies: Mapping[str, str]) -> None:
        self._node = node
        self._url = (node.settings.hub_upstream or "").rstrip("/")
        self._proxies = proxies
        self._networks = [ip_network(each) for each in node.settings.hub_clients]
        self._cache = cache
        self._found = found = found_models(node, cache)
        self._others = Others(node, found)
        self._others.serve()
        self._answers = HubAnswers(self._others)
        self._outage = self._answers.outage
        self._room = ClientRoom(cache)
        self._files = HubFiles(node, cache, found, self._others, self._room)
        self._ranges = RangeReads(node, self._files)
        self._data_sets = DataSetFiles(node, cache, found, self._room)
        self._lists = FileLists(found)
        self._recalled: dict[object, tuple[float, _Listing]] = {}  # by commit and client, with its expiry
        self._xet = XetReads(node, self._files, self._hub_for, self._check_access, self._others.is_closed)
        anonymous = KnownHub(self._url, proxies=proxies, answers=self._answers)
        self._loaded = LoadedModels(node, found, self._others, anonymous)
        # by token's SHA-256, repository and path
        self._admitted_at: dict[tuple[bytes, HfRepo, str], float] = {}
        # when a client last got bytes of a download that the Hub could supply
        self._sent_at: dict[HfRepo, float] = {}
        reach.guide(self._url)
        node.guard.logins.append(self._is_client)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The Hub's routes that its clients use."""
        if not self._url:
            return []
        reconstruction = self._for_clients(self._xet.reconstruction)
        return [
            web.get(TOKEN_PATH, self._for_clients(self._xet_token)),
            web.get(UNIT_PATH, self._for_clients(self._xet.unit)),
            web.get("/reconstruction/{hash}", reconstruction),  # hf_xet before 1.1.10
            web.get("/reconstructions/{hash}", reconstruction),  # before 1.3
            web.get("/v1/reconstructions/{hash}", reconstruction),
            web.get("/v2/reconstructions/{hash}", self._for_clients(_has_no_such_version)),
            web.get("/v2/{repo:.+?}/manifests/{tag}", self._for_clients(self._quantized)),
            web.get(
                "/v2/{repo:.+?}/blobs/{digest}", self._for_clients(lambda r: ollama.blob(r, self._hub(r)))
            ),
            *(web.get(path, self._for_clients(self._forward_stream)) for path in STREAMS),
            *(web.get(path, self._for_clients(self._forward)) for path in FORWARDED_GETS),
            *(web.post(path, self._for_clients(self._forward)) for path in FORWARDED_POSTS),
            web.get("/api/{path:.+}", self._for_clients(self._api)),
            *(
                web.route(method, "/api/{path:.+}", self._for_clients(self._question))
                for method in ("POST", "PUT", "PATCH", "DELETE")
            ),
            # The longest name is tried first, since a repository or its owner may be named `resolve`.
            web.get(
                "/{repo:(?:(?:models|datasets|spaces|kernels)/)?[^/]+(?:/[^/]+)?}/resolve/{revision}/{path:(?s:.+)}",
                self._for_clients(self._file),
            ),
            web.get(
                "/{repo:(?:(?:models|datasets|spaces|kernels)/)?[^/]+(?:/[^/]+)?}/raw/{revision}/{path:(?s:.+)}",
                self._for_clients(self._forward),
            ),
        ]

    async def start(self) -> None:
        """Starts announcing models."""
        await asyncio.to_thread(self._others.restore)
        if self._node.settings.discover:
            await self._node.neighbours.browse(self._node.host)
        await self._loaded.start()

    async def close(self) -> None:
        """Stops the downloads for clients."""
        await self._loaded.close()
        await self._data_sets.close()
        await self._ranges.close()
        await self._files.close()

    # --- clients ---------------------------------------------------------------------------------------------

    def _is_client(self, request: web.Request) -> bool:
        """Whether this is a Hub request from an allowed address. Such a request carries the Hub's token, not ours."""
        route = route_of(request)
        is_ours = route.startswith((*_PATHS, "/{repo}/raw/")) or "/resolve/" in route
        if not is_ours or not request.remote:
            return False
        address = ip_address(request.remote.removeprefix("::ffff:").partition("%")[0])
        return is_from_here(request) or any(address in each for each in self._networks)

    def _for_clients(self, handler: Handler) -> Handler:
        """Wraps a handler: admits only allowed clients, and reports errors in the Hub's format."""

        async def answer(request: web.Request) -> web.StreamResponse:
            response = await respond(request)
            if response.status >= 400 and may_steer(request):
                is_stranger.set(False)  # the user can mend a full disk or a cache's permissions
            if response.status >= 400 and keeps_all_bytes(request):
                return web.Response(status=response.status, headers=response.headers)
            return response

        async def respond(request: web.Request) -> web.StreamResponse:
            if not self._is_client(request):
                return _refusal(
                    403,
                    f"this node serves no models to {request.remote}: on its machine, use 127.0.0.1 in HF_ENDPOINT"
                    " and no proxy; otherwise add the address to hub_clients",
                )
            if hides_its_page(request):
                return _refusal(403, "a browser gets models only at localhost or over https")
            try:
                return await self._outlasting(handler, request)
            except (HubStatusError, OriginLimitError) as error:
                reply = error.reply
                return _refusal(
                    reply.status, reply.header("X-Error-Message") or str(error), _forwarded_headers(reply)
                )
            except MegalfsError as error:
                if not isinstance(error, NotFoundError | TemporaryError):
                    log.warning("%s: %s", escape_for_terminal(request.path), error.line)
                is_alone = self._node.cluster.is_alone and not self._node.settings.trusted_keys
                if isinstance(error, TemporaryError) and is_alone:
                    error.hint = error.hint or ALONE
                is_brief = isinstance(error, TemporaryError) and self._would_outlast(request, error)
                return _refusal(BRIEFLY_AWAY if is_brief else _status_of(error), error.line)

        return answer

    def _would_outlast(self, request: web.Request, error: TemporaryError) -> bool:
        """Whether a client would try again after this error, and the Hub may be back by then.

        `huggingface_hub` tries again after a lost connection. Other programs fail at once.
        """
        if isinstance(error, HubFailureError | CertificateError):
            return error.is_retryable
        return self._outage.is_brief and "hf_hub/" in request.headers.get("User-Agent", "")

    async def _outlasting(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Runs a handler again while it fails because the Hub hangs.

        The client gets no signs of life during the backoff, so it acts as it would without a node: it waits, or it
        times out and uses its cache. The wait for a file ends as soon as its URL answers, even without the API.
        """
        hub, until = self._hub(request), self._node.now() + OUTAGE_S

        def may_wait() -> bool:
            return _can_repeat(request) and self._node.now() < until and not self._node.is_draining

        while True:
            try:
                return await self._with_second_try(handler, request)
            except OriginLimitError:
                raise
            except TemporaryError as error:
                if not (self._outage.is_hanging(error) and may_wait()):
                    raise
                await asyncio.sleep(RETRY_S)
                while self._outage.is_away and may_wait():
                    if await in_daemon_thread(_serves_file, hub, request):
                        send_sign_of_life(request)
                        break
                    if not await in_daemon_thread(self._outage.is_back, hub, since=time.monotonic()):
                        await asyncio.sleep(RETRY_S)
                if not may_wait():
                    raise

    async def _with_second_try(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Runs a handler again if it has failed during the backoff, and the Hub is back."""
        is_back = partial(self._outage.is_back, self._hub(request), since=time.monotonic())
        try:
            return await handler(request)
        except TemporaryError:
            if not _can_repeat(request):
                raise
            async with signs_of_life(request):
                if not await in_daemon_thread(is_back):
                    raise
        return await handler(request)

    def _hub(self, request: web.Request) -> KnownHub:
        """The Hub, as this client sees it."""
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        return self._hub_for(request, token.strip() if scheme.lower() == "bearer" else "")

    def _hub_for(self, request: web.Request, token: str) -> KnownHub:
        return KnownHub(
            self._url,
            token,
            self._proxies,
            answers=self._answers,
            cached=partial(self._cached, request),
            own_commit=partial(self._own_commit, request),
            is_owner=partial(_is_owner, request),
        )

    def _own_commit(self, request: web.Request, repo: HfRepo, revision: str) -> str | None:
        """The commit of a branch in a local client's cache. For another user, it is the last one they were told."""
        refs = self._cache if _is_owner(request) else self._told(request)
        return None if refs is None else refs.commit(repo, revision)

    def _told(self, request: web.Request) -> HfCache | None:
        """The node's copy of another local user's refs, since it does not read that user's cache. Blocks."""
        if (uid := uid_of(request)) is None or _is_owner(request):
            return None
        return HfCache(self._others.directory / "told" / str(uid))

    def _note_told(self, request: web.Request, repo: HfRepo, revision: str, commit: str) -> None:
        if (refs := self._told(request)) is not None:
            with suppress(MegalfsError, OSError):
                refs.set_ref(repo, revision, commit)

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
        if (found is None or is_provisional(found.files)) and _is_owner(request):
            found = merged([found, self._found.best_listing(repo, revision, besides=self._cache)])
        if found is None or found.is_closed:
            return None
        return found if own is None else best_of([own, found])

    # --- the API ---------------------------------------------------------------------------------------------

    async def _api(self, request: web.Request) -> web.StreamResponse:
        path = request.rel_url.raw_path_qs
        if path.startswith("/api/agent-harnesses"):
            return _refusal(404, "no such page")  # each `hf` command asks, and the Hub need not know
        hub = self._hub(request)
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
                await for_asker(self._note_told, request, *asked, commit)
        return _answer(request, self._url, reply)

    async def _question(self, request: web.Request) -> web.StreamResponse:
        if request.method != "POST" or "/paths-info/" not in request.path:
            return _refusal(501, "megalfs only reads from the Hub: unset HF_ENDPOINT to write to it")
        path, body = request.rel_url.raw_path_qs, await read_body(request)
        kind = request.headers.get("Content-Type", "")
        return _answer(request, self._url, await in_daemon_thread(self._hub(request).post, path, body, kind))

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        try:
            return await forward(request, self._hub(request))
        except TemporaryError as error:
            return _refusal(BRIEFLY_AWAY, error.line)  # raising it would repeat the request

    async def _forward_stream(self, request: web.Request) -> web.StreamResponse:
        return await forward_stream(request, self._hub(request), lambda: self._node.is_draining)

    async def _xet_token(self, request: web.Request) -> web.StreamResponse:
        hub, asked = self._hub(request), request.match_info
        repo = HfRepo.parse(f"{asked['kind']}/{asked['repo']}")
        response = await self._xet.token(request, hub, repo)
        self._loaded.was_asked_for(hub, repo, asked["revision"])
        return response

    # --- files -----------------------------------------------------------------------------------------------

    async def _file(self, request: web.Request) -> web.StreamResponse:
        repo = HfRepo.parse(request.match_info["repo"])
        try:
            return await self._listed_file(request, repo)
        except HubStatusError:
            raise
        except OF_THE_DISK as error:  # without a node, the client would not need the root
            if not _can_repeat(request):
                raise
            return await self._unlisted_file(request, repo, error)

    async def _listed_file(self, request: web.Request, repo: HfRepo) -> web.StreamResponse:
        hub, asked = self._hub(request), request.match_info
        path, began = asked["path"], time.monotonic()
        try:
            async with signs_of_life(request):
                commit, files = await in_daemon_thread(self._recall_or_look_up, request, repo)
        except MegalfsError as error:
            async with signs_of_life(request):
                if is_verdict(error) or not await in_daemon_thread(self._lacks_only_api, request, began):
                    raise
            return await self._unlisted_file(request, repo, error)
        if asked["revision"] != commit.id:
            await for_asker(self._note_told, request, repo, asked["revision"], commit.id)
        headers = {"X-Repo-Commit": commit.id, "Accept-Ranges": accepted_ranges(request)}
        if (file := files.get(path)) is None:
            error_headers = {"X-Error-Code": "EntryNotFound", "X-Error-Message": "Entry not found"}
            if commit.is_current:  # with the commit, clients remember for good that the file is missing
                error_headers |= headers
            return _refusal(404, f"no {path!r} in {repo.path}", error_headers)
        if file.is_xet_only:
            return await forward_file(request, hub)
        wanted = WantedFile(
            hub, repo, commit, file, is_of_many=len(files) >= FILES_MIN, listed=files.values()
        )
        self._loaded.was_asked_for(hub, repo, commit.id)
        async with signs_of_life(request):
            await self._check_access(wanted)
        headers |= {"ETag": f'"{file.etag}"', "Content-Type": "application/octet-stream"}
        if request.method == "HEAD":
            async with signs_of_life(request):
                await for_asker(self._files.link_into_cache, wanted)
                if (
                    file.oid is not None
                    and self._files.is_spoiled(file.oid)
                    and may_append_whole_file(request)
                ):
                    await for_asker(self._start_anew, request, wanted)
                if file.oid is None and wanted.is_hub_away:
                    # After a failed HEAD, transformers goes on without an optional file. A failed GET stops it.
                    await in_daemon_thread(self._read_small, wanted)
            headers |= {"Content-Length": str(file.size), **self._xet.headers(request, wanted)}
            return web.Response(headers=headers)
        return await self._content(request, wanted, headers)

    def _start_anew(self, request: web.Request, wanted: WantedFile) -> None:
        """Removes the client's unfinished file from the node's cache, since its resumption would get 409. Blocks."""
        if _is_owner(request) and not self._found.would_wait(wanted.repo):
            drop_unfinished(self._cache, wanted)

    def _lacks_only_api(self, request: web.Request, began: float) -> bool:
        """Whether a file's own URL is the way to it. Bytes wait for a second try of the API, to be shared. Blocks."""
        hub = self._hub(request)
        if not hub.serves_files(request.rel_url.raw_path):
            return False
        is_waiting = request.method == "GET" and self._outage.is_away
        return not (is_waiting and self._outage.is_back(hub, since=began))

    async def _unlisted_file(
        self, request: web.Request, repo: HfRepo, cause: Exception
    ) -> web.StreamResponse:
        """Passes on the answer of a file's own URL. A plain client needs no more than that."""
        revision, path = request.match_info["revision"], request.match_info["path"]
        try:
            wanted, commit = await in_daemon_thread(describe, self._hub(request), repo, revision, path)
        except TemporaryError:
            if isinstance(cause, TemporaryError | HubLimitError):
                raise cause from None
            raise
        if is_commit(commit) and revision != commit:
            await for_asker(self._note_told, request, repo, revision, commit)
        if wanted.file.is_xet_only:
            return await forward_file(request, wanted.hub)
        headers = {"Accept-Ranges": accepted_ranges(request), "Content-Type": "application/octet-stream"}
        if commit:
            headers["X-Repo-Commit"] = commit
        if wanted.file.etag:
            headers["ETag"] = f'"{wanted.file.etag}"'
        if request.method == "HEAD":
            headers |= {"Content-Length": str(wanted.file.size), **self._xet.headers(request, wanted)}
            return web.Response(headers=headers)
        log.warning("%s is passed to its client only: %s", escape_for_terminal(request.path), cause)
        return await self._content(request, wanted, headers)

    async def _content(
        self, request: web.Request, wanted: WantedFile, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Sends a file, or the requested range of it."""
        file = wanted.file
        headers |= ollama.own_location(request)
        span = range_of(request, file.size, etag=f'"{file.etag}"')
        is_resuming = request.headers.get("Range", "").endswith("-") and not keeps_all_bytes(request)
        # A client that gets 200 in answer to a Range drops the bytes that it has. The others got only proven ones.
        if span is None or (is_resuming and file.oid is not None and self._files.is_spoiled(file.oid)):
            if span is not None and span[0] and may_append_whole_file(request):
                return web.Response(status=409, reason=_START_ANEW)  # no body: the client might append it
            return await self._send(request, wanted, (0, file.size), headers, 200)
        start, stop = span
        if start >= stop:
            raise web.HTTPRequestRangeNotSatisfiable(headers={"Content-Range": f"bytes */{file.size}"})
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{file.size}"
        return await self._send(request, wanted, span, headers, 206)

    async def _quantized(self, request: web.Request) -> web.StreamResponse:
        if ollama.is_ollama(request):
            return await ollama.manifest(request, self._hub(request))
        hub, repo, tag = (
            self._hub(request),
            HfRepo.parse(request.match_info["repo"]),
            request.match_info["tag"],
        )
        try:
            reply = await in_daemon_thread(hub.quantized, repo, tag)
        except (HubAbsentError, HubLimitError, TemporaryError):  # a mirror may not support this request
            commit = await in_daemon_thread(hub.commit, repo, "main")
            return web.json_response(chosen_gguf(await in_daemon_thread(hub.files, repo, commit.id), tag))
        return web.Response(
            body=reply.body, headers=_forwarded_headers(reply), content_type="application/json"
        )

    def _recall_or_look_up(self, request: web.Request, repo: HfRepo) -> _Listing:
        """As `_look_up`. Without the Hub, that walks through caches, so a data set's result is reused. Blocks."""
        hub, revision, path = self._hub(request), request.match_info["revision"], request.match_info["path"]
        if not (self._outage.is_away or self._answers.failure) or self._others.is_closed(repo):
            return self._look_up(hub, repo, revision, path)
        key, now = (repo, revision, hub.token, uid_of(request), may_steer(request)), self._node.now()
        self._recalled = {other: each for other, each in self._recalled.copy().items() if now < each[0]}
        if (recent := self._recalled.get(key)) is not None and path in recent[1][1]:
            return recent[1]
        commit, files = listing = self._look_up(hub, repo, revision, path)
        is_costly = not commit.is_current and len(files) >= FILES_MIN and path in files
        if is_costly and (is_commit(revision) or not is_provisional(files.values())):
            self._recalled[key] = self._node.now() + RECALLED_S, listing
        return listing

    def _look_up(self, hub: KnownHub, repo: HfRepo, revision: str, path: str) -> _Listing:
        """Resolves a revision for a client that wants `path`. Blocks."""
        commit = hub.commit(repo, revision)  # raises if the client may not see the repository
        self._others.note(hub, repo, commit)
        files = self._lists.available(hub, repo, commit, path)
        if files is None:
            commit, files = self._lists.read(hub, repo, commit)
            if is_provisional(files.values()):
                has_just_failed = self._outage.is_brief and isinstance(self._outage.cause, HubFailureError)
                if path not in files and has_just_failed:
                    hub.check_here()  # the Hub may have the file, and the client tries again
                may_differ = self._outage.is_away and (path not in files or revision != commit.id)
                if (
                    may_differ
                    and hub.serves_files(repo.file_path(revision, path))
                    and (path not in files or has_moved(hub, repo, revision, path, commit.id))
                ):
                    hub.check_here()  # the file's own URL knows better than a part of a list
                return commit if path in files else replace(commit, is_current=False), files
        return commit, files

    async def _check_access(self, wanted: WantedFile) -> None:
        """Asks the Hub whether the client may read a file. While the Hub is away, its last answer holds.

        Each file is checked, since a gated repository may show its model card to all. For a commit that is not current,
        the check of `_cached` is enough if the Hub gives no answer.
        """
        if not wanted.commit.is_restricted:
            return
        access_key = hashlib.sha256(wanted.hub.token.encode()).digest(), wanted.repo, wanted.file.path
        if access_key in self._admitted_at and self._node.now() - self._admitted_at[access_key] < ADMITTED_S:
            return
        is_owner = isinstance(wanted.hub, KnownHub) and wanted.hub.is_owner()
        needs_hub = wanted.commit.is_current or (self._others.is_closed(wanted.repo) and not is_owner)
        try:
            if not wanted.commit.is_current:
                wanted.hub.check_here()  # a Hub that limits its API may still answer for files
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
        except TemporaryError:
            if needs_hub and access_key not in self._admitted_at:
                raise
            return
        except HubRefusalError as error:
            self._admitted_at.pop(access_key, None)
            if isinstance(error, HubClosedError):  # its other files must not load in the next outage
                self._admitted_at = {
                    key: at for key, at in self._admitted_at.items() if key[:2] != access_key[:2]
                }
            if needs_hub or not isinstance(error, HubLimitError):
                raise
            return
        self._admitted_at[access_key] = self._node.now()

    async def _send(
        self,
        request: web.Request,
        wanted: WantedFile,
        span: tuple[int, int],
        headers: dict[str, str],
        status_code: int,
    ) -> web.StreamResponse:
        """Tries to send a file until an outage is over. New clients do not repeat this request after a server error."""
        tell("sent", file=f"{wanted.repo.path}/{wanted.file.path}", bytes=span[1] - span[0], via="hub")
        until = self._node.now() + OUTAGE_S
        while True:
            try:
                return await self._send_once(request, wanted, span, headers, status_code)
            except OriginLimitError:
                raise
            except TemporaryError as error:
                if self._node.is_draining and request.transport is not None:
                    request.transport.abort()  # the client tries again, and the node may be back by then
                if not _can_repeat(request):
                    raise
                if self._node.now() > until:
                    return _refusal(AWAY, error.line)  # a retry would only double the wait
                async with signs_of_life(request):
                    if not await self._may_be_brief(request, wanted):
                        raise
                send_sign_of_life(request)  # each step of a try may be shorter than LIFE_S
                await asyncio.sleep(RETRY_S)

    async def _may_be_brief(self, request: web.Request, wanted: WantedFile) -> bool:
        """Whether an outage has interrupted a download of this repository, or a plain client would outlast it."""
        if self._outage.is_away:
            await in_daemon_thread(self._outage.is_back, wanted.hub, since=0.0)
        if self._node.now() - self._sent_at.get(wanted.repo, -math.inf) < OUTAGE_S:
            return True
        try:
            wanted.hub.check_here()
            if not wanted.commit.is_current:
                return False  # if the Hub is back, `_with_second_try` asks it for the commit
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
        except TemporaryError as error:
            return isinstance(error, HubHangError) or self._would_outlast(request, error)
        return True  # only the storage fails

    async def _send_once(
        self,
        request: web.Request,
        wanted: WantedFile,
        span: tuple[int, int],
        headers: dict[str, str],
        status_code: int,
    ) -> web.StreamResponse:
        file, (start, stop) = wanted.file, span
        response = web.StreamResponse(status=status_code, headers=headers)
        response.content_length = stop - start
        if await self._files.must_pass(wanted):
            return await self._stream(request, wanted, self._files.passed(wanted, start, stop), response)
        async with signs_of_life(request):
            content = await self._in_memory(wanted, is_whole=span == (0, file.size))
        if content is not None:
            return web.Response(status=status_code, headers=headers, body=content[start:stop])
        async with signs_of_life(request):
            if keeps_all_bytes(request) or joins_ranges(request, span, file.size):
                was_here = not wanted.is_hub_away
                try:
                    await self._files.prove(wanted)
                finally:
                    if was_here:
                        self._sent_at[wanted.repo] = self._node.now()
            if (held := await self._files.held(wanted)) is not None:
                with suppress(*OF_THE_DISK):
                    await for_asker(self._files.link_into_cache, wanted)
        if held is not None:
            async with self._files.one_copy(wanted, held.fileno(), is_last=stop == file.size):
                try:
                    return await send_range(
                        self._node, request, held, start, stop, status_code=status_code, headers=headers
                    )
                finally:
                    held.close_soon()
        source = self._ranges if reads_parts(request, span, file.size) else self._files
        return await self._stream(request, wanted, source.blocks(wanted, start, stop), response)

    async def _in_memory(self, wanted: WantedFile, *, is_whole: bool) -> bytes | None:
        """The bytes of a file that git holds, or of a small LFS file among many."""
        if wanted.file.oid is None:
            return await in_daemon_thread(self._read_small, wanted)
        if wanted.file.size <= FILE_BYTES_MAX and wanted.is_of_many:
            return await self._data_sets.read(wanted, may_fetch=is_whole)
        return None

    async def _stream(
        self,
        request: web.Request,
        wanted: WantedFile,
        blocks: AsyncGenerator[bytes | FileBlock, None],
        response: web.StreamResponse,
    ) -> web.StreamResponse:
        async with aclosing(blocks):
            async with signs_of_life(request):
                block: bytes | FileBlock | None = await self._first_block(wanted, blocks)
            await response.prepare(request)
            try:
                while block is not None:
                    if not (wanted.is_listed and wanted.is_hub_away):
                        self._sent_at[wanted.repo] = self._node.now()
                    await _write(request, response, block)
                    block = await anext(blocks, None)
            except ConnectionError:  # the client has left
                return response
            except MegalfsError:
                if request.transport is not None:
                    request.transport.abort()  # the client asks for the rest again
                raise
            await response.write_eof()
            return response

    async def _first_block(
        self, wanted: WantedFile, blocks: AsyncIterator[bytes | FileBlock]
    ) -> bytes | FileBlock:
        """The start of a body. An error before the first byte still gets a status."""
        try:
            return await anext(blocks, b"")
        except OriginLimitError:
            raise
        except OriginRefusedError:  # a download keeps only its text, but clients need the Hub's headers
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
            raise

    def _read_small(self, wanted: WantedFile) -> bytes:
        """Reads a small file, and stores it in the cache for later clients. Blocks.

        A file that is in the cache stays as it is: users edit files such as `config.json` there.
        """
        content = self._others.read_small(wanted, prefers_nodes=True).content
        wanted.check_size(len(content))
        cache, repo, commit, file = self._cache, wanted.repo, wanted.commit.id, wanted.file
        with suppress(MegalfsError, OSError):
            if cache.find(repo, commit, file) is None and not cache.has_bytes(repo, file):
                blob = cache.make_blob(repo, file)
                if self._room.admits_small([wanted], blob.parent):
                    durable = self._node.settings.durable and not wanted.is_of_many
                    write_atomic(blob, content, mode=0o644, durable=durable)
                    show_new(self._node.store, cache, wanted)
        return content


def _is_owner(request: web.Request) -> bool:
    """Whether the client runs as the node's user or as root, and so can read the cluster's secret."""
    return uid_of(request) in {0, os.getuid()}


def _serves_file(hub: KnownHub, request: web.Request) -> bool:
    """Whether a request is for a file, and the Hub answers for that file. Blocks."""
    is_file = "revision" in request.match_info and not request.path.startswith("/api/")
    return is_file and hub.answers.outage.serves_files(hub, request.rel_url.raw_path, insists=True)


def _can_repeat(request: web.Request) -> bool:
    """Whether the client still waits, and its response has not begun."""
    return not (request.writer.output_size or request.transport is None or request.transport.is_closing())


async def _write(request: web.Request, response: web.StreamResponse, block: bytes | FileBlock) -> None:
    transport = request.transport
    if (
        isinstance(block, bytes)
        or transport is None
        or transport.is_closing()
        or transport.get_extra_info("sslcontext")
    ):
        await response.write(bytes(block))
        return
    offset, size = block.offset, block.size
    if not transport.get_write_buffer_size():
        # The socket usually takes the whole block. The loop's `sendfile` would need three iterations for that.
        with suppress(OSError):
            sent = os.sendfile(transport.get_extra_info("socket").fileno(), block.fd, offset, size)
            offset, size = offset + sent, size - sent
    with os.fdopen(block.fd, "rb", buffering=0, closefd=False) as file:
        if size and await asyncio.get_running_loop().sendfile(transport, file, offset, size) < size:
            raise TemporaryError("the file shrank while it was sent")


async def _has_no_such_version(_: web.Request) -> web.StreamResponse:
    """Xet clients request version 2 first, and fall back to version 1 after a 404."""
    return _refusal(404, "only /v1/reconstructions is supported")


def _status_of(error: MegalfsError) -> int:
    """A status that clients neither retry nor blame on their token."""
    if isinstance(error, TemporaryError):
        return AWAY
    return status_of(SpaceError("") if isinstance(error, NotAuthorisedError) else error)


def _answer(request: web.Request, hub_url: str, reply: Reply) -> web.Response:
    """The Hub's answer without Xet hashes, so that clients download by plain HTTP."""
    headers, body = _forwarded_headers(reply), reply.body
    if b'"xetHash"' in body:
        body = json.dumps(json.loads(body, object_hook=_without_xet)).encode()
    if is_from_cache(reply):
        headers[FROM_CACHE_HEADER] = "1"
    if link := next_link(request, hub_url, reply):
        headers["Link"] = link
    return web.Response(body=body, headers=headers, content_type="application/json")


def _forwarded_headers(reply: Reply) -> dict[str, str]:
    return {name: value for name, value in reply.headers.items() if name.lower() in _FORWARDED_HEADERS}


def _without_xet(entry: dict[str, object]) -> dict[str, object]:
    if not entry.get("lfs"):
        return entry  # only the hash tells a file of a Xet V2 repository from a small one
    return {name: value for name, value in entry.items() if name != "xetHash" or value == MASK}


def _refusal(status_code: int, why: str, headers: Mapping[str, str] | None = None) -> web.Response:
    """An error response in the Hub's format, so that clients show the message."""
    error_headers = {"X-Error-Message": escape_for_terminal(why), **(headers or {})}
    return web.json_response({"error": why}, status=status_code, headers=error_headers)
