"""The promises of docs/security.md about a node's answers."""

import asyncio
import socket
import sqlite3
from contextlib import AsyncExitStack, closing
from random import Random

import pytest
from aiohttp import web
from hub_nodes import hub_node, oid_of
from msgspec.structs import replace
from nodes import get, keeper, place, running, states, until, url
from stand_in_hub import StandInHub, example

from megalfs.engine.chunk.growing import Growing
from megalfs.engine.node.http import routes
from megalfs.engine.node.http.routes import Routes
from megalfs.engine.node.reload import apply
from megalfs.engine.protocol.messages import Join, PeerAddress, PeerExchange
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.publish.ingest import publish
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import gated
from megalfs.engine.swarm.questions import (
    MANIFEST,
    MEANING,
    OFFERS,
    Held,
    HeldManifest,
    WantedManifest,
    WantedMeaning,
)
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.fleet.service import FLEET_STATE, FleetService
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.proxy.gateway import HubGateway
from megalfs.lfs.service import LfsService
from megalfs.syntax.sources import Sources

FRIEND = SigningKey(bytes([1]) * 32).public
SIZE = 9_000_000
CONTENT = Random(1).randbytes(SIZE)
OID = oid_of(CONTENT)


@pytest.fixture
def play(tmp_path):
    """Runs a story, which gets a function that starts nodes."""

    def run(story):
        async def main():
            async with AsyncExitStack() as stack:

                def start(name, **more):
                    return stack.enter_async_context(running(tmp_path / name, durable=False, **more))

                await asyncio.wait_for(story(start), 30)

        asyncio.run(main())

    return run


@pytest.fixture
def secret(tmp_path):
    (path := tmp_path / "model/secret").parent.mkdir()
    path.write_bytes(CONTENT)
    return path


def offer_growing(node):
    """Needs only the SHA-256 and the size."""

    async def answer(*_):
        manifest = str(Growing.of(OID, SIZE, node.key).id)
        return Held([HeldManifest(manifest, SIZE, has_states=True, is_complete=False, signatures=[])])

    node.calls.serve(OFFERS, answer)


def test_a_copy_stays_private_if_strangers_offer_a_growing_blob(play, tmp_path, secret):
    async def story(start):
        ann, bob, *eves = [await start(name) for name in ("ann", "bob", "eve", "eve2")]
        publish_link(ann.store, secret, readers=[bob.key.public])
        pull = Pull(bob, PullRequest(oid=OID, target=tmp_path / "copy", name="copy", size=SIZE))
        offers = pull._sources.offers
        for eve in eves:  # two, so that their offer ranks first
            offer_growing(eve)
        for count, peer in enumerate([*eves, ann], 1):
            offers.add([place(peer)])
            await until(lambda count=count: len(offers.offers()) == count)
        await pull.run()
        reply = await get(bob, f"/v1/file/{OID}")
        assert (reply.status, reply.body == CONTENT) == (404, False)

    play(story)


def test_a_copy_stays_private_if_its_source_comes_from_peer_exchange(play, tmp_path, secret):
    async def story(start):
        ann, bob, eve = await start("ann"), await start("bob", discover=True), await start("eve")
        publish_link(ann.store, secret, readers=[bob.key.public])
        offer_growing(eve)
        received = eve.peers.dispatcher.received

        def refer(session, message):
            if isinstance(message, Join):
                session.send(
                    PeerExchange(message.manifest, (PeerAddress("127.0.0.1", ann.port, b"\xff" * 16),))
                )
            received(session, message)

        eve.peers.dispatcher.received = refer
        sources = Sources(peers=(place(eve),))
        await Pull(bob, PullRequest(oid=OID, target=tmp_path / "copy", name="copy", sources=sources)).run()
        reply = await get(bob, f"/v1/file/{OID}")
        assert (reply.status, reply.body == CONTENT) == (404, False)

    play(story)


