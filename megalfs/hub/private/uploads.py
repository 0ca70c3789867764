"""Answers the requests of `hf upload`, `upload_folder` and `push_to_hub`, by Xet or by LFS."""

import asyncio
import hashlib
import re
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from aiohttp import web
from msgspec import Struct

from megalfs.config import Settings
from megalfs.engine.disk.files import nonce
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.http.bodies import Body, read_body, read_long_body
from megalfs.engine.protocol.pathrules import escape_for_terminal, paths_fault
from megalfs.engine.protocol.remarks import MESSAGE_CHARS_MAX, parse_message
from megalfs.engine.protocol.revisions import split_revision, waiting_name
from megalfs.engine.publish.ignore import is_below_ignored, parse_rules
from megalfs.engine.publish.publishing import some_names
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.store.blobs import Store
from megalfs.errors import NotFoundError, TemporaryError, UsageError
from megalfs.hub.core.owners import is_reserved
from megalfs.hub.core.values import HfRepo
from megalfs.hub.private.commits import Commit, Commits, Outcome, Waiting, drop_command, written_after
from megalfs.hub.private.models import COMMIT_DIGITS, EMPTY, MAIN, Model, Models, revision_name
from megalfs.hub.private.parsing import FILE_BYTES_MAX, Line, Sha256, Size, commit_line, decoded, shard_files
from megalfs.hub.private.sessions import IDLE_S, Session, Sessions
from megalfs.hub.proxy.refusals import refusal

CREATE_PATH = "/api/repos/create"
BATCH_PATH = "/{owner}/{name}.git/info/lfs/objects/batch"  # here a client begins an upload by LFS
SESSIONS_PATH = "/api/uploads/"
INLINE_BYTES_MAX = 64 << 10  # of a file that travels in its commit
PART_BYTES_MAX = 80 << 20  # of a xorb or a shard; hf_xet sends up to 64 MiB
LINE_BYTES_MAX = 16 << 20
LINES_MAX = 100_000
WARNING_CHARS_MAX = 2000
SWEEP_S = 60.0
Handler = Callable[..., Awaitable[web.Response]]
_REPO = r"(?P<repo>[^/]+/[^/]+)"
_MODEL = rf"/api/models/{_REPO}/%s/(?P<revision>.+)"
_SESSION = rf"{SESSIONS_PATH}(?P<key>\w+)"


class _Creation(Struct):
    name: str
    organization: str | None = None
    type: str | None = None


class _Offer(Struct):
    path: str
    size: Size


class _Offers(Struct, rename="camel"):
    files: list[_Offer]
    git_ignore: str | None = None


class _Object(Struct):
    oid: Sha256
    size: Size


class _Batch(Struct):
    objects: list[_Object]


