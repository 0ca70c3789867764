"""Answers the requests of `hf upload`, `upload_folder` and `push_to_hub`, by Xet or by LFS."""

import asyncio
import hashlib
import re
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from aiohttp import web
from msgspec import Struct

from megalfs.engine.disk.models_disk import disk_of
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.node.http.bodies import Body, read_body, read_long_body
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.names import NameRecord, main_name
from megalfs.engine.protocol.revisions import MAIN
from megalfs.engine.publish.ignore import is_below_ignored, parse_rules
from megalfs.engine.publish.publishing import some_names
from megalfs.errors import NotFoundError, SpaceError, TemporaryError, UsageError
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.core.values import HfRepo
from megalfs.hub.private.commits import Commits
from megalfs.hub.private.models import COMMIT_DIGITS, EMPTY, Models, UnknownRevisionError
from megalfs.hub.private.older_uploads import OlderUploads
from megalfs.hub.private.parsing import (
    FILE_BYTES_MAX,
    Change,
    Sha256,
    Size,
    commit_line,
    decoded,
    shard_files,
    warning,
)
from megalfs.hub.private.refs import Refs
from megalfs.hub.private.sessions import IDLE_S, UploadSession, UploadSessions
from megalfs.hub.proxy.refusals import refusal
from megalfs.stored.pinning import keep_labelled, store_version, tell_holders
from megalfs.stored.saves import Saves
from megalfs.stored.storing import check_file_count, prepare

CREATE_PATH = "/api/repos/create"
BATCH_PATH = "/{owner}/{name}.git/info/lfs/objects/batch"  # here a client begins an upload by LFS
SESSIONS_PATH = "/api/uploads/"
INLINE_BYTES_MAX = 64 << 10  # of a file that travels in its commit
PART_BYTES_MAX = 80 << 20  # of a xorb or a shard; hf_xet sends up to 64 MiB
LINE_BYTES_MAX = 16 << 20
LINES_MAX = 100_000
SWEEP_S = 60.0
Handler = Callable[..., Awaitable[web.Response]]
_REPO = r"(?P<repo>[^/]+/[^/]+)"
_MODEL = rf"/api/models/{_REPO}/%s/(?P<revision>.+)"
_SESSION = rf"{SESSIONS_PATH}(?P<key>\w+)"


class _Creation(Struct):
    name: str
    organization: str | None = None
    type: str | None = None


class _Announced(Struct):
    path: str
    size: Size


class _Preupload(Struct, rename="camel"):
    files: list[_Announced]
    git_ignore: str | None = None


class _LfsObject(Struct):
    oid: Sha256
    size: Size


class _LfsBatch(Struct):
    objects: list[_LfsObject]