@pytest.mark.parametrize(
    ("ours", "theirs", "joins"),
    [(None, None, True), (None, [], False), ([FRIEND], [], False), ([FRIEND], [FRIEND], True)],
)
def test_an_uninvited_source_joins_only_if_it_admits_our_readers(play, tmp_path, secret, ours, theirs, joins):
    async def story(start):
        ann, bob, eve = await start("ann"), await start("bob"), await start("eve")
        publish_link(ann.store, secret, readers=None if theirs is None else [bob.key.public, *theirs])
        offer_growing(eve)
        growing, sources = Growing.of(OID, SIZE, bob.key), Sources(peers=(place(eve),))
        pull = Pull(bob, PullRequest(oid=OID, target=tmp_path / "copy", name="copy", sources=sources))
        if ours:
            pull.arrival.narrow(ours)
        pulling = asyncio.create_task(pull.run())
        await until(lambda: bob.swarms.driver(growing.id))
        driver = ann.swarms.open(Join(growing.id, OID, growing.parts.count, True))
        bob.peers.dispatcher._open_swarm = lambda *_: bob.swarms.driver(
            growing.id
        )  # as if Ann were on every list
        left = driver.join(await ann.peers.connect("127.0.0.1", bob.port))
        await until(lambda: left.is_set() or pulling.done())
        assert pull.tally().bytes_fetched == SIZE * joins
        pulling.cancel()
        await asyncio.gather(pulling, return_exceptions=True)

    play(story)


@pytest.mark.parametrize("is_private", [True, False])
def test_chunks_of_a_file_with_fewer_readers_wait_for_the_proof(play, tmp_path, is_private):
    """The new file begins with the bytes of Bob's own, and its seeder is not there yet."""
    own = Random(2).randbytes(3_000_000)
    (tmp_path / "own").write_bytes(own)
    (tmp_path / "new").write_bytes(content := own + Random(3).randbytes(3_000_000))

    async def story(start):
        ann, bob = await start("ann"), await start("bob", trusted_keys=frozenset())
        publish_link(bob.store, tmp_path / "own", readers=[FRIEND] if is_private else None)
        oid, gate, opened = (
            publish_link(ann.store, tmp_path / "new").oid,
            asyncio.Event(),
            ann.peers.dispatcher._open_swarm,
        )
        ann.peers.dispatcher._open_swarm = lambda *asked: opened(*asked) if gate.is_set() else None
        sources = Sources(peers=(place(ann),), keys=frozenset({ann.key.public}))
        pull = Pull(bob, PullRequest(oid=oid, target=tmp_path / "copy", name="copy", sources=sources))
        pulling = asyncio.create_task(pull.run())
        await until(lambda: (attempt := pull._attempt) and attempt._local and not attempt._local.is_alive())
        await asyncio.sleep(0)
        reply = await get(bob, f"/v1/file/{oid}", headers={"Range": "bytes=0-99"})
        assert (reply.body == own[:100]) != is_private
        gate.set()
        await pulling
        assert pull.tally().bytes_reused > 2_000_000
        assert (await get(bob, f"/v1/file/{oid}")).body == content

    play(story)


def test_a_foreign_tracker_learns_no_path_and_no_closed_name(play, tmp_path, secret):
    async def story(start):
        tracker, heard = await start("tracker", is_tracker=True, services=[FleetService]), []

        async def record(asker, state):
            heard.append(state)
            return await tracker.services[0]._record_report(asker, state)

        tracker.calls.serve(FLEET_STATE, record)
        gpu = await start(
            "gpu",
            trackers=(url(tracker),),
            keep=("closed", "open"),
            services=[keeper(tmp_path / "hf"), FleetService],
        )
        (tmp_path / "w").write_bytes(b"w")
        publish_link(gpu.store, secret, name="closed", readers=[FRIEND])
        publish_link(gpu.store, tmp_path / "w", name="open", readers=())
        await until(lambda: set(states(gpu.keeping()).values()) == {"ready"})
        await until(lambda: heard and {each.state for each in heard[-1].kept} == {"ready"})
        assert [each.name for each in heard[-1].kept] == ["open", "hf/(private)"]
        assert str(tmp_path) not in repr(heard)

    play(story)


def test_other_local_users_see_no_file_names(play, secret, monkeypatch):
    async def story(start):
        ann = await start("ann", services=[FleetService])
        publish_link(ann.store, secret)
        assert b"secret" in (await get(ann, "/v1/served")).body
        monkeypatch.setattr("megalfs.engine.node.http.callers.owner_of", lambda *_, **__: 54321)
        assert [each["name"] for each in (await get(ann, "/v1/served")).json()["files"]] == ["(hidden)"]

    play(story)


