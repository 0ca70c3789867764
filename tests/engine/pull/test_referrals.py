"""Nodes that pull the same small files pass them on to each other."""

import asyncio
import socket
import threading
from contextlib import AsyncExitStack
from random import Random

import pytest
from helpers_access import give_reasons
from nodes import place, running, until, url

from megalfs.engine.names.lookup import Names
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.node.http import routes
from megalfs.engine.protocol.bulk import BulkPlan
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.small import bulk, leechers, small
from megalfs.engine.store.reasons import copy_for
from megalfs.engine.swarm.questions import REFERRALS, WantedReferrals
from megalfs.errors import NotFoundError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

COUNT, SIZE = 40, 20_000
TOTAL = COUNT * SIZE
NEVER_S = 600.0


class Scene:
    """A seeder with a directory of small files, and the nodes that pull it."""

    def __init__(self, directory, stack) -> None:
        self.directory, self.stack, self.stops = directory, stack, {}
        self.contents = {f"{number:02}": Random(number).randbytes(SIZE) for number in range(COUNT)}

    async def node(self, name, **settings):
        settings = {"discover": True, "durable": False} | settings
        own = await self.stack.enter_async_context(AsyncExitStack())
        self.stops[name] = own.aclose
        return await own.enter_async_context(running(self.directory / name, **settings))

    async def seed(self, **settings):
        (data := self.directory / "data").mkdir()
        for name, content in self.contents.items():
            (data / name).write_bytes(content)
        self.seeder = await self.node("seeder", **settings)
        self.link = publish_link(self.seeder.store, data).link
        self.oids = [self.seeder.store.oid_at(data / name) for name in self.contents]

    async def pull(self, node, sources=None):
        """Pulls the directory and compares it. Returns the tally."""
        sources = sources or Sources(peers=(place(self.seeder),))
        dest = self.directory / f"copy-{node.port}"
        pulls = PullSet(node, PullOptions(dest=dest, sources=sources), self.directory, uses_lan=False)
        names = Names(node.naming, sources, neighbours=no_neighbours)
        await asyncio.wait_for(pulls.run([str(self.link)], names), 60)
        assert {path.name: path.read_bytes() for path in dest.iterdir()} == self.contents
        return pulls.tally()

    async def claim(self, node):
        """Asks for referrals as a leecher does, and fetches nothing."""
        wanted = WantedReferrals([oid.raw for oid in self.oids], shares=True)
        return set((await node.calls.ask(place(self.seeder), REFERRALS, wanted)).leechers)

    @property
    def copies(self) -> int:
        """The whole copies that the seeder has sent."""
        return self.seeder.swarms.totals.bytes_served_http // TOTAL


@pytest.fixture
def play(tmp_path, monkeypatch):
    monkeypatch.setattr(small, "REFERRED_BYTES_MIN", TOTAL - 1)
    monkeypatch.setattr(leechers, "PATIENCE_S_MIN", NEVER_S)
    monkeypatch.setattr(bulk, "GATHER_S", 0.02)
    monkeypatch.setattr(leechers, "POLL_S_MIN", 0.02)

    def run(story, **settings):
        async def main():
            async with AsyncExitStack() as stack:
                scene = Scene(tmp_path, stack)
                await scene.seed(**settings)
                await story(scene)

        asyncio.run(main())

    return run


def test_one_copy_leaves_the_seeder(play):
    async def story(scene):
        nodes = [await scene.node(name) for name in "abcd"]
        await asyncio.gather(*map(scene.pull, nodes))
        assert TOTAL < scene.seeder.swarms.totals.bytes_served_http < 1.05 * TOTAL  # with the trees

    play(story)


def test_written_files_are_served_while_the_pull_waits_for_others(play, monkeypatch):
    async def story(scene):
        last, node = scene.oids[-1], await scene.node("puller")
        wanted = WantedReferrals([last.raw], shares=True)
        await (await scene.node("useless")).calls.ask(place(scene.seeder), REFERRALS, wanted)
        pulling = asyncio.create_task(scene.pull(node))
        await until(lambda: node.store.index.unknown(scene.oids) == {last})
        await scene.stops["useless"]()
        await pulling

    monkeypatch.setattr(bulk, "GATHER_S", 0.001)
    monkeypatch.setattr(bulk, "RECORDING_SHARE", 0.01)
    monkeypatch.setattr("megalfs.engine.protocol.bulk.OIDS_MAX", 1)
    play(story)


def test_a_tracker_stands_in_for_discovery(play):
    async def story(scene):
        first, second = [await scene.node(name, discover=False) for name in "ab"]
        listed = Sources(trackers=(url(scene.seeder),))
        await scene.pull(first, listed)
        assert (await scene.pull(second, listed)).by_peer[str(place(first))] == TOTAL

    play(story, discover=False, is_tracker=True)


@pytest.mark.parametrize(
    ("of_seeder", "of_first", "of_second"),
    [({"discover": False}, {}, {}), ({}, {"share": False}, {}), ({}, {}, {"discover": False})],
)
def test_settings_turn_referrals_off(play, of_seeder, of_first, of_second):
    async def story(scene):
        await scene.pull(await scene.node("first", **of_first))
        await scene.pull(await scene.node("second", **of_second))
        assert scene.copies == 2

    play(story, **of_seeder)


