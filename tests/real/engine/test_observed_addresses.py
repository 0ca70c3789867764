"""A node passes on the addresses at which it sees its peers. Other machines must be able to use them."""

import asyncio
import json
import re
import socket
import sys
from hashlib import sha256
from random import Random
from unittest.mock import Mock

import pytest
from gateways import behind_gateway, capture
from machines import CONFIGURATION, Lan, lan
from processes import wait_until
from warm import PATIENT

from megalfs.engine.net.peer.tls import _resolve
from megalfs.engine.protocol.link import Link
from megalfs.engine.swarm.peers import Peers
from megalfs.syntax.hostport import HostPort

__all__ = ["lan"]

CONTENT = Random(1).randbytes(300_000)
OID = sha256(CONTENT).hexdigest()
FETCH = """
import sys, urllib.request as http
request = http.Request(sys.argv[1], sys.stdin.buffer.read() or None, {"Content-Type": "application/vnd.git-lfs+json"})
print(http.build_opener(http.ProxyHandler({})).open(request).read().decode())
"""


@pytest.fixture
def machines(lan):
    """The first resolves its own name as Debian and Ubuntu do."""
    head, *others = lan["head"], lan["ann"], lan["bob"]
    (CONFIGURATION / head.host.name / "hosts").write_text("127.0.0.1 localhost\n127.0.1.1 head\n")
    return head, *others


def fetch(machine, path, body=b""):
    done = machine.run(f"{sys.executable} -c '{FETCH}' http://head:7427{path}", stdin=body)
    assert done.code == 0, done.err
    return json.loads(done.out)


@pytest.mark.parametrize("name", ["head", "localhost"])
def test_a_seeder_on_its_trackers_machine_serves_other_machines(machines, name):
    head, _, bob = machines
    (head.home / "model").write_bytes(CONTENT)
    head.start("megalfs --root tracker node start --no-discover", until="ctrl-c")
    flags = f"--name model --reader all --listen 0.0.0.0:7500 --tracker http://{name}:7427 --no-discover"
    seeding = head.start(f"megalfs seed model {flags}", until="megalfs pull")
    bob.ok(f"megalfs pull {OID} -o got --tracker http://head:7427 --no-discover --no-share")
    assert (bob.home / "got").read_bytes() == CONTENT
    assert f"megalfs pull model --peer {head.address}:7500" in seeding.err
    assert "127.0." not in seeding.out + seeding.err
    assert "cannot reach" not in seeding.err

    for machine, host in ((bob, "head"), (head, "127.0.0.1")):
        assert (host, 7500) in [
            (each["host"], each["port"]) for each in fetch(machine, f"/v1/peers/{OID}")["peers"]
        ]
    batch = json.dumps({"operation": "download", "objects": [{"oid": OID, "size": len(CONTENT)}]})
    [found] = fetch(bob, "/any.git/info/lfs/objects/batch", batch.encode())["objects"]
    assert found["actions"]["download"]["href"] == f"http://head:7500/v1/file/{OID}"


@pytest.fixture
def fabric(machines):
    """Gives Ann and Bob a second network, which the head is not on. Returns Ann's address there."""
    for number, machine in enumerate(machines[1:], 1):
        machine.ok(f"ip addr add 192.168.7.{number}/24 dev eth0")
    return "192.168.7.1"


def test_a_tracker_lists_a_seeder_that_listens_on_another_network(machines, fabric):
    head, ann, bob = machines
    (ann.home / "model").write_bytes(CONTENT)
    head.start("megalfs tracker", until="ctrl-c")
    flags = "--tracker http://head:7427 --no-discover"
    ann.start(f"megalfs seed model --listen {fabric}:7427 {flags}", until="megalfs pull")
    done = bob.ok(f"megalfs pull {OID} -o got --json {flags}")
    assert f"{fabric}:7427" in done.out


