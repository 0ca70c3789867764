"""Rules that hold for every route. The tests take the routes from a running node, so a new route is covered."""

import asyncio
import hashlib
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from nodes import get, keeper, publish, running, until
from strangers import EVIL

import megalfs
from megalfs.engine.node.http import bodies, connection, requests
from megalfs.engine.node.http.routes import make_app
from megalfs.engine.node.node import PeerNode
from megalfs.errors import StoreError, TemporaryError
from megalfs.fleet.service import FleetService
from megalfs.fleet.versions import VersionsService
from megalfs.forge.repos.p2p import P2pOptions
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.proxy.gateway import HubGateway
from megalfs.remotes.service import repo_layer
from megalfs.syntax.hostport import HostPort

OID = "ab" * 32
BATCH = "/x.git/info/lfs/objects/batch"
STRANGER = b"X-Forwarded-For: 192.0.2.1\r\n"  # the node takes the client for one of another machine
# Examples for the parts of a route that its pattern restricts.
PARTS = {"oid": OID, "digest": OID, "hash": OID, "stream": "logs", "kind": "models"}


@asynccontextmanager
async def full_node(directory: Path, **settings: Any) -> AsyncIterator[PeerNode]:
    """A node with the services of `node start`. Its Hub is a port that refuses connections."""
    services = [
        repo_layer(P2pOptions(addr=HostPort("127.0.0.1", 0))),
        keeper(directory / "cache"),
        FleetService,
        VersionsService,
        lambda node: HubGateway(node, HfCache(directory / "cache"), {}),
    ]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hub = f"http://127.0.0.1:{closed.getsockname()[1]}"
        async with running(directory / "root", services=services, hub_upstream=hub, **settings) as node:
            yield node


def routes_of(node: PeerNode, *, with_body: bool = False) -> list[tuple[str, str]]:
    """A method and a path for each route."""
    found = []
    for route in make_app(node).router.routes():
        assert route.resource is not None
        path = re.sub(r"\{(\w+)\}", lambda part: PARTS.get(part[1], "x"), route.resource.canonical)
        found.append((route.method.replace("*", "POST"), path))
    found.append(("POST", "/api/models/org/x/paths-info/main"))
    assert {("POST", BATCH), ("POST", "/x.git/git-upload-pack"), ("POST", "/oauth/token")} < set(found)
    return [each for each in found if each[0] not in ({"HEAD", "GET"} if with_body else {"HEAD"})]


def head_of(method: str, path: str, size: int, more: bytes = b"") -> bytes:
    line = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {size}\r\n"
    return line.encode(errors="surrogateescape") + more + b"\r\n"


def token_of(node: PeerNode) -> bytes:
    return f"Authorization: Bearer {node.guard.local_token}\r\n".encode()


@asynccontextmanager
async def sent(node: PeerNode, request: bytes) -> AsyncIterator[asyncio.StreamReader]:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    try:
        writer.write(request)
        yield reader
    finally:
        writer.transport.abort()


async def status_of(node: PeerNode, request: bytes) -> int:
    async with sent(node, request) as reader, asyncio.timeout(20):
        return int((await reader.readline()).split()[1])


def test_only_one_module_reads_bodies() -> None:
    reads = re.compile(r"request\.(?:read|json|text|post|multipart)\(|request\.content\b")
    package = Path(megalfs.__file__).parent
    readers = {path.name for path in package.rglob("*.py") if reads.search(path.read_text("utf-8"))}
    assert readers == {"bodies.py", "connection.py"}


@pytest.mark.parametrize("is_closed", [True, False], ids=["allow_keys", "open"])
def test_a_login_is_checked_before_the_body_is_read(tmp_path: Path, is_closed: bool) -> None:
    public = {"/v1/files", BATCH, f"/x{BATCH}", "/x.git/info/lfs/verify"}

    async def run() -> None:
        async with full_node(tmp_path, allow_keys=frozenset({EVIL.public} if is_closed else ())) as node:
            for method, path in routes_of(node, with_body=True):
                if is_closed or path not in public:
                    assert await status_of(node, head_of(method, path, 99, STRANGER)) in {401, 403, 404}, path

    asyncio.run(run())


