"""Answers the Hub's clients about the cluster's models: revisions, lists of files, refs, and the files."""

import asyncio
import stat
import time
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from aiohttp import web
from msgspec import Struct, field

from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.engine.protocol.names import main_name
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.hub.core.branch_loads import Asking, Load
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.hub.private.models import COMMIT_DIGITS, MAIN, THE_CLUSTER, ClusterHub, Model, Models
from megalfs.hub.private.parsing import decoded
from megalfs.hub.proxy.llama_cpp import chosen_gguf
from megalfs.hub.proxy.refusals import refusal
from megalfs.hub.proxy.spoiled import accepted_ranges
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.hub.proxy.files import HubFiles
    from megalfs.hub.proxy.resolve import FileRoute

COMMIT_S = 60.0  # how long a commit is served without asking whether its name is withdrawn
POINTER_BYTES = 134


class _SenderlessHub(ClusterHub, frozen=True):
    """Makes the proxy wait for nodes, as it does while the Hub is away."""

    def check_here(self) -> None:
        raise TemporaryError("no machine of the cluster sends this file")


class _Answer(Struct):
    model: asyncio.Task[Model]
    at: float
    load: Load = field(default_factory=Load)


class Reads:
    """The handlers. Their callers have checked the client's access."""

    def __init__(self, models: Models, files: HubFiles, route: FileRoute) -> None:
        self._models = models
        self._files = files
        self._route = route
        self._answers: dict[tuple[HfRepo, str], _Answer] = {}

    async def model(self, request: web.Request, repo: HfRepo, revision: str) -> Model:
        """The version of a revision. The requests of one load share it."""
        asking = Asking(
            f"{request.method} {request.rel_url} {request.headers.get('Range', '')}", time.monotonic()
        )
        self._answers = {key: each for key, each in self._answers.items() if asking.at - each.at < COMMIT_S}
        answer = self._answers.get(key := (repo, revision))
        if answer is None or not (len(revision) == COMMIT_DIGITS or answer.load.includes(asking, answer.at)):
            answer = self._answers[key] = _Answer(
                asyncio.create_task(self._look_up(repo, revision)), asking.at
            )
        answer.load.add(asking)
        try:
            async with signs_of_life(request):
                model = await asyncio.shield(answer.model)
        except MegalfsError:
            self._answers.pop(key, None)
            raise
        self._answers.setdefault((repo, model.commit), answer)
        return model

    def forget(self) -> None:
        """Makes the next requests see an upload."""
        self._answers = {}

    async def _look_up(self, repo: HfRepo, revision: str) -> Model:
        return await self._models.model(await self._models.record(repo, revision))

    async def answer(
        self, request: web.Request, kind: str, repo: HfRepo, model: Model, path: str
    ) -> web.StreamResponse:
        """Answers one kind of request about a version. `path` may also be the tag of a GGUF file."""
        if kind == "file":
            return await self._file(request, repo, model, path)
        if kind == "refs":
            async with signs_of_life(request):
                return await self._refs(repo)
        if kind == "paths":
            return await _paths_info(request, model)
        if kind == "tag":
            return web.json_response(chosen_gguf(list(model.files.values()), path))
        return _tree(request, repo, model, path) if kind == "tree" else _info(repo, model)

    async def _file(self, request: web.Request, repo: HfRepo, model: Model, path: str) -> web.StreamResponse:
        """Answers HEAD and GET. A file on this disk is linked into the cache, so the client may need no GET."""
        if (file := model.files.get(path)) is None:
            return _no_entry(repo, model, path)
        commit = Commit(model.commit, is_restricted=True, is_current=False)
        wanted = WantedFile(_SenderlessHub(THE_CLUSTER, model=model), repo, commit, file)
        headers = {"X-Repo-Commit": model.commit, "Accept-Ranges": accepted_ranges(request)}
        headers |= {"ETag": f'"{file.etag}"', "Content-Type": "application/octet-stream"}
        if request.method == "HEAD" or not file.size:
            async with signs_of_life(request):
                await for_asker(self._files.link_into_cache, wanted)
            return web.Response(headers=headers | {"Content-Length": str(file.size)})
        return await self._route.content(request, wanted, headers)

    async def _refs(self, repo: HfRepo) -> web.Response:
        """The channels as branches, and the labels as tags."""
        name = (await self._models.record(repo, MAIN)).name
        refs: dict[str, list[dict[str, str]]] = {
            "branches": [],
            "tags": [],
            "converts": [],
            "pullRequests": [],
        }
        for revision in (MAIN, *await self._models.revisions(name)):
            with suppress(NotFoundError):
                record = await self._models.record(repo, revision)
                is_tag = revision != MAIN and await self._models.is_label(record.name)
                ref, commit = (
                    f"refs/{'tags' if is_tag else 'heads'}/{revision}",
                    str(record.oid)[:COMMIT_DIGITS],
                )
                refs["tags" if is_tag else "branches"].append(
                    {"name": revision, "ref": ref, "targetCommit": commit}
                )
        return web.json_response(refs)

    async def search(self, request: web.Request) -> web.Response:
        """The models of an owner."""
        owner, text = request.query.get("author", "").lower(), request.query.get("search", "").lower()
        names = [
            each
            for each in await self._models.names()
            if main_name(each) == each
            and text in each.lower()
            and each.lower().startswith(f"{owner}/" if owner else "")
        ]
        return web.json_response(list(map(_facts, names)))


