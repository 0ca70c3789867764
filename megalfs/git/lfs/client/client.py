"""The client of the Batch API: finds objects on an LFS server, and uploads objects to it.

It talks to the repository's home, which a push must reach, and to the LFS server that people without megalfs use. That
server is an ordinary origin. Concurrent queries for many objects share one request. Each action in a response has its
own URL, headers and expiry time. The client obeys them and sends nothing else to that URL.
"""

import asyncio
import hashlib
import math
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from weakref import WeakSet

from msgspec import Struct, field, to_builtins
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.web.routes import LinkHeaders
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.git.lfs.client.addresses import MovedServers
from megalfs.git.lfs.client.answers import ActionLink, BatchAnswer, BatchEntry, ObjectError, is_over, read
from megalfs.git.lfs.client.logins import LogIn, Logins, log_in_here
from megalfs.git.lfs.client.renewal import Renewal
from megalfs.git.lfs.client.requests import (
    ANSWER_S_MAX,
    LATER_S_MAX,
    BadRequestError,
    Reader,
    Requests,
    SilentError,
    directory_of,
    merged,
)
from megalfs.git.lfs.client.short_gets import ShortGets
from megalfs.git.lfs.git_user import git_user
from megalfs.git.lfs.lookup import SSH_SCHEME
from megalfs.git.lfs.server_url import without_ssh
from megalfs.git.lfs.transfer import Action

BLOCK_BYTES = 1 << 20
INLINE_BYTES_MAX = 64 << 10  # reading this much is faster than waking a thread
OF_LINKS = Patience(0.0, asked_s_max=LATER_S_MAX)
OF_UPLOADS = Patience(0.0, tries_min=4)  # they cannot fall back to another server
GATHER_S = 0.005  # the wait for more queries to the same server
SILENT_S = 30.0  # a server that did not answer does not delay the next objects
EMPTY = Oid(hashlib.sha256().digest())
LINKS_MAX = 2  # per upload: the first link may expire while other objects are sent


RunCustom = Callable[[str, dict[str, object]], Awaitable[str]]
"""Gives a request to the user's transfer agent of that name. Returns the path of a download; raises MegalfsError."""


class CustomUpload(Struct, frozen=True):
    """An upload for which the server chose the user's own transfer agent. `until` is a time of the event loop."""

    agent: str
    link: ActionLink
    until: float

    @property
    def has_expired(self) -> bool:
        """Whether the link expired while other objects were sent."""
        return asyncio.get_running_loop().time() > self.until or is_over(
            self.link.expires_in, self.link.expires_at
        )


class UploadTarget(Struct, frozen=True):
    """The destination of an upload. `is_node` means that the server is a node and can pull the object.

    Attributes:
        endpoint: the server that gives a new link when this one has expired.
    """

    put: Action
    verify: Action | None
    is_node: bool
    endpoint: str = ""
    custom: CustomUpload | None = None


class _BatchKind(Struct, frozen=True):
    """Queries of one kind can share a request. `agents` are the user's transfer agents that it offers."""

    endpoint: str
    operation: str
    ref: str
    agents: tuple[str, ...]


class _BatchGroup(Struct):
    """Objects that one request asks for."""

    wanted: dict[Oid, int] = field(default_factory=dict)
    task: asyncio.Task[BatchAnswer] | None = None


