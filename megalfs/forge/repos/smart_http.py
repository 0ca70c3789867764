"""Serves shared repositories over plain HTTP: clones (read only), object lists, objects and packs.

`git clone http://node/<repo>.git` is for clients without a link. They get the same repositories, settings and refs as
over links.
"""

import asyncio
import contextlib
import json
import zlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path

from aiohttp import web

from megalfs.engine.net.threads import Turns, for_asker
from megalfs.engine.node.http.bodies import Body, BodyTooLargeError
from megalfs.errors import MegalfsError, TemporaryError, UsageError
from megalfs.forge.repos.core.refs import parse_commit
from megalfs.forge.repos.core.repoid import RepoId, parse_repo_name
from megalfs.forge.repos.objects import SharedObjects
from megalfs.forge.repos.server import GitServing, serving_settings
from megalfs.forge.repos.shared import place_to_clone, shown_tips
from megalfs.forge.repos.table import Repo, Repos
from megalfs.forge.repos.wants import only_shown
from megalfs.git.gitcmd import end_git, start_git

PAGE_MAX = 50_000
PAGE_DEFAULT = 10_000
BLOCK_BYTES = 128 << 10
REQUEST_BYTES_MAX = 64 << 20  # wants and haves: 50 bytes each
REQUEST_S_MAX = 60.0
CLIENTS_MAX = 16
LONG_MAX = 4  # concurrent requests longer than one block; a repository with thousands of refs may need them
SILENCE_S_MAX, PATIENCE_S = 60.0, 10.0
PACK_TYPE = "application/x-git-pack"
_SERVICE = "git-upload-pack"
_NO_CACHE = {"Cache-Control": "no-cache, max-age=0, must-revalidate"}


