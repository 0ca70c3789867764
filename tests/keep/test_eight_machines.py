"""Eight machines of a cluster, a tracker and a publisher: what an operator sees. Some run the previous release."""

import re
import shutil
import sys
from pathlib import Path

import pytest
from kept_models import READER, configure, leads_to, publish, versions
from last_version import last
from machines import Lan, lan
from processes import wait_until

__all__ = ["lan", "last"]

pytestmark = [pytest.mark.long, pytest.mark.parametrize("lan", [10], indirect=True)]
MACHINES = [f"gpu{number}" for number in range(1, 9)]


@pytest.mark.parametrize(
    "old",
    [(), ("store", *MACHINES[:4]), ("head", *MACHINES[4:])],
    ids=["one version", "the last one publishes", "this one publishes"],
)
def test_all_machines_switch_to_a_new_version(lan: Lan, last: Path, old: tuple[str, ...]) -> None:
    """All get the whole version, no reader sees mixed versions, and the publisher sends about one copy."""
    for name in ("head", "store", *MACHINES):
        lan.make(name, environ={"PYTHONPATH": str(last)} if name in old else {})
    head, store, machines = lan["head"], lan["store"], [lan[name] for name in MACHINES]
    store.host.shape(30)  # all machines begin before the first one ends
    head.start("megalfs tracker", until="ctrl-c stops")
    configure(store, trackers=["http://head:7427"])
    first = publish(store, 1, bytes_changed=40_000_000)
    store.start("megalfs node start", until="ctrl-c stops")
    key = store.ok("megalfs auth show").out.split()[0]
    for machine in machines:
        configure(
            machine, trackers=["http://head:7427"], trusted_keys=[key], keep=["m"],
            keep_dir=str(machine.home / "models"), keep_grace="20s",
        )  # fmt: skip
        machine.start("megalfs node start", until="ctrl-c stops")
    wait_until(lambda: {leads_to(each) for each in machines} == {first}, "all have it", timeout_s=240)
    readers = [each.start(f"{sys.executable} -c '{READER}'") for each in machines]

    before = store.host.bytes_sent()
    second = publish(store, 2, bytes_changed=40_000_000)
    wait_until(lambda: {leads_to(each) for each in machines} == {second}, "all switch", timeout_s=240)
    assert store.host.bytes_sent() - before < 1.2 * 40_000_000, "links carry some more than the file's bytes"
    ours = [each for each in machines if each.name not in old]
    wait_until(lambda: all(versions(each) == {second} for each in ours), "the first version is removed")
    for machine, reader in zip(machines, readers, strict=True):
        files = {path.name: path.read_bytes() for path in (machine.home / "models" / "m").iterdir()}
        assert files == {path.name: path.read_bytes() for path in (store.home / "m").iterdir()}
        (machine.home / "stop").touch()
        assert reader.wait().code == 0, reader.err
    assert head.ok("megalfs fleet --wait 1m m").out.startswith("8 of 8 machines have everything")


def test_fleet_reports_a_silent_and_a_slow_machine(lan: Lan) -> None:
    """One machine loses its link, one gets a tenth of what the others do: command and page name both."""
    head, store = lan["head"], lan["store"]
    head.start("megalfs tracker", until="ctrl-c stops")
    configure(store, trackers=["http://head:7427"])
    publish(store, 1, bytes_changed=100_000_000)
    store.start("megalfs node start", until="ctrl-c stops")
    key = store.ok("megalfs auth show").out.split()[0]
    for name in MACHINES[:5]:
        rate = "30K" if name == "gpu2" else "300K"
        configure(
            lan[name], trackers=["http://head:7427"], trusted_keys=[key], keep=["m"], limit_down=rate,
        )  # fmt: skip
        lan[name].start("megalfs node start", until="ctrl-c stops")
    wait_until(lambda: "gpu1" in head.run("megalfs fleet --json").out, "the first machine has reported")
    lan["gpu1"].host.cut()

    def found() -> bool:
        said = head.run("megalfs fleet").out
        return "gpu1  no report for" in said and bool(
            re.search(r"gpu2  m: [\d.]+ (Ki)?B/s, the others get", said)
        )

    wait_until(found, "both are named", timeout_s=330)
    assert head.run("megalfs fleet").code == 9
    if shutil.which("chromium"):
        browser = "chromium --headless --no-sandbox --disable-gpu --virtual-time-budget=3000 --dump-dom"
        page = head.ok(f"{browser} http://localhost:7427/").out
        assert "no report for" in page
        assert "B/s, the others get" in page