class LfsClient:
    """One client for all LFS servers. Call `close` when done."""

    def __init__(self, log_in: LogIn = log_in_here, run_custom: RunCustom | None = None) -> None:
        """
        Args:
            log_in: runs the function `log_in` in a process that can prompt the user.
        """
        self._run_custom = run_custom
        self._requests = Requests()
        self._logins = Logins(self._requests, log_in)
        self.moved = MovedServers(self._requests, self._logins)
        self.no_prompt = self._logins.no_prompt
        self._silent_until: dict[str, float] = {}
        self._batches: WeakSet[asyncio.Task[BatchAnswer]] = WeakSet()
        self._open_groups: dict[_BatchKind, _BatchGroup] = {}

    async def close(self) -> None:
        """Stops the open queries, and closes the connections."""
        for task in self._batches:
            task.cancel()
        await asyncio.gather(*self._batches, return_exceptions=True)
        await self._requests.close()

    def ended(self) -> None:
        """Forgets failures when a git-lfs run ends. The next run may have the right password or network."""
        self._logins.ended()
        self._silent_until.clear()

    async def find(self, endpoint: str, oid: Oid, size: int) -> Action:
        """The download link for an object. Its headers carry a function that renews the link.

        Raises:
            NotFoundError: the server does not have the object.
            MegalfsError: the server gave no usable answer.
        """
        action = await self._find(endpoint, oid, size)

        async def again(expired: str, status: int) -> Action:
            if status == 401 and not _is_logged_in(action):
                login = await self._logins.header(_server_at(expired, action.user), "download")
                return Action(expired, merged(action.headers, login))
            return await self._find(endpoint, oid, size)

        headers = LinkHeaders(
            action.headers, route=git_user().route, renew=Renewal(action, again), patience=OF_LINKS
        )
        return replace(action, headers=headers)

    async def _find(self, endpoint: str, oid: Oid, size: int) -> Action:
        answer, entry = await self._ask(endpoint, "download", oid, size)
        action = entry.action("download", answer.url)
        if action is None:
            raise NotFoundError(f"{endpoint} has no object {oid}")
        return self._with_own_login(endpoint, action)

    async def find_all(self, endpoint: str, sizes: Mapping[Oid, int]) -> dict[Oid, Action]:
        """The download links for one batch of objects, in their order. They cannot be renewed.

        An object without a usable link is left out; `find` tells why. Raises MegalfsError if the request fails.
        """
        answer = await self._answer(endpoint, "download", sizes)
        entries = {each.oid: each for each in answer.objects if each.error is None}
        found = {}
        for oid in sizes:
            with suppress(MegalfsError):
                if (entry := entries.get(str(oid))) and (action := entry.action("download", answer.url)):
                    found[oid] = self._with_own_login(endpoint, action)
        return found

    async def get_by_custom(self, endpoint: str, oid: Oid, size: int) -> str | None:
        """Downloads with the user's own transfer agent, if the server chooses one. Returns the file's path.

        Other downloads offer only `basic`, since a swarm needs a plain link. Raises MegalfsError.
        """
        if agents := git_user().custom_agents("download"):
            answer, entry = await self._ask(endpoint, "download", oid, size, agents)
            if answer.transfer in agents and (link := entry.given.get("download")):
                return await self._by_custom(answer.transfer, link, event="download", oid=str(oid), size=size)
        return None

    async def _by_custom(self, agent: str, link: ActionLink, **request: object) -> str:
        assert self._run_custom is not None
        return await self._run_custom(agent, {**request, "action": to_builtins(link)})

    async def check(self, endpoint: str) -> None:
        """Raises MegalfsError unless the server has the repository and lets the user read it."""
        await self._answer(endpoint, "download", {EMPTY: 0})

    async def ping(self, endpoint: str) -> None:
        """Raises MegalfsError unless an LFS server answers without a login."""
        body = {"operation": "download", "objects": [{"oid": str(EMPTY), "size": 0}]}
        read(await self._requests.json("POST", _batch_url(endpoint), body, {}), endpoint, BatchAnswer)

    async def behind_ssh(self, endpoint: str, operation: str = "download") -> str:
        """The URL of the LFS server that an ssh remote names; raises MegalfsError."""
        return (await self._logins.by_ssh(endpoint, operation))[0]

    async def get(self, action: Action, read: Reader) -> bytes:
        """Downloads an object in one request. Returns the result of `read`; raises MegalfsError."""
        return await self._send("download", "GET", action, lambda: None, ANSWER_S_MAX, read)

    def short_gets(self) -> ShortGets:
        """Connections for many short downloads, which obey the same Retry-After as this client."""
        return ShortGets(self._requests)

    async def upload_to(self, endpoint: str, oid: Oid, size: int) -> UploadTarget | None:
        """Where to upload an object; None if the server already has it."""
        agents = git_user().custom_agents("upload")
        answer, entry = await self._ask(endpoint, "upload", oid, size, agents)
        put, verify = (entry.action(name, answer.url) for name in ("upload", "verify"))
        if put is None:
            return None
        link = entry.given["upload"]
        until = asyncio.get_running_loop().time() + (link.expires_in or math.inf)
        return UploadTarget(
            self._with_own_login(endpoint, put),
            self._with_own_login(endpoint, verify) if verify is not None else None,
            is_node=answer.transfer == "megalfs",
            endpoint=endpoint,
            custom=CustomUpload(answer.transfer, link, until) if answer.transfer in agents else None,
        )

    def _with_own_login(self, endpoint: str, action: Action) -> Action:
        """Adds the accepted login to a link to the same server, unless the link is already authenticated."""
        login = self._logins.accepted(endpoint)
        if not login or not _is_same(endpoint, action.href) or _is_logged_in(action):
            return action
        return replace(action, headers={"Authorization": login, **action.headers})

    async def put(
        self, upload: UploadTarget, oid: Oid, size: int, path: Path, *, reached: Callable[[int], None]
    ) -> None:
        """Uploads a whole object, then runs the verify action if there is one; raises MegalfsError."""
        for number in range(LINKS_MAX):
            try:
                if (custom := upload.custom) is None:
                    await self._put(upload.put, oid, size, path, reached)
                elif custom.has_expired:
                    raise BadRequestError(f"the link to upload {oid} has expired")
                else:
                    await self._by_custom(
                        custom.agent, custom.link, event="upload", oid=str(oid), size=size, path=str(path)
                    )
                break
            except (NotAuthorisedError, NotFoundError, BadRequestError) as error:
                if not upload.endpoint or number == LINKS_MAX - 1:
                    raise OriginRefusedError(str(error)) from error
                again = await self.upload_to(upload.endpoint, oid, size)
                if again is None:
                    return
                upload = again
        if upload.verify is not None:
            await self._verify(upload.verify, oid, size)

    async def _put(
        self, action: Action, oid: Oid, size: int, path: Path, reached: Callable[[int], None]
    ) -> None:
        """Sends the PUT. GitLab needs chunked encoding, other servers need a length, and both together fail."""
        headers = merged({"Content-Type": "application/octet-stream"}, action.headers)
        given = {name.lower(): name for name in headers}
        headers.pop(given.get("content-length", ""), None)
        is_chunked = headers.pop(given.get("transfer-encoding", ""), "").lower() == "chunked"
        if not is_chunked:
            headers["Content-Length"] = str(size)

        async def send() -> None:
            with ExitStack() as files:
                to = replace(action, headers=headers)
                await self._send("upload", "PUT", to, partial(_blocks_of, path, oid, reached, files))

        await Retries(OF_UPLOADS, is_passing=lambda error: isinstance(error, SilentError)).run_async(send)

    async def _verify(self, action: Action, oid: Oid, size: int) -> None:
        """https://github.com/git-lfs/git-lfs/blob/main/docs/api/basic-transfers.md#verification."""

        async def send(login: Mapping[str, str]) -> bytes:
            body = {"oid": str(oid), "size": size}
            return await self._requests.json("POST", action.href, body, merged(login, action.headers))

        try:
            if _is_logged_in(action):
                await send({})
            else:
                await self._logins.use(_server_at(action.href, action.user), "upload", send)
        except NotFoundError as error:
            raise OriginRefusedError(f"the server cannot verify the upload: {error}") from error

    async def _send(
        self,
        operation: str,
        method: str,
        action: Action,
        body: Callable[[], AsyncIterator[bytes] | None],
        patience_s: float | None = None,
        read: Reader | None = None,
    ) -> bytes:
        """Sends the request of an action. Logs in if the host demands a login and the action has none."""

        async def send(login: Mapping[str, str]) -> bytes:
            headers = merged(login, action.headers)
            return await self._requests.request(method, action.href, body, headers, patience_s, read)

        if _is_logged_in(action):
            return await send({})
        return await self._logins.use(_server_at(action.href, action.user), operation, send)

    async def lines(
        self, url: str, body: bytes, headers: Mapping[str, str]
    ) -> AsyncGenerator[dict[str, object]]:
        """Posts to a node, and yields each JSON line of the response as it arrives.

        Raises:
            TemporaryError: the connection broke, or the node was silent for longer than `ANSWER_S_MAX`.
            MegalfsError: the node refused.
        """
        async with self._requests.answer("POST", url, lambda: body, headers, ANSWER_S_MAX) as response:
            async for line in response.content:
                found = read(line, url, dict[str, object])
                if found:
                    yield found

    # --- the batch -----------------------------------------------------------------------------------------------

    async def _ask(
        self, endpoint: str, operation: str, oid: Oid, size: int, agents: tuple[str, ...] = ()
    ) -> tuple[BatchAnswer, BatchEntry]:
        """The batch response and its entry for one object; raises MegalfsError if the entry is an error."""
        answer = await self._answer(endpoint, operation, {oid: size}, agents)
        name = str(oid)
        entry = next((each for each in answer.objects if each.oid == name), None)
        if entry is None or answer.hash_algo not in {None, "", "sha256"} or entry.size < 0:
            raise RemoteProtocolError(f"{endpoint} sent no valid entry for {oid}")
        if entry.error is not None:
            raise _error_of(entry.error, endpoint)
        return answer, entry

    async def _answer(
        self, endpoint: str, operation: str, sizes: Mapping[Oid, int], agents: tuple[str, ...] = ()
    ) -> BatchAnswer:
        """The response to a batch request that includes these objects. Concurrent queries share a request."""
        key = _BatchKind(endpoint, operation, git_user().ref, agents)
        if self._silent_until.get(endpoint, 0.0) > asyncio.get_running_loop().time():
            raise TemporaryError(f"{endpoint} did not answer a moment ago")
        group = self._open_groups.get(key)
        if group is None or len(group.wanted) + len(sizes) > git_user().batch_objects:
            group = self._open_groups[key] = _BatchGroup()
            group.task = asyncio.create_task(self._send_group(key, group))
            self._batches.add(group.task)
        group.wanted.update(sizes)
        assert group.task is not None
        return await asyncio.shield(group.task)

    async def _send_group(self, key: _BatchKind, group: _BatchGroup) -> BatchAnswer:
        await asyncio.sleep(GATHER_S)
        if self._open_groups.get(key) is group:
            del self._open_groups[key]
        endpoint = key.endpoint
        newest = self.moved.newest(endpoint)
        try:
            return await self._batch(newest, key, group)
        except SilentError:
            self._silent_until[endpoint] = asyncio.get_running_loop().time() + SILENT_S
            raise
        except NotFoundError:
            if not await self.moved.look(newest):
                raise
        return await self._batch(self.moved.newest(endpoint), key, group)

    async def _batch(self, endpoint: str, key: _BatchKind, group: _BatchGroup) -> BatchAnswer:
        operation = key.operation
        body: dict[str, object] = {
            "operation": operation,
            "transfers": [*(["megalfs"] if operation == "upload" else []), "basic", *key.agents],
            "objects": [{"oid": str(oid), "size": size} for oid, size in group.wanted.items()],
            "hash_algo": "sha256",
        }
        if ref := git_user().ref:
            body["ref"] = {"name": ref}

        def send_to(server: str) -> Callable[[Mapping[str, str]], Awaitable[bytes]]:
            return lambda headers: self._requests.json("POST", _batch_url(server), body, headers)

        server = endpoint
        if endpoint.startswith(SSH_SCHEME):
            try:
                server, headers = await self._logins.by_ssh(endpoint, operation)
            except MegalfsError:
                if server := without_ssh(endpoint, git_user().settings.server(is_push=False)):
                    return await self._batch(server, key, group)
                raise
            reach.name([server])  # the ssh server accepted the user's own key
            content = await send_to(server)(headers)
        else:
            content = await self._logins.use(endpoint, operation, send_to(endpoint))
        answer = replace(read(content, server, BatchAnswer), url=_batch_url(server))
        if reach.is_named(server):  # git-lfs would also follow the links of the user's server
            urls = (
                link.url(name, answer.url) for each in answer.objects for name, link in each.given.items()
            )
            reach.name({directory_of(url) for url in urls if url.startswith("http")})
        return answer


