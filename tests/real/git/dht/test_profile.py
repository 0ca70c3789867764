"""A machine that has only the hash of a key sees the owner's profile, and contacts only the DHT and the owner."""

from __future__ import annotations

from contextlib import closing

from machines import Lan, lan
from real.internet import RealDht, dht, key_of, published, repository, start_node, user
from real.test_socks import Sniffer

__all__ = ["dht", "lan"]


def test_the_profile_is_shown_before_a_clone_that_needs_no_server(lan: Lan, dht: RealDht) -> None:
    ann = user(lan["ann"], dht, MEGALFS_ALIAS="Ann", MEGALFS_EMAIL="ann@example.org")
    bob, first = user(lan["bob"], dht), repository(ann)
    ann.ok("cd tiny && megalfs repo add && megalfs repo relay add dht")
    start_node(ann)
    published(ann)
    key = key_of(ann)
    # libtorrent may add a read-only client to its routing table once the client has stored an item.
    udp_ports = {line.split()[3].rpartition(":")[2] for line in ann.ok("ss -Huan").out.splitlines()}
    dht_nodes = {f"{host}:6881" for host in dht.hosts}
    dht_nodes |= {f"{ann.address}:{port}" for port in udp_ports - {"9000"}}
    with closing(Sniffer(bob, lan["sink"])) as sniffer:
        said = bob.ok(f"git clone --progress gittorrent://{key.sha1.hex()}/tiny").err
        assert set(sniffer.take()) - dht_nodes == {f"{ann.address}:9000"}
    profile = f"Ann <ann@example.org>, {key}: tiny is at {first[:7]}"
    assert said.index(profile) < said.index("Receiving objects")
    assert bob.ok("git -C tiny rev-parse HEAD").out.strip() == first
