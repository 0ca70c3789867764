"""Answers the Hub's clients about the cluster's models: revisions, lists of files, refs, commits, and the files."""

import asyncio
import stat
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs

from aiohttp import web
from msgspec import Struct, field

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.signs_of_life import signs_of_life
from megalfs.engine.protocol.health import KEPT_VERSIONS
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.revisions import MAIN
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.hub.core.branch_loads import Asking, Load
from megalfs.hub.core.values import Commit, HfFile, HfRepo
from megalfs.hub.private.cards import CARD, CARD_BYTES_MAX, card_facts
from megalfs.hub.private.models import COMMIT_DIGITS, THE_CLUSTER, ClusterHub, Models, ServedModel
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
CARD_S = 3.0  # a load asks for the model's facts too, and needs no card
CARDS_MAX = 256


class _SenderlessHub(ClusterHub, frozen=True):
    """Makes the proxy wait for nodes, as it does while the Hub is away."""

    def check_here(self) -> None:
        raise TemporaryError("no machine of the cluster sends this file")


class _Resolved(Struct):
    model: asyncio.Task[ServedModel]
    at: float
    load: Load = field(default_factory=Load)


class Reads:
    """The handlers. Their callers have checked the client's access."""

    def __init__(self, store: Store, models: Models, files: HubFiles, route: FileRoute) -> None:
        self._store = store
        self._models = models
        self._cards: dict[Oid, dict[str, object]] = {}
        self._checks: dict[Oid, tuple[float, asyncio.Task[None]]] = {}
        self._files = files
        self._route = route
        self._answers: dict[tuple[HfRepo, str], _Resolved] = {}

    async def model(self, request: web.Request, repo: HfRepo, revision: str) -> ServedModel:
        """The version of a revision. The requests of one load share it."""
        asking = Asking(
            f"{request.method} {request.rel_url} {request.headers.get('Range', '')}", time.monotonic()
        )
        self._answers = {key: each for key, each in self._answers.items() if asking.at - each.at < COMMIT_S}
        answer = self._answers.get(key := (repo, revision))
        if answer is None or not (len(revision) == COMMIT_DIGITS or answer.load.includes(asking, answer.at)):
            answer = self._answers[key] = _Resolved(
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

    async def _look_up(self, repo: HfRepo, revision: str) -> ServedModel:
        return await self._models.model(await self._models.record(repo, revision))

    async def answer(
        self, request: web.Request, kind: str, repo: HfRepo, model: ServedModel, path: str
    ) -> web.StreamResponse:
        """Answers one kind of request about a version. `path` may also be the tag of a GGUF file."""
        if kind == "file":
            return await self._file(request, repo, model, path)
        if kind == "refs":
            async with signs_of_life(request):
                return await self._refs(repo)
        if kind == "paths":
            return await self._paths_info(request, model)
        if kind == "tag":
            return web.json_response(chosen_gguf(list(model.files.values()), path))
        if kind == "tree":
            return _tree(request, repo, model, path)
        return web.json_response(_facts(repo.name) | await self._card(model) | _version_facts(model))

    async def commits(self, repo: HfRepo, revision: str) -> web.Response:
        """The versions up to a revision, newest first, on one page."""
        if await self._models.is_empty(repo, revision):
            return web.json_response([])
        versions = await self._models.history(await self._models.record(repo, revision))
        return web.json_response([_commit(each) for each in versions])

    async def _card(self, model: ServedModel) -> dict[str, object]:
        file = model.files.get(CARD)
        if file is None or file.oid is None or not 0 < file.size <= CARD_BYTES_MAX:
            return {}
        if file.oid not in self._cards:
            with suppress(MegalfsError, TimeoutError):  # the other facts do without it
                async with asyncio.timeout(CARD_S):
                    content = await self._models.small_file(file.oid, file.size, model.reasons)
                if len(self._cards) >= CARDS_MAX:
                    self._cards.clear()
                self._cards[file.oid] = await asyncio.to_thread(card_facts, content)
        return self._cards.get(file.oid, {})

    async def _paths_info(self, request: web.Request, model: ServedModel) -> web.Response:
        """The entries of those paths in the body that exist. A client asks for them before it copies files."""
        body, entries = await read_body(request), _entries(model)
        if request.content_type == "application/json":
            paths = decoded(body, _Paths).paths
        else:
            paths = parse_qs(body.decode(errors="replace")).get("paths", [])
        self._models.offer(model.files[each] for each in paths if each in model.files)
        return web.json_response([entries[each] for each in paths if each in entries])

    async def _check(self, oid: Oid) -> None:
        """Hashes a stored file before a load reads it, since clients verify nothing. The load's requests share that."""
        now = time.monotonic()
        self._checks = {
            key: (at, task)
            for key, (at, task) in self._checks.items()
            if now - at < COMMIT_S or not task.done()
        }
        if oid not in self._checks:
            self._checks[oid] = (
                now,
                asyncio.create_task(asyncio.to_thread(self._store.checks.check_saved, oid)),
            )
        await asyncio.shield(self._checks[oid][1])

    async def _file(
        self, request: web.Request, repo: HfRepo, model: ServedModel, path: str
    ) -> web.StreamResponse:
        """Answers HEAD and GET. A file on this disk is linked into the cache, so the client may need no GET."""
        if (file := model.files.get(path)) is None:
            return _no_entry(repo, model, path)
        commit = Commit(model.commit, is_restricted=True, is_current=False)
        wanted = WantedFile(_SenderlessHub(THE_CLUSTER, model=model), repo, commit, file)
        headers = {"X-Repo-Commit": model.commit, "Accept-Ranges": accepted_ranges(request)}
        headers |= {"ETag": f'"{file.etag}"', "Content-Type": "application/octet-stream"}
        async with signs_of_life(request):
            await self._check(wanted.oid)
        if request.method == "HEAD" or not file.size:
            async with signs_of_life(request):
                await for_asker(self._files.link_into_cache, wanted)
            return web.Response(headers=headers | {"Content-Length": str(file.size)})
        return await self._route.content(request, wanted, headers)

    async def _refs(self, repo: HfRepo) -> web.Response:
        """The channels as branches, and the labels as tags."""
        refs: dict[str, list[dict[str, str]]] = {
            "branches": [],
            "tags": [],
            "converts": [],
            "pullRequests": [],
        }
        if await self._models.is_empty(repo, MAIN):
            return web.json_response(refs)
        name = (await self._models.record(repo, MAIN)).name
        for revision in (MAIN, *await self._models.revisions(name)):
            with suppress(NotFoundError):  # it has just been withdrawn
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


def _version_facts(model: ServedModel) -> dict[str, object]:
    siblings = [
        {
            "rfilename": each.path,
            "size": each.size,
            "blobId": each.git_id,
            "lfs": {"sha256": each.etag, "size": each.size, "pointerSize": POINTER_BYTES},
        }
        for each in model.files.values()
    ]
    return {"sha": model.commit, "lastModified": _date(model.seq), "siblings": siblings}


def _commit(version: dict[str, Any]) -> dict[str, object]:
    return {
        "id": version["oid"][:COMMIT_DIGITS],
        "title": version["message"],
        "message": "",
        "authors": [{"user": version["by"] or version["key"]}],
        "date": _date(version["seq"]),
    }


def _date(seq: int) -> str:
    """A record's `seq` may be beyond any calendar."""
    return datetime.fromtimestamp(min(seq, 1 << 37), UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")


def _tree(request: web.Request, repo: HfRepo, model: ServedModel, folder: str) -> web.Response:
    """The files and folders in a folder, on one page."""
    prefix = f"{folder.strip('/')}/".lstrip("/")
    is_recursive = request.query.get("recursive", "").lower() in {"true", "1"}
    found = [
        entry
        for path, entry in _entries(model).items()
        if path.startswith(prefix) and (is_recursive or "/" not in path[len(prefix) :])
    ]
    return _no_entry(repo, model, folder) if prefix and not found else web.json_response(found)


def is_kept_for_all(store: Store, model: ServedModel) -> bool:
    """Whether every user of this machine can read a version in a directory of kept models. Blocks."""
    blob = store.find(model.oid)
    if blob is None:
        return False
    for directory in (each for each in blob.directories if KEPT_VERSIONS in each.parts):
        with suppress(OSError):  # it has just been removed
            if all(each.stat().st_mode & stat.S_IXOTH for each in (directory, *directory.parents)):
                return all((directory / path).stat().st_mode & stat.S_IROTH for path in model.files)
    return False


class _Paths(Struct):
    paths: list[str]


def _entries(model: ServedModel) -> dict[str, dict[str, object]]:
    entries: dict[str, dict[str, object]] = {}
    for file in model.files.values():
        for folder in (file.path[:at] for at, letter in enumerate(file.path) if letter == "/"):
            entries[folder] = {"type": "directory", "path": folder, "size": 0, "oid": model.commit}
        entries[file.path] = _entry(file)
    return entries


def _entry(file: HfFile) -> dict[str, object]:
    lfs = {"oid": file.etag, "size": file.size, "pointerSize": POINTER_BYTES}
    return {"type": "file", "path": file.path, "size": file.size, "oid": file.git_id, "lfs": lfs}


def _no_entry(repo: HfRepo, model: ServedModel, path: str) -> web.Response:
    headers = {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": model.commit}
    return refusal(404, f"no {path!r} in {repo.path}", headers)