class UploadRoutes:
    """One for each node. Its caller has checked that the client may upload."""

    def __init__(self, node: PeerNode, models: Models) -> None:
        self._node, self._models = node, models
        self._saves = Saves(node.store, node.settings)
        # On the disk of the stored versions, so that a commit only renames its files.
        self._sessions = UploadSessions(self._saves.directory.with_name(".hub-uploads"), node.now)
        self._commits = Commits(node, models, self._sessions)
        self._older = OlderUploads(
            node.store, self._saves, lambda: node.hub_owners, partial(store_version, node)
        )
        refs = Refs(
            node.store,
            lambda: node.settings,
            models,
            partial(keep_labelled, node),
            partial(tell_holders, node),
        )
        self._tasks = Tasks()
        self._routes: dict[str, Handler] = {
            f"POST {CREATE_PATH}": self._create,
            f"POST {_MODEL % 'branch'}": refs.create_branch,
            f"DELETE {_MODEL % 'branch'}": refs.delete_branch,
            f"POST {_MODEL % 'tag'}": refs.create_tag,
            f"DELETE {_MODEL % 'tag'}": refs.delete_tag,
            f"POST {_MODEL % 'preupload'}": self._preupload,
            f"POST {_MODEL % 'commit'}": self._commit,
            f"GET {_MODEL % 'xet-write-token'}": self._xet_token,
            rf"POST /{_REPO}\.git/info/lfs/objects/batch": self._batch,
            f"PUT {_SESSION}/(?P<oid>[0-9a-f]{{64}})": self._file,
            f"POST {_SESSION}(?:/v1)?/xorbs?/default/(?P<xorb>[0-9a-f]{{64}})": self._xorb,
            f"POST {_SESSION}(?:/v1)?/shards?(?:/.*)?": self._shard,
            rf"\w+ {SESSIONS_PATH}.*": _unknown,
        }

    async def start(self) -> None:
        """Removes what the last node has left."""
        if self._node.hub_owners:
            for each in (
                self._sessions.directory,
                self._node.store.root.host / "hub-uploads",
            ):  # 0.4.0 used the latter
                await asyncio.to_thread(shutil.rmtree, each, ignore_errors=True)
        self._tasks.keep_running(repeat, self._sweep, SWEEP_S)

    async def close(self) -> None:
        """Stops sweeping."""
        await self._tasks.close()

    def handler(self, request: web.Request) -> Callable[[], Awaitable[web.Response]] | None:
        """The work of a request that belongs to an upload."""
        for pattern, handler in self._routes.items():
            if found := re.fullmatch(pattern, f"{request.method} {request.path}"):
                return lambda: handler(request, **found.groupdict())
        return None

    async def _sweep(self) -> None:
        await self._sessions.sweep(spared=self._commits.running)
        await self._commits.expire()
        await self._older.store()

    async def _allowed(self, request: web.Request, repo: str, revision: str) -> tuple[str, NameRecord | None]:
        """The name that a commit moves, and its record. Raises unless it exists, and this machine may move it."""
        if request.query.get("create_pr", "0").lower() not in {"0", "false"}:
            raise UsageError("the cluster has no pull requests", hint="upload to a channel, with revision=")
        name = await self._models.movable(HfRepo.parse(repo), revision)
        record = await self._models.published(name)
        if record is None and revision != MAIN and (HfRepo.parse(repo), revision) not in self._models.empty:
            raise UnknownRevisionError(
                f"{main_name(name)} has no branch {revision!r}", hint="create_branch makes it"
            )
        return name, record

    def _check_room(self, name: str, size: int) -> None:
        """A Xet client's chunks stay beside their files, and no request says which client it is. Blocks."""
        free = disk_of(self._saves.directory.parent, counts=False).free
        left = self._saves.quota_left(self._node.settings.keep_quota)
        prune = f"megalfs prune {main_name(name)} --keep N frees older versions"
        if 2 * size > free:
            text = f"no space: the upload needs twice its {size_text(size)} for a while, and {size_text(free)} are free"
            raise SpaceError(text, hint=prune)
        if left is not None and size > left:
            text = f"no space: the upload has {size_text(size)}, and {size_text(left)} are left of keep_quota"
            raise SpaceError(text, hint=f"upload only the changed files; or {prune}")

    async def _create(self, request: web.Request) -> web.Response:
        asked = decoded(await read_body(request), _Creation)
        repo = f"{asked.organization}/{asked.name}" if asked.organization else asked.name
        if asked.type not in {None, "model"} or not (
            asked.organization and is_reserved(self._node.hub_owners, repo)
        ):
            ids = " or ".join(f"{each}/NAME" for each in self._node.hub_owners)
            hint = "unset HF_ENDPOINT to write to the Hub"
            if asked.organization and is_reserved(self._node.hub_owners, repo):
                hint = "megalfs publish takes any other directory"
            return refusal(501, f"this node takes only models named {ids}; {hint}")
        _, record = await self._allowed(request, repo, MAIN)
        answer = {"url": f"{request.scheme}://{request.host}/{repo}", "name": repo}
        if record is None:
            self._models.empty.add((HfRepo.parse(repo), MAIN))
            return web.json_response(answer)
        return web.json_response(answer | {"error": f"{repo} exists already"}, status=409)

    async def _preupload(self, request: web.Request, repo: str, revision: str) -> web.Response:
        """Names no present oid. The client then commits unchanged shards too, and they count as written."""
        offers = decoded(await read_body(request), _Preupload)
        name, record = await self._allowed(request, repo, revision)
        text = await self._gitignore(record) if offers.git_ignore is None else offers.git_ignore
        ignored = await asyncio.to_thread(_ignored, text, offers.files)
        await prepare(self._node, name)
        size = sum(each.size for each in offers.files if each.path not in ignored)
        await asyncio.to_thread(self._check_room, name, size)
        files = [
            {
                "path": each.path,
                "uploadMode": "lfs" if each.size > INLINE_BYTES_MAX else "regular",
                "shouldIgnore": each.path in ignored,
            }
            for each in offers.files
        ]
        notes = [f".gitignore leaves out {some_names(sorted(ignored))}"] if ignored else []
        return web.json_response({"files": files}, headers=warning(notes))

    async def _gitignore(self, record: NameRecord | None) -> str:
        """As at the Hub, only the top `.gitignore` counts: that of the upload, else this one of the repository."""
        with suppress(NotFoundError, TemporaryError):  # a whole upload needs no earlier version
            base = EMPTY if record is None else await self._models.model(record)
            if (file := base.files.get(".gitignore")) and file.oid and file.size:
                return (await self._models.small_file(file.oid, file.size, base.reasons)).decode(
                    errors="replace"
                )
        return ""

    def _begin(self, request: web.Request, repo: str) -> str:
        """The URL of a new session."""
        key = self._sessions.begin(repo.lower()).directory.name
        return f"{request.scheme}://{request.host}{SESSIONS_PATH}{key}"

    async def _xet_token(self, request: web.Request, repo: str, revision: str) -> web.Response:
        """A client reuses the URL until the token expires, so the session outlasts it."""
        await self._allowed(request, repo, revision)
        url, expires = self._begin(request, repo), int(time.time() + IDLE_S / 2)  # noqa: TID251 - the client's clock
        headers = {"X-Xet-Cas-Url": url, "X-Xet-Access-Token": "none", "X-Xet-Token-Expiration": str(expires)}
        return web.json_response({"casUrl": url, "accessToken": "none", "exp": expires}, headers=headers)

    async def _batch(self, request: web.Request, repo: str) -> web.Response:
        objects, url = decoded(await read_body(request), _LfsBatch).objects, self._begin(request, repo)
        answers = [
            {"oid": each.oid, "size": each.size, "actions": {"upload": {"href": f"{url}/{each.oid}"}}}
            for each in objects
        ]
        return web.json_response({"transfer": "basic", "objects": answers})

    async def _file(self, request: web.Request, key: str, oid: str) -> web.Response:
        await self._sessions.get(key).receive(oid, Body.of_user(request).blocks(), FILE_BYTES_MAX)
        return web.Response()

    async def _xorb(self, request: web.Request, key: str, xorb: str) -> web.Response:
        await self._sessions.get(key).receive(f"xorb-{xorb}", Body.of_user(request).blocks(), PART_BYTES_MAX)
        return web.json_response({"was_inserted": True})

    async def _shard(self, request: web.Request, key: str) -> web.Response:
        session, shard = self._sessions.get(key), await read_long_body(request, bytes_max=PART_BYTES_MAX)
        session.recipes |= await asyncio.to_thread(shard_files, shard)
        return web.json_response({"result": 1})

    async def _commit(self, request: web.Request, repo: str, revision: str) -> web.Response:
        lines = await _read_commit(request, self._sessions.begin(repo.lower()))
        name, _ = await self._allowed(request, repo, revision)
        # A client that leaves must not end the turn while a thread still stores.
        outcome = await asyncio.shield(asyncio.create_task(self._commits.apply(name, repo.lower(), lines)))
        if not outcome.waits:
            self._models.empty.discard((HfRepo.parse(repo), revision))
        commit = str(outcome.oid)[:COMMIT_DIGITS]
        headers = warning(outcome.notes)
        url = f"{request.scheme}://{request.host}/{repo}/commit/{commit}"
        return web.json_response({"success": True, "commitOid": commit, "commitUrl": url}, headers=headers)


