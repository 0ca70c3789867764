"""Answers `/{repo}/resolve/{revision}/{path}`: finds the file, checks access, and sets the Hub's headers."""

import logging
import time
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net.threads import for_asker, in_daemon_thread
from megalfs.engine.node.http.sending import range_of
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.small.in_memory import FILES_MIN
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.client import HubLimitError, HubStatusError
from megalfs.hub.core.values import HfRepo, is_commit
from megalfs.hub.proxy import ollama
from megalfs.hub.proxy.files import HubFiles
from megalfs.hub.proxy.forwarding import forward_file
from megalfs.hub.proxy.loaded import LoadedModels
from megalfs.hub.proxy.refusals import refusal
from megalfs.hub.proxy.retries import can_repeat
from megalfs.hub.proxy.spoiled import accepted_ranges, starts_anew
from megalfs.hub.proxy.unlisted import OF_THE_DISK, describe, is_verdict
from megalfs.hub.proxy.xet import XetReads
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.hub.proxy.access import HubAccess
    from megalfs.hub.proxy.clients import Clients
    from megalfs.hub.proxy.revisions import Revisions
    from megalfs.hub.proxy.sending import Sender
    from megalfs.hub.proxy.small_files import SmallFiles


log = logging.getLogger(__name__)

_START_ANEW = (
    "earlier bytes of this file may be wrong; delete the unfinished file, or use force_download=True"
)


class FileRoute:
    """The handler of HEAD and GET for a repository's file."""

    def __init__(
        self,
        clients: Clients,
        revisions: Revisions,
        access: HubAccess,
        loaded: LoadedModels,
        xet: XetReads,
        files: HubFiles,
        small: SmallFiles,
        sender: Sender,
    ) -> None:
        self._clients = clients
        self._revisions = revisions
        self._access = access
        self._loaded = loaded
        self._xet = xet
        self._files = files
        self._small = small
        self._sender = sender

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answers by the repository's list of files, or else by the file's own URL at the Hub."""
        repo = HfRepo.parse(request.match_info["repo"])
        try:
            return await self._listed_file(request, repo)
        except HubStatusError:
            raise
        except OF_THE_DISK as error:  # without a node, the client would not need the root
            if not can_repeat(request):
                raise
            return await self._unlisted_file(request, repo, error)

    async def _listed_file(self, request: web.Request, repo: HfRepo) -> web.StreamResponse:
        hub, asked = self._clients.hub(request), request.match_info
        path, began = asked["path"], time.monotonic()
        try:
            async with signs_of_life(request):
                commit, files = await in_daemon_thread(self._revisions.resolve, request, repo)
        except MegalfsError as error:
            async with signs_of_life(request):
                if is_verdict(error) or not await in_daemon_thread(
                    self._revisions.lacks_only_api, request, began
                ):
                    raise
            return await self._unlisted_file(request, repo, error)
        if asked["revision"] != commit.id:
            await for_asker(self._clients.note_told, request, repo, asked["revision"], commit.id)
        headers = {"X-Repo-Commit": commit.id, "Accept-Ranges": accepted_ranges(request)}
        if (file := files.get(path)) is None:
            error_headers = {"X-Error-Code": "EntryNotFound", "X-Error-Message": "Entry not found"}
            if commit.is_current:  # with the commit, clients remember for good that the file is missing
                error_headers |= headers
            return refusal(404, f"no {path!r} in {repo.path}", error_headers)
        if file.is_xet_only:
            return await forward_file(request, hub)
        wanted = WantedFile(
            hub, repo, commit, file, is_of_many=len(files) >= FILES_MIN, listed=files.values()
        )
        self._loaded.was_asked_for(hub, repo, commit.id)
        async with signs_of_life(request):
            await self._access.check(wanted)
        headers |= {"ETag": f'"{file.etag}"', "Content-Type": "application/octet-stream"}
        if request.method == "HEAD":
            async with signs_of_life(request):
                await for_asker(self._files.link_into_cache, wanted)
                if file.oid is None and wanted.is_hub_away:
                    # After a failed HEAD, transformers goes on without an optional file. A failed GET stops it.
                    await in_daemon_thread(self._small.read, wanted)
            headers |= {"Content-Length": str(file.size), **self._xet.headers(request, wanted)}
            return web.Response(headers=headers)
        return await self.content(request, wanted, headers)

    async def _unlisted_file(
        self, request: web.Request, repo: HfRepo, cause: Exception
    ) -> web.StreamResponse:
        """Passes on the answer of a file's own URL. A plain client needs no more than that."""
        revision, path = request.match_info["revision"], request.match_info["path"]
        try:
            wanted, commit = await in_daemon_thread(
                describe, self._clients.hub(request), repo, revision, path
            )
        except TemporaryError:
            if isinstance(cause, TemporaryError | HubLimitError):
                raise cause from None
            raise
        if is_commit(commit) and revision != commit:
            await for_asker(self._clients.note_told, request, repo, revision, commit)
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
        return await self.content(request, wanted, headers)

    async def content(
        self, request: web.Request, wanted: WantedFile, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Sends a file, or the requested range of it."""
        file = wanted.file
        headers |= ollama.own_location(request)
        span = range_of(request, file.size, etag=f'"{file.etag}"')
        is_resuming = span is not None and request.headers["Range"].endswith("-")
        if span and is_resuming and file.oid is not None and self._files.is_spoiled(file.oid):
            if starts_anew(request) or "If-Range" in request.headers:
                span = None  # status 200 makes it drop its bytes
            elif (held := await self._files.held(wanted)) is not None:
                held.close()  # so the client has got proven bytes
            elif span[0]:  # the node may have passed it unproven ones
                return web.Response(status=409, reason=_START_ANEW)  # no body: the client might append it
        if span is None:
            return await self._sender.send(request, wanted, (0, file.size), headers, 200)
        start, stop = span
        if start >= stop:
            raise web.HTTPRequestRangeNotSatisfiable(headers={"Content-Range": f"bytes */{file.size}"})
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{file.size}"
        return await self._sender.send(request, wanted, span, headers, 206)