def test_a_stream_into_a_partial_file_brings_its_readers(play, tmp_path, secret):
    async def story(start):
        ann, bob, eve = await start("ann"), await start("bob"), await start("eve")
        publish_link(ann.store, secret, readers=[bob.key.public])
        offer_growing(eve)
        pull = Pull(bob, PullRequest(oid=OID, target=tmp_path / "copy", name="copy", size=SIZE))
        for count, peer in enumerate([eve, ann], 1):
            pull._sources.offers.add([place(peer)])
            await until(lambda count=count: len(pull._sources.offers.offers()) == count)
        assert await pull._stream_missing(Growing.of(OID, SIZE, bob.key))
        await pull._close()
        assert not bob.may_read(None, OID)

    play(story)


@pytest.mark.parametrize("readers", [None, [FRIEND]], ids=["public", "private"])
def test_a_request_with_the_wrong_oid_drops_no_manifest(play, secret, readers):
    async def story(start):
        ann, eve = await start("ann"), await start("eve")
        link = publish_link(ann.store, secret, readers=readers).link
        ann.store.manifests._decoded.clear()  # as after a restart
        with pytest.raises(MegalfsError):
            await eve.calls.ask(place(ann), MANIFEST, WantedManifest(bytes(32), link.manifest.raw, 0))
        assert [each.manifest for each in ann.swarms.offers(OID)] == [str(link.manifest)]

    play(story)


def test_a_follower_does_not_reveal_the_name_of_a_private_file(play, tmp_path, secret):
    """The file exceeds the quota, so its access list never arrives."""

    async def story(start):
        ann, tracker = await start("ann"), await start("tracker", is_tracker=True)
        bob = await start(
            "bob", services=[keeper(tmp_path / "hub")], keep_dir=str(tmp_path / "models"), keep_quota=1000,
            peers=(place(ann),), trackers=(url(tracker),), trusted_keys=frozenset([ann.key.public]),
        )  # fmt: skip
        publish_link(ann.store, secret, name="m", readers=[bob.key.public])
        body = b'{"names":["m"],"who":"","until":null,"dir":"","again":true}'
        await get(bob, "/v1/local/keep", method="POST", body=body)
        assert states(bob.keeping()) == {"m": "failed"}
        await bob.announcer._announce(url(tracker), bob.announcer._announcements()[0])
        replies = [await get(each, "/v1/names?name=m&key=any") for each in (ann, bob, tracker)]
        assert [str(OID).encode() in each.body for each in replies] == [False, False, False]

    play(story)


@pytest.mark.parametrize("service", ["meaning", "manifest"])
def test_a_refusal_does_not_name_a_private_file(play, secret, service):
    async def story(start):
        ann, eve = await start("ann"), await start("eve")
        link = publish_link(ann.store, secret, readers=[FRIEND]).link
        ann.swarms.offers(OID)  # a reader has asked
        questions = {
            "meaning": WantedMeaning(str(OID)[:12]),
            "manifest": WantedManifest(bytes(32), link.manifest.raw, 0),
        }
        with pytest.raises(NotFoundError) as refused:
            await eve.calls.ask(
                place(ann), {"meaning": MEANING, "manifest": MANIFEST}[service], questions[service]
            )
        assert str(OID) not in str(refused.value)

    play(story)


@pytest.mark.parametrize(
    ("method", "path", "allow_keys"),
    [
        ("GET", "/v1/peers/{}", ()),
        ("GET", "/v1/file/{}/chunks", ()),
        ("GET", "/v1/file/{}/manifests", ()),
        ("GET", "/v1/file/{:.12}/manifests", ()),
        ("PUT", "/x.git/info/lfs/objects/{}", [FRIEND]),
    ],
)
def test_a_private_file_gets_the_same_answer_as_a_missing_one(play, secret, method, path, allow_keys):
    async def story(start):
        ann = await start("ann", services=[LfsService], allow_keys=frozenset(allow_keys))
        missing = await get(ann, path.format(str(OID)), method=method)
        publish_link(ann.store, secret, readers=[FRIEND])
        private = await get(ann, path.format(str(OID)), method=method)
        assert (private.status, private.body) == (missing.status, missing.body)

    play(story)


