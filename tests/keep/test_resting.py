"""A member asks nothing about its names while nothing changes, and still misses no change."""

import asyncio
from contextlib import AsyncExitStack
from functools import wraps
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from msgspec import msgpack
from nodes import keeper, publish, running, states, until, url

from megalfs.engine.protocol.tracker import NameTable, TrackerTable
from megalfs.engine.store.name_owners import NameOwner, NameOwners
from megalfs.fleet.core.machines import Fleet
from megalfs.fleet.service import FleetService
from megalfs.keep.versions import is_whole

LOOKUPS = {"names", "news", "member-names"}


@pytest.fixture(autouse=True)
def quick(monkeypatch, tmp_path):
    for name in (
        "keep.following.LOOK_S",
        "keep.watching.SPREAD_S",
        "keep.watching.HELD_S",
        "engine.names.changes.HELD_S",
        "engine.swarm.announcer.INTERVAL_S",
        "engine.swarm.announcer.RETRY_S",
        "engine.swarm.announcer.STORE_POLL_S",
    ):
        monkeypatch.setattr(f"megalfs.{name}", 0.1)
    monkeypatch.setattr("megalfs.keep.remark_copies.PAUSES_S", ())
    monkeypatch.setattr("megalfs.fleet.core.machines.Fleet._interval_s", lambda *_: 0.1)
    monkeypatch.chdir(tmp_path)


class Site:
    """A tracker that notes its calls, a publisher, and `gpu`, which keeps m and more."""

    async def start(self, stack):
        self.stack, self.calls, self.loses = stack, [], lambda _: False
        Path("secret").write_text("ab" * 32)
        self.settings = {"cluster_secret": str(Path("secret").absolute()), "follow_cluster": True}
        self.head = await self.member("head", is_tracker=True, services=[FleetService])
        self.settings["trackers"], reply = (url(self.head),), self.head.calls._reply

        async def noted(asker, service, body):
            self.calls.append((asker.key, service, msgpack.decode(body)))
            answer = await reply(asker, service, body)
            if asker.key != self.store.key.public and self.loses((service, msgpack.decode(answer))):
                await asyncio.Event().wait()
            return answer

        self.head.calls._reply = noted
        self.store = await self.member("store")
        for name in "mn":
            self.publish(name, "1")
        await until(lambda: self.is_announced("n"))
        self.gpu = await self.keeper("gpu", "m", "n@canary", "later")
        await until(lambda: self.has("m", "1") and self.has("n", "1"))
        await self.rest(self.gpu)

    async def member(self, name, **more):
        return await self.stack.enter_async_context(running(Path(name).absolute(), **self.settings, **more))

    async def keeper(self, name, *kept):
        return await self.member(name, keep=kept, services=[keeper(Path("cache").absolute()), FleetService])

    def publish(self, name, text, by=None):
        publish(by or self.store, Path(f"{name}-{text}").absolute(), f"{name}{text}".encode(), name=name)

    def is_announced(self, name):
        return self.head.announcer.names(name, keys=set(), is_any=True, asker=self.head.key.public)

    def has(self, name, text):
        path = Path("gpu/models", name)
        return path.exists() and path.read_text() == name + text

    def asked(self, node, *services):
        return [body for key, service, body in self.calls if key == node.key.public and service in services]

    async def rest(self, node):
        """Returns once a node has made five waiting calls, and no call that grows with its names."""
        while True:
            self.calls.clear()
            await until(lambda: len(self.asked(node, "changes")) >= 5)
            whole = [each for each in self.asked(node, "announce") if not each["is_renewal"]]
            if not (whole or self.asked(node, *LOOKUPS, "fleet-state")):
                return


def with_site(test):
    @wraps(test)
    def run(**fixtures):
        async def main():
            async with asyncio.timeout(120), AsyncExitStack() as stack:
                await fixtures["site"].start(stack)
                await test(**fixtures)

        asyncio.run(main())

    return run


@pytest.fixture
def site():
    return Site()


@with_site
async def test_a_change_is_looked_up_only_by_those_who_keep_the_name(site):
    other = await site.keeper("other", "n")
    await until(lambda: states(other.keeping()) == {"n": "ready"})
    await site.rest(other)
    site.publish("m", "2")
    await until(lambda: site.has("m", "2"))
    assert {each["name"] for each in site.asked(site.gpu, *LOOKUPS)} == {"m"}
    assert not site.asked(other, *LOOKUPS)
    site.publish("later", "1")
    site.publish("n@canary", "2")
    await until(lambda: site.has("later", "1") and site.has("n@canary", "2"))


@pytest.mark.parametrize("lost", ["the hint", "the lookup", "everything"])
@with_site
async def test_a_change_arrives_after_answers_were_lost(site, monkeypatch, lost):
    monkeypatch.setattr("megalfs.engine.swarm.calls.ANSWER_S_MAX", 0.5)
    await site.rest(site.gpu)
    services = {"the hint": {"changes"}, "the lookup": LOOKUPS}.get(lost)
    answers = []

    def loses(answer):
        if is_lost := services is None or answer[0] in services:
            answers.append(answer)
        return is_lost

    site.loses = loses
    site.publish("m", "2")
    await until(lambda: any(each.get("states") or each.get("records") for _, each in answers))
    assert site.has("m", "1")
    site.loses = lambda _: False
    await until(lambda: site.has("m", "2"))
    await site.rest(site.gpu)


@with_site
async def test_a_tracker_that_has_forgotten_all_is_told_again(site):
    announcer, (fleet,) = site.head.announcer, site.head.services
    announcer._tables = {each: TrackerTable(rng=Random(1)) for each in (True, False)}
    announcer._names, fleet._fleet = {each: NameTable() for each in (False, True)}, Fleet(has_members=True)
    await until(lambda: len(announcer.members("")) == 2 and site.is_announced("m"))
    await until(lambda: any(len(each.state.kept) == 3 for each in fleet._fleet.seen(now=site.head.now())))
    await site.rest(site.gpu)


@with_site
async def test_an_owner_that_a_command_sets_counts_without_a_new_record(site):
    site.publish("m", "2", by=(rival := await site.member("rival")))
    await until(lambda: site.asked(site.gpu, *LOOKUPS))
    await site.rest(site.gpu)
    assert site.has("m", "1")
    NameOwners(site.gpu.store.root).put(NameOwner.of("m", rival.key.public))
    await until(lambda: site.has("m", "2"))


@with_site
async def test_a_check_skips_unchanged_versions_and_finds_a_lost_file(site, monkeypatch):
    monkeypatch.setattr("megalfs.keep.checks.UNCHANGED_MAX", 0)
    monkeypatch.setattr("megalfs.keep.checks.is_whole", check := Mock(wraps=is_whole))
    checks = site.gpu.services[0]._checks
    for _ in range(2):
        check.reset_mock()
        await checks._check_all()
    assert not check.called
    Path("gpu/models/m").resolve().unlink()
    await checks._check_all()
    assert check.called
    await until(lambda: site.has("m", "1"))