@pytest.mark.parametrize("fault", ["fetches nothing", "is silent"])
def test_a_useless_leecher_only_delays_the_files(play, monkeypatch, fault):
    async def story(scene):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            advertise = HostPort(*silent.getsockname()) if fault == "is silent" else None
            monkeypatch.setattr("megalfs.engine.net.reach.check_endpoint", lambda *_: None)
            await scene.claim(await scene.node("useless", advertise=advertise))
            assert list((await scene.pull(await scene.node("puller"))).by_peer) == [str(place(scene.seeder))]

    monkeypatch.setattr(leechers, "PATIENCE_S_MIN", 0.1)
    play(story)


def test_the_seeder_may_close_a_connection_while_the_pull_waits(play, monkeypatch):
    async def story(scene):
        await scene.claim(await scene.node("useless"))
        await scene.pull(await scene.node("puller"))

    def without_retries(node, peers, sizes, wanted, _wait_s, **more):
        return bulk.BulkPull(node, peers, sizes, wanted, 0.0, **more)

    monkeypatch.setattr(small, "BulkPull", without_retries)
    monkeypatch.setattr("megalfs.engine.node.front_door.FIRST_WORDS_S_MAX", 3.0)
    monkeypatch.setattr(leechers, "PATIENCE_S_MIN", 4.0)
    play(story)


def test_a_leecher_outlasts_the_seeder(play, monkeypatch):
    async def story(scene):
        first = await scene.node("first")
        await scene.pull(first)
        read, may_send = routes.read_group, threading.Event()

        def late(index, *args, **more):
            assert index is not first.store.index or may_send.wait(60)
            return read(index, *args, **more)

        monkeypatch.setattr(routes, "read_group", late)
        referred, refer = [], BulkPlan.refer
        monkeypatch.setattr(BulkPlan, "refer", lambda *args: referred.append(refer(*args)))
        pulling = asyncio.create_task(scene.pull(await scene.node("second")))
        await until(lambda: len(referred) == COUNT)
        await scene.stops["seeder"]()
        may_send.set()
        assert (await pulling).by_peer[str(place(first))] == TOTAL

    play(story)


def test_a_referral_cannot_lead_to_another_program_of_this_machine(play, monkeypatch):
    async def story(scene):
        with socket.create_server(("127.0.0.1", 0)) as program:
            await scene.claim(await scene.node("stranger", advertise=HostPort(*program.getsockname())))
            await scene.pull(await scene.node("puller"))
            program.setblocking(False)
            with pytest.raises(BlockingIOError):
                program.accept()

    for table in ("_named", "_led"):  # an earlier test may have named the port that the kernel assigns now
        monkeypatch.setattr(f"megalfs.engine.net.reach.{table}", set())
    play(story)


def test_wrong_bytes_of_a_leecher_are_rejected(play, monkeypatch):
    async def story(scene):
        liar = await scene.node("liar")
        await scene.pull(liar)
        monkeypatch.setattr(liar.store.index, "first_files", lambda _: {})
        monkeypatch.setattr(liar.store, "read_bytes", lambda *_, **__: bytes(SIZE))
        assert list((await scene.pull(await scene.node("puller"))).rejected) == [str(place(liar))]

    play(story)


def test_private_files_stay_private(play):
    async def story(scene):
        first, second, stranger = [await scene.node(name) for name in ("first", "second", "stranger")]
        readers = {each.key.public for each in (scene.seeder, first, second)}
        give_reasons(scene.seeder.store, scene.oids, copy_for(map(str, readers)))
        assert await scene.claim(stranger) == {""}
        await scene.pull(first)
        assert await scene.claim(stranger) == {""}
        assert (await scene.pull(second)).by_peer[str(place(first))] == TOTAL
        assert not any(second.may_read(stranger.key.public, oid) for oid in scene.oids)

    play(story)


def test_a_leecher_cannot_make_public_files_private(play):
    async def story(scene):
        first, second = await scene.node("first"), await scene.node("second")
        await scene.pull(first)
        give_reasons(first.store, scene.oids, copy_for([str(second.key.public)]))
        assert (await scene.pull(second)).by_peer[str(place(first))] == TOTAL
        assert all(second.may_read(None, oid) for oid in scene.oids)

    play(story)


def test_a_node_refers_only_for_blobs_that_it_has(play):
    async def story(scene):
        first, second = await scene.node("first"), await scene.node("second")
        scene.seeder = await scene.node("empty")
        assert [await scene.claim(first), await scene.claim(second)] == [{""}, {""}]
        scene.seeder = await scene.node("closed", discover=False)
        with pytest.raises(NotFoundError):
            await scene.claim(first)

    play(story)


def test_the_seeder_is_found_among_many_peers(play, monkeypatch):
    async def story(scene):
        others = [place(await scene.node(name)) for name in "abc"]
        await scene.pull(await scene.node("puller"), Sources(peers=(*others, place(scene.seeder))))
        await until(lambda: scene.seeder.swarms.totals.bulk_answers > 0, within_s=5)

    for module in (bulk, small):
        monkeypatch.setattr(module, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(small, "HOLDER_S", NEVER_S)
    play(story)
