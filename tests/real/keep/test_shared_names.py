"""Shared names, with real nodes."""

import shlex
import sys

from machines import lan
from processes import wait_until

__all__ = ["lan"]
PUSH = """
import sys, numpy, megalfs
with megalfs.Publisher("policy", shared=sys.argv[2] == "shared", linger=0) as publisher:
    publisher.push({sys.argv[1]: numpy.zeros(1)})
"""


def python(program, words):
    return f"{sys.executable} -c {shlex.quote(program)} {words}"


def start_cluster(lan, *names):
    ticket = lan[names[0]].ok("megalfs cluster init").out
    for name in names:
        assert lan[name].run("megalfs cluster join -", stdin=ticket.encode()).code == 0
        lan[name].start("megalfs node start", until="serving")
    assert lan[names[0]].run("megalfs pull nosuch").code == 3, "the tracker has heard from all members"
    return ticket


def tensor_at(machine, words=""):
    machine.ok(f"megalfs pull policy -o policy {words}")
    return (
        (machine.home / "policy/model.safetensors")
        .read_bytes()
        .split(b'":{"dtype')[0]
        .rpartition(b'"')[2]
        .decode()
    )


def until_pulled(machine, wanted, words=""):
    wait_until(lambda: tensor_at(machine, words) == wanted, f"{machine.name} pulls {wanted}")


def test_any_member_moves_a_shared_name_but_trusted_keys_decide_alone(lan):
    start_cluster(lan, "head", "one", "two", "server", "careful")
    key = lan["one"].ok("megalfs auth show -q").out.strip()
    lan["careful"].environ = {"MEGALFS_TRUSTED_KEYS": key}
    lan["one"].ok(python(PUSH, "first shared"))
    lan["server"].ok("megalfs keep policy")
    until_pulled(lan["careful"], "first")
    lan["two"].ok(python(PUSH, "second shared"))
    kept = lan["server"].home / ".megalfs/models/policy/model.safetensors"
    wait_until(lambda: b"second" in kept.read_bytes(), "the server follows the other machine")
    assert tensor_at(lan["careful"]) == "first"
    lan["head"].ok("megalfs fleet --wait 1m")


def test_no_record_opens_a_name_that_has_an_owner(lan):
    start_cluster(lan, "head", "one", "two")
    lan["one"].ok(python(PUSH, "first own"))
    until_pulled(lan["head"], "first")
    assert "belongs to" in lan["two"].run(python(PUSH, "second shared")).err
    lan["one"].ok(python(PUSH, "third shared"))
    until_pulled(lan["head"], "third")
    assert "belongs to" in lan["two"].run(python(PUSH, "fourth shared")).err
