"""A machine reports its own state accurately."""

import asyncio
import logging
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from nodes import get, keeper, place, publish, running, states, until, url
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.engine.api import _key_after_move
from megalfs.engine.node import same_key
from megalfs.engine.node.reload import readers, reload
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm import announcer, last_answers
from megalfs.engine.swarm.troubles import QUIET_S, Troubles
from megalfs.errors import ConfigError, SpaceError
from megalfs.fleet.core import machines as fleet_table
from megalfs.fleet.core.findings import findings
from megalfs.fleet.core.machines import NAMES_MAX, MachineState, SeenMachine
from megalfs.fleet.service import FleetService
from megalfs.hub import answers, outage
from megalfs.keep import following
from megalfs.syntax.node_key import NodeKey


def test_a_foreign_directory_at_a_names_path_is_reported(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path / "store") as store:
            publish(store, tmp_path / "m", b"new", name="m")
            subscriptions = {
                "keep": ("m",), "keep_dir": str(tmp_path / "kept"), "peers": (place(store),),
                "trusted_keys": frozenset({store.key.public}),
            }  # fmt: skip
            foreign = tmp_path / "kept" / "m"
            foreign.mkdir(parents=True)
            services = [keeper(tmp_path / "cache"), FleetService]
            async with running(tmp_path / "gpu", services=services, **subscriptions) as gpu:
                await until(lambda: states(gpu.keeping()) == {"m": "failed"})
                (kept,) = gpu.keeping().kept
                assert "is not a megalfs link" in kept.why
                ready = await get(gpu, "/readyz?name=m")
                assert (ready.status, b"is not a megalfs link" in ready.body) == (503, True)
                await until(lambda: "is not a megalfs link" in str(gpu.services[1]._last))
                fleet = (await get(gpu, "/v1/fleet")).json()
                assert fleet["nodes"][0]["kept"][0]["state"] == "failed"
                assert 'keep_stale_seconds{name="m"} 0' not in (await get(gpu, "/metrics")).body.decode()
                foreign.rmdir()
                await until(lambda: states(gpu.keeping()) == {"m": "ready"})
                assert foreign.read_bytes() == b"new"
                assert (await get(gpu, "/readyz?name=m")).body.startswith(b"newest 20")

    asyncio.run(run())


def test_a_version_is_unsure_while_no_source_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_answers, "SILENT_S", 0.5)

    async def run() -> None:
        services = [keeper(tmp_path / "cache"), FleetService]
        async with running(tmp_path / "t", is_tracker=True) as tracker:
            subscriptions = {"keep": ("m",), "keep_dir": str(tmp_path / "kept"), "trackers": (url(tracker),)}
            async with running(tmp_path / "store", trackers=(url(tracker),)) as store:
                publish(store, tmp_path / "m", b"new", name="m")
                subscriptions["trusted_keys"] = frozenset({store.key.public})
                async with running(tmp_path / "gpu", services=services, **subscriptions) as gpu:
                    await until(lambda: states(gpu.keeping()) == {"m": "ready"})
                    assert (await get(gpu, "/readyz?name=m")).body.startswith(b"newest")
        async with running(tmp_path / "gpu", services=services, **subscriptions) as gpu:
            await until(lambda: bool(gpu.keeping().kept[0].why))
            assert (await get(gpu, "/readyz?name=m")).body.startswith(b"unsure 20")
            status = (await get(gpu, "/v1/status")).json()
            assert status["asked"][0]["place"] == str(place(tracker))
            assert status["asked"][0]["at"] > 0, "an earlier process got an answer"
            await until(lambda: bool(gpu.last_answers.silent()))
            assert f'silent_seconds{{place="{place(tracker)}"}}' in (await get(gpu, "/metrics")).body.decode()
            (told,) = gpu.services[1]._troubles()
            assert told.text.startswith(f"{place(tracker)} has not answered since 20")

    asyncio.run(run())


