"""A node works while its DNS server drops all queries, as on a laptop that has lost its VPN."""

import re

from machines import CONFIGURATION, lan

__all__ = ["lan"]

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
