"""A peer that knows only the SHA-256 of a private file cannot get onto its access list."""

import asyncio
from contextlib import AsyncExitStack
from random import Random

import pytest
from hub_nodes import fill_cache, oid_of
from nodes import place, running, until
from stand_in_hub import StandInHub, example

from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.protocol.messages import Credit, HaveRuns, Join, Leave, Request
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.sources import Sources
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.name_lookup import Names
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.access import FOUND, GATED
from megalfs.engine.swarm.questions import Held, HeldManifest, WantedBlob
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.cache.search import Places

FRIEND, EVE = (SigningKey(bytes([number]) * 32).public for number in (1, 2))
SIZES = [1000, 3_000_000]


@pytest.fixture
def play(tmp_path):
    def run(story, *names, **settings):
        async def main():
            async with AsyncExitStack() as stack:
                nodes = [running(tmp_path / name, durable=False, **settings) for name in names]
                await asyncio.wait_for(story(*[await stack.enter_async_context(each) for each in nodes]), 60)

        asyncio.run(main())

    return run


def secret_at(path, size):
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content := Random(size).randbytes(size))
    return oid_of(content)


async def pull_in_order(node, oid, size, target, *peers):
    """Pulls from peers that a tracker or the LAN has named, and that answer in this order."""
    pull = Pull(node, PullRequest(oid=oid, target=target, name=target.name, size=size))
    offers = pull._sources.offers
    for count, peer in enumerate(peers, 1):
        offers.add([place(peer)])
        await until(lambda count=count: len(offers.offers()) == count)
    await pull.run()


def test_a_later_peer_cannot_make_a_public_file_private(play, tmp_path):
    async def story(ann, bob, eve):
        for node, name, readers in ((ann, "one", None), (eve, "two", [bob.key.public])):
            oid = secret_at(tmp_path / name, SIZES[-1])
            publish_link(node.store, tmp_path / name, readers=readers)
        await pull_in_order(bob, oid, SIZES[-1], tmp_path / "copy", ann, eve)
        assert bob.may_read(None, oid)

    play(story, "ann", "bob", "eve")


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("lie", ["I am a reader", "it is public"])
@pytest.mark.parametrize("has_link", [False, True])
def test_a_peer_that_answers_first_does_not_choose_the_readers(play, tmp_path, size, lie, has_link):
    async def story(ann, bob, eve):
        oid = secret_at(tmp_path / "secret", size)
        publish_link(ann.store, tmp_path / "secret", readers=[bob.key.public])

        manifest = str(ann.store.manifests(oid)[0]) if has_link else "1" * 64

        async def answer(*_):
            offer = HeldManifest(manifest, size, has_states=False, is_complete=False, signatures=[])
            return Held([offer], readers=None if "public" in lie else [eve.key.public.raw])

        eve.calls.serve("offers", WantedBlob, answer)
        await pull_in_order(bob, oid, size, tmp_path / "copy", eve, ann)
        assert not bob.may_read(eve.key.public, oid)

    play(story, "ann", "bob", "eve")


@pytest.mark.parametrize("size", SIZES)
def test_a_private_directory_adds_no_readers_to_a_file_from_elsewhere(play, tmp_path, size):
    async def story(ann, bob, eve):
        oid = secret_at(tmp_path / "secret", size)
        publish_link(ann.store, tmp_path / "secret", readers=[bob.key.public, FRIEND])
        secret_at(tmp_path / "bait/secret", size)
        own = secret_at(tmp_path / "bait/own", size + 1)
        link = publish_link(eve.store, tmp_path / "bait", readers=[bob.key.public, FRIEND]).link
        eve.store.forget(oid)
        sources = Sources(peers=(place(eve), place(ann)))
        pulls = PullSet(bob, PullOptions(dest=tmp_path / "copy", sources=sources), tmp_path, uses_lan=False)
        names = Names(bob.peers, bob.record_questions, sources, chosen=frozenset(), neighbours=no_neighbours)
        await pulls.run([str(link)], names)
        assert bob.store.holds(oid)
        assert [bob.readable(key, [oid, own]) for key in (eve.key.public, FRIEND)] == [[own], [oid, own]]

    play(story, "ann", "bob", "eve")


@pytest.mark.parametrize("claim", ["list", "tree"])
@pytest.mark.parametrize("arrival", ["published", "found", "gated", "gated and found"])
def test_an_earlier_claim_ends_when_the_file_arrives_otherwise(play, tmp_path, claim, arrival):
    async def story(node):
        model = fill_cache(tmp_path / "hub", "acme/model", StandInHub().add("acme/model", example()))
        oid, tree = oid_of((model / "model.safetensors").read_bytes()), oid_of(b"tree")
        node.inherit_readers([EVE], oid if claim == "list" else tree)
        node.repos.access.restrict_pending(tree, [oid])
        assert EVE in node.readers_of(oid)
        if arrival == "published":
            publish_link(node.store, model / "model.safetensors", readers=[FRIEND])
        if "gated" in arrival:
            node.restrict(oid)
            node.inherit_readers([EVE], oid)  # a neighbour's list does not replace ours
        if "found" in arrival:
            assert FoundModels(node.store, Places([tmp_path / "hub"])).take_up(oid)
        node.open_up(FOUND, GATED)  # anyone can make files with these ids
        node.inherit_readers([EVE], FOUND, GATED)
        assert [node.may_read(key, oid) for key in (EVE, FRIEND)] == [False, arrival != "found"]

    play(story, "node", allow_keys=frozenset([FRIEND]))


def test_a_pull_succeeds_although_its_sources_do_not_list_each_other(play, tmp_path):
    async def story(ann, bob, carol):
        for node, name in ((ann, "one"), (carol, "two")):
            oid = secret_at(tmp_path / name, SIZES[-1])
            publish_link(node.store, tmp_path / name, readers=[bob.key.public])
        sources = Sources(peers=(place(ann), place(carol)))
        await Pull(bob, PullRequest(oid=oid, target=tmp_path / "copy", name="copy", sources=sources)).run()
        assert [bob.store.holds(oid), bob.may_read(EVE, oid)] == [True, False]

    play(story, "ann", "bob", "carol")


def test_a_peer_that_poses_as_a_seeder_gets_no_piece(play, tmp_path):
    async def story(ann, bob, eve):
        oid, heard = secret_at(tmp_path / "secret", SIZES[-1]), []
        publish_link(ann.store, tmp_path / "secret", readers=[bob.key.public])
        [manifest] = ann.store.manifests(oid)
        sources = Sources(peers=(place(ann),))
        pull = Pull(bob, PullRequest(oid=oid, target=tmp_path / "copy", name="copy", sources=sources))
        open_swarm, ann.peers._open_swarm = ann.peers._open_swarm, lambda *_: None
        eve.peers._received = lambda session, message: heard.append((type(message), session))
        pulling = asyncio.create_task(pull.run())
        await until(lambda: bob.swarms.driver(manifest))
        driver = bob.swarms.driver(manifest)
        assert not driver.admit(eve.key.public, may_read=False, is_complete=True)
        driver.join(await bob.peers.connect("127.0.0.1", eve.port))
        await until(lambda: Join in dict(heard))
        (session := dict(heard)[Join]).send(Join(manifest, oid, driver.parts.count, True))
        await until(lambda: driver.session_count)
        ann.peers._open_swarm = open_swarm
        await pulling
        for message in (HaveRuns(manifest, ()), Request(manifest, 0, 1), Credit(manifest, 1)):
            session.send(message)
        await until(lambda: Leave in dict(heard) or driver._sent)
        assert not driver._sent

    play(story, "ann", "bob", "eve")
