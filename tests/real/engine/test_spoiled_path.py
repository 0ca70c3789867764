"""A router with nftables changes bytes on the only path to a file."""

import pytest
from gateways import behind_gateway
from machines import Lan, lan

__all__ = ["lan"]

# It starts inside the first TLS record of a body. Each new connection would otherwise deliver that record.
RULES = """
flush ruleset
table ip spoiling {{
    chain through {{
        type filter hook forward priority 0;
        tcp sport 7427 quota over {after} kbytes ct reply bytes > 10000 ip length > 1000 @th,4096,32 set 0x12345678
    }}
}}
"""


@pytest.mark.parametrize("after_kb", [1, 3000])
def test_a_pull_ends_with_exit_4_and_names_the_path(lan: Lan, after_kb: int) -> None:
    ann, bob = lan["ann"], behind_gateway(lan, "bob", 1)
    gate = lan["gate1"]
    (gate.home / "rules").write_text(RULES.format(after=after_kb))
    gate.ok("nft -f rules")
    ann.ok(f"ip route add 10.1.0.0/24 via {gate.address}; head -c 6000000 /dev/urandom > model")
    ann.start("megalfs seed model", until="ctrl-c stops")
    oid = ann.ok("sha256sum model").out.split()[0]
    done = bob.run(f"megalfs pull {oid} --peer {ann.address} --no-discover -o model")
    assert (done.code, "delivers changed bytes" in done.err) == (4, True), done.err
    assert not (bob.home / "model").exists()
