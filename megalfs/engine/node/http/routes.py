"""The HTTP routes that DESIGN.md promises. They are read-only, and serve only published or pulled files.

Ids are parsed here and nowhere later.

`POST /v1/files` returns many small blobs in one response, if this disk has them whole. See engine/protocol/bulk.py.
"""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec import to_builtins

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.mounts import MountHangError, outages
from megalfs.engine.formats.ids import ChunkId, ManifestId, Oid
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.net.threads import for_asker
from megalfs.engine.net.web.bulk import BULK_PATH
from megalfs.engine.net.web.webseed import READERS_HEADER
from megalfs.engine.node.http import status as node_status
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.node.http.callers import host_for, is_from_here
from megalfs.engine.node.http.control_routes import control_routes
from megalfs.engine.node.http.local_routes import users_by_path
from megalfs.engine.node.http.requests import ConditionalRoute, Handler, checked, route_of, send_blocks, told
from megalfs.engine.node.http.sending import holding_of, range_of, send_range
from megalfs.engine.node.http.signs_of_life import end_signs_of_life
from megalfs.engine.node.http.unnamed import send_unnamed
from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.protocol.bulk import ANSWER_BYTES_MAX, BULK_BYTES_MAX, decode_oids, encode_size
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.store.find_chunk import ChunkFinder
from megalfs.engine.store.read_group import FILES_MAX, read_group
from megalfs.engine.store.state import FileState
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.questions import READERS_MAX
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from pathlib import Path

    from aiohttp.typedefs import Middleware

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store

SEND_BYTES = 256 << 10


def read_blobs(
    store: Store,
    oids: Sequence[Oid],
    readable: Callable[[Sequence[Oid]], Sequence[Oid]],
    read_found: Callable[[Oid], bytes | None] = lambda _: None,
) -> Iterator[bytes]:
    """Yields the bulk response for these oids, up to `ANSWER_BYTES_MAX`, in blocks of about `SEND_BYTES`.

    A client may pause between two blocks, so each block looks up its files and asks `readable` again.
    """
    block, size, answered = bytearray(), 0, 0
    changed: list[tuple[Oid, Path]] = []
    outages_before = outages()
    while answered < len(oids) and size + len(block) < ANSWER_BYTES_MAX:
        if len(block) >= SEND_BYTES:
            yield bytes(block)
            size += len(block)
            block.clear()
        some, block_bytes = oids[answered : answered + FILES_MAX], min(SEND_BYTES, ANSWER_BYTES_MAX - size)
        allowed: Sequence[Oid] = ()
        files = {}
        with suppress(MegalfsError):
            allowed = readable(some)
            files = read_group(
                store.index, allowed, bytes_max=BULK_BYTES_MAX, until_bytes=block_bytes - len(block)
            )
        for oid in some:
            content = files[oid].content if oid in files else None
            if content is None and oid in allowed:
                with suppress(MegalfsError):  # the blob is missing, changed, or too large for this route
                    if (content := read_found(oid)) is None:
                        content = store.read_bytes(
                            oid, bytes_max=BULK_BYTES_MAX, changed=changed, may_wait=False
                        )
            if content is None and outages() != outages_before:
                oids = oids[:answered]  # the client asks for the rest again
                break
            block += encode_size(None if content is None else len(content))
            block += content or b""
            answered += 1
            if len(block) >= block_bytes:
                break
    with suppress(MegalfsError):
        store.records.withdraw_all(changed)
    yield bytes(block)


MANIFEST_TYPE = "application/vnd.megalfs.manifest"
_SHORT = re.compile(r"[0-9a-fA-F]{12,63}\Z")  # enough digits that a file cannot be guessed