def test_a_running_bulk_answer_leaves_out_a_file_that_turns_private(play, tmp_path, monkeypatch):
    contents = [Random(number).randbytes(500_000) for number in range(2)]
    read_blobs = routes.read_blobs

    def closing_the_second(store, *more):
        blocks = read_blobs(store, *more)
        yield next(blocks)
        publish_link(store, tmp_path / "1", readers=[FRIEND])
        yield from blocks

    async def story(start):
        ann = await start("ann")
        for number, content in enumerate(contents):
            (tmp_path / str(number)).write_bytes(content)
            publish_link(ann.store, tmp_path / str(number))
        answer = await get(ann, "/v1/files", method="POST", body=b"".join(oid_of(x).raw for x in contents))
        assert [each in answer.body for each in contents] == [True, False]

    monkeypatch.setattr(routes, "read_blobs", closing_the_second)
    monkeypatch.setattr(routes, "ACCESS_CHECK_S", 0)
    play(story)


def test_a_writer_can_upload_a_private_object_when_the_batch_asks_for_it(play, secret):
    async def story(start):
        ann = await start("ann", services=[LfsService])
        publish_link(ann.store, secret, readers=[FRIEND])
        body = f'{{"operation":"upload","objects":[{{"oid":"{OID}","size":{SIZE}}}]}}'.encode()
        batch = await get(ann, "/x.git/info/lfs/objects/batch", method="POST", body=body)
        assert "upload" in batch.json()["objects"][0]["actions"]
        assert (await get(ann, f"/x.git/info/lfs/objects/{OID}", method="PUT", body=CONTENT)).status == 200

    play(story)


def test_a_page_at_a_name_that_begins_like_ours_cannot_steer(play, tmp_path, secret):
    async def story(start):
        ann = await start("ann", services=[keeper(tmp_path / "hub")], keep_dir=str(tmp_path / "models"))
        publish_link(ann.store, secret, name="m")
        body = f'{{"names":["m"],"who":"","until":null,"dir":"{tmp_path}/chosen","again":true}}'.encode()
        for host in ("eve.lan", f"{socket.gethostname().partition('.')[0]}.eve.lan"):
            headers = {"Host": host, "Origin": f"http://{host}"}
            reply = await get(ann, "/v1/local/keep", method="POST", body=body, headers=headers)
            assert (reply.status == 200, (tmp_path / "chosen/m").exists()) == (False, False), host

    play(story)


@pytest.mark.parametrize("host", ["[::ffff:7f00:1]", socket.gethostname()], ids=["mapped", "name"])
def test_an_image_in_a_foreign_page_starts_no_download(tmp_path, host):
    """Browsers send no Sec-Fetch headers to these hosts over http, and no Origin for an image."""

    async def run(hub):
        async with hub_node(tmp_path, hub.url) as node:
            headers = {"Host": host, "Accept-Language": "en", "User-Agent": "Mozilla/5.0"}
            reply = await get(node, "/acme/model/resolve/main/model.safetensors", headers=headers)
            assert reply.status == 403
            del headers["Accept-Language"]  # as PowerShell
            assert (await get(node, "/acme/model/resolve/main/config.json", headers=headers)).status == 200

    with StandInHub().running() as hub:
        hub.add("acme/model", example())
        asyncio.run(run(hub))


@pytest.mark.parametrize("is_added", [True, False])
def test_gated_files_follow_allow_keys(play, secret, is_added):
    async def story(start):
        before, after = (frozenset(), frozenset([FRIEND]))[:: 1 if is_added else -1]
        ann = await start("ann", allow_keys=before)
        publish(ann.store, secret, why=given(gated()))
        apply(ann, replace(ann.settings, allow_keys=after))
        assert (ann.guard.is_allowed_key(FRIEND) and ann.may_read(FRIEND, OID)) is is_added

    play(story)


def test_gated_files_follow_allow_keys_while_the_database_is_busy(play, secret, monkeypatch):
    monkeypatch.setattr("megalfs.engine.store.repo_db.BUSY_S_MAX", 0.01)

    async def story(start):
        ann = await start("ann", allow_keys=frozenset([FRIEND]))
        publish(ann.store, secret, why=given(gated()))
        with closing(sqlite3.connect(ann.store.root.path / "repos.sqlite")) as other:
            other.execute("BEGIN IMMEDIATE")
            apply(ann, replace(ann.settings, allow_keys=frozenset()))
            assert not ann.may_read(FRIEND, OID)

    play(story)