class SmartHttp:
    """Routes of the repositories."""

    def __init__(self, repos: Repos, serving: GitServing, objects: SharedObjects) -> None:
        self._repos = repos
        self._serving = serving
        self._objects = objects
        self._clients = Turns(CLIENTS_MAX)
        self._long = Turns(LONG_MAX)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """Routes added to the node's own. A repository cannot be named `file`, `object`, `peers` or `names`."""
        return [
            web.get("/v1/object/{name}", self._object),
            web.get("/v1/{repo}/objects", self._list),
            web.get("/{repo}.git/info/refs", self._refs),
            web.post("/{repo}.git/git-upload-pack", self._upload_pack),
            web.post("/{repo}.git/git-receive-pack", self._receive_pack),
        ]

    def _repo(self, request: web.Request) -> Repo:
        text = request.match_info["repo"].removesuffix(".git")
        name = str(RepoId.parse(text)) if text.startswith("did:repo:") else parse_repo_name(text)
        repo = self._repos.served_to(None, name)  # clients with a key use p2p://
        self._serving.check_place(repo)
        return repo

    # --- objects ---------------------------------------------------------------------------------------------

    async def _object(self, request: web.Request) -> web.Response:
        """One object as git stores it."""
        name = parse_commit(request.match_info["name"].lower())
        content = await self._objects.read(name, None)
        headers = {"ETag": f'"{name}"', "Cache-Control": "public, max-age=31536000, immutable"}
        return web.Response(body=content, content_type="application/octet-stream", headers=headers)

    async def _list(self, request: web.Request) -> web.StreamResponse:
        """The names of all objects that shared refs reach, a page at a time; or a pack of them."""
        repo = await for_asker(self._repo, request)
        if PACK_TYPE in request.headers.get("Accept", ""):
            return await self._pack(request, repo)
        after = request.query.get("after", "")
        if after:
            parse_commit(after)
        limit = _limit(request.query.get("limit", str(PAGE_DEFAULT)))
        names = await self._objects.list_of(repo)

        def page() -> bytes:
            found = names.after(after, limit)
            more = found[-1] if len(found) == limit and names.after(found[-1], 1) else None
            answer = {
                "repo": str(repo.id),
                "name": repo.name,
                "count": len(names),
                "objects": found,
                "next": more,
            }
            return json.dumps(answer).encode()

        return web.Response(
            body=await for_asker(page), content_type="application/json", headers={"Vary": "Accept"}
        )

    async def _pack(self, request: web.Request, repo: Repo) -> web.StreamResponse:
        tips = await for_asker(shown_tips, Path(repo.path))
        stdin = "".join(f"{oid}\n" for oid in tips).encode()
        words = ("pack-objects", "--quiet", "--revs", "--stdout", "--delta-base-offset")
        return await self._run(request, repo, words, _once(stdin), kind=PACK_TYPE)

    # --- git's own protocol ----------------------------------------------------------------------------------

    async def _refs(self, request: web.Request) -> web.StreamResponse:
        if request.query.get("service") != _SERVICE:
            raise web.HTTPForbidden(text="megalfs: read only over http; push over p2p://\n")
        repo = await for_asker(self._repo, request)
        place = str(await for_asker(place_to_clone, Path(repo.path)))
        words = ("upload-pack", "--strict", "--stateless-rpc", "--advertise-refs", place)
        kind = f"application/x-{_SERVICE}-advertisement"
        version = request.headers.get("Git-Protocol", "")
        head = b"" if "version=2" in version else b"001e# service=git-upload-pack\n0000"
        return await self._run(request, repo, words, _once(b""), kind=kind, head=head)

    async def _upload_pack(self, request: web.Request) -> web.StreamResponse:
        repo = await for_asker(self._repo, request)
        place = str(await for_asker(place_to_clone, Path(repo.path)))
        words = ("upload-pack", "--strict", "--stateless-rpc", place)
        blocks = Body(request, bytes_max=REQUEST_BYTES_MAX, within_s=REQUEST_S_MAX).blocks()
        if request.headers.get("Content-Encoding", "") in {"gzip", "x-gzip"}:
            blocks = _unpacked(blocks)
        body = only_shown(blocks, partial(self._objects.hidden, repo))
        begin = b""
        async with contextlib.AsyncExitStack() as stack:
            async for block in body:  # read before taking a slot, so that a slow client blocks no other
                begin += block
                if len(begin) > BLOCK_BYTES:
                    await stack.enter_async_context(self._long.turn())
                    break
            stdin = _joined(begin, body)
            return await self._run(request, repo, words, stdin, kind=f"application/x-{_SERVICE}-result")

    async def _receive_pack(self, _: web.Request) -> web.StreamResponse:
        raise web.HTTPForbidden(text="megalfs: read only over http; push over p2p://\n")

    async def _run(
        self,
        request: web.Request,
        repo: Repo,
        words: Sequence[str],
        stdin: AsyncIterator[bytes],
        *,
        kind: str,
        head: bytes = b"",
    ) -> web.StreamResponse:
        """Streams git's output. If git fails, the connection is aborted before the response is complete."""
        version = "version=2" if "version=2" in request.headers.get("Git-Protocol", "") else ""
        async with self._clients.turn():
            directory = await for_asker(place_to_clone, Path(repo.path))
            more = {"GIT_PROTOCOL": version} if version else {}
            settings = await for_asker(serving_settings, Path(repo.path))
            process = await start_git(directory, *words, settings=settings, more=more)
            assert process.stdout is not None
            assert process.stderr is not None
            response = web.StreamResponse(headers={"Content-Type": kind, **_NO_CACHE})
            tasks = [
                asyncio.create_task(_feed(process, stdin)),
                asyncio.create_task(process.stderr.read()),
            ]
            try:
                await response.prepare(request)
                if head:
                    await response.write(head)
                while block := await process.stdout.read(BLOCK_BYTES):
                    await self._send(response, block)
                if await process.wait() and request.transport is not None:
                    request.transport.abort()
                await response.write_eof()
            finally:
                await end_git(process)
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
        return response

    async def _send(self, response: web.StreamResponse, block: bytes) -> None:
        """Sends a block. A stalled client is dropped after a minute, or within seconds if all slots are taken."""
        sending = asyncio.ensure_future(response.write(block))
        end = asyncio.get_running_loop().time() + SILENCE_S_MAX
        try:
            while not (await asyncio.wait({sending}, timeout=PATIENCE_S))[0]:
                if self._clients.is_full or asyncio.get_running_loop().time() > end:
                    raise TemporaryError("the git client has stopped reading")
            await sending
        finally:
            sending.cancel()


async def _feed(process: asyncio.subprocess.Process, blocks: AsyncIterator[bytes]) -> None:
    assert process.stdin is not None
    with contextlib.suppress(OSError, MegalfsError):
        async for block in blocks:
            process.stdin.write(block)
            await process.stdin.drain()
    process.stdin.close()


async def _once(block: bytes) -> AsyncIterator[bytes]:
    yield block


async def _joined(begin: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield begin
    async for block in rest:
        yield block


async def _unpacked(blocks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Decompresses gzip into blocks no larger than those of an uncompressed request."""
    gzip = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
    size = 0
    async for block in blocks:
        while block:
            try:
                unpacked = gzip.decompress(block, BLOCK_BYTES)
            except zlib.error as error:
                raise UsageError(f"invalid gzip: {error}") from error
            if gzip.unused_data:  # zlib would keep all of it
                raise UsageError("invalid gzip: it has bytes after its end")
            size += len(unpacked)
            if size > REQUEST_BYTES_MAX:
                raise BodyTooLargeError(f"the request unpacks to more than {REQUEST_BYTES_MAX} bytes")
            yield unpacked
            block = gzip.unconsumed_tail


def _limit(text: str) -> int:
    if (
        not text.isascii()
        or not text.isdecimal()
        or not 1 <= len(text) <= 6
        or not 1 <= int(text) <= PAGE_MAX
    ):
        raise UsageError(f"limit must be 1 to {PAGE_MAX}, not {text[:32]!r}")
    return int(text)