@pytest.mark.parametrize("refusal", [None, 429, 503], ids=["silent", "rate limit", "unavailable"])
def test_a_kept_hub_model_is_unsure_while_the_hub_does_not_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: int | None
) -> None:
    monkeypatch.setattr(last_answers, "SILENT_S", 0.0)
    monkeypatch.setattr(following, "LOOK_S", 0.1)
    monkeypatch.setattr(answers, "FRESH_S", 0.0)
    monkeypatch.setattr(outage, "AWAY_S", 0.0)

    async def run(hub: StandInHub) -> None:
        settings = {"keep": ("hf/acme/m",), "keep_dir": str(tmp_path / "kept"), "hub_upstream": hub.url}
        services = [keeper(tmp_path / "cache", hub.url)]
        async with running(tmp_path / "gpu", services=services, **settings) as gpu:
            await until(lambda: states(gpu.keeping()) == {"hf/acme/m": "ready"})
            assert (await get(gpu, "/readyz?name=hf/acme/m")).body.startswith(b"newest")
            hub.refuses, hub.refusal = 10**9, refusal
            await until(lambda: bool(gpu.keeping().kept[0].since))
            ready = await get(gpu, "/readyz?name=hf/acme/m")
            assert (ready.status, ready.body[:9]) == (200, b"unsure 20")
            assert b": the Hub has not answered since 20" in ready.body
            hub.refuses = 0
            await until(lambda: not gpu.keeping().kept[0].since)
            assert (await get(gpu, "/readyz?name=hf/acme/m")).body.startswith(b"newest")

    with StandInHub().running() as hub:
        hub.add("acme/m", {"config.json": b"{}"})
        asyncio.run(run(hub))


def test_a_recurring_problem_is_logged_again(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    troubles = Troubles(lambda: now)
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            troubles.say("no space: 3 MB left", topic="a")
        troubles.end("a")
        troubles.say("no space: 2 MB left", topic="a")
        now = QUIET_S
        troubles.say("no space: 1 MB left", topic="a")
    assert [record.getMessage()[-9:-5] for record in caplog.records] == ["3 MB", "2 MB", "1 MB"]


@pytest.mark.parametrize("is_short", [False, True])
def test_a_tracker_gets_as_many_announcement_parts_as_it_accepts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_short: bool
) -> None:
    """If a tracker accepts only a part, directories and named files go first, and the node says so."""
    monkeypatch.setattr(announcer, "BLOBS_PER_PART_MAX", 6)
    monkeypatch.setattr(announcer, "NAMES_PER_PART_MAX", 3)
    if is_short:
        monkeypatch.setattr(announcer, "PARTS_MAX", 1)

    async def run() -> None:
        async with running(tmp_path / "t", is_tracker=True) as tracker:
            async with running(tmp_path / "store") as store:
                links = [publish(store, tmp_path / f"{number}", b"%d" % number).link for number in range(9)]
                links += [publish(store, tmp_path / f"n{n}", b"n%d" % n, name=f"n{n}").link for n in range(4)]
            async with running(tmp_path / "store", trackers=(url(tracker),)):
                wanted = (6, 3) if is_short else (13, 4)

                def known() -> tuple[int, int]:
                    oids = [link.oid for link in links if tracker.announcer.peers_of(link.oid)]
                    return len(oids), len(tracker.announcer._names[False])

                await until(lambda: known() == wanted)
                named = links[-4:]
                assert all(tracker.announcer.peers_of(link.oid) for link in named), "they come first"
                if is_short:
                    await until(lambda: "6 of 13 files (directories and named files first)" in caplog.text)

    with caplog.at_level(logging.WARNING):
        asyncio.run(run())
    assert ("named files first" in caplog.text) is is_short


def test_a_machine_with_many_names_reports_its_failures_first() -> None:
    kept = tuple(Kept(name=f"n{n}", path="", state="ready") for n in range(NAMES_MAX))
    state = MachineState(name="a", at="", kept=kept, disk=Disk(path="/", total=1, free=1, ours=1))
    assert state.shortened() is state
    failed = Kept(name="failed", path="", state="failed", why="no space")
    told = replace(state, kept=(*kept, failed)).shortened()
    assert (len(told.kept), told.left, told.kept[0]) == (NAMES_MAX, 1, failed)
    assert any("1 more" in each.text for each in findings([SeenMachine(told, 0.0)]))