def _facts(name: str) -> dict[str, object]:
    """Old clients need the counts and the tags."""
    ids = {"id": name, "modelId": name, "author": name.partition("/")[0]}
    return ids | {"private": True, "gated": False, "tags": [], "downloads": 0, "likes": 0}


def _info(repo: HfRepo, model: Model) -> web.Response:
    """The answer about a revision."""
    siblings = [{"rfilename": each.path, "size": each.size} for each in model.files.values()]
    return web.json_response(_facts(repo.name) | {"sha": model.commit, "siblings": siblings})


def _tree(request: web.Request, repo: HfRepo, model: Model, folder: str) -> web.Response:
    """The files and folders in a folder, on one page."""
    prefix = f"{folder.strip('/')}/".lstrip("/")
    is_recursive = request.query.get("recursive", "").lower() in {"true", "1"}
    found = [
        entry
        for path, entry in _entries(model).items()
        if path.startswith(prefix) and (is_recursive or "/" not in path[len(prefix) :])
    ]
    return _no_entry(repo, model, folder) if prefix and not found else web.json_response(found)


async def _paths_info(request: web.Request, model: Model) -> web.Response:
    """The entries of those paths in the body that exist."""
    body, entries = await read_body(request), _entries(model)
    if request.content_type == "application/json":
        paths = decoded(body, _Paths).paths
    else:
        paths = parse_qs(body.decode(errors="replace")).get("paths", [])
    return web.json_response([entries[each] for each in paths if each in entries])


def is_kept_for_all(store: Store, model: Model) -> bool:
    """Whether every user of this machine can read a version in a directory of kept models. Blocks."""
    blob = store.find(model.oid)
    for directory in (each for each in (blob.directories if blob else ()) if ".versions" in each.parts):
        with suppress(OSError):
            if all(each.stat().st_mode & stat.S_IXOTH for each in (directory, *directory.parents)):
                return all((directory / path).stat().st_mode & stat.S_IROTH for path in model.files)
    return False


class _Paths(Struct):
    paths: list[str]


def _entries(model: Model) -> dict[str, dict[str, object]]:
    entries: dict[str, dict[str, object]] = {}
    for file in model.files.values():
        for folder in (file.path[:at] for at, letter in enumerate(file.path) if letter == "/"):
            entries[folder] = {"type": "directory", "path": folder, "size": 0, "oid": model.commit}
        entries[file.path] = _entry(file)
    return entries


def _entry(file: HfFile) -> dict[str, object]:
    lfs = {"oid": file.etag, "size": file.size, "pointerSize": POINTER_BYTES}
    return {"type": "file", "path": file.path, "size": file.size, "oid": file.git_id, "lfs": lfs}


def _no_entry(repo: HfRepo, model: Model, path: str) -> web.Response:
    headers = {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": model.commit}
    return refusal(404, f"no {path!r} in {repo.path}", headers)
