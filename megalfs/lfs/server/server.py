"""A node as an LFS server, for people without megalfs: Batch API, basic transfer, verify, locks.

The URL is `http://NODE/<repo>.git/info/lfs`, as git-lfs derives it from a git URL. Objects are the node's blobs. A
download link points to `/v1/file/<oid>`, which supports Range. An upload becomes a blob that is served at once.

Users delete their last copy when this server reports an object. So the node checks each file before reporting it, and
keeps the objects that a push relies on in its own directory.

Clients with megalfs are offered the `megalfs` transfer, which lists peers in a header. Instead of uploading a whole
object, they let the node pull the chunks that it lacks.

Read access is the same as for `/v1`, and a token also reads what tokens have pushed. Writing and locking need a
token, unless the node listens on loopback only and the client is its own user. In allow-list mode every request needs a
token.

https://github.com/git-lfs/git-lfs/tree/main/docs/api
"""

import json
import logging
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Literal

import msgspec
from aiohttp import web
from msgspec import Struct, field

from megalfs.engine.disk.mounts import MountHangError
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.bodies import Body, BodyTooLargeError, BodyTooSlowError
from megalfs.engine.node.http.callers import host_for
from megalfs.engine.node.http.requests import read_json, route_of, told
from megalfs.engine.pull.blob.offers import ask_offers
from megalfs.engine.store.reasons import PUBLIC
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    SpaceError,
    UsageError,
)
from megalfs.git.lfs.setup import MEDIA_TYPE
from megalfs.git.lfs.transfer import PEERS_HEADER
from megalfs.lfs.server.callers import ClientRoute, is_own_user
from megalfs.lfs.server.incoming import read_offer, receive
from megalfs.lfs.server.locks import LockedError, Locks
from megalfs.lfs.server.users import Users, basic_login
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.forge.for_lfs import RepoId
    from megalfs.forge.repos.shared_objects import SharedLfs
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.lfs.transfers.downloads import Downloads

log = logging.getLogger(__name__)