def test_a_body_has_a_limit_and_a_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No byte of the body comes. A route refuses the request, unless it has no use for a body."""
    monkeypatch.setattr(bodies, "BODY_S_MAX", 0.01)
    monkeypatch.setattr(bodies, "SILENCE_S_MAX", 0.01)

    async def run() -> None:
        async with full_node(tmp_path) as node:
            answers = {}
            for method, path in routes_of(node, with_body=True):
                heads = [head_of(method, path, size, token_of(node)) for size in (99, 1 << 60)]
                answers[method, path] = [await status_of(node, head) for head in heads]
            upload = answers.pop(("PUT", f"/x.git/info/lfs/objects/{OID}"))
            assert upload[0] in {408, 422}
            assert upload[1] == 507
            assert all(slow == large or (slow, large) == (408, 413) for slow, large in answers.values())
            for path in (BATCH, f"/x.git/info/lfs/objects/{OID}/pull", "/v1/files", "/oauth/token"):
                assert answers["POST", path] == [408, 413], path

    asyncio.run(run())


def test_malformed_text_gets_4xx(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fields = ("operation", "oid", "path", "cursor", "name", "remote", "who", "dir")
    documents = [b"\xff", b'{"\\ud800":1}', b'{"a":"\xed\xa0\x80"}', b'{"a":' * 5000]
    documents += [b'{"%b":"\\ud800","objects":[],"size":1}' % field.encode() for field in fields]

    async def run() -> None:
        async with full_node(tmp_path) as node:
            for method, path in routes_of(node):
                heads = [
                    head_of(method, path + end, 0) for end in ("\udcff", "%00", "?name=\udcff", "?a=%00")
                ]
                names = (b"Authorization: Bearer ", b"Accept: application/", b"Range: ")
                heads += [head_of(method, path, 0, name + b"\xffjson\r\n") for name in names]
                for head in heads:
                    assert await status_of(node, head) == 400, head
                for login in ("Basic é", "Bearer 鍵"):
                    head = head_of(method, path, 0, f"Authorization: {login}\r\n".encode())
                    assert await status_of(node, head) != 500, head
            for method, path in routes_of(node, with_body=True):
                if await status_of(node, head_of(method, path, 1 << 60, token_of(node))) == 413:
                    for body in documents if not path.startswith(("/api/", "/oauth/")) else ():
                        head = head_of(method, path, len(body), token_of(node))
                        status = await status_of(node, head + body)
                        assert 400 <= status < 500 or path == "/v1/files", (path, body[:40])

    asyncio.run(run())
    assert [each.getMessage() for each in caplog.records if each.name == requests.log.name] == []


class Failing:
    """A service that names a path and a signed URL in every way in which a handler can fail."""

    TEXT = "cannot use '/srv/clients/my acme': https://ann:SECRET@origin/a?token=SECRET refused"

    def __init__(self, _: PeerNode) -> None:
        self.start = self.close = lambda: asyncio.sleep(0)

    def routes(self) -> list[web.RouteDef]:
        async def fail(request: web.Request) -> web.Response:
            match request.match_info["way"]:
                case "ours":
                    raise StoreError(self.TEXT, hint="chmod /srv/clients/acme")
                case "aiohttp":
                    raise web.HTTPConflict(text=self.TEXT)
                case "json":
                    headers = {"X-Error-Message": self.TEXT}
                    return web.json_response({"error": [self.TEXT]}, status=502, headers=headers)
            return web.Response(status=507, text=self.TEXT)

        return [web.get("/fails/{way}", fail)]


@pytest.mark.parametrize("way", ["ours", "aiohttp", "json", "text"])
def test_a_new_route_tells_a_stranger_no_path_and_no_secret(tmp_path: Path, way: str) -> None:
    async def run() -> None:
        async with running(tmp_path, services=[Failing]) as node:
            reply = await get(node, f"/fails/{way}")
            assert b"cannot use <path>: https://...@origin/a refused" in reply.body
            assert not re.search("acme|SECRET", f"{reply.headers} {reply.body!r}")
            login = {"Authorization": f"Bearer {node.guard.local_token}"}
            assert b"/srv/clients/my acme" in (await get(node, f"/fails/{way}", headers=login)).body

    asyncio.run(run())


def test_no_route_shows_the_secrets_of_an_origin(tmp_path: Path) -> None:
    origin = "http://127.0.0.1:9/SECRET0123456789abcdef/{oid}?token=SECRET"

    async def run() -> None:
        async with full_node(tmp_path, origins=(origin,)) as node:
            node.last_answers.record(origin, TemporaryError(f"{origin} is unavailable"))
            paths = [path for method, path in routes_of(node) if method == "GET"]
            answers = {path: (await get(node, path)).body for path in paths}
            assert b"127.0.0.1:9/.../{oid}" in answers["/metrics"]
            assert [path for path, body in answers.items() if b"SECRET" in body] == []

    asyncio.run(run())


@pytest.mark.parametrize(
    "stalled",
    [
        head_of("POST", BATCH, 400_000) + b" " * 300_000,
        b"GET /healthz HTTP/1.1\r\n" + b"".join(b"X-%d: %b\r\n" % (at, b"x" * 6000) for at in range(50)),
    ],
    ids=["body", "head"],
)
def test_stalled_requests_share_a_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stalled) -> None:
    """Three of them fit. The others are refused, and small requests on one connection never are."""
    monkeypatch.setattr(connection, "BUDGET_BYTES", 1_000_000)
    ended = list[bytes]()

    async def stall(node: PeerNode) -> None:
        async with sent(node, stalled) as reader:
            line = b""
            with suppress(ConnectionError):  # the reset may overtake the answer
                line = await reader.readline()
            ended.append(line)

    async def run() -> None:
        async with full_node(tmp_path) as node:
            tasks = [asyncio.create_task(stall(node)) for _ in range(10)]
            await until(lambda: len(ended) >= 7, within_s=20)
            body = b'{"operation":"download","objects":[]}'.ljust(20_000)
            reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
            for _ in range(100):
                writer.write(head_of("POST", BATCH, len(body)) + body)
                assert b" 200 " in await reader.readuntil(b'"sha256"}')
            writer.close()
            assert set(ended) <= {b"", b"HTTP/1.1 503 Service Unavailable\r\n"}
            assert len(ended) < len(tasks)
            for task in tasks:
                task.cancel()

    asyncio.run(run())


def test_clients_that_never_read_give_up_their_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SENDING_MAX", 2)
    monkeypatch.setattr(connection, "PATIENCE_S", 0.3)
    content = bytes(1_000_000)
    oid = hashlib.sha256(content).digest()

    async def run() -> None:
        loop = asyncio.get_running_loop()
        async with running(tmp_path / "root") as node:
            publish(node, tmp_path / "file", content)
            with socket.socket() as silent:
                silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                silent.setblocking(False)
                await loop.sock_connect(silent, ("127.0.0.1", node.port))
                await loop.sock_sendall(silent, head_of("POST", "/v1/files", 32 * 256) + oid * 256)
                await loop.sock_recv(silent, 1)
                assert (await get(node, "/v1/files", method="POST", body=oid)).body.endswith(content)
                size = 0
                with suppress(ConnectionError):
                    while block := await loop.sock_recv(silent, 1 << 20):
                        size += len(block)
                assert size < 5 * len(content)

    asyncio.run(run())


def test_a_doubled_first_slash_changes_no_answer(tmp_path: Path) -> None:
    """Clients send it if their endpoint ends with a slash."""

    async def main() -> None:
        async with full_node(tmp_path) as node:
            for path in (
                "/v1/status",
                "/v1/local/p2p/nodes",
                "/api/agent-harnesses",
                "/a/b/resolve/main/x?y=1",
            ):
                for headers in ({}, {"X-Forwarded-For": "192.0.2.1"}):
                    one, two = [await get(node, each, headers=headers) for each in (path, f"/{path}")]
                    assert two.status == one.status, path
            assert (await get(node, "//v1/status")).status == 200

    asyncio.run(main())