@pytest.mark.parametrize("name", ["x.git/info/lfs/y", "x/resolve/y"])
def test_a_path_that_resembles_another_route_needs_a_listed_key(tmp_path, name):
    def gateway(node):
        return HubGateway(node, HfCache(tmp_path / "hub"), {})

    async def run():
        async with running(
            tmp_path / "ann", services=[LfsService, gateway], allow_keys=frozenset([FRIEND])
        ) as ann:
            assert (await get(ann, f"/v1/names/{ann.key.public}/{name}")).status == 401

    asyncio.run(run())


def test_a_full_name_in_the_hosts_file_is_local(play, tmp_path, monkeypatch):
    name = f"{socket.gethostname().partition('.')[0]}.lab.lan"
    monkeypatch.setattr("megalfs.engine.node.http.callers.HOSTS_FILE", tmp_path / "hosts")
    (tmp_path / "hosts").write_text(f"127.0.1.1\t{name}\n")

    async def story(start):
        assert (await get(await start("ann"), "/metrics", headers={"Host": name})).status == 200

    play(story)


def test_a_join_that_crosses_a_leave(play, tmp_path, secret):
    async def story(start):
        ann, bob, eve = await start("ann"), await start("bob"), await start("eve")
        publish_link(ann.store, secret)
        offer_growing(eve)
        growing = Growing.of(OID, SIZE, bob.key)
        pull = Pull(
            bob,
            PullRequest(oid=OID, target=tmp_path / "copy", name="copy", sources=Sources(peers=(place(eve),))),
        )
        task = asyncio.create_task(pull.run())
        await until(lambda: bob.swarms.driver(growing.id))
        real, joins = ann.peers.dispatcher.received, []

        def received(session, message):
            if isinstance(message, Join):
                if not joins:
                    ann.swarms.remove(growing.id)  # closed while Bob's Join was on its way
                joins.append(message)
            real(session, message)

        ann.peers.dispatcher.received = received
        ann.swarms.open(Join(growing.id, OID, growing.parts.count, True)).join(
            await ann.peers.connect("127.0.0.1", bob.port)
        )
        await asyncio.wait([task], timeout=10)
        got = pull.tally().bytes_fetched, pull.snapshot().peer_count
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert got[0] == SIZE, got

    play(story)


def test_a_failed_stream_restricts_nothing(play, tmp_path, monkeypatch):
    small = CONTENT[:1000]
    oid = oid_of(small)
    real = Routes.file
    bad = []
    hits = []

    async def file(self, request):
        if self._node in bad:
            hits.append(1)
            return web.Response(body=bytes(1000), headers={"Megalfs-Readers": str(FRIEND)})
        return await real(self, request)

    monkeypatch.setattr(Routes, "file", file)

    async def story(start):
        ann, bob, eve = await start("ann"), await start("bob"), await start("eve")
        bad.append(eve)
        (path := tmp_path / "p").write_bytes(small)
        pull = Pull(bob, PullRequest(oid=oid, target=tmp_path / "copy", name="copy", size=1000))
        for count, peer in enumerate((eve, ann), 1):
            publish_link(peer.store, path)
            pull._sources.offers.add([place(peer)])
            await until(lambda count=count: len(pull._sources.offers.offers()) == count)
        await pull.run()
        assert hits
        assert bob.may_read(None, oid)

    play(story)


def test_a_private_version_does_not_hide_a_newer_public_one(play, tmp_path, secret):
    (key := tmp_path / "cluster").write_text("ab" * 32)

    async def story(start):
        ann, head = [await start(name, cluster_secret=str(key), is_tracker=True) for name in ("ann", "head")]
        for readers, content in (([FRIEND], b"old"), ([], b"new")):
            secret.write_bytes(content)
            publish_link(ann.store, secret, name="m", readers=readers)
            for parts in ann.announcer._announcements():
                await ann.announcer._announce(url(head), parts)
        [found] = head.names.names_of("m", asker=ann.key.public, is_any=True)
        assert found.record.oid == oid_of(b"new")

    play(story)