def _error_of(error: ObjectError, endpoint: str) -> MegalfsError:
    """Converts a server's error for one object to an exception."""
    said = f"{endpoint}: {error.message[:200]} ({error.code})"
    if error.code in {401, 403}:
        return NotAuthorisedError(said)
    return NotFoundError(said) if error.code in {404, 410} else TemporaryError(said)


def _batch_url(endpoint: str) -> str:
    return f"{endpoint.rstrip('/')}/objects/batch"


async def _blocks_of(
    path: Path, oid: Oid, reached: Callable[[int], None], files: ExitStack
) -> AsyncIterator[bytes]:
    """Yields the blocks of an object, and reports the bytes read so far to `reached`.

    Args:
        files: owns the open file. A request that ends early leaves this generator unfinished.

    Raises:
        IntegrityError: in place of the last block, since not every server checks what it stores.
    """
    count, hasher = 0, hashlib.sha256()
    with files.enter_context(path.open("rb", buffering=0)) as file:
        size = os.fstat(file.fileno()).st_size

        def read() -> bytes:
            hasher.update(block := file.read(min(BLOCK_BYTES, size - count)))
            return block

        while count < size:
            block = read() if size <= INLINE_BYTES_MAX else await asyncio.to_thread(read)
            count += len(block)
            if not block or (count == size and hasher.digest() != oid.raw):
                raise IntegrityError(f"{str(path)!r} has the wrong SHA-256", hint="git lfs fsck")
            yield block
            reached(count)


def _is_same(one: str, other: str) -> bool:
    return _server_at(one) == _server_at(other)


def _is_logged_in(action: Action) -> bool:
    """Whether a link needs no login or already has one: in a header or, for some servers, in the URL."""
    is_in_header = any(name.lower() == "authorization" for name in action.headers)
    query = action.href.partition("?")[2]
    return action.authenticated or is_in_header or ("token" in query and "token" in parse_qs(query))


def _server_at(href: str, user: str = "") -> str:
    """The root URL of a link's host. The user is asked for a login under this URL."""
    parts = urlsplit(directory_of(href))
    return f"{parts.scheme}://{user}{'@' if user else ''}{parts.netloc}/"
