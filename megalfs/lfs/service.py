"""The node's git-lfs service: one scheduler for all agents of its user, and an LFS server.

An agent requests one object after another on one connection, and reads JSON lines until it gets the result. If the
agent exits (Ctrl-C, `kill -9`), the connection breaks. The pull then stops unless another agent waits for it, and its
partial is kept.

    root/lfs/<oid>                the node's own file for every object: git-lfs has a hard link of it, or a reflink
    <lfs storage>/megalfs/        partials and objects where the storage is on another file system than the root;
                                  hand-overs, `<oid>.<random>.out`, which git-lfs renames to their place

Files in both stores are never edited, so hard links between them are safe; `engine/disk/stamp.py` says how such a
file is watched. Files a person published are never hard-linked into a git store.

The entry points add this service to a node by passing it to `node.api.run_node`.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import msgspec
from aiohttp import web
from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.http.bodies import Body
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import LocalRoute, json_route
from megalfs.engine.store.reasons import PUBLIC, encode_reasons
from megalfs.errors import MegalfsError, UsageError
from megalfs.forge.for_lfs import SharedRepos
from megalfs.forge.repos.shared_objects import SharedLfs
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.client.logins import REFUSED
from megalfs.git.lfs.forges import Forges
from megalfs.git.lfs.git_user import GIT_USER
from megalfs.git.lfs.objects import Intake, Objects
from megalfs.git.lfs.setup import clone_settings, settle_clone, watch_locks
from megalfs.git.lfs.trackers import RepositoryTrackers
from megalfs.git.lfs.transfer import Transfer
from megalfs.lfs.older_objects import close_older_objects
from megalfs.lfs.prune import Elsewhere, Prune, PruneBody, PruneRequest
from megalfs.lfs.remote import DirectLinks, Remotes
from megalfs.lfs.server.server import LINES_TYPE, LfsServer, line_of
from megalfs.lfs.transfers.custom import CustomTransfers
from megalfs.lfs.transfers.downloads import Downloads
from megalfs.lfs.transfers.uploads import LfsUploads, absent_objects

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode, ServiceFactory
    from megalfs.lfs.remote import Links

log = logging.getLogger(__name__)

LINE_BYTES_MAX = 1 << 20
CONTEXT_S_MAX = 5.0
LOGIN_S_MAX = 600.0  # the user may have to look up a password
GONE_S = 1.0  # how often to check that the prompting agent is still connected

_AGENT: ContextVar[web.StreamResponse] = ContextVar("agent")  # the agent that the current task serves


class _WantedHolders(Struct):
    remote: str
    oids: list[str]


class _NamedTrackers(Struct):
    urls: list[str]
    trackers: list[str]


class LfsService:
    """Serves `/v1/local/lfs/` to clients with the root's token, and the routes of `LfsServer` to all clients."""

    def __init__(self, node: PeerNode, repos: SharedRepos | None = None, links: Links | None = None) -> None:
        self._node = node
        self._own_repos = (
            SharedRepos.for_node(node.store, node.cluster, lambda: node.settings.allow_keys)
            if repos is None
            else None
        )
        repos = repos or self._own_repos
        assert repos is not None
        self._repos = repos
        self.objects = Objects(node.store, repos.fetched_for_copies)
        self.shared = SharedLfs(node.store, repos, self.objects)
        self._custom = CustomTransfers(self._ask_agent)
        self._client = LfsClient(self._log_in, self._custom.run)
        forges = Forges(node.store, self._client, node.announcer.wake)
        self._remotes = Remotes(
            node.store,
            lambda: node.settings,
            node.key,
            repos,
            links or DirectLinks(lambda: node.settings, node.key, node.own_addresses, repos),
            self.shared,
            forges,
        )
        self._trackers = RepositoryTrackers(lambda: node.settings, node.announcer, self.objects.directory)
        close_older_objects(node.store, self.objects, node.settings)  # before the node listens
        self.intake = Intake(self.objects)
        others = (self._client, self._remotes, self._trackers)
        self.downloads = Downloads(node, self.objects, self.intake, *others)
        self._uploads = LfsUploads(node, self.objects, self.intake, self.downloads.small, *others)
        self._server = LfsServer(node, self.downloads, self.objects, self.intake, self.shared, self._trackers)
        self.asked = 0  # the number of agent requests
        self._contexts: dict[str, asyncio.Future[dict[str, object]]] = {}  # by run, sent by its first agent
        # the git-lfs run of each connected agent
        self._agents: dict[asyncio.Task[web.StreamResponse], str] = {}
        self._first: dict[str, Transfer] = {}  # each run's first transfer, so its context is parsed once
        self._busy: dict[web.StreamResponse, web.Request] = {}  # agents that wait for an answer
        self._logins: dict[str, asyncio.Future[object]] = {}  # open login prompts, by server

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """As `node.node.Service`."""
        return [
            LocalRoute("POST", "/v1/local/lfs", Users.OWNER, self._agent),
            json_route("/v1/local/lfs/prune", Users.OWNER, PruneBody, self._prune),
            json_route("/v1/local/lfs/holders", Users.OWNER, _WantedHolders, self._holders),
            json_route("/v1/local/lfs/trackers", Users.OWNER, _NamedTrackers, self._name_trackers),
            *self._server.routes(),
        ]

    async def start(self) -> None:
        """As `node.node.Service`."""
        self._trackers.restore()
        self._remotes.forges.start()
        await self.downloads.start()

    async def close(self) -> None:
        """Stops the running work. Partials are kept."""
        for task in self._agents:
            task.cancel()
        await self.downloads.close()
        await self._uploads.close()
        await self._remotes.close()
        await self._client.close()
        await asyncio.to_thread(self._trackers.save)
        if self._own_repos is not None:
            self._own_repos.close()

    async def _agent(self, request: web.Request) -> web.StreamResponse:
        """Serves the requests of one agent, one after another."""
        self._node.access.scope.add_git()
        response = web.StreamResponse(headers={"Content-Type": LINES_TYPE})
        await response.prepare(request)
        task = asyncio.current_task()
        assert task is not None
        self._agents[task] = ""
        _AGENT.set(response)
        try:
            async for line in _lines(Body.of_user(request, may_pause=True)):
                question = msgspec.json.decode(line, type=dict)
                self._agents[task] = str(question.get("session"))
                self.asked += 1
                self._busy[response] = request
                async for reply in self._answers(question):
                    await response.write(line_of(reply).encode())
                del self._busy[response]
        except (ConnectionError, asyncio.CancelledError, msgspec.MsgspecError) as error:
            # An agent ends by closing its connection. That is a fault only while it waits for an answer.
            if response in self._busy or isinstance(error, msgspec.MsgspecError):
                log.info("an agent disconnected or was dropped: %s", type(error).__name__)
        finally:
            self._busy.pop(response, None)
            session = self._agents.pop(task)
            if session not in self._agents.values():
                self._contexts.pop(session, None)
                self._first.pop(session, None)
                self._client.ended()
                self._remotes.ended(session)
                await asyncio.gather(self.downloads.ended(session), self._uploads.ended(session))
        return response

    async def _answers(self, question: dict[str, object]) -> AsyncGenerator[dict[str, object]]:
        """Yields the progress of one request, then its result."""
        session = str(question.get("session"))
        try:
            if question.get("event") == "finish":
                yield {"notes": await self._uploads.ended(session)}
                await asyncio.to_thread(self._trackers.save)
                return
            if (reply := await self._answer_at_once(question)) is not None:
                yield reply
                return
            sent_context = question.pop("context", None)
            context = await self._context_of(session, sent_context)
            if context is None:
                yield {"wants": "context"}
                return
            if question.get("event") == "verify":
                # Only the first agent of a run verifies. The others start after it has its reply.
                if context is sent_context:
                    await self._verify(context)
                yield {"done": True}
                return
            if session not in self._first:
                self._first[session] = Transfer.parse({**context, **question})
            transfer = self._first[session].for_object(question)
            GIT_USER.set(transfer.user)
            server = self._client.moved.newest(transfer.server)
            if context is sent_context:  # once per run, since a new clone may reuse an old clone's path
                await self._settle(transfer)
            work = self._uploads if question.get("event") == "upload" else self.downloads
            async with aclosing(work.run(transfer)) as replies:
                async for reply in replies:
                    if "bytes" not in reply and self._client.moved.newest(transfer.server) != server:
                        await self._settle(transfer)  # the locks have moved too
                    yield reply
        except MegalfsError as error:
            yield {"error": error.line}
        except OSError as error:
            yield {"error": str(error)}

    async def _answer_at_once(self, question: dict[str, object]) -> dict[str, object] | None:
        """The reply to a message that needs no context; None for any other."""
        match question:
            case {"event": "login", "server": str(server)}:
                if (asked := self._logins.get(server)) is not None and not asked.done():
                    asked.set_result(question.get("login"))
            case {"event": "transferred", "id": str(name)}:
                self._custom.ended(name, question.get("result"))
            case {
                "event": "absent",
                "git_dir": str(git_dir),
                "storage": str(storage),
                "commits": list(commits),
            }:
                return {
                    "absent": await asyncio.to_thread(
                        absent_objects, Path(git_dir), Path(storage), list(map(str, commits))
                    )
                }
            case _:
                return None
        return {"done": True}

    async def _context_of(self, session: str, sent_context: object) -> dict[str, object] | None:
        """The context that all agents of a run share; None for the first agent, which must send it."""
        is_first = session not in self._contexts
        known = self._contexts.setdefault(session, asyncio.get_running_loop().create_future())
        if isinstance(sent_context, dict) and not known.done():
            known.set_result(sent_context)
        if is_first and not known.done():
            return None
        if known.done():
            return known.result()
        with suppress(TimeoutError):
            async with asyncio.timeout(CONTEXT_S_MAX):
                return await asyncio.shield(known)
        return None  # that agent is gone

    async def _log_in(self, server: str, operation: str) -> bytes:
        """Asks an agent to run `log_in`, since it has the user's terminal, environment and repository settings.

        Uses the agent whose request needs the login, if that agent is still waiting. Otherwise uses any waiting agent.
        """
        agent = _AGENT.get(None)
        agent = agent if agent in self._busy else next(iter(self._busy), None)
        if agent is None or (operation == "download" and await self._is_member(server)):
            return b"{}"
        answer = self._logins[server] = asyncio.get_running_loop().create_future()
        question = {"wants": "login", "server": server, "operation": operation, "refused": REFUSED.get(())}
        with suppress(TimeoutError):
            async with asyncio.timeout(LOGIN_S_MAX):
                await self._ask_agent(question, answer, agent)
        return msgspec.json.encode(answer.result()) if answer.done() else b"{}"

    async def _is_member(self, server: str) -> bool:
        """Whether a server is a node of our cluster. It gives us its objects as a peer, without a token."""
        parts = urlsplit(server)
        if self._node.cluster.is_alone or parts.scheme != "http" or parts.hostname is None:
            return False
        with suppress(MegalfsError):
            return self._node.cluster.has(
                (await self._node.peers.connect(parts.hostname, parts.port or 80)).key
            )
        return False

    async def _ask_agent(
        self,
        question: Mapping[str, object],
        answer: asyncio.Future[object],
        agent: web.StreamResponse | None = None,
    ) -> None:
        """Waits until a waiting agent has answered, or is gone. The default is the agent of the current task."""
        agent = _AGENT.get() if agent is None else agent
        if (request := self._busy.get(agent)) is not None:
            with suppress(ConnectionError):
                await agent.write(line_of(dict(question)).encode())
                while not answer.done() and request.transport is not None:
                    await asyncio.wait({answer}, timeout=GONE_S)

    async def _settle(self, transfer: Transfer) -> None:
        """Makes a clone that selects megalfs use it at every commit. A user's own lfs.url is left alone."""
        if transfer.common is not None and transfer.server:
            await asyncio.to_thread(self._settle_at, transfer, transfer.common / "config")

    def _settle_at(self, transfer: Transfer, config: Path) -> None:
        if transfer.user.settings.users("lfs.url"):
            return
        root = self._node.store.root.path
        try:
            server = self._client.moved.newest(transfer.server)
            url = transfer.remotes(self._node.settings).lock_server(server)
            if str(clone_settings(url, root)) not in transfer.git.get("include.path", ()):
                settle_clone(config, url, root)
            else:  # the hook may lack the check: an older megalfs set up the clone, or git-lfs rewrote it
                watch_locks(config.parent)
        except MegalfsError as error:
            log.info("%s: %s", config, error)

    async def _verify(self, context: dict[str, object]) -> None:
        """Raises MegalfsError unless every object that `git lfs prune` will delete exists elsewhere."""
        pruned = context.get("pruned")
        if isinstance(pruned, list) and pruned:
            transfer = Transfer.parse({**context, "oid": pruned[0], "size": 0, "session": ""})
            elsewhere = Elsewhere(self._node, self.objects, self._client, self._remotes, transfer)
            await elsewhere.check([Oid.parse(str(oid)) for oid in pruned])

    async def _prune(self, _: web.Request, body: PruneBody) -> web.StreamResponse:
        self._node.access.scope.add_git()
        prune = Prune(self._node, self.objects, PruneRequest.parse(body))
        return web.json_response({"objects": await prune.run(self._repos)})

    async def _holders(self, _: web.Request, wanted: _WantedHolders) -> web.Response:
        """Tells a command which peers have objects of a p2p:// remote's repository."""
        self._node.access.scope.add_git()
        found, reasons = [], PUBLIC
        for oid in map(Oid.parse, wanted.oids):
            found.append(await self._remotes.holders(wanted.remote, oid))
            # The command does the pull itself.
            transfer = Transfer.from_remote(oid, 0, self.objects.directory, wanted.remote)
            reasons = await self._remotes.reasons_for(transfer, [oid])
        peers = dict.fromkeys(str(peer) for each in found for peer in each)
        return web.json_response({"peers": list(peers), "reasons": encode_reasons(reasons)})

    async def _name_trackers(self, _: web.Request, named: _NamedTrackers) -> web.Response:
        """Handles a command's report that a repository's trackers have changed."""
        self._node.access.scope.add_git()
        self._trackers.named(named.urls, named.trackers)
        await asyncio.to_thread(self._trackers.save)
        return web.json_response({})


async def _lines(body: Body) -> AsyncIterator[bytes]:
    """Yields lines of up to `LINE_BYTES_MAX` as they arrive."""
    received = b""
    async for block in body.blocks():
        *lines, received = (received + block).split(b"\n")
        for line in lines:
            yield line
        if len(received) > LINE_BYTES_MAX:
            raise UsageError("a line of the request is too long")


def git_services() -> Sequence[ServiceFactory]:
    """One factory for each service, in the order in which they start."""
    return (LfsService,)