PREFIX = "/{repo:.+}.git/info/lfs"
_OURS = re.compile(r"/.+\.git/info/lfs/.+")
_DOWNLOAD = re.compile(r"/v1/file/[0-9a-f]{64}")
OBJECTS_MAX = 1000  # git-lfs asks for 100 at a time
PEERS_TOLD_MAX = 8
PEERS_ASKED_MAX = 3
_STATUS = {
    BodyTooLargeError: 413,
    BodyTooSlowError: 408,
    UsageError: 422,
    NotFoundError: 404,
    IntegrityError: 422,
    SpaceError: 507,
    NotAuthorisedError: 403,
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _Object(Struct):
    oid: str
    size: int


class _ObjectStatus(Struct):
    """A requested object. `others` are the peers that announced it here; `fault` says why it is invalid."""

    wanted: _Object
    is_here: bool = False
    others: list[HostPort] = field(default_factory=list)
    fault: str = ""


class _BatchBody(Struct):
    operation: Literal["download", "upload"]
    objects: list[_Object]
    transfers: list[str] | None = None
    hash_algo: str | None = None

    @property
    def transfer(self) -> str:
        """The preferred transfer adapter among those that the client offers; raises UsageError."""
        offered = self.transfers or ["basic"]
        for each in ("megalfs", "basic"):
            if each in offered:
                return each
        raise UsageError(
            f"this server supports the transfers basic and megalfs, not {', '.join(offered)[:200]}"
        )


class _LockBody(Struct):
    path: str


class _Unlock(Struct):
    force: bool | None = None


class _Listing(Struct):
    cursor: str | None = None
    limit: int | None = None


class LoginNeededError(Exception):
    """The request needs a valid token."""


def _answers(handler: Handler) -> Handler:
    """Converts a handler's errors to the API's format: JSON with a message, which git-lfs shows."""

    async def run(request: web.Request) -> web.StreamResponse:
        try:
            return await handler(request)
        except LoginNeededError:
            headers = {
                "LFS-Authenticate": 'Basic realm="megalfs"',
                "WWW-Authenticate": 'Basic realm="megalfs"',
            }
            return _json({"message": "a token is needed: megalfs lfs token NAME, on the node"}, 401, headers)
        except web.HTTPException as error:
            return _json({"message": (error.text or error.reason).strip()}, error.status)
        except MegalfsError as error:
            status = next((code for kind, code in _STATUS.items() if isinstance(error, kind)), 503)
            return _json({"message": f"megalfs: {error}"}, status)

    return run


def _json(document: object, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(
        body=json.dumps(document).encode(),
        status=status,
        headers={**(headers or {}), "Content-Type": MEDIA_TYPE},
    )


class LfsServer:
    """The routes; see the top of this file."""

    def __init__(
        self,
        node: PeerNode,
        downloads: Downloads,
        objects: Objects,
        intake: Intake,
        shared: SharedLfs,
        trackers: RepositoryTrackers,
    ) -> None:
        self._node = node
        self._trackers = trackers
        self._downloads = downloads
        self._objects = objects
        self._intake = intake
        self._shared = shared
        self._users = Users(node.store.root)
        self._locks = Locks(objects.directory / "locks.sqlite", shared.named)
        node.guard.logins.append(self._skips_allow_list)
        node.guard.grants.append(self._is_for_token)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """As `node.node.Service`."""
        found: list[web.AbstractRouteDef] = []
        for method, path, handler in (
            ("POST", "/objects/batch", self._batch),
            ("PUT", "/objects/{oid}", self._upload),
            ("POST", "/objects/{oid}/pull", self._pull),
            ("POST", "/verify", self._verify),
            ("GET", "/locks", self._list_locks),
            ("POST", "/locks", self._lock),
            ("POST", "/locks/verify", self._verify_locks),
            ("POST", "/locks/{id}/unlock", self._unlock),
            ("*", "/{rest:.*}", self._unknown),
        ):
            found.append(web.route(method, PREFIX + path, _answers(handler)))
        return found

    # --- access ------------------------------------------------------------------------------------------------

    def _skips_allow_list(self, request: web.Request) -> bool:
        """Whether a request skips the allow-list: LFS routes, which check tokens, and downloads with a token."""
        if _OURS.fullmatch(route_of(request)):
            return True
        is_download = request.method in {"GET", "HEAD"} and _DOWNLOAD.fullmatch(request.path)
        return bool(is_download) and self._user(request) is not None

    def _user(self, request: web.Request) -> str | None:
        """The user whose valid token is in the request."""
        name, token = basic_login(request.headers.get("Authorization", ""))
        return name if token and self._users.is_token_of(name, token) else None

    def _is_for_token(self, request: web.Request, oid: Oid) -> bool:
        """Whether a request has a token, and the object was pushed to this server. Blocks."""
        return self._user(request) is not None and self._objects.is_for_tokens(oid)

    def _writer(self, request: web.Request) -> str:
        """Checks write access, and returns the user's name.

        Raises:
            LoginNeededError: the client has no write access.
        """
        user = self._user(request)
        if user is None and (self._node.guard.allow_keys or not is_own_user(request, self._node.host)):
            raise LoginNeededError
        return user or basic_login(request.headers.get("Authorization", ""))[0] or "local"

    def _check_reader(self, request: web.Request) -> None:
        """Checks read access, which is open except in allow-list mode; raises LoginNeededError."""
        if self._node.guard.allow_keys:
            self._writer(request)

    # --- objects -----------------------------------------------------------------------------------------------

    async def _batch(self, request: web.Request) -> web.Response:
        self._check_reader(request)
        batch = await read_shaped(request, _BatchBody)
        if len(batch.objects) > OBJECTS_MAX:
            return _json({"message": f"at most {OBJECTS_MAX} objects in a request"}, 413)
        if batch.hash_algo not in {None, "sha256"}:
            return _json({"message": "only sha256 is supported"}, 409)
        if batch.operation == "upload":
            self._writer(request)
        transfer, way = batch.transfer, ClientRoute.of(request, self._node.settings.advertise)
        repo, silent = request.match_info["repo"], set[HostPort]()
        may_read, operation = self._may_read(request), batch.operation
        found = await for_asker(
            lambda: [self._look(repo, each, operation, may_read) for each in batch.objects]
        )
        if operation == "download" and not all(each.is_here for each in found):
            await self._demand_token(request, repo)
        if operation == "upload" and (kept := [each.wanted.oid for each in found if each.is_here]):
            shared = await for_asker(self._shared.named, repo)
            for oid in map(Oid.parse, kept):  # the client makes no other request for these
                await self._arrived(request, shared, oid)
        answers = [
            await self._object(request, way, each, operation, silent, is_ours=transfer == "megalfs")
            for each in found
        ]
        return _json({"transfer": transfer, "objects": answers, "hash_algo": "sha256"})

    async def _demand_token(self, request: web.Request, repo: str) -> None:
        """Makes git-lfs send its token to a member, whose objects are closed. It does so only after a 401."""
        if self._node.store.access.is_member and not await for_asker(self._shared.is_open, repo):
            self._writer(request)

    def _may_read(self, request: web.Request) -> Callable[[Oid], bool]:
        """A function that tells whether this client may read a blob. Any thread may call it."""
        is_local, key = self._node.guard.is_local(request), self._node.guard.key_of(request)
        return lambda oid: is_local or self._node.may_read(key, oid) or self._is_for_token(request, oid)

    def _look(
        self, repo: str, wanted: _Object, operation: str, may_read: Callable[[Oid], bool]
    ) -> _ObjectStatus:
        """What is known here of one object. Blocks."""
        try:
            oid = Oid.parse(wanted.oid)
            if wanted.size < 0:
                raise UsageError(f"invalid size: {wanted.size} bytes")
            is_here = self._is_here(repo, oid, operation)
            if may_read(oid):
                self._check_size(oid, wanted.size)
            else:  # the client must upload the object, since it may know only the SHA-256
                is_here = False
        except UsageError as error:
            return _ObjectStatus(wanted, fault=str(error))
        return _ObjectStatus(wanted, is_here, self._others(oid) if operation == "download" else [])

    async def _object(
        self,
        request: web.Request,
        way: ClientRoute,
        found: _ObjectStatus,
        operation: str,
        silent: set[HostPort],
        *,
        is_ours: bool,
    ) -> dict[str, object]:
        """The batch entry for one object: its actions, or its error."""
        answer: dict[str, object] = {"oid": found.wanted.oid, "size": max(0, found.wanted.size)}
        if found.fault:
            return {**answer, "error": {"code": 422, "message": told(found.fault)}}
        answer["authenticated"] = True
        oid = Oid.parse(found.wanted.oid)
        if operation == "download":
            is_here = found.is_here
            others = found.others if is_here else await self._holders(oid, found.others, silent)
            peers = [*way.peer] if is_here else []
            peers += [str(HostPort(host_for(request, each.host), each.port)) for each in others]
            if not is_here and not peers:
                return {**answer, "error": {"code": 404, "message": "not at this node"}}
            origin, headers = (way.origin, dict(way.login)) if is_here else (f"http://{peers[0]}", {})
            if is_ours:
                headers[PEERS_HEADER] = ", ".join(peers[:PEERS_TOLD_MAX])
            answer["actions"] = {"download": {"href": f"{origin}/v1/file/{oid}", "header": headers}}
        elif not found.is_here:
            base = f"{way.origin}/{way.quoted(request.match_info['repo'])}.git/info/lfs"
            answer["actions"] = {
                "upload": {"href": f"{base}/objects/{oid}", "header": way.login},
                "verify": {"href": f"{base}/verify", "header": way.login},
            }
        return answer

    def _is_here(self, repo: str, oid: Oid, operation: str) -> bool:
        """Whether the node has an object.

        For an upload the node must also keep the object, because the client will skip sending it.
        """
        if operation == "upload":
            self._objects.note_pushed(oid)
            return self._objects.keep(oid, may_copy=False)
        try:
            return self._shared.take_in(repo, oid)
        except MountHangError:
            raise  # the client must not take the object for missing
        except MegalfsError:
            return False

    def _check_size(self, oid: Oid, size: int) -> None:
        blob = self._node.store.find(oid)
        if blob is not None and blob.size != size:
            raise UsageError(f"wrong size: the object has {blob.size} bytes")

    def _others(self, oid: Oid) -> list[HostPort]:
        """The peers that announced the object here."""
        return [HostPort(peer.host, peer.port) for peer, _ in self._node.announcer.peers_of(oid)]

    async def _holders(self, oid: Oid, others: Sequence[HostPort], silent: set[HostPort]) -> list[HostPort]:
        """Finds a peer that has an object which this node lacks. Clients without megalfs download it there.

        Args:
            others: the peers that announced the object.
            silent: the peers that did not answer; they are not asked about the next object.
        """
        for peer in [each for each in others if each not in silent][:PEERS_ASKED_MAX]:
            try:
                offers = await ask_offers(self._node.calls, peer, oid)
            except NotFoundError:
                continue
            except MegalfsError:
                silent.add(peer)
                continue
            if any(offer.is_complete for offer in offers):
                return [peer]
        return []

    async def _upload(self, request: web.Request) -> web.Response:
        self._writer(request)
        oid = Oid.parse(request.match_info["oid"])
        repo = await for_asker(self._shared.named, request.match_info["repo"])
        await receive(
            Body.of_user(request),
            oid,
            self._intake,
            self._shared.for_upload(repo),
            size=request.content_length,
        )
        await self._arrived(request, repo, oid)
        return _json({})

    async def _arrived(self, request: web.Request, repo: RepoId | None, oid: Oid) -> None:
        """Gives a pushed object to its repository and the tokens, and announces it to the repository's trackers."""
        if repo is not None:
            await for_asker(self._shared.came, repo, oid)
        await for_asker(self._objects.give_to_tokens, oid)
        self._trackers.received(oid, request.match_info["repo"])
        self._node.announcer.wake()

    async def _pull(self, request: web.Request) -> web.StreamResponse:
        """Replaces an upload: the client sends its manifest, and the node pulls the chunks that it lacks.

        The chunks come over a peer session that the client dialled, so the client may be behind NAT. If it disconnects,
        the received chunks are kept, as in any pull.
        """
        self._writer(request)
        manifest, signatures, caller = await read_offer(request)
        may_read, node = self._may_read(request), self._node
        key = node.key.public if node.guard.is_local(request) else node.guard.key_of(request)
        if not await for_asker(
            node.access.may_know, key, manifest.oid
        ):  # the pull would run with our own rights
            raise NotFoundError(f"no blob {manifest.oid} here")
        repo = await for_asker(self._shared.named, request.match_info["repo"])

        reasons = self._shared.for_upload(repo)
        sessions = (each for each in node.peers.sessions.values() if each.hello.instance == caller)
        sender = next((each.key for each in sessions if each.host == request.remote), None)

        def is_supplied() -> bool:
            """Whether the client could have sent the bytes. Private ones may have come from another peer."""
            own = node.store.index.place_of(manifest.oid, self._objects.directory / str(manifest.oid))
            had_no_list = own is not None and own.reasons == PUBLIC
            return had_no_list or may_read(manifest.oid) or node.may_read(sender, manifest.oid)

        async def replies() -> AsyncGenerator[dict[str, object]]:
            async with aclosing(
                self._downloads.fetch(manifest, signatures, reasons, caller=caller)
            ) as progress:
                async for reply in progress:
                    if reply.get("done") and await for_asker(is_supplied):
                        await self._arrived(request, repo, manifest.oid)
                    yield reply

        return await respond(request, replies())

    async def _verify(self, request: web.Request) -> web.Response:
        self._check_reader(request)
        wanted = await read_shaped(request, _Object)
        oid = Oid.parse(wanted.oid)
        blob = await for_asker(self._node.store.find, oid)
        may_know = await for_asker(self._may_read(request), oid)
        if not may_know:
            with suppress(LoginNeededError):
                self._writer(request)  # a writer may verify what it has just uploaded
                may_know = True
        is_here = may_know and await for_asker(self._objects.keep, oid, may_copy=False)
        if blob is None or not is_here or blob.size != wanted.size:
            raise NotFoundError(f"no object {oid} of {wanted.size} bytes here")
        return _json({"oid": str(oid), "size": blob.size})

    async def _unknown(self, request: web.Request) -> web.Response:
        return _json({"message": f"no {request.method} of {request.match_info['rest'][-200:]!r} here"}, 404)

    # --- locks -------------------------------------------------------------------------------------------------

    async def _lock(self, request: web.Request) -> web.Response:
        owner, repo, wanted = (
            self._writer(request),
            request.match_info["repo"],
            await read_shaped(request, _LockBody),
        )
        try:
            lock = await for_asker(self._locks.create, repo, wanted.path, owner)
        except LockedError as error:
            return _json({"lock": error.lock.to_json(), "message": f"locked by {error.lock.owner}"}, 409)
        return _json({"lock": lock.to_json()}, 201)

    async def _list_locks(self, request: web.Request) -> web.Response:
        self._check_reader(request)
        repo, query = request.match_info["repo"], request.query
        if not await for_asker(self._shared.is_open, repo):
            self._writer(request)  # also for unknown repositories, to hide which private ones exist

        def find() -> web.Response:
            found, cursor = self._locks.find(
                repo,
                path=query.get("path", ""),
                lock_id=query.get("id", ""),
                cursor=query.get("cursor", ""),
                limit=_limit(query.get("limit")),
            )
            return _json({"locks": [lock.to_json() for lock in found], "next_cursor": cursor})

        return await for_asker(find)

    async def _verify_locks(self, request: web.Request) -> web.Response:
        owner, repo = self._writer(request), request.match_info["repo"]
        wanted = await read_shaped(request, _Listing)
        found, cursor = await for_asker(
            lambda: self._locks.find(repo, cursor=wanted.cursor or "", limit=_limit(wanted.limit))
        )
        ours = [lock.to_json() for lock in found if lock.owner == owner]
        theirs = [lock.to_json() for lock in found if lock.owner != owner]
        return _json({"ours": ours, "theirs": theirs, "next_cursor": cursor})

    async def _unlock(self, request: web.Request) -> web.Response:
        owner, repo = self._writer(request), request.match_info["repo"]
        lock_id, is_forced = request.match_info["id"], (await read_shaped(request, _Unlock)).force is True
        lock = await for_asker(lambda: self._locks.remove(repo, lock_id, owner, force=is_forced))
        return _json({"lock": lock.to_json()})


async def read_shaped[Shape](request: web.Request, shape: type[Shape]) -> Shape:
    """The body of a request, as a value of that type; raises UsageError, HTTPBadRequest."""
    try:
        return msgspec.convert(await read_json(request), shape)
    except msgspec.MsgspecError as error:
        raise UsageError(f"invalid request body: {error}") from error


def _limit(value: object) -> int:
    text = str(value or "")
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 6 else 100


LINES_TYPE = "application/x-ndjson"


async def respond(request: web.Request, replies: AsyncGenerator[dict[str, object]]) -> web.StreamResponse:
    """Streams replies as JSON lines. If the client disconnects, the iteration and the transfer end."""
    response = web.StreamResponse(headers={"Content-Type": LINES_TYPE})
    await response.prepare(request)
    try:
        async for reply in replies:
            await response.write(line_of(reply).encode())
    except MegalfsError as error:
        await response.write(line_of({"error": told(error.line)}).encode())
    except ConnectionError:
        log.info("the client of %s disconnected", request.path)
        return response
    finally:
        await replies.aclose()
    await response.write_eof()
    return response


def line_of(document: object) -> str:
    """Encodes an object as one JSON line."""
    return json.dumps(document) + "\n"
