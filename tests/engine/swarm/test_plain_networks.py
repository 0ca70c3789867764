"""Files travel unencrypted in a network that both ends trust, unless they have readers of their own."""

import hashlib
import os

from common import make_model, tuned
from gateways import behind_gateway, capture
from machines import Lan, Machine, lan

__all__ = ["lan"]

OURS = "env MEGALFS_PLAIN_NETWORKS=10.77.0.0/16"
SIZE = 6_000_000
# A router without NAT that corrupts plain lanes: those whose ticket begins with 0 M L 2 and has mode 0. A TCP header
# has 32 bytes here.
SPOILING = """
flush ruleset
table ip spoiling {
    chain through {
        type filter hook forward priority 0;
        tcp dport 7427 @th,256,32 0x004d4c32 @th,296,8 0 ct mark set 1
        ct mark 1 tcp sport 7427 ip length > 1000 @th,4096,32 set 0x12345678 counter
    }
}
"""


def pull(ann: Machine, bob: Machine, name: str, *, environ: str) -> bytes:
    """What an eavesdropper captures during a pull."""
    oid = ann.ok(f"sha256sum {name}").out.split()[0]
    with capture(ann) as heard:
        bob.ok(f"{environ} megalfs pull {oid} --peer {ann.address} --no-discover -o {name}")
    assert (bob.home / name).read_bytes() == (ann.home / name).read_bytes()
    return b"".join(heard)


def test_public_files_are_unencrypted_only_if_both_ends_trust_the_network(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    for name in ("open", "private", "sealed"):
        (ann.home / name).write_bytes(os.urandom(SIZE))
    key = bob.ok("megalfs auth init").out.strip()
    ann.ok(f"megalfs publish open sealed; megalfs publish private --reader {key}")
    ann.start(f"{OURS} megalfs node start", until="ctrl-c stops")

    def heard_of(name: str, *, environ: str = OURS) -> int:
        heard, content = pull(ann, bob, name, environ=environ), (ann.home / name).read_bytes()
        return sum(content[at : at + 64] in heard for at in range(0, SIZE, 100_000))

    assert heard_of("open") > 0  # not every packet is captured
    assert heard_of("private") == 0
    assert heard_of("sealed", environ="env") == 0


def test_a_clusters_files_are_unencrypted_between_its_members(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    ann.ok("megalfs cluster init > ticket")
    bob.ok(f"megalfs cluster join {ann.home}/ticket")
    key = bob.ok("megalfs auth init").out.strip()
    ann.start(f"{OURS} megalfs node start", until="ctrl-c stops")
    for name, flags in {"usual": "", "private": f"--reader {key}"}.items():
        (ann.home / name).write_bytes(content := os.urandom(SIZE))
        ann.ok(f"megalfs publish {name} {flags}")
        heard = pull(ann, bob, name, environ=OURS)
        assert any(content[at : at + 64] in heard for at in range(0, SIZE, 100_000)) == (not flags)


def test_corruption_on_a_plain_path_bans_no_peer(lan: Lan) -> None:
    """Both ends see the same addresses, and trust the path. Corrupted pieces are requested again sealed."""
    ann, bob = lan["ann"], behind_gateway(lan, "bob", 1)
    gate = lan["gate1"]
    (gate.home / "rules").write_text(SPOILING)
    gate.ok("nft -f rules")
    ann.ok(f"ip route add 10.1.0.0/24 via {gate.address}; head -c {SIZE} /dev/urandom > model")
    ann.start("env MEGALFS_PLAIN_NETWORKS=10.0.0.0/8 megalfs seed model", until="ctrl-c stops")
    oid = ann.ok("sha256sum model").out.split()[0]
    plain = "env MEGALFS_PLAIN_NETWORKS=10.0.0.0/8"
    said = bob.ok(f"{plain} megalfs pull {oid} --peer {ann.address} --no-discover -o model").err
    assert (bob.home / "model").read_bytes() == (ann.home / "model").read_bytes()
    assert "dropped" not in said
    assert "packets 0" not in gate.ok("nft list ruleset").out, "some packets were corrupted"


def test_a_difference_is_unencrypted_only_if_file_and_base_are_public(lan: Lan) -> None:
    """An unencrypted difference shows its base's oid in each block."""
    ann, bob = lan["ann"], lan["bob"]
    key = bob.ok("megalfs auth init").out.strip()
    ann.start(f"{OURS} megalfs node start", until="ctrl-c stops")
    for tensors, (old_flags, new_flags) in enumerate(
        (("", ""), (f"--reader {key}", ""), ("", f"--reader {key}")), 4
    ):
        old = make_model(ann.home / f"old{tensors}.safetensors", 3, tensors=tensors)
        new = tuned(ann.home / f"new{tensors}.safetensors", old, 1e-4)
        ann.ok(f"megalfs publish {old.name} {old_flags}; megalfs publish {new.name} {new_flags}")
        pull(ann, bob, old.name, environ=OURS)
        before = ann.host.bytes_sent()
        heard = pull(ann, bob, new.name, environ=OURS)
        assert ann.host.bytes_sent() - before < 0.4 * new.stat().st_size
        assert (hashlib.sha256(old.read_bytes()).digest() in heard) == (old_flags == new_flags)