@pytest.mark.parametrize("files", [1, 600])
@pytest.mark.parametrize("is_beside_seeder", [True, False])
def test_a_seeder_introduces_its_leechers(machines, fabric, files, is_beside_seeder):
    """Large files use peer exchange, and small ones referrals."""
    head, ann, bob = machines
    (head.home / "data").mkdir()
    for number in range(files):
        (head.home / "data" / f"{number:03}").write_bytes(Random(number).randbytes(24_000_000 // files))
    link = (
        head.start("megalfs seed data --limit-up 200K", until="megalfs pull")
        .out.strip()
        .partition(",peer=")[0]
    )
    first, listen = (head, "0.0.0.0") if is_beside_seeder else (ann, fabric)
    # Bob listens and browses only on loopback, so only the seeder can bring them together.
    first.start(f"megalfs --root first pull {link} -o got --peer head:7427 --listen {listen}:7500")
    wait_until(lambda: any(first.home.glob("got/*")), "the first leecher has begun")
    bob.start(f"megalfs pull {link} --peer head:7427 --listen 127.0.0.1:0")
    wait_until(
        lambda: bool(bob.ok("ss -Htn state established dport = 7500").out), "Bob dials the first leecher"
    )


@pytest.mark.parametrize(
    ("listen", "peer", "is_named"),
    [
        ("10.1.0.2", "10.0.0.9", True),
        ("10.0.0.2", "10.0.0.9", False),
        ("0.0.0.0", "10.0.0.9", False),
        ("127.0.0.1", "10.0.0.9", False),
        ("10.1.0.2", "", False),
        ("10.1.0.2", "11.0.0.9", False),
        ("11.1.0.2", "11.0.0.9", True),
    ],
)
def test_a_node_names_its_address_only_if_the_observed_one_is_wrong(listen, peer, is_named):
    connection = Mock(remote=(peer, 7427))
    connection.transport.get_extra_info.return_value = "10.0.0.2", 40_000
    assert bool(Peers.unseen_address(Mock(host=listen, port=7427), connection)) is is_named


def test_a_node_beside_its_bootstrap_node_gossips_an_address_of_the_network(machines):
    head, ann, _ = machines
    head.start("megalfs node start --no-discover --addr 0.0.0.0:9000", until="ctrl-c")
    key = head.ok("megalfs auth show --json").records[0]["key"]
    start = f"node start --no-discover --bootstrap-node {key}@head:9000"
    head.start(f"megalfs --root second {start} --listen 0.0.0.0:7500 --addr 0.0.0.0:9500", until="ctrl-c")
    ann.start(f"megalfs {start}", until="ctrl-c")
    wait_until(lambda: ":9500" in ann.ok("megalfs node list --json").out, "Ann hears of the second node")
    listed = ann.ok("megalfs node list --json").out
    assert (f"{head.address}:9500" in listed, "127.0." in listed) == (True, False)


def test_a_link_local_address_is_dialled_last(monkeypatch):
    """nss-myhostname of systemd 252 gives this order for a machine's own name."""
    places = [(socket.AF_INET6, ("fe80::1", 7427, 0, 2)), (socket.AF_INET, ("10.77.0.1", 7427))]
    monkeypatch.setattr(
        "socket.getaddrinfo", Mock(return_value=[(family, 1, 6, "", at) for family, at in places])
    )
    assert asyncio.run(_resolve(HostPort("head", 7427))) == places[::-1]


# Pulls between machines behind NAT, with a tracker as their relay.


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
    seeding = ann.start("megalfs seed model --reader all --tracker http://hub:7427", until="megalfs pull")
    link = seeding.out.strip()

    with capture(hub) as heard:
        bob.ok(f"megalfs pull {link}")
    ann.ok(f"diff -r model {bob.home / 'model'}")
    assert len(heard[0]) < LARGE_BYTES // 5, "it passed the relay though the two can meet"
    assert SMALL.encode() not in heard[0]

    # A node that pulled the file is found through the tracker, and reached through the relay.
    bob.start("megalfs seed model --reader all --tracker http://hub:7427", until="ctrl-c stops")
    listed = f"curl -s http://localhost:7427/v1/peers/{Link.parse(link).oid}"
    wait_until(lambda: hub.ok(listed).out.count(".megalfs") == 2, "the tracker knows both relayed addresses")
    wait_until(lambda: "waits at hub:7427" in bob.ok("megalfs status").out, "status shows the relay")
    seeding.kill()
    eve.ok(f"megalfs pull {link} --tracker http://hub:7427")
    ann.ok(f"diff -r model {eve.home / 'model'}")


# A node works while its DNS server drops all queries, as on a laptop that has lost its VPN.


DROP = "add table inet f; add chain inet f i {type filter hook input priority 0;}; add rule inet f i udp dport 53 drop"


def test_a_node_with_unresolved_bootstrap_nodes_starts_serves_and_stops(lan):
    alice, bob, dns = lan["alice"], lan["bob"], lan["dns"]
    dns.ok(f"nft '{DROP}'")
    # A lookup takes 150 s, so no step can wait for one.
    resolver = f"nameserver {dns.address}\noptions timeout:30 attempts:5\n"
    (CONFIGURATION / alice.host.name / "resolv.conf").write_text(resolver)
    key = dns.ok("megalfs auth init --json").records[0]["key"]
    flags = "".join(f" --bootstrap-node {key}@relay{number}.example:9000" for number in range(8))
    alice.ok("git init -q -b main tiny && cd tiny && echo hello > README && git add .")
    alice.ok("git -C tiny -c user.name=Alice -c user.email=alice@example.invalid commit -q -m Initial")

    node = alice.start(f"megalfs node start{flags}", until="serving")
    [url] = re.findall(r"'(p2p://\S+)'", alice.ok("megalfs repo add tiny").err)
    assert f"addr={alice.address}:" in url
    assert bob.ok(f"git clone -q '{url}' tiny && cat tiny/README").out == "hello\n"
    alice.ok("megalfs node stop")
    node.wait(timeout_s=60)
