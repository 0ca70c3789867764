"""Channels, and the decision whether a roll-out goes on."""

from typing import Any

import pytest

from megalfs.engine.protocol.health import Disk, Kept
from megalfs.fleet.core.findings import brought_up
from megalfs.fleet.core.machines import STOPPED, MachineState, SeenMachine
from megalfs.fleet.core.rollout import PATIENCE_S, Rollout
from megalfs.keep.core.keep import Subscription, Version, decide, without_channel


def version(name: str, seq: int, *, is_whole: bool = True) -> Version:
    return Version(
        name=name, directory="/m", oid=f"{seq}" * 64, kind="tree", key="k", seq=seq, is_whole=is_whole
    )


def links(names: list[str], *versions: Version, withdrawn: tuple[str, ...] = ()) -> dict[str, int | None]:
    subscriptions = [Subscription(name=name, directory="/m") for name in names]
    plan = decide(subscriptions, versions, now=0, grace_s=0, withdrawn=withdrawn)
    assert not {*plan.drop, *plan.spare} & set(plan.links.values())
    assert not any(each.name in withdrawn for each in plan.fetch)
    return {name: target and target.seq for (_, name), target in plan.links.items()}


@pytest.mark.parametrize("name", ["m", "@m", "m@", "org/@m", "a@b/c", "hf/org/model@v2"])
def test_names_that_are_not_channels(name: str) -> None:
    assert without_channel(name) == name


def test_a_channel_has_the_main_path_unless_that_is_ambiguous() -> None:
    main, one, other = version("m", 1), version("m@a", 2), version("m@b", 3)
    assert links(["m@a"], main, one) == {"m": 2, "m@a": 2}
    assert links(["m", "m@a"], main, one) == {"m": 1, "m@a": 2}
    assert links(["m@a", "m@b"], one, other) == {"m": None, "m@a": 2, "m@b": 3}
    assert links([], one) == {"m": None, "m@a": None}


def test_the_path_stays_while_a_machine_joins_or_leaves_a_channel() -> None:
    assert links(["m@a"], version("m", 1), version("m@a", 2, is_whole=False))["m"] == 1
    assert links(["m"], version("m@a", 2))["m"] == 2


def test_a_withdrawn_name_fetches_nothing_more() -> None:
    assert links(["m"], version("m", 1), version("m", 2, is_whole=False), withdrawn=("m",)) == {"m": 1}


def test_the_fleet_expects_the_main_version_after_a_channel_is_withdrawn() -> None:
    def seen(seq: int) -> SeenMachine:
        kept = Kept(name="m@a", path="", key="k", seq=seq, have=seq, state="ready")
        return SeenMachine(
            MachineState(name="gpu", at="", kept=(kept,), disk=Disk(path="", total=0, free=0, ours=0)), 0.0
        )

    shown = brought_up([seen(1), seen(2)], {("m@a", ("k",)): 1})
    assert [each.state.kept[0].state for each in shown] == ["ready", "fetching"]


def test_a_tracker_that_hides_servers_stops_it() -> None:
    rollout = Rollout("m@a", "new")
    rollout.observe({"by": "head", "nodes": [], "shows_servers": False}, now=0.0)
    assert rollout.failed == ["head: this tracker must be upgraded, since it hides failed servers"]


def server(version: str, state: str, *, counts: bool = False) -> dict[str, Any]:
    return {"version": version, "state": state, "counts": counts, "why": "it exited with 1"}


@pytest.mark.parametrize(
    ("report", "at_once", "later"),
    [
        ({}, "done", "done"),
        ({"version": "old"}, "waiting", "waiting"),
        ({"state": "fetching"}, "waiting", "waiting"),
        ({"hook": "running"}, "waiting", "waiting"),
        ({"hook": "failed", "why": "exit 1"}, "failed", "failed"),
        ({"hook": "failed", "why": "exit 1", "version": "old"}, "waiting", "waiting"),
        ({"state": "failed", "why": "no space", "code": 6}, "failed", "failed"),
        ({"state": "failed", "why": "no peer", "code": 5}, "waiting", "failed"),
        ({"state": "failed", "why": STOPPED}, "waiting", "failed"),
        ({"seen": 600}, "failed", "failed"),
        ({"servers": [server("new", "ready", counts=True)] * 2}, "done", "done"),
        ({"servers": [server("new", "running", counts=True), server("old", "failed")]}, "done", "done"),
        ({"servers": [server("new", "ready", counts=True), server("new", "starting")]}, "waiting", "waiting"),
        ({"servers": [server("new", "stopped")], "follows": False}, "waiting", "waiting"),
        ({"servers": [server("old", "stopped")]}, "done", "done"),
        ({"servers": [server("new", "running")]}, "waiting", "waiting"),
        ({"servers": [server("old", "ready", counts=True)]}, "waiting", "waiting"),
        ({"servers": [server("new", "failed"), server("old", "ready", counts=True)]}, "failed", "failed"),
        ({"servers": [server("new", "failed")], "follows": False, "version": "old"}, "failed", "failed"),
        ({"servers": [server("new", "failed")], "state": "fetching", "waited": 3}, "failed", "failed"),
        ({"servers": [server("new", "failed")], "state": "fetching"}, "waiting", "waiting"),
    ],
)
def test_each_report_of_a_machine(report: dict[str, Any], at_once: str, later: str) -> None:
    kept = {
        "name": "m@a",
        "state": "ready",
        "version": "new",
        "hook": "",
        "why": "",
        "code": 0,
        "seen": 1,
    } | report
    fleet = {"nodes": [{"name": "gpu1", "seen": kept["seen"], "kept": [kept, kept | {"name": "m"}]}]}
    rollout = Rollout("m@a", "new")
    for now, expected in ((0.0, at_once), (PATIENCE_S, later)):
        rollout.observe(fleet, now=now)
        (line,) = rollout.done + rollout.waiting + rollout.failed
        assert getattr(rollout, expected) == [line]
        assert line.startswith("gpu1")
