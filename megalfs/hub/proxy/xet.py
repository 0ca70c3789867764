"""The read side of the Hub's Xet store, for files that clients download only through Xet.

These are files over 50 GB, and all files of a commit that the client listed at the Hub itself. A client first requests
a file's layout (its *reconstruction*), then ranges of the parts in it. Clients check lengths but not hashes, so any
split works. This module splits a file into units of `UNIT_BYTES`, and gives each its own id. A unit consists of
uncompressed chunks of equal length.
"""

import hashlib
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from functools import partial
from urllib.parse import quote

from aiohttp import web
from msgspec.structs import replace

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.client import Hub
from megalfs.hub.core.values import MASK, HfRepo
from megalfs.hub.proxy.feed import FileBlock
from megalfs.hub.proxy.files import HubFiles
from megalfs.hub.proxy.forwarding import forward
from megalfs.hub.proxy.unlisted import OF_THE_DISK
from megalfs.hub.proxy.xet_grants import Grants, Scope, look_up
from megalfs.hub.wanted import WantedFile

HTTP_BYTES_MAX = 50_000_000_000  # clients refuse larger files over plain HTTP
CHUNK_BYTES = 64 << 10  # clients refuse chunks of more than 128 KiB
HEADER_BYTES = 8
UNIT_CHUNKS = 512
UNIT_BYTES = UNIT_CHUNKS * CHUNK_BYTES
WRITE_BYTES = 1 << 20
RENEW_S = 3600  # then clients ask for a new token
TOKEN_PATH = "/api/{kind}/{repo:.+?}/xet-read-token/{revision}"  # noqa: S105 - a path
UNIT_PATH = "/api/xet/{grant}/{hash}/{unit:[0-9]{1,9}}"
_RANGE = re.compile(r"bytes=([0-9]{1,18})-([0-9]{0,18})\Z")


