"""Machines behind NAT gateways that block inbound connections, with one reachable node between them."""

import pytest
from gateways import behind_gateway, capture, change_gateway
from machines import Lan, Machine, lan
from processes import wait_until
from warm import PATIENT

from megalfs.engine.protocol.relaying import server_name
from megalfs.syntax.node_key import NodeKey

__all__ = ["lan"]

CONTENT_BYTES = 3_000_000
BRANCH = "a-branch-that-only-the-two-may-read"
LARGE_BYTES = 2_000_000  # of a file that git-lfs keeps


def key_of(machine: Machine) -> NodeKey:
    return NodeKey.parse(machine.ok("megalfs auth init -q").out.strip())


def test_peers_behind_nat_connect_directly_or_encrypted_through_a_relay(lan: Lan) -> None:
    hub = lan.make("hub", environ={"MEGALFS_RELAY": "true"})
    ann, bob = behind_gateway(lan, "ann", 1), behind_gateway(lan, "bob", 2)
    for each in (ann, bob):
        each.ok("git config --global user.name A; git config --global user.email a@example.org")
        each.ok("megalfs lfs install")
        each.environ |= PATIENT
    hub_key, ann_key, bob_key = map(key_of, (hub, ann, bob))
    hub.start("megalfs node start", until="serving on")
    ann.start(f"megalfs -v node start --bootstrap-node {hub_key}@hub:9000", until="waits for calls")
    ann.ok(f"git init -q -b {BRANCH} tiny && head -c {CONTENT_BYTES} /dev/urandom > tiny/f")
    ann.ok(
        f"git lfs track 'large*' && head -c {LARGE_BYTES} /dev/urandom > large; echo 1 > large.1",
        cwd=ann.home / "tiny",
    )
    ann.ok(f"git add . && git commit -q -m 1 && megalfs repo add . --allow {bob_key}", cwd=ann.home / "tiny")
    url = f"'p2p://{ann_key.peer_id}/tiny.git?addr=hub:9000'"

    with capture(hub) as heard:
        bob.ok(f"git clone -q {url} met")
    assert server_name(ann_key).encode() in heard[0]
    assert len(heard[0]) < LARGE_BYTES // 5, "the relay was used though a direct connection is possible"
    ann.ok(f"diff -r --exclude .git tiny {bob.home / 'met'}")

    # The gateways now use random ports, and drop all UDP.
    for number in (1, 2):
        change_gateway(lan, number, ports="fully-random", more="meta l4proto udp drop;")
    del bob.environ["PYTHONPATH"]  # hole punching fails from here on, and must give up in time
    bob.ok("megalfs node stop; rm -r met .megalfs/lfs .megalfs/index*")
    with capture(hub) as heard:
        bob.ok(f"git clone -q {url} relayed")
    # A capture misses some packets on a busy machine.
    assert len(heard[0]) > CONTENT_BYTES + LARGE_BYTES // 2, "the relay is the only route"
    ann.ok(f"diff -r --exclude .git tiny {bob.home / 'relayed'}")
    assert BRANCH.encode() not in heard[0]
    bob.ok(
        "git commit -q --allow-empty -m 2 && git push -q origin HEAD:refs/heads/bobs",
        cwd=bob.home / "relayed",
    )
    assert "bobs" in ann.ok("git branch", cwd=ann.home / "tiny").out
    # A node that has left the relay is reported missing at once.
    ann.ok("megalfs node stop")
    assert "does not wait at hub:9000" in bob.run(f"git ls-remote {url}").err

    change_gateway(lan, 2, more="meta l4proto tcp drop;")
    assert "hub:9000 answers over UDP but not over TCP" in bob.run(f"git ls-remote {url}").err


@pytest.mark.long
def test_large_clones_bypass_the_relay_across_gateways_and_behind_one(lan: Lan) -> None:
    """Cat is behind Ann's gateway, which has no hairpin NAT."""
    hub = lan.make("hub", environ={"MEGALFS_RELAY": "true"})
    ann, bob, cat = (
        behind_gateway(lan, name, number) for name, number in (("ann", 1), ("bob", 2), ("cat", 1))
    )
    for each in (ann, bob, cat):
        each.environ |= PATIENT
    ann.ok("git config --global user.name A; git config --global user.email a@example.org")
    hub_key, ann_key = map(key_of, (hub, ann))
    hub.start("megalfs node start", until="serving on")
    ann.start(f"megalfs -v node start --bootstrap-node {hub_key}@hub:9000", until="waits for calls")
    ann.ok("git init -q big && head -c 100000000 /dev/urandom > big/f")
    ann.ok("git add . && git commit -q -m 1 && megalfs repo add .", cwd=ann.home / "big")
    passed = hub.host.bytes_sent()
    for each in (bob, cat):
        each.ok(f"git clone -q 'p2p://{ann_key.peer_id}/big.git?addr=hub:9000' big")
        each.ok(f"cmp big/f {ann.home / 'big' / 'f'}")
    assert hub.host.bytes_sent() - passed < 1_000_000


@pytest.mark.long
def test_a_node_reconnects_to_its_relay_after_a_timeout_or_a_new_address(lan: Lan) -> None:
    hub, ann = lan.make("hub", environ={"MEGALFS_RELAY": "true"}), behind_gateway(lan, "ann", 1)
    key = key_of(hub)
    hub.start("megalfs node start", until="serving on")
    node = ann.start(f"megalfs -v node start --bootstrap-node {key}@hub:9000", until="waits for calls")

    def waits_again(times: int) -> None:
        wait_until(lambda: node.err.count("waits for calls") == times, "Ann waits again", timeout_s=120)

    # Ann's heartbeats are dropped while TCP's own probes are answered. TCP would go on for 15 minutes.
    change_gateway(lan, 1, more="tcp dport 9000 meta length > 60 drop;")
    wait_until(lambda: "Connection timed out" in node.err, "the connection times out", timeout_s=120)
    change_gateway(lan, 1)
    waits_again(2)
    ann.ok("ip addr flush dev eth0; ip addr add 10.1.0.9/24 dev eth0; ip route add default via 10.1.0.1")
    wait_until(lambda: "has another address now" in node.err, "Ann notices")
    waits_again(3)


def test_a_patch_from_behind_nat_needs_no_relay(lan: Lan) -> None:
    """Ann can be dialled and Bob cannot, so his node sends her the commits of his patch."""
    ann, bob = lan["ann"], behind_gateway(lan, "bob", 1)
    for each in (ann, bob):
        each.ok("git config --global user.name A; git config --global user.email a@example.org")
    key = key_of(ann)
    ann.ok("git init -q -b main tiny && cd tiny && git commit -q --allow-empty -m 1 && megalfs repo add")
    for each in (ann, bob):
        each.start("megalfs node start", until="serving on")
    bob.ok(f"git clone -q 'p2p://{key.peer_id}/tiny.git?addr=ann:9000' tiny")
    bob.ok("echo more > more && git add . && git commit -q -m More", cwd=bob.home / "tiny")
    short = bob.ok("megalfs patch open", cwd=bob.home / "tiny").out.strip()
    merge = f"git merge -q refs/patches/{short}"
    wait_until(lambda: ann.run(merge, cwd=ann.home / "tiny").code == 0, "Ann has Bob's commits")
    assert (ann.home / "tiny" / "more").read_text() == "more\n"