def for_readers(node: PeerNode) -> Middleware:
    """Middleware that reports a restricted blob as missing to clients that may not read it."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if route_of(request).startswith("/v1/file/{oid}") and not _SHORT.match(request.match_info["oid"]):
            oid = Oid.parse(request.match_info["oid"])
            is_manifest = request.path.endswith(("/chunks", "/manifests"))
            may_get = partial(_may_read, node, request)
            if request.path.endswith("/chunks"):
                may_get = partial(node.access.may_describe, _asker(node, request))
            if not await for_asker(may_get, oid):
                raise node.absence(f"{'manifest of' if is_manifest else 'blob'} {oid}")
        return await handler(request)

    return check


def _asker(node: PeerNode, request: web.Request) -> NodeKey | None:
    """The client's proven key. A client with the local token gets this node's key."""
    return node.key.public if node.guard.is_local(request) else node.guard.key_of(request)


def _may_read(node: PeerNode, request: web.Request, oid: Oid) -> bool:
    return node.may_read(_asker(node, request), oid) or any(each(request, oid) for each in node.guard.grants)


def readers_header(node: PeerNode, request: web.Request, oid: Oid) -> dict[str, str]:
    """The headers for a private blob. They carry the access list, which the receiver must apply too. Blocks."""
    return _list_headers(node.access.readers_of(oid, receiver=_asker(node, request)))


def _list_headers(readers: frozenset[NodeKey] | None) -> dict[str, str]:
    if readers is None:
        return {}
    return {READERS_HEADER: " ".join(map(str, list(readers)[:READERS_MAX])), "Cache-Control": "private"}


def make_app(node: PeerNode) -> web.Application:
    """The application of one node."""
    routes = Routes(node)
    table = [
        web.get("/healthz", routes.healthz),
        web.get("/readyz", routes.readyz),
        web.get("/metrics", routes.metrics),
        web.get("/v1/status", routes.status),
        web.get("/v1/file/chunks/{digest}", routes.chunk),
        web.get("/v1/file/{oid}", routes.file),
        web.get("/v1/file/{oid}/chunks", routes.manifest),
        web.get("/v1/file/{oid}/manifests", routes.manifests),
        web.get("/v1/file/{oid}/have", routes.have),
        web.get("/v1/names", routes.names),
        web.get("/v1/names/{key}/{name:.+}", routes.name),
        web.get("/v1/peers/{oid}", routes.peers),
        web.get(
            "/v1/unnamed/{id}", partial(send_unnamed, node.unnamed, node.guard, node.swarms), allow_head=False
        ),
        web.post(BULK_PATH, routes.files),
        *control_routes(node),
        *(route for service in node.services for route in service.routes()),
    ]
    app = web.Application(middlewares=[checked(node.guard, users_by_path(table)), for_readers(node)])
    app.on_response_prepare.append(end_signs_of_life)
    app.add_routes(sorted(table, key=lambda route: not isinstance(route, ConditionalRoute)))
    return app


class Routes:
    """The handlers; each parses, asks the node or its store, and answers."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._chunks = ChunkFinder(node.store)

    # --- state -----------------------------------------------------------------------------------------

    async def healthz(self, _: web.Request) -> web.Response:
        """Alive: the event loop answers."""
        return web.Response(text="ok\n")

    async def readyz(self, request: web.Request) -> web.Response:
        """Ready: everything named at start is published, and we are not draining. Also says what is not served.

        With `?name=NAME`: a whole version of that name is kept here. Other machines need the read token for a
        name that is not public.
        """
        if "name" in request.query:
            return await self._ready_name(request, request.query["name"])
        if self._node.is_ready:
            found = await for_asker(self._node.watch.counts)
            odd = [
                f"{count} {state}"
                for state, count in found.items()
                if count and state != FileState.WHOLE.value
            ]
            return web.Response(text=f"ready{'; not served: ' if odd else ''}{', '.join(odd)}\n")
        return web.Response(status=503, text="draining\n" if self._node.is_draining else "starting\n")

    async def _ready_name(self, request: web.Request, name: str) -> web.Response:
        node, keeping = self._node, self._node.keeping()
        found = [each for each in keeping.kept if each.answers_to(name)]
        if not (is_from_here(request) or node.guard.has_read_token(request) or node.guard.is_local(request)):
            closed = keeping.private | await for_asker(node.names.closed, [each.name for each in found])
            found = [each for each in found if each.name not in closed and not node.guard.allow_keys]
            if not found:
                return web.Response(status=503, text="not kept here, or shown only with the read_token\n")
        kept = max(found, key=lambda each: bool(each.key), default=None)  # a followed name before a job's pin
        if kept is None or not kept.have:
            text = "not kept here" if kept is None else f"{kept.state}{': ' if kept.why else ''}{kept.why}"
            return web.Response(status=503, text=f"{text}\n")
        date = datetime.fromtimestamp(kept.have, UTC).isoformat(timespec="seconds")
        word = "older" if kept.have != kept.seq else "unsure" if kept.since else "newest"
        return web.Response(text=f"{word} {date}{': ' if kept.why else ''}{told(kept.why)}\n")

    async def metrics(self, _: web.Request) -> web.Response:
        """Prometheus text."""
        text = node_status.metrics(self._node, await for_asker(self._node.watch.counts))
        return web.Response(
            body=text.encode(), headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
        )

    async def status(self, request: web.Request) -> web.Response:
        """The node's state as JSON. Files are listed only for a client with the local token."""
        node, is_local = self._node, self._node.guard.is_local(request)
        state = node_status.state(node, await for_asker(node.watch.counts), with_files=is_local)
        if not is_local:
            return web.json_response(state)
        body = await for_asker(node_status.with_files, node, state)
        return web.Response(body=body, content_type="application/json", charset="utf-8")

    # --- files -----------------------------------------------------------------------------------------

    async def file(self, request: web.Request) -> web.StreamResponse:
        """The blob, or a range of it; a partial holder serves the ranges it has verified."""
        oid = Oid.parse(request.match_info["oid"])
        async with holding_of(self._node, oid) as holding:
            wanted = range_of(request, holding.size, etag=f'"{oid}"')
            start, stop = wanted or (0, holding.size)
            if wanted is not None and start >= stop:
                raise web.HTTPRequestRangeNotSatisfiable(headers={"Content-Range": f"bytes */{holding.size}"})
            if not holding.holds(start, stop - start):
                raise NotFoundError(f"bytes {start}-{stop - 1} of {oid} are not here yet")
            headers = {
                "Accept-Ranges": "bytes",
                "ETag": f'"{oid}"',
                "Content-Type": "application/octet-stream",
                "Cache-Control": "public, max-age=31536000, immutable",
            }
            headers |= await for_asker(readers_header, self._node, request, oid)
            if wanted is not None:
                headers["Content-Range"] = f"bytes {start}-{stop - 1}/{holding.size}"
            status_code = 200 if wanted is None else 206
            response = await send_range(
                self._node,
                request,
                holding.source,
                start,
                stop,
                status_code=status_code,
                headers=headers,
                may_read=partial(_may_read, self._node, request),
            )
        tell("sent", oid=str(oid), to=request.remote or "", bytes=stop - start, via="http")
        return response

    async def files(self, request: web.Request) -> web.StreamResponse:
        """Sends many small blobs in one response, within the node's rate limit."""

        def pause_s(count: int) -> float:
            self._node.swarms.totals.bytes_served_http += count
            return self._node.limits.all_up.debt_s(count)

        headers, blocks = await for_asker(self._bulk_answer, request, decode_oids(await read_body(request)))
        try:
            return await send_blocks(request, blocks, headers, pause_s=pause_s)
        finally:  # a client may disconnect as soon as it has its last blob
            self._node.swarms.totals.bulk_answers += 1

    def _bulk_answer(self, request: web.Request, oids: list[Oid]) -> tuple[dict[str, str], Iterator[bytes]]:
        """The headers and the body. The body omits a blob that becomes readable after the headers are made."""
        node, models, key = self._node, self._node.found, _asker(self._node, request)
        recorded, found = node.known(oids)
        admitted, readers = node.access.readable_with_list(key, recorded | found)
        allowed, checked_at = set(admitted), time.monotonic()
        # A client would take the blobs for missing, and ask for them one by one.
        if outages() and allowed and all(map(node.store.hangs, allowed)):
            raise MountHangError("these files are on a disk that does not answer")

        def readable(some: Sequence[Oid]) -> list[Oid]:
            nonlocal allowed, checked_at
            if time.monotonic() >= checked_at + ACCESS_CHECK_S:
                allowed, checked_at = set(node.access.readable(key, allowed)), time.monotonic()
            return [oid for oid in some if oid in allowed]

        def read_found(oid: Oid) -> bytes | None:
            return models.read(oid, bytes_max=BULK_BYTES_MAX) if models and oid in found else None

        headers = {"Content-Type": "application/octet-stream"} | _list_headers(readers)
        return headers, read_blobs(node.store, oids, readable, read_found)

    async def chunk(self, request: web.Request) -> web.StreamResponse:
        """One chunk by its SHA-256, or by its chunk id after `blake3:`."""
        digest = request.match_info["digest"]
        if digest.startswith("blake3:"):
            chunk_id = ChunkId.parse(digest.removeprefix("blake3:"))
            found = await for_asker(self._chunks.find, "blake3", chunk_id.raw)
        else:
            found = await for_asker(self._chunks.find, "sha256", Oid.parse(digest).raw)
        if found is None:
            raise self._node.absence(f"chunk {digest}")
        blob, offset, length = found
        if not await for_asker(_may_read, self._node, request, blob.oid):
            raise self._node.absence(f"chunk {digest}")
        headers = {"Content-Type": "application/octet-stream", "ETag": f'"{digest}"'}
        headers |= await for_asker(readers_header, self._node, request, blob.oid)
        async with holding_of(self._node, blob.oid) as holding:
            return await send_range(
                self._node, request, holding.source, offset, offset + length, status_code=200, headers=headers
            )

    # --- manifests -------------------------------------------------------------------------------------

    async def manifest(self, request: web.Request) -> web.StreamResponse:
        """The manifest of a blob, binary or JSON; `?manifest=<id>` chooses one of several."""
        oid = Oid.parse(request.match_info["oid"])
        wanted = request.query.get("manifest")
        manifest = await self._manifest(oid, ManifestId.parse(wanted) if wanted else None)
        headers = {"Megalfs-Manifest": str(manifest.id), "ETag": f'"{manifest.id}"', "Vary": "Accept"}
        signatures = await for_asker(self._node.swarms.signatures, manifest.id, oid)
        if signatures:
            headers["Megalfs-Signature"] = ", ".join(signatures)
        if MANIFEST_TYPE not in request.headers.get("Accept", ""):
            headers["Content-Type"] = "application/json"
            return await send_blocks(request, manifest.json_blocks(), headers)
        encoded = memoryview(await for_asker(manifest.encode))
        headers |= {"Content-Type": MANIFEST_TYPE, "Content-Length": str(len(encoded))}
        return await send_blocks(request, _slices(encoded), headers)

    async def _manifest(self, oid: Oid, wanted: ManifestId | None) -> Manifest:
        for driver in self._node.swarms.drivers_of(oid):
            if wanted in {None, driver.manifest.id}:
                return driver.manifest
        return await for_asker(self._stored_manifest, oid, wanted)

    def _stored_manifest(self, oid: Oid, wanted: ManifestId | None) -> Manifest:
        for manifest_id in self._node.store.manifests.of(oid):
            if wanted in {None, manifest_id}:
                return self._node.store.manifests.load(manifest_id, oid)
        raise self._node.absence(f"manifest of {oid}")

    async def manifests(self, request: web.Request) -> web.Response:
        """Which manifests of a blob this node has, with signatures, and whether it holds all of the blob."""
        if _SHORT.match(request.match_info["oid"]):
            meant = await for_asker(
                self._node.names.meaning_of, request.match_info["oid"], _asker(self._node, request)
            )
            return web.json_response(to_builtins(meant))
        oid = Oid.parse(request.match_info["oid"])
        entries = await for_asker(self._node.swarms.offers, oid)
        if not entries:
            is_bare = await for_asker(self._node.store.holds, oid)
            raise await for_asker(self._node.absence, f"manifest of {oid}", None if is_bare else oid)
        return web.json_response({"oid": str(oid), "manifests": to_builtins(entries)})

    async def have(self, request: web.Request) -> web.Response:
        """A bitfield of the chunks held, with the first in the highest bit. A header names their manifest."""
        oid = Oid.parse(request.match_info["oid"])
        async with holding_of(self._node, oid) as holding:
            manifest = holding.manifest
            if manifest is None:
                manifest = await for_asker(self._stored_manifest, oid, None)
            have = holding.have or Bitfield.full(manifest.chunk_count)
        headers = {"Megalfs-Manifest": str(manifest.id), "Megalfs-Pieces": str(have.size)}
        return web.Response(body=have.to_bytes(), headers=headers, content_type="application/octet-stream")

    # --- names -------------------------------------------------------------------------------------------

    async def name(self, request: web.Request) -> web.Response:
        """One signed name record."""
        key = NodeKey.parse(request.match_info["key"])
        found = await for_asker(
            self._node.names.names_of,
            request.match_info["name"],
            asker=_asker(self._node, request),
            keys={key},
        )
        record = next((signed for signed in found if signed.key == key), None)
        if record is None:
            raise self._node.absence("such name")
        return web.Response(body=record.encode(), content_type="application/json")

    async def names(self, request: web.Request) -> web.Response:
        """This node's records of a name. With `key=KEY` or `key=any`, a tracker adds those announced to it."""
        asked = request.query.getall("key", [])
        keys = {NodeKey.parse(key) for key in asked[:NAMES_PER_ANSWER_MAX] if key != "any"}
        found = await for_asker(
            self._node.names.names_of,
            request.query.get("name", ""),
            asker=_asker(self._node, request),
            keys=keys,
            is_any="any" in asked,
        )
        body = b",".join(signed.encode() for signed in found)
        return web.Response(body=b"[" + body + b"]", content_type="application/json")

    # --- tracker and peers -------------------------------------------------------------------------------

    async def peers(self, request: web.Request) -> web.Response:
        """The peers that announced a blob, and this node if it has the blob."""
        oid = Oid.parse(request.match_info["oid"])
        known = await for_asker(self._node.announcer.peers_of, oid, _asker(self._node, request))
        others = [
            peer.to_json(is_complete=is_complete) | {"host": host_for(request, peer.host)}
            for peer, is_complete in known
        ]
        # Use the port that the client has just reached. With https that may be a proxy, which carries no peer calls.
        port = self._node.port if request.scheme == "https" else request.url.port or self._node.port
        own = await for_asker(self._own_entry, request, oid, HostPort(request.url.host or "", port))
        return web.json_response({"oid": str(oid), "peers": own + others})

    def _own_entry(self, request: web.Request, oid: Oid, reached: HostPort) -> list[dict[str, object]]:
        """This node's entry in a peer list. Empty if it has no part of the blob for this client."""
        node = self._node
        offers = node.swarms.offers(oid) if _may_read(node, request, oid) else []
        if not offers:
            return []
        address, labels = node.settings.advertise or reached, node.swarms.labels
        entry: dict[str, object] = {
            "host": address.host,
            "port": address.port or node.port,
            "instance": node.peers.instance.hex(),
            "complete": any(offer.is_complete for offer in offers),
            "labels": {"host": labels.host, "rack": labels.rack, "zone": labels.zone},
        }
        return [entry]


def _slices(encoded: memoryview) -> Iterator[bytes]:
    for start in range(0, len(encoded), SEND_BYTES):
        yield bytes(encoded[start : start + SEND_BYTES])