class Uploads:
    """One for each node. Its caller has checked that the client may upload."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        owners: Callable[[], Sequence[str]],
        now: Callable[[], float],
        models: Models,
        done: Callable[[], None],
    ) -> None:
        """`done` is called after each commit."""
        self._store = store
        self._owners = owners
        self._models = models
        self._done = done
        self._sessions = Sessions(store.root.host / "hub-uploads", now)
        self._commits = Commits(store, settings)
        self._created: set[tuple[HfRepo, str]] = set()  # the branches that have no version yet
        self._turn = asyncio.Lock()
        self._tasks = Tasks()
        self._routes: dict[str, Handler] = {
            f"POST {CREATE_PATH}": self._create,
            f"POST {_MODEL % 'branch'}": self._branch,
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
        await asyncio.to_thread(shutil.rmtree, self._sessions.directory, ignore_errors=True)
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

    async def created(self, repo: HfRepo, revision: str) -> Model | None:
        """What a new repository or branch shows until its first commit."""
        return (await self._base(repo, revision))[1] if (repo, revision) in self._created else None

    async def _sweep(self) -> None:
        async with self._turn:
            await self._sessions.sweep()
            await in_daemon_thread(self._commits.expire)

    async def _base(self, repo: HfRepo, revision: str) -> tuple[str, Model]:
        """The name that a commit moves, and the version that it builds on. A new channel begins at `main`."""
        for each in dict.fromkeys([revision, MAIN]):
            try:
                record = await self._models.record(repo, each)
            except NotFoundError:
                continue
            return revision_name(split_revision(record.name)[0], revision), await self._models.model(record)
        return revision_name(self._models.spellings(repo)[0], revision), EMPTY

    async def _allowed(self, request: web.Request, repo: str, revision: str) -> tuple[str, Model]:
        """As `_base`. Raises unless this machine may move the name."""
        if request.query.get("create_pr", "0").lower() not in {"0", "false"}:
            raise UsageError("the cluster has no pull requests", hint="upload to a channel, with revision=")
        if revision.partition("-")[0] == "waiting":
            raise UsageError(f"the channel {revision!r} holds unfinished uploads", hint="choose another one")
        name, base = await self._base(HfRepo.parse(repo), revision)
        await in_daemon_thread(self._commits.check, name)
        return name, base

    async def _create(self, request: web.Request) -> web.Response:
        asked = decoded(await read_body(request), _Creation)
        repo = f"{asked.organization}/{asked.name}" if asked.organization else asked.name
        if asked.type not in {None, "model"} or not (
            asked.organization and is_reserved(self._owners(), repo)
        ):
            ids = " or ".join(f"{each}/NAME" for each in self._owners())
            return refusal(
                501, f"this node takes only models named {ids}; unset HF_ENDPOINT to write to the Hub"
            )
        _, base = await self._allowed(request, repo, MAIN)
        self._created.add((HfRepo.parse(repo), MAIN))
        answer = {"url": f"{request.scheme}://{request.host}/{repo}", "name": repo}
        if base is EMPTY:
            return web.json_response(answer)
        return web.json_response(answer | {"error": f"{repo} exists already"}, status=409)

    async def _branch(self, request: web.Request, repo: str, revision: str) -> web.Response:
        if decoded(await read_body(request) or b"{}", dict[str, str | None]).get("startingPoint") not in {
            None,
            MAIN,
        }:
            raise UsageError(
                "a new channel begins at main", hint="megalfs publish NAME@REV --name NAME@CHANNEL"
            )
        await self._allowed(request, repo, revision)
        self._created.add((HfRepo.parse(repo), revision))
        return web.json_response({})

    async def _preupload(self, request: web.Request, repo: str, revision: str) -> web.Response:
        """Names no present oid. The client then commits unchanged shards too, and they count as written."""
        offers = decoded(await read_body(request), _Offers)
        _, base = await self._allowed(request, repo, revision)
        # As at the Hub, only the top `.gitignore` counts: that of this upload, else that of the repository.
        text = offers.git_ignore
        if text is None and (file := base.files.get(".gitignore")) and file.oid and file.size:
            text = (await self._models.small_file(file.oid, file.size, base.reasons)).decode(errors="replace")
        ignored = await asyncio.to_thread(_ignored, text or "", offers.files)
        files = [
            {
                "path": each.path,
                "uploadMode": "lfs" if each.size > INLINE_BYTES_MAX else "regular",
                "shouldIgnore": each.path in ignored,
            }
            for each in offers.files
        ]
        notes = [f".gitignore leaves out {some_names(sorted(ignored))}"] if ignored else []
        return web.json_response({"files": files}, headers=_warning(notes))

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
        objects, url = decoded(await read_body(request), _Batch).objects, self._begin(request, repo)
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
        # A client that leaves must not end the turn while a thread still publishes.
        outcome = await asyncio.shield(asyncio.create_task(self._apply(request, repo, revision, lines)))
        commit = str(outcome.oid)[:COMMIT_DIGITS]
        headers = _warning(outcome.notes)
        url = f"{request.scheme}://{request.host}/{repo}/commit/{commit}"
        return web.json_response({"success": True, "commitOid": commit, "commitUrl": url}, headers=headers)

    async def _waiting(self, name: str, current: Model, named: set[str]) -> tuple[Waiting | None, bool]:
        """The upload that a commit continues, and `Commit.may_wait`. Raises if the commit would undo another one."""
        if await self._models.confirmed(name) not in {None, current.oid}:
            raise TemporaryError(f"{name} has just moved on", hint="upload again")
        oid = await self._models.confirmed(waiting_name(name))
        waiting = await asyncio.to_thread(self._commits.waiting, name, oid)
        if waiting is None or waiting.base == current.commit:
            return waiting, oid is None or waiting is not None
        if lost := waiting.written - named:
            raise UsageError(
                f"{name} has moved on since its unfinished upload began, which has {min(lost)!r}",
                hint=f"upload all files in one commit, or begin again after: {drop_command(name)}",
            )
        return None, True

    async def _apply(
        self, request: web.Request, repo: str, revision: str, lines: list[tuple[str, Line]]
    ) -> Outcome:
        async with self._turn:
            name, current = await self._allowed(request, repo, revision)
            named = {line.path for key, line in lines if key in {"file", "lfsFile"}}
            waiting, may_wait = await self._waiting(name, current, named)
            base = (
                current
                if waiting is None
                else await asyncio.to_thread(self._models.read, Oid.parse(waiting.oid))
            )
            header = next((line for key, line in lines if key == "header"), Line())
            if not any(each.commit.startswith(header.parent_commit or "") for each in (current, base)):
                raise UsageError(f"{name} has moved on since the parent commit, to {current.commit}")
            message = parse_message("".join(filter(str.isprintable, header.summary))[:MESSAGE_CHARS_MAX])
            commit = Commit(
                name, current.commit, message, _changed(base, lines), written_after(waiting, named), may_wait
            )
            known = {file.etag: file.size for each in (current, base) for file in each.files.values()}
            stage = self._sessions.directory / nonce()
            try:
                sessions = self._sessions.of(repo.lower())
                for path in await in_daemon_thread(self._commits.gather, commit, sessions, stage, set(known)):
                    oid = Oid.parse(commit.files[path][0])
                    await self._models.fetch(oid, known[str(oid)], stage / path, base.reasons)
                    await asyncio.to_thread(forget_files, self._store, {stage / path: oid})
                return await in_daemon_thread(self._commits.publish, commit, stage)
            finally:
                self._done()
                await asyncio.to_thread(shutil.rmtree, stage, ignore_errors=True)


def _ignored(gitignore: str, offers: Sequence[_Offer]) -> set[str]:
    rules = parse_rules(gitignore.removeprefix("\ufeff").splitlines())
    return {each.path for each in offers if is_below_ignored(rules, each.path)}


def _warning(notes: Sequence[str]) -> dict[str, str]:
    """The header that clients show to their user. They show each topic once, so the topic is a digest."""
    text = escape_for_terminal("; ".join(notes))[:WARNING_CHARS_MAX]
    return {"X-HF-Warning": f"{hashlib.sha256(text.encode()).hexdigest()[:16]}; {text}"} if text else {}


async def _unknown(_: web.Request) -> web.Response:
    """A Xet client then does without global deduplication, and without the newer routes."""
    return refusal(404, "no such route")


async def _read_commit(request: web.Request, session: Session) -> list[tuple[str, Line]]:
    """The lines of a commit. The files in them go to a session."""
    lines: list[tuple[str, Line]] = []
    async for text in _lines(Body.of_user(request)):
        key, line = commit_line(text)
        if key == "file":
            oid = hashlib.sha256(line.content).hexdigest()
            await session.receive(oid, _once(line.content), LINE_BYTES_MAX)
            line = Line(path=line.path, oid=oid, size=len(line.content))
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


def _changed(base: Model, lines: list[tuple[str, Line]]) -> dict[str, tuple[str, int | None]]:
    """The files after a commit."""
    files: dict[str, tuple[str, int | None]] = {
        path: (each.etag, each.size) for path, each in base.files.items()
    }
    for key, line in lines:
        if key == "deletedFile":
            files.pop(line.path, None)
        elif key == "deletedFolder":
            files = {
                path: each for path, each in files.items() if not path.startswith(f"{line.path.rstrip('/')}/")
            }
        elif key != "header" and line.oid:
            files[line.path] = line.oid, line.size
    if fault := paths_fault(iter(files)) if files else "it leaves no file; megalfs unpublish ends a name":
        raise UsageError(f"the commit is refused: {fault}")
    return files
