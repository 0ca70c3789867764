"""Pulls between machines behind NAT, with a tracker as their relay."""

from __future__ import annotations

from gateways import behind_gateway, capture
from machines import Lan, lan
from processes import wait_until
from warm import PATIENT

from megalfs.engine.protocol.link import Link

__all__ = ["lan"]

LARGE_BYTES = 3_000_000
SMALL = "a line that nobody else reads"


def test_machines_behind_nat_pull_and_serve_through_a_relay(lan: Lan) -> None:
    """Two machines are in the tracker's cluster, so it relays for them by default. The third is a stranger."""
    hub = lan["hub"]
    ann, bob, eve = (
        behind_gateway(lan, name, number) for number, name in enumerate(("ann", "bob", "eve"), 1)
    )
    hub.ok("megalfs auth new-cluster secret")
    for each in (hub, ann, bob):
        each.environ["MEGALFS_CLUSTER_SECRET"] = str(hub.home / "secret")
    for each in (ann, bob):
        each.environ |= PATIENT
    hub.start("megalfs tracker", until="tracker on")
    ann.ok(f"mkdir model; head -c {LARGE_BYTES} /dev/urandom > model/large; echo {SMALL} > model/small")
    seeding = ann.start("megalfs seed model --tracker http://hub:7427", until="megalfs pull")
    link = seeding.out.strip()

    with capture(hub) as heard:
        bob.ok(f"megalfs pull {link}")
    ann.ok(f"diff -r model {bob.home / 'model'}")
    assert len(heard[0]) < LARGE_BYTES // 5, "it passed the relay though the two can meet"
    assert SMALL.encode() not in heard[0]

    # A node that pulled the file is found through the tracker, and reached through the relay.
    bob.start("megalfs seed model --tracker http://hub:7427", until="ctrl-c stops")
    listed = f"curl -s http://localhost:7427/v1/peers/{Link.parse(link).oid}"
    wait_until(lambda: hub.ok(listed).out.count(".megalfs") == 2, "the tracker knows both relayed addresses")
    wait_until(lambda: "waits at hub:7427" in bob.ok("megalfs status").out, "status shows the relay")
    seeding.kill()
    eve.ok(f"megalfs pull {link} --tracker http://hub:7427")
    ann.ok(f"diff -r model {eve.home / 'model'}")
