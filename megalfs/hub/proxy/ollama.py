"""Answers `ollama pull NODE/org/model:TAG`, which treats the Hub as a container registry.

The Hub makes the manifest and its small blobs, such as the template, and the node passes them on. A blob that is a file
of the repository leads to that file's URL, so it comes from the swarm.
"""

import hashlib
from typing import TYPE_CHECKING
from urllib.parse import quote

from aiohttp import web

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.http.sending import range_of
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.errors import IntegrityError
from megalfs.hub.core.values import HfRepo

if TYPE_CHECKING:
    from megalfs.hub.client import Hub


def is_ollama(request: web.Request) -> bool:
    """Whether Ollama asks. It fetches the ranges of a blob under the name of Go's library."""
    return request.headers.get("User-Agent", "").startswith("ollama/")


def own_location(request: web.Request) -> dict[str, str]:
    """Ollama reads a blob only from the URL in `Location`, and wants that header also with status 200."""
    return {"Location": request.rel_url.raw_path} if is_ollama(request) else {}


async def manifest(request: web.Request, hub: Hub) -> web.Response:
    """The Hub's manifest for a tag. Its form depends on the client's headers."""
    repo, tag = HfRepo.parse(request.match_info["repo"]), quote(request.match_info["tag"], safe="")
    reply = await in_daemon_thread(hub.of_registry, repo, f"manifests/{tag}", _asking(request))
    return web.Response(
        body=reply.body, headers={"Content-Type": reply.header("Content-Type") or "application/json"}
    )


async def blob(request: web.Request, hub: Hub) -> web.Response:
    """Redirects to the file with this SHA-256, or else sends the Hub's blob."""
    repo, oid = HfRepo.parse(request.match_info["repo"]), Oid.parse(request.match_info["digest"])
    async with signs_of_life(request):
        if path := await in_daemon_thread(_file_path, hub, repo, oid):
            return web.Response(status=307, headers={"Location": path})
        body = (await in_daemon_thread(hub.of_registry, repo, f"blobs/sha256:{oid}", _asking(request))).body
    if hashlib.sha256(body).digest() != oid.raw:
        raise IntegrityError(f"{hub.url} sent wrong bytes for sha256:{oid}")
    headers = {"Content-Type": "application/octet-stream", **own_location(request)}
    span = range_of(request, len(body), etag=f'"{oid}"')
    if span is None or span[0] >= span[1]:
        return web.Response(body=body, headers=headers)
    headers["Content-Range"] = f"bytes {span[0]}-{span[1] - 1}/{len(body)}"
    return web.Response(status=206, body=body[slice(*span)], headers=headers)


def _file_path(hub: Hub, repo: HfRepo, oid: Oid) -> str:
    """The URL path of a large file of `main`; "" if it has none with these bytes. Blocks."""
    commit = hub.commit(repo, "main").id
    return next(
        (repo.file_path(commit, file.path) for file in hub.files(repo, commit) if file.oid == oid), ""
    )


def _asking(request: web.Request) -> dict[str, str]:
    """Ollama's own name also goes with the requests that it sends under that of Go's library."""
    agent = request.headers["User-Agent"] if is_ollama(request) else "ollama/0"
    return {"User-Agent": agent, "Accept": request.headers.get("Accept", "*/*")}
