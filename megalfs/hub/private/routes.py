"""Takes each request about a reserved owner away from the proxy, checks who sent it, and chooses its handler."""

import hmac
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext

from aiohttp import web

from megalfs.config import Settings
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.callers import may_steer, uid_of
from megalfs.engine.node.http.guard import read_token_file
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.engine.protocol.revisions import MAIN
from megalfs.engine.store.blobs import Store
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, TemporaryError
from megalfs.hub.core.owners import TOKEN_PREFIX, names_reserved
from megalfs.hub.core.values import HfRepo
from megalfs.hub.private.models import EMPTY, Models, RefusedRequestError, UnknownRevisionError
from megalfs.hub.private.reading import Reads, is_kept_for_all
from megalfs.hub.private.uploads import CREATE_PATH, SESSIONS_PATH, UploadRoutes
from megalfs.hub.proxy import ollama
from megalfs.hub.proxy.refusals import refusal, status_for

_REPO = r"(?P<repo>[^/]+/[^/]+)"
_REF = r"(?:refs/(?:heads|tags)/)?"  # as `list_repo_refs` spells a revision
_READS = {
    "info": rf"/api/models/{_REPO}(?:/revision/{_REF}(?P<revision>.+)|/auth-check)?",
    "tree": rf"/api/models/{_REPO}/tree/{_REF}(?P<revision>[^/]+)(?P<path>/.*)?",
    "paths": rf"/api/models/{_REPO}/paths-info/{_REF}(?P<revision>.+)",
    "refs": rf"/api/models/{_REPO}/refs",
    "commits": rf"/api/models/{_REPO}/commits/{_REF}(?P<revision>.+)",
    "tag": rf"/v2/{_REPO}/manifests/(?P<path>[^/]+)",
    "file": rf"(?:/models)?/{_REPO}/(?:resolve|raw)/{_REF}(?P<revision>[^/]+)/(?P<path>.+)",
}
_CHANGE = re.compile(rf"/api/models/{_REPO}/(commit|branch|tag)/")
_CLOSED = (
    "the cluster's models need the node's hub_token in HF_TOKEN, unless this machine keeps them for all users"
)
# These name their repository in the body. The proxy would advise sending them to the Hub.
_OF_ANY_OWNER = frozenset({"/api/validate-yaml", CREATE_PATH, "/api/repos/delete", "/api/repos/move"})
# What to say instead of an answer, by path. The first match counts.
_NOT_OFFERED = {
    r"/api/repos/delete": "this node deletes no repository; for a model of the cluster, type megalfs unpublish"
    " --name OWNER/NAME, and megalfs prune OWNER/NAME --keep 0; unset HF_ENDPOINT to delete one of the Hub",
    r"/api/repos/move": "this node moves no repository; for a model of the cluster, type megalfs publish"
    " OWNER/NAME@main --name OWNER/OTHER; unset HF_ENDPOINT to move one of the Hub",
    r"(/api)?/(datasets|spaces|kernels|buckets|collections)\b.*": "the cluster has only models;"
    " megalfs publish and pull take any other directory",
    # transformers sends the id of a model without safetensors to a public service, unless this is an error.
    rf"/api/models/{_REPO}/discussions\b.*": "the cluster has no discussions or pull requests; upload to a branch",
    rf"/api/models/{_REPO}/(settings|user-access-request)\b.*": "the cluster's models are always private;"
    " every member reads them",
    rf"/api/models/{_REPO}/(super-squash|lfs-files)\b.*": "the cluster rewrites no history;"
    " megalfs prune OWNER/NAME --keep N frees older commits",
    r"/api/(users|organizations)/.*": "the cluster has no accounts; megalfs fleet lists its machines",
    r"/v2/.*": "the cluster has no manifests for Ollama; use megalfs pull, and then ollama create",
    r".*": "the cluster offers only the files, commits, branches and tags of models",
}