def _ignored(gitignore: str, offers: Sequence[_Announced]) -> set[str]:
    rules = parse_rules(gitignore.removeprefix("\ufeff").splitlines())
    return {each.path for each in offers if is_below_ignored(rules, each.path)}


async def _unknown(_: web.Request) -> web.Response:
    """A Xet client then does without global deduplication, and without the newer routes."""
    return refusal(404, "no such route")


async def _read_commit(request: web.Request, session: UploadSession) -> list[tuple[str, Change]]:
    """The lines of a commit. The files in them go to a session."""
    lines: list[tuple[str, Change]] = []
    written = set[str]()
    async for text in _lines(Body.of_user(request)):
        key, line = commit_line(text)
        if key in {"file", "lfsFile"}:
            written.add(line.path)
            check_file_count(len(written))
        if key == "file":
            oid = hashlib.sha256(line.content).hexdigest()
            await session.receive(oid, _once(line.content), LINE_BYTES_MAX)
            line = Change(path=line.path, oid=oid, size=len(line.content))
        lines.append((key, line))
        if len(lines) > LINES_MAX:
            raise UsageError(f"a commit has at most {LINES_MAX} changes")
    return lines


async def _once(content: bytes) -> AsyncIterator[bytes]:
    yield content


async def _lines(body: Body) -> AsyncIterator[bytes]:
    rest = b""
    async for block in body.blocks():
        *whole, rest = (rest + block).split(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            raise UsageError(f"a line of a commit has at most {LINE_BYTES_MAX} bytes")
        for line in filter(bytes.strip, whole):
            yield line
    if rest.strip():
        yield rest