def test_two_machines_with_one_key_both_report_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One root began as a copy of the other. A moved root gets a new key if its previous machine is up."""
    monkeypatch.setattr(same_key, "FIRST_S", 0.1)
    monkeypatch.setattr(same_key, "LOOK_S", 0.2)

    async def run() -> None:
        async with running(tmp_path / "t", is_tracker=True) as tracker:
            told = {"trackers": (url(tracker),)}
            async with running(tmp_path / "a", **told) as first:
                shutil.copytree(tmp_path / "a", tmp_path / "b")
                (tmp_path / "b" / "node.json").unlink(missing_ok=True)
                looking = [
                    asyncio.create_task(
                        same_key.watch_same_key(first.settings, first.peers, first.announcer, first.troubles)
                    )
                ]
                async with running(tmp_path / "b", **told) as second:
                    looking.append(
                        asyncio.create_task(
                            same_key.watch_same_key(
                                second.settings, second.peers, second.announcer, second.troubles
                            )
                        )
                    )
                    await until(lambda: all("same key" in node.troubles for node in (first, second)))
                    assert "megalfs auth renew" in first.troubles["same key"].hint
                    key = second.key
                    looking[1].cancel()
                await until(lambda: not first.troubles)
                looking[0].cancel()
                with Store(
                    Root.open(tmp_path / "b", create=False, machine="c" * 32, is_network=False)
                ) as moved:
                    new = await _key_after_move(moved, Settings(discover=False, **told), key)
                    assert new.public == moved.root.identity.public_key() != first.key.public
            with Store(Root.open(tmp_path / "a", create=False, machine="c" * 32, is_network=False)) as alone:
                same = await _key_after_move(alone, Settings(discover=False, **told), first.key)
                assert (same, alone.root.identity.has_moved) == (first.key, False)

    asyncio.run(run())


def test_settings_change_while_a_node_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reloadable settings change, the others are reported, and faulty settings change nothing."""

    async def run() -> None:
        services = [keeper(tmp_path / "cache")]
        async with running(tmp_path / "store") as store, running(tmp_path / "gpu", services=services) as gpu:
            publish(store, tmp_path / "m", b"new", name="m")
            await store.peers.connect("127.0.0.1", gpu.port)
            assert gpu.peers.sessions

            def change(**changes: object) -> None:
                monkeypatch.setitem(readers, gpu, lambda: replace(gpu.settings, **changes))
                reload(gpu)

            change(keep=("m",), peers=(place(store),), trusted_keys=frozenset({store.key.public}))
            await until(lambda: states(gpu.keeping()) == {"m": "ready"})
            with pytest.raises(ConfigError):
                change(keep=(), limit_up=1000, rack="r1", read_token=str(tmp_path / "nothing"))
            assert "stay as they were" in caplog.text
            assert (gpu.settings.keep, gpu.limits.all_up.rate) == (("m",), None)
            change(limit_up=1000, rack="r1")
            assert "need a restart: rack" in caplog.text
            assert gpu.limits.all_up.rate == 1000
            change(allow_keys=frozenset({SigningKey(bytes(32)).public}))
            assert not gpu.peers.sessions, "a key that is no longer allowed is disconnected"

    with caplog.at_level(logging.WARNING):
        asyncio.run(run())


def test_a_large_fleet_comes_in_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_table, "MESSAGE_BYTES_MAX", 1000)
    state = MachineState(
        name="", at="", kept=(Kept(name="m", path=""),), disk=Disk(path="/", total=1, free=1, ours=1)
    )
    assert replace(state, kept=state.kept * 30).shortened().left > 0

    async def run() -> None:
        async with running(tmp_path / "t", services=[FleetService], is_tracker=True) as tracker:
            names = [f"gpu{number:02}" for number in range(30)]
            for name in names:
                tracker.services[0]._fleet.put(
                    NodeKey(bytes(32)), replace(state, name=name), now=tracker.now()
                )
            async with running(tmp_path / "a", services=[FleetService], trackers=(url(tracker),)) as node:
                assert [each["name"] for each in (await get(node, "/v1/fleet")).json()["nodes"]] == names

    asyncio.run(run())


def test_a_tracker_that_trusts_the_publisher_passes_its_names_on(tmp_path: Path) -> None:
    async def run() -> None:
        keys = frozenset({Root.open(tmp_path / "store", create=True).identity.public_key()})
        async with (
            running(tmp_path / "t", is_tracker=True, trusted_keys=keys) as tracker,
            running(tmp_path / "store", trackers=(url(tracker),)) as store,
        ):
            publish(store, tmp_path / "m", b"new", name="m")
            store.announcer.wake()
            await until(lambda: bool(tracker.names.names_of("m", asker=None, keys=keys)))

    asyncio.run(run())


@pytest.mark.parametrize("fault", ["not a directory", "no space for the link"])
def test_a_name_whose_path_cannot_be_made_is_not_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def refuse(*_: object) -> None:
        raise SpaceError(fault)

    if fault == "not a directory":
        (tmp_path / "kept").touch()
    monkeypatch.setattr("megalfs.keep.links.lead_to", refuse)

    async def run() -> None:
        async with running(tmp_path / "gpu") as gpu:
            publish(gpu, tmp_path / "m", b"new", name="m")
        subscriptions = {"keep": ("m",), "keep_dir": str(tmp_path / "kept")}
        async with running(tmp_path / "gpu", services=[keeper(tmp_path / "cache")], **subscriptions) as gpu:
            await until(lambda: states(gpu.keeping()) == {"m": "failed"} and gpu.keeping().disk is not None)
            ready = await get(gpu, "/readyz?name=m")
            assert (ready.status, fault in ready.body.decode()) == (503, True)

    asyncio.run(run())