class PrivateRoutes:
    """One for each node."""

    def __init__(
        self,
        settings: Settings,
        store: Store,
        owners: Callable[[], Sequence[str]],
        models: Models,
        reads: Reads,
        uploads: UploadRoutes,
    ) -> None:
        self.token = read_token_file(settings.hub_token, "hub_token")
        if self.token and not self.token.startswith(TOKEN_PREFIX):
            raise ConfigError(
                f"hub_token: the token must begin with {TOKEN_PREFIX}, so that no node sends it upstream",
                hint=f"make one with: echo {TOKEN_PREFIX}$(openssl rand -hex 32)",
            )
        self._owners = owners
        self._store = store
        self._models = models
        self._reads = reads
        self._uploads = uploads

    def takes(self, request: web.Request) -> bool:
        """Whether a request must not go upstream. A model's card does not say whose it is."""
        if request.path in _OF_ANY_OWNER or request.path.startswith(SESSIONS_PATH):
            return bool(self._owners())
        return names_reserved(self._owners(), request.path, request.query.values())

    def admits(self, request: web.Request) -> bool:
        """Whether a request is for these routes and has the token. It may then come from any address."""
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        is_right = hmac.compare_digest(given.strip().encode(errors="replace"), self.token.encode())
        return bool(self.token) and scheme.lower() == "bearer" and is_right and self.takes(request)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answers a request that `takes`."""
        if request.path == "/api/validate-yaml":
            return web.json_response({})
        if (upload := self._uploads.handler(request)) is not None:
            response = await _uploading(request, upload)
            if _CHANGE.match(request.path):
                self._reads.forget()
            return response
        return await self._reading(request)

    async def _reading(self, request: web.Request) -> web.StreamResponse:
        may_read = may_steer(request) or self.admits(request)
        if not may_read and uid_of(request) is None:
            return refusal(403, _CLOSED)
        try:
            return await self._read(request, may_read=may_read)
        except MegalfsError as error:
            if not may_read:  # nor does such a user learn which names exist
                return refusal(403, _CLOSED)
            return (
                _not_found(error)
                if isinstance(error, NotFoundError)
                else refusal(status_for(error), error.line)
            )

    async def _read(self, request: web.Request, *, may_read: bool) -> web.StreamResponse:
        if request.path == "/api/models" and may_read:
            async with signs_of_life(request):
                return await self._reads.search(request)
        matches = ((kind, re.fullmatch(path, request.path, re.DOTALL)) for kind, path in _READS.items())
        kind, found = next((each for each in matches if each[1]), ("", None))
        if (
            found is None
            or ollama.is_ollama(request)
            or (request.method in {"GET", "HEAD"}) == (kind == "paths")
        ):
            hints = (
                text for path, text in _NOT_OFFERED.items() if re.fullmatch(path, request.path, re.DOTALL)
            )
            return refusal(501, next(hints))
        asked = found.groupdict("")
        repo, path = HfRepo.parse(asked["repo"]), asked.get("path", "")
        revision = asked.get("revision") or MAIN
        if kind == "commits":
            async with signs_of_life(request):
                return await self._reads.commits(repo, revision) if may_read else refusal(403, _CLOSED)
        try:
            model = await self._reads.model(request, repo, revision)
        except NotFoundError:
            if (repo, revision) not in self._models.empty:
                raise
            model = EMPTY
        if not (may_read or await for_asker(is_kept_for_all, self._store, model)):
            return refusal(403, _CLOSED)
        try:
            return await self._reads.answer(request, kind, repo, model, path)
        except NotFoundError as error:  # the model exists
            return refusal(404, error.line)


async def _uploading(request: web.Request, upload: Callable[[], Awaitable[web.Response]]) -> web.Response:
    """A refusal has status 400, since `create_repo` ignores a 403 for a repository that exists."""
    is_browser = "Origin" in request.headers or request.headers.get("User-Agent", "").startswith("Mozilla/")
    if is_browser or not may_steer(request):
        return refusal(
            400, "only programs of the node's user, of root and of the group megalfs upload, on its machine"
        )
    try:
        # Only a change takes long, and a Xet client may not expect interim responses.
        async with signs_of_life(request) if _CHANGE.match(request.path) else nullcontext():
            return await upload()
    except RefusedRequestError as error:
        return refusal(error.status, error.line, {"X-Error-Code": error.code} if error.code else {})
    except NotFoundError as error:
        return _not_found(error)
    except MegalfsError as error:
        return refusal(status_for(error) if isinstance(error, TemporaryError) else 400, error.line)


def _not_found(error: NotFoundError) -> web.Response:
    code = "RevisionNotFound" if isinstance(error, UnknownRevisionError) else "RepoNotFound"
    return refusal(404, error.line, {"X-Error-Code": code})
