"""How a tracker sums up the reports of machines."""

from msgspec.structs import replace

from megalfs.engine.protocol.health import Disk, Kept, Trouble
from megalfs.fleet.core.findings import brought_up, findings, sentence
from megalfs.fleet.core.machines import Fleet, MachineState, SeenMachine
from megalfs.syntax.node_key import NodeKey


def state(name: str, how: str = "ready", *, rate: int = 0, free: int = 50, why: str = "") -> MachineState:
    kept = Kept(
        name="m",
        path="/m",
        seq=2,
        have=2 if how == "ready" else 1,
        state=how,
        bytes=9,
        done=3,
        rate=rate,
        why=why,
    )
    return MachineState(name=name, at="", kept=(kept,), disk=Disk(path="/", total=100, free=free, ours=1))


def test_findings_list_the_machines_that_need_attention() -> None:
    fleet = Fleet()
    said = [
        state("dead"), state("fine"), state("full", free=2), state("broken", "failed", why="no space"),
        state("expired", why="the name has expired"),
        *(state(f"quick{n}", "fetching", rate=1000) for n in range(3)), state("slow", "fetching", rate=100),
    ]  # fmt: skip
    for number, each in enumerate(said):
        fleet.put(NodeKey(bytes([number]) * 32), each, now=0.0 if each.name == "dead" else 300.0)
    seen = fleet.seen(now=301.0)
    found = {each.node: (each.level, each.text) for each in findings(seen)}
    assert found["dead"] == ("bad", "no report for 5 min")
    assert found["broken"] == ("bad", "no space")
    assert found["slow"][1].endswith("it waits for its link")
    assert found["slow"][0] == found["full"][0] == "slow"
    assert found["expired"] == ("slow", "the name has expired"), "the local version stays"
    assert found.keys() == {"dead", "broken", "slow", "full", "expired"}
    assert sentence(seen, 2) == "3 of 9 machines have everything. 4 are fetching. 2 need you."
    assert len(fleet.seen(now=90_000.0)) == 0, "after a day they are forgotten"


def test_a_report_replaces_the_machines_previous_report() -> None:
    fleet = Fleet()
    for now, each in enumerate((state("a", "fetching"), state("a"))):
        fleet.put(NodeKey(bytes(32)), each, now=now)
    assert [each.state.kept[0].state for each in fleet.seen(now=2)] == ["ready"]
    assert fleet.events == [(1, "a", "m is ready")]


def test_a_machine_that_was_set_up_again_is_one_machine() -> None:
    fleet = Fleet()
    for number, (name, now) in enumerate([("again", 0), ("dead", 0), ("again", 300)]):
        fleet.put(NodeKey(bytes([number]) * 32), state(name), now=now)
    assert [(each.state.name, each.seen_s) for each in fleet.seen(now=300)] == [("again", 0), ("dead", 300)]


def test_copies_of_one_disk_are_two_machines() -> None:
    fleet, key = Fleet(), NodeKey(bytes(32))
    for name, address in (("one", "10.0.0.1:7427"), ("two", "10.0.0.2:7427")):
        fleet.put(key, replace(state(name), at=address), now=0)
    assert [each.state.name for each in fleet.seen(now=1)] == ["one", "two"]
    fleet.put(key, replace(state("renamed"), at="10.0.0.1:7427"), now=300)
    assert [each.state.name for each in fleet.seen(now=300)] == ["renamed", "two"]


def test_a_machine_that_has_not_seen_the_newest_version_is_not_ready() -> None:
    def seen(key: str, have: int) -> SeenMachine:
        kept = Kept(name="m", path="", key=key, seq=have, have=have, state="ready")
        return SeenMachine(replace(state("a"), kept=(kept,)), 0)

    def states(*machines: SeenMachine, told: int = 0) -> list[str]:
        return [each.state.kept[0].state for each in brought_up(list(machines), {("m", ("k",)): told})]

    assert states(seen("k", 1), seen("k", 2)) == ["fetching", "ready"]
    assert states(seen("k", 2), told=3) == ["fetching"]
    assert states(seen("k", 2), seen("other", 1), seen("", 1), told=2) == ["ready"] * 3, (
        "pinned jobs keep their version"
    )


def test_the_largest_reports_are_evicted_first() -> None:
    fleet, long = Fleet(), "x" * 1_000_000
    fleet.put(NodeKey(b"h" * 32), state("honest"), now=0)
    for number in range(200):
        fleet.put(NodeKey(number.to_bytes(32, "big")), state("eve", "failed", why=long), now=1)
    seen = fleet.seen(now=2)
    assert "honest" in {each.state.name for each in seen}
    assert len(seen) < 70


def test_a_full_table_evicts_from_the_busiest_address(monkeypatch) -> None:
    monkeypatch.setattr("megalfs.fleet.core.machines.NODES_MAX", 3)
    fleet = Fleet()
    for number, name in enumerate("abcde"):
        fleet.put(NodeKey(bytes([number]) * 32), state(name), now=0.0, host=f"192.0.2.{min(number, 1)}")
    assert [each.state.name for each in fleet.saved(now=0.0, date=0.0)] == ["a", "d", "e"]


def test_a_report_without_private_names_still_shows_their_faults() -> None:
    ready = Kept(name="hf/acme/a", path="/hf/acme/a", state="ready")
    failed = Kept(name="hf/acme/b", path="/hf/acme/b", state="failed", why="acme/b is gated")
    troubles = Trouble("cannot remove /.versions/hf/acme/a/0123", is_bad=True), Trouble("no answer")
    whole = replace(state("gpu"), kept=(ready, *state("gpu").kept, failed), troubles=troubles)
    told = whole.without({ready.name, failed.name})
    assert "acme" not in repr(told)
    assert [(each.name, each.state) for each in told.kept] == [("m", "ready"), ("hf/(private)", "failed")]
    assert [each.level for each in findings([SeenMachine(told, 0)])] == ["bad", "bad", "slow", "slow"]


def test_a_report_for_a_tracker_outside_the_cluster_has_no_path() -> None:
    kept = Kept(name="m", path="/secret/m", state="failed", why="cannot write '/secret/m': no space")
    troubles = (Trouble("cannot remove /secret/old", "rm -r /secret/old"),)
    disk = Disk(path="/secret", total=100, free=1, ours=1)
    told = replace(state("gpu"), kept=(kept,), disk=disk, troubles=troubles).without_paths()
    assert "secret" not in repr(told)
    assert (told.kept[0].why, told.disk.free) == ("cannot write <path>: no space", 1)


def test_a_path_that_has_waited_for_an_hour_needs_the_operator() -> None:
    waiting = state("gpu", "fetching", why="the path has waited")
    reports = [replace(waiting, kept=(replace(waiting.kept[0], waited=each),)) for each in (3599, 3600)]
    assert [findings([SeenMachine(each, 0.0)])[0].level for each in reports] == ["slow", "bad"]
