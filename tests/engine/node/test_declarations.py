"""Walks every declared call and local route of a whole node, as each kind of caller."""

import asyncio
import re
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from nodes import get, keeper, place, running

import megalfs
from megalfs.catalogs.aliases import AliasService
from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.net.web.reader import Reader
from megalfs.engine.net.web.webseed import Origin
from megalfs.engine.node.http import callers
from megalfs.engine.node.http.control_routes import control_routes
from megalfs.engine.node.http.local_routes import LocalRoute, users_by_path
from megalfs.engine.node.unnamed import UnnamedFile
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm import calls
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, UsageError
from megalfs.fleet.service import FleetService
from megalfs.fleet.versions import VersionsService
from megalfs.forge.repos.p2p import P2pOptions
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.proxy.gateway import HubGateway
from megalfs.remotes.service import repo_layer
from megalfs.send.protocol import STOP
from megalfs.send.sender import SendingNode
from megalfs.stored.service import CheckpointService
from megalfs.syntax.hostport import HostPort

# A new call or route is expected to be closed, until it is added here.
OPEN_CALLS = {
    *("offers", "manifest", "referrals", "names", "news", "meaning", "changes", "settled", "announce", "peers"),
    *("whole", "hub", "about", "commits", "dht-announce-for", "remarks", "ended"),
    *("send-begin", "send-open", "send-report", "send-stop"),
}  # fmt: skip
ROUTES_OF_ALL_USERS = {"/v1/local/keep", "/v1/local/versions", "/v1/local/service", "/v1/local/chunks"}


async def admitted(asker, node) -> set[str]:
    """The calls that reach the decoder. Their body is malformed, so no handler runs."""
    found = set()
    for name, service in node.calls._services.items():
        with pytest.raises((UsageError, NotAuthorisedError)) as refused:
            await asker.calls.ask(place(node), service.declared, msgspec.Raw(b"\xc0"))
        if refused.type is UsageError:
            found.add(name)
    return found


def all_declared() -> set[str]:
    """The names of all calls in the source."""
    texts = (path.read_text() for path in Path(megalfs.__file__).parent.rglob("*.py"))
    return {
        name for text in texts for name in re.findall(r'^\w+ = RemoteCall\(\s*"([\w-]+)"', text, re.MULTILINE)
    }


def test_each_caller_reaches_only_what_is_declared_for_it(tmp_path, monkeypatch):
    secret = tmp_path / "secret"
    secret.write_text("ab" * 32)
    secret.chmod(0o600)
    monkeypatch.setattr(calls, "is_loopback", lambda _: False)  # the callers are other machines
    services = [repo_layer(P2pOptions()), keeper(tmp_path / "hub")]
    services += [lambda node: HubGateway(node, HfCache(tmp_path / "hub"), {})]
    services += [AliasService, FleetService, VersionsService, CheckpointService]

    async def walk() -> None:
        async with AsyncExitStack() as stack:

            async def start(name, **settings):
                return await stack.enter_async_context(running(tmp_path / name, **settings))

            stranger, listed = await start("stranger"), await start("listed")
            member = await start("member", cluster_secret=str(secret))
            node = await start(
                "node", services=services, cluster_secret=str(secret), allow_keys=frozenset([listed.key.public]),
                operator_key=SigningKey(b"o" * 32).public, keep_dir=str(tmp_path / "models"),
            )  # fmt: skip
            declared = set(node.calls._services)
            (tmp_path / "plan").write_text("a plan")
            store = stack.enter_context(Store(Root.open(tmp_path / "sender", create=True)))
            sender = SendingNode(
                store, Settings(discover=False), publish_link(store, tmp_path / "plan"), print
            )
            stack.push_async_callback(sender.close)
            await sender.start(HostPort("127.0.0.1", 0), http=http_server)
            of_sender = set(sender.calls._services)
            assert await admitted(stranger, sender) == of_sender & OPEN_CALLS
            # Only a receiver serves this one, and only while it pulls.
            stranger.calls.serve(STOP, None)
            assert "send-stop" in await admitted(listed, stranger)
            assert declared | of_sender | {"send-stop", "ping"} == all_declared()  # a ping has no handler
            assert await admitted(member, node) == declared
            assert await admitted(listed, node) == declared & OPEN_CALLS
            with pytest.raises(MegalfsError):
                await stranger.calls.ping(place(node))
            assert await admitted(stranger, member) == set(member.calls._services) & OPEN_CALLS

            table = [*control_routes(node), *(route for each in node.services for route in each.routes())]
            for uid, expected in ((54321, ROUTES_OF_ALL_USERS), (None, set())):  # another user; unknown
                monkeypatch.setattr(callers, "owner_of", lambda *_, uid=uid, **__: uid)
                assert expected == {
                    route.path
                    for route in table
                    if isinstance(route, LocalRoute)
                    and (await get(node, route.path.replace("{repo}", "x"), method=route.method)).status
                    != 401
                }

    asyncio.run(walk())


def test_only_members_read_a_file_that_has_no_oid_yet(tmp_path):
    (secret := tmp_path / "secret").write_text("ab" * 32)
    secret.chmod(0o600)
    (path := tmp_path / "arriving").write_bytes(b"0123456789")

    async def read(asker, node) -> bytes:
        await asker.calls.ping(place(node))
        origin = Origin(f"http://{place(node)}/v1/unnamed/01", proxies={}, private=asker.key)
        return await asyncio.to_thread(Reader(origin, 20, asker.limits.all_down).read, 2, 5)

    async def walk() -> None:
        async with (
            running(tmp_path / "node", cluster_secret=str(secret)) as node,
            running(tmp_path / "member", cluster_secret=str(secret)) as member,
            running(tmp_path / "stranger") as stranger,
        ):
            with node.unnamed.offering(b"\1", UnnamedFile(path, 20, lambda: 10)):
                assert await read(member, node) == b"23456"
                assert (await get(node, "/v1/unnamed/01")).status == 404
                with pytest.raises(NotFoundError):
                    await read(stranger, node)

    asyncio.run(walk())


def test_a_local_route_without_its_users_is_not_served():
    async def handler(_: web.Request) -> web.Response:
        return web.Response()

    with pytest.raises(ValueError, match="/v1/local/new"):
        users_by_path([web.post("/v1/local/new", handler)])