class XetReads:
    """One for each node."""

    def __init__(
        self,
        key: SigningKey,
        now: Callable[[], float],
        files: HubFiles,
        hub_for: Callable[[web.Request, str], Hub],
        admit: Callable[[WantedFile], Awaitable[None]],
        is_closed: Callable[[HfRepo], bool],
    ) -> None:
        """
        Args:
            hub_for: returns the Hub as a client with a given Hub token sees it.
            admit: raises if the client may not read a file.
            is_closed: whether a repository is known to be gated or private by now.
        """
        self._files = files
        self._admit = admit
        self._is_closed = is_closed
        self._hub_for = hub_for
        self._now = now
        self._grants = Grants(key)

    @staticmethod
    def headers(request: web.Request, wanted: WantedFile) -> dict[str, str]:
        """The headers that make clients use Xet for a file that is too large for plain HTTP."""
        repo, file, revision = wanted.repo, wanted.file, quote(wanted.commit.id, safe="")
        if file.size <= HTTP_BYTES_MAX:
            return {}
        place = f"{request.scheme}://{request.host}/api/{repo.kind}/{repo.name}/xet-read-token/{revision}"
        if not wanted.is_listed:
            place += f"?path={quote(file.path, safe='')}"
        name = str(file.oid) if file.xet_hash in {"", MASK} else file.xet_hash
        return {"X-Xet-Hash": name, "Link": f'<{place}>; rel="xet-auth"'}

    async def token(self, request: web.Request, hub: Hub, repo: HfRepo) -> web.Response:
        """Issues a token for the files of a commit. It works at this node only, while the client has access."""
        scope = Scope(repo, request.match_info["revision"], request.query.get("path"))
        found = await in_daemon_thread(look_up, hub, scope, self._now())
        if any(file.is_xet_only for file in found.files.values()):
            return await forward(request, hub)
        if found.files:
            largest = max(found.files.values(), key=lambda file: file.size)
            await self._admit(WantedFile(hub, repo, found.commit, largest))
        grant = self._grants.issue(found, scope.path)
        expires = int(time.time()) + RENEW_S  # noqa: TID251 - for the client
        url = f"{request.scheme}://{request.host}"
        token_headers = {
            "X-Xet-Cas-Url": url,
            "X-Xet-Access-Token": grant,
            "X-Xet-Token-Expiration": str(expires),
        }
        return web.json_response({"casUrl": url, "accessToken": grant, "exp": expires}, headers=token_headers)

    async def reconstruction(self, request: web.Request) -> web.Response:
        """Lists the chunks of a range of a file, with their URLs."""
        grant, name = (
            request.headers.get("Authorization", "").removeprefix("Bearer "),
            request.match_info["hash"],
        )
        size = (await self._wanted(request, grant)).file.size
        found = _RANGE.match(request.headers.get("Range", ""))
        start = int(found[1]) if found else 0
        stop = min(int(found[2]) + 1, size) if found and found[2] else size
        if start >= stop:
            raise web.HTTPRequestRangeNotSatisfiable
        terms, places = [], {}
        for unit, first, last in _units(start, stop):
            # Clients cache units by id. Wrong bytes end a grant, so the next one must not find them there.
            term = hashlib.sha256(f"{grant}/{name}/{unit}".encode()).hexdigest()
            at = unit * UNIT_BYTES + first * CHUNK_BYTES
            length = min(size, unit * UNIT_BYTES + last * CHUNK_BYTES) - at
            chunks = {"start": first, "end": last}
            octets = {
                "start": first * (CHUNK_BYTES + HEADER_BYTES),
                "end": first * (CHUNK_BYTES + HEADER_BYTES) + length + HEADER_BYTES * (last - first) - 1,
            }
            # Logs and the clients' errors show a path, but no query.
            url = f"{request.scheme}://{request.host}/api/xet/-/{name}/{unit}?grant={quote(grant)}"
            terms.append({"hash": term, "unpacked_length": length, "range": chunks})
            places[term] = [{"url": url, "range": chunks, "url_range": octets}]
        return web.json_response(
            {"offset_into_first_range": start % CHUNK_BYTES, "terms": terms, "fetch_info": places}
        )

    async def unit(self, request: web.Request) -> web.StreamResponse:
        """Sends some chunks of a unit, each prefixed with its length."""
        wanted = await self._wanted(request, request.query.get("grant", request.match_info["grant"]))
        begin, size = int(request.match_info["unit"]) * UNIT_BYTES, wanted.file.size
        found = _RANGE.match(request.headers.get("Range", ""))
        first, last = (int(found[1]), int(found[2] or 0)) if found else (0, 0)
        whole = CHUNK_BYTES + HEADER_BYTES
        start = begin + first // whole * CHUNK_BYTES
        stop = min(size, begin + UNIT_BYTES, begin + -(-(last + 1) // whole) * CHUNK_BYTES)
        if found is None or first % whole or start >= stop:
            raise web.HTTPRequestRangeNotSatisfiable
        tell("sent", file=f"{wanted.repo.path}/{wanted.file.path}", bytes=stop - start, via="xet")
        length = stop - start + HEADER_BYTES * -(-(stop - start) // CHUNK_BYTES)
        response = web.StreamResponse(status=206)
        response.headers["Content-Range"] = f"bytes {first}-{first + length - 1}/{UNIT_CHUNKS * whole}"
        response.content_length = length
        source = self._files.passed if await self._files.must_pass(wanted) else self._files.blocks
        async with aclosing(source(wanted, start, stop, is_ahead=True)) as blocks:
            left = b""
            await response.prepare(request)
            try:
                async for block in blocks:
                    for at in range(0, len(block), WRITE_BYTES):
                        left += _part_of(block, at)
                        even = len(left) // CHUNK_BYTES * CHUNK_BYTES
                        await response.write(_framed(memoryview(left)[:even]))
                        left = left[even:]
            except MegalfsError:
                if request.transport is not None:
                    request.transport.abort()
                raise
            await response.write_eof(_framed(memoryview(left)))
        return response

    async def _wanted(self, request: web.Request, grant: str) -> WantedFile:
        found = await self._grants.find(grant, partial(self._hub_for, request))
        if (file := found.files.get(request.match_info["hash"])) is None or file.oid is None:
            raise web.HTTPNotFound
        try:
            is_closed = self._is_closed(found.repo)
        except OF_THE_DISK:
            is_closed = True
        commit = replace(found.commit, is_restricted=True) if is_closed else found.commit
        wanted = WantedFile(
            found.hub, found.repo, commit, file, is_listed=found.is_listed, listed=found.files.values()
        )
        await self._admit(wanted)
        if self._files.is_spoiled(wanted.oid, since=found.at):
            raise web.HTTPConflict(text="a source sent wrong bytes of this file; download it again")
        return wanted


def _units(start: int, stop: int) -> Iterator[tuple[int, int, int]]:
    """The units that cover a byte range, each with its first chunk and its exclusive end chunk."""
    for unit in range(start // UNIT_BYTES, -(-stop // UNIT_BYTES)):
        begin = unit * UNIT_BYTES
        first = max(start - begin, 0) // CHUNK_BYTES
        last = -(-min(stop - begin, UNIT_BYTES) // CHUNK_BYTES)
        yield unit, first, last


def _part_of(block: bytes | FileBlock, at: int) -> bytes:
    """Up to `WRITE_BYTES` of a block. A client has many ranges open, so whole blocks would take much memory."""
    if isinstance(block, bytes):
        return block[at : at + WRITE_BYTES]
    size = min(WRITE_BYTES, block.size - at)
    if len(part := os.pread(block.fd, size, block.offset + at)) < size:
        raise TemporaryError("the file shrank while it was sent")
    return part


def _framed(content: memoryview) -> bytes:
    """Encodes chunks for the wire: version, sent length, compression (none), length, then the bytes."""
    framed: list[bytes | memoryview] = []
    for offset in range(0, len(content), CHUNK_BYTES):
        chunk = content[offset : offset + CHUNK_BYTES]
        length = len(chunk).to_bytes(3, "little")
        framed += [b"\0" + length + b"\0" + length, chunk]
    return b"".join(framed)
