"""A machine follows a name that changes often: it arrives, hears of each change at once, and keeps few versions."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random

import pytest
from nodes import keeper, on_a_loop, place, running, until, url, withdraw_name

from megalfs.engine.names.changes import CHANGES, WantedChanges, digest_of
from megalfs.engine.names.name_states import NO_STATE
from megalfs.engine.protocol.names import mark_of_name
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.swarm.events import EVENTS
from megalfs.engine.swarm.questions import MANIFEST
from megalfs.fleet.versions import VersionsService

SIZE = 6_000_000


@pytest.fixture(autouse=True)
def without_polls(monkeypatch, tmp_path):
    monkeypatch.setattr("megalfs.keep.following.LOOK_S", 10_000.0)
    monkeypatch.setattr("megalfs.keep.overtaking.DESERTED_S", 0.2)
    monkeypatch.setattr("megalfs.keep.overtaking.STALLED_S", 3.0)
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def trainer(**settings):
    async with running(Path("trainer").absolute(), services=[VersionsService], **settings) as node:
        watch = asyncio.create_task(node.names.changes.watch_root())
        try:
            yield node
        finally:
            watch.cancel()


def server(publisher, name="gpu", **more):
    settings = {
        "keep": ("m",),
        "peers": (place(publisher),),
        "trusted_keys": frozenset({publisher.key.public}),
    }
    return running(Path(name).absolute(), services=[keeper(Path("cache").absolute())], **settings | more)


def step(node, label, weights=None, *, size=100, readers=()):
    """Publishes a directory whose file `label` names it. Its weights come from the seed `weights`."""
    if not (source := Path(f"step-{label}").absolute()).exists():
        (source / "sub").mkdir(parents=True)
        content = weights if isinstance(weights, bytes) else Random(weights or label).randbytes(size)
        (source / "sub" / "weights").write_bytes(content)
        (source / "label").write_text(label)
    return publish_link(node.store, source, name="m", readers=readers)


def linked(name="gpu"):
    label = Path(name, "models/m/label")
    return label.read_text() if label.exists() else ""


def versions():
    return sorted(each.read_text() for each in Path("gpu/models/.versions/m").glob("*/label"))


def switches(caplog):
    return [each.getMessage()[-12:] for each in caplog.records if " is the version " in each.getMessage()]


@on_a_loop
async def test_a_running_fetch_finishes_and_the_machine_jumps_to_the_newest(caplog):
    caplog.set_level("INFO", EVENTS)
    async with trainer() as node:
        first = step(node, "1", size=SIZE)
        async with server(node, limit_down=4_000_000) as gpu:
            await until(lambda: gpu.swarms.bytes_received() > 1000)
            later = [step(node, label) for label in "234"]
            await until(lambda: str(later[-1].oid)[:12] in switches(caplog))
    assert switches(caplog) == [str(each.oid)[:12] for each in (first, later[-1])]


@on_a_loop
async def test_a_rollback_cancels_the_fetch_even_to_a_version_that_the_machine_never_saw():
    async with trainer() as node:
        step(node, "good")
        step(node, "bad", size=SIZE)
        async with server(node, limit_down=300_000) as gpu:
            await until(lambda: gpu.swarms.bytes_received() > 1000)
            step(node, "good")
            await until(linked)
            assert linked() == "good"
            assert gpu.swarms.bytes_received() < SIZE


@on_a_loop
async def test_a_withdrawal_cancels_the_fetch():
    async with trainer() as node:
        step(node, "bad", size=SIZE)
        async with server(node, limit_down=300_000) as gpu:
            await until(lambda: gpu.swarms.bytes_received() > 1000)
            withdraw_name(node.store, "m")
            await until(lambda: not Path("gpu/models/.versions/m").exists())
            assert not linked()
            assert gpu.swarms.bytes_received() < SIZE


@pytest.mark.parametrize("is_changed", [False, True])
@on_a_loop
async def test_verified_bytes_outlast_a_cancelled_fetch(is_changed):
    weights = Random(1).randbytes(SIZE)
    async with trainer() as node:
        step(node, "old", weights[:-1] + b"x" if is_changed else weights)
        step(node, "new", weights)
        async with server(node, limit_down=4_000_000) as gpu:
            await until(lambda: gpu.swarms.bytes_received() > 0.4 * SIZE)
            step(node, "old")
            await until(lambda: linked() == "old")
            assert gpu.swarms.bytes_received() < 1.3 * SIZE
    assert not list(Path("gpu/models/m").rglob(".*"))


@on_a_loop
async def test_a_fetch_that_lost_its_source_gives_way():
    async with trainer() as node:
        step(node, "1", size=SIZE)
        async with server(node, limit_down=1_000_000) as gpu:
            await until(lambda: gpu.swarms.bytes_received() > 100_000)
            Path("step-1/sub/weights").write_bytes(b"overwritten")
            step(node, "2")
            await until(lambda: linked() == "2", within_s=20)


@pytest.mark.parametrize("way", ["peer", "tracker", "another follower"])
@on_a_loop
async def test_a_new_version_needs_no_poll(way):
    async with AsyncExitStack() as stack:
        head = await stack.enter_async_context(running(Path("head").absolute(), is_tracker=True))
        node = await stack.enter_async_context(trainer(trackers=(url(head),)))
        step(node, "1")
        await until(lambda: head.announcer.names("m", keys=set(), is_any=True))
        sources = {"peers": (), "trackers": (url(head),)} if way == "tracker" else {}
        if way == "another follower":
            sources = {"peers": (place(await stack.enter_async_context(server(node, "between"))),)}
            await until(lambda: linked("between"))
        gpu = await stack.enter_async_context(server(node, **sources))
        for label in "123":
            step(node, label)
            await until(lambda label=label: linked() == label, within_s=30)
        assert not gpu.calls.silent_since, "an open request does not make its source overdue"


@on_a_loop
async def test_a_stranger_does_not_hear_when_a_private_name_changes(monkeypatch):
    monkeypatch.setattr("megalfs.engine.names.changes.HELD_S", 0.3)
    async with trainer() as node, running(Path("a").absolute()) as a, running(Path("b").absolute()) as b:
        node.names.changes.tell(node.store.names.get(step(node, "1", readers=[a.key.public]).link.key, "m"))
        await asyncio.sleep(0)
        await node.names.changes._states.refresh()
        wanted = WantedChanges(mark_of_name("m"), [node.key.public.raw], digest_of(NO_STATE))
        answers = [await each.calls.ask(place(node), CHANGES, wanted) for each in (a, b)]
        assert [bool(each.states) for each in answers] == [True, False]


@pytest.mark.parametrize(
    ("settings", "left"), [({}, "345"), ({"keep_grace": 3600.0}, "12345"), ({"keep_versions": 1}, "12345")]
)
@on_a_loop
async def test_only_the_last_two_versions_get_grace_unless_a_setting_says_more(settings, left):
    async with trainer() as node:
        step(node, "1")
        async with server(node, **settings):
            for label in "12345":
                step(node, label)
                await until(lambda label=label: linked() == label)
            await until(lambda: versions() == list(left))


@on_a_loop
async def test_followers_pass_the_manifest_on(monkeypatch):
    monkeypatch.setattr("megalfs.engine.node.answers.SHORT_BYTES_MAX", 0)
    monkeypatch.setattr("megalfs.engine.pull.blob.referred_manifest.SHORT_BYTES_MAX", 0)
    async with AsyncExitStack() as stack:
        node, askers = await stack.enter_async_context(trainer(is_tracker=True)), []
        service = node.calls._services["manifest"]
        node.calls.serve(MANIFEST, lambda *call: askers.append(call) or service.answer(*call))
        step(node, "1")
        for name in "abc":
            await stack.enter_async_context(server(node, name))
        counts = []
        for label in "12345":
            askers.clear()
            step(node, label, size=2_000_000)
            await until(lambda label=label: all(linked(name) == label for name in "abc"))
            counts.append(len({asker.key for asker, _ in askers}))
        assert 1 in counts[1:]  # a follower that starts late may ask any peer that has the manifest
