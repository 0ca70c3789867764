"""A new version of a model is sent as a delta against the previous version, if both ends have that."""

import hashlib
import json
import os
import re
import shutil
import sys
from typing import Any

import adversaries
import numpy as np
import pytest
from adversaries import adopt, flip, manifest_of
from common import make_model, tuned
from machines import Lan, Machine, lan
from processes import wait_until

from megalfs.cli import status

__all__ = ["lan"]

MIB = 1 << 20


def pulled(machine: Machine, link: str, *flags: str) -> dict[str, Any]:
    """The summary of a pull from ann."""
    done = machine.ok(f"megalfs pull {link} --peer ann --json {' '.join(flags)}")
    return dict(json.loads(done.out.splitlines()[-1]))


def test_a_fine_tune_crosses_a_link_as_its_difference(lan: Lan) -> None:
    """Measured by the summary and on the link. Each version is the base of the next."""
    ann, bob = lan["ann"], lan["bob"]
    before = make_model(ann.home / "v1.safetensors", 32, deviation=0.059)
    size = before.stat().st_size
    ann.start("megalfs node start", until="serving")
    pulled(bob, ann.ok(f"megalfs publish {before.name}").out.strip())
    for version, noise, share in ((2, 1e-5, 0.05), (3, 5e-5, 0.125), (4, 2e-4, 0.25)):
        before = tuned(ann.home / f"v{version}.safetensors", before, noise)
        link = ann.ok(f"megalfs publish {before.name}").out.strip()
        sent = ann.host.bytes_sent()
        done = pulled(bob, link)
        crossed = ann.host.bytes_sent() - sent
        assert (bob.home / before.name).read_bytes() == before.read_bytes()
        assert done["bytes_fetched"] > 0.9 * size
        assert done["bytes_wire"] < share * size, (noise, done["bytes_wire"] / size)
        assert done["bytes_wire"] < crossed < (share + 0.03) * size, (
            "the link counts headers and manifests too"
        )
    assert re.search(r"sent 12\d MiB \([23]\d\.\d MiB on the wire", ann.ok("megalfs status").out)


@pytest.mark.parametrize("whose", ["ann", "bob"], ids=["the sender's", "the receiver's"])
def test_a_damaged_base_costs_time_only(lan: Lan, whose: str) -> None:
    """The base is silently damaged. Only wrong bytes show it, and no peer is blamed."""
    ann, bob = lan["ann"], lan["bob"]
    before = make_model(ann.home / "v1.safetensors", 12)
    manifest = manifest_of(before)
    ann.start("megalfs node start", until="serving")
    pulled(bob, ann.ok(f"megalfs publish {before.name}").out.strip())
    after = tuned(ann.home / "v2.safetensors", before, 1e-4)
    link = ann.ok(f"megalfs publish {after.name}").out.strip()
    flip(lan[whose].home / before.name, *range(5000, manifest.size, 10_000))
    adopt(lan[whose].home / ".megalfs", lan[whose].home / before.name, manifest)
    done = pulled(bob, link)
    assert (bob.home / after.name).read_bytes() == after.read_bytes()
    assert done["rejected"] == {}
    assert done["bytes_wire"] > 0.5 * manifest.size, "no difference was of use"
    assert json.loads(ann.ok("megalfs status --json").out)["dropped"] == []


def test_a_base_that_is_truncated_meanwhile_costs_time_only(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    before = make_model(ann.home / "v1.safetensors", 12, tensors=32)
    ann.start("megalfs node start", until="serving")
    pulled(bob, ann.ok(f"megalfs publish {before.name}").out.strip())
    after = tuned(ann.home / "v2.safetensors", before, 1e-4)
    link = ann.ok(f"megalfs publish {after.name}").out.strip()
    ann.host.shape(10)
    pull = bob.start(f"megalfs pull {link} --peer ann --json")
    wait_until(
        lambda: any(int(each.get("bytes_wire", 0)) > MIB / 2 for each in pull.records),
        "some bytes have arrived",
    )
    with (bob.home / before.name).open("r+b") as file:
        file.truncate(5 * MIB // 2)
    ann.host.shape(400)
    done = pull.wait()
    assert done.code == 0, done.err
    assert done.records[-1]["rejected"] == {}
    assert (bob.home / after.name).read_bytes() == after.read_bytes()


def test_a_pull_survives_a_peer_that_sends_only_false_deltas(lan: Lan) -> None:
    """The peer sends deltas even when asked for plain bytes. The file arrives another way, from the same machine."""
    ann, bob = lan["ann"], lan["bob"]
    before = make_model(ann.home / "v1.safetensors", 4)
    after = tuned(ann.home / "v2.safetensors", before, 1e-4)
    old, new = ann.ok(f"megalfs publish {before.name} {after.name}").out.split()
    ann.environ |= {"ODD_LISTEN": "0.0.0.0:7427", "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
    ann.start(f"{sys.executable} {adversaries.__file__} .megalfs send_false_differences x", until="ready")
    pulled(bob, old)
    done = pulled(bob, new)
    assert done["bytes_wire"] > 0.65 * after.stat().st_size, "no difference was of use"
    assert (bob.home / after.name).read_bytes() == after.read_bytes()


# Weights are compressed on the link by default.


def test_weights_cross_a_link_in_fewer_bytes(lan: Lan) -> None:
    """Measured on the link. The first machine also compresses for a second one. Noise travels uncompressed."""
    ann, bob, carol = lan["ann"], lan["bob"], lan["carol"]
    model = make_model(ann.home / "model.safetensors", 24)
    noise = ann.home / "noise.bin"
    noise.write_bytes(np.random.default_rng(1).bytes(4 * MIB))
    size = model.stat().st_size
    ann.host.shape(400)
    links = " ".join(ann.ok("megalfs publish model.safetensors noise.bin").out.split())
    ann.start("megalfs node start", until="serving")
    before = ann.host.bytes_sent()
    done = json.loads(bob.ok(f"megalfs pull {links} --peer ann --json").out.splitlines()[-1])
    crossed = ann.host.bytes_sent() - before - 4 * MIB
    assert (bob.home / model.name).read_bytes() == model.read_bytes()
    assert done["bytes_fetched"] == size + 4 * MIB
    assert 0.6 * size < done["bytes_wire"] - 4 * MIB < 0.68 * size
    assert done["bytes_wire"] - 4 * MIB < crossed < 0.74 * size, "the link counts headers and manifests too"

    bob.start("megalfs node start", until="serving")
    shown = carol.tty(f"megalfs pull {links} --peer bob --peer ann", columns=200)
    assert re.search(r"pulled 2 files, 2\d\.\d MiB in .*, (19|20)\.\d MiB on the wire", shown.text), (
        shown.text
    )
    assert (carol.home / model.name).read_bytes() == model.read_bytes()


def test_status_shows_the_bytes_on_the_wire() -> None:
    """The summary has one number if nothing was compressed."""
    state: dict[str, object] = {
        "running": True, "draining": False, "ready": True, "host": "10.77.0.1", "port": 7427, "key": "k", "pid": 1,
        "uptime_s": 5, "blobs": 1, "sessions": 1, "bytes_out": 9 * MIB, "bytes_out_wire": 6 * MIB,
        "bytes_in": 30 * MIB, "bytes_in_wire": 20 * MIB,
    }  # fmt: skip
    assert (
        "sent 9.0 MiB (6.0 MiB on the wire), received 30.0 MiB (20.0 MiB on the wire)"
        in status._lines(state)[1]
    )
    assert status._lines(state | {"bytes_in_wire": 30 * MIB})[1].endswith("received 30.0 MiB")


@pytest.mark.parametrize("whose", ["ann", "bob"], ids=["the sender's", "the receiver's"])
def test_a_base_that_the_peer_may_not_read_is_not_used(lan: Lan, whose: str) -> None:
    ann, bob = lan["ann"], lan["bob"]
    before = make_model(ann.home / "v1.safetensors", 4)
    after = tuned(ann.home / "v2.safetensors", before, 1e-4)
    shutil.copy(before, bob.home)
    stranger = lan["carol"].ok("megalfs auth init").out.strip()
    for name in ("ann", "bob"):
        lan[name].ok(f"megalfs publish {before.name}" + f" --reader {stranger}" * (name == whose))
    ann.start("megalfs node start", until="serving")
    done = pulled(bob, ann.ok(f"megalfs publish {after.name}").out.strip())
    assert done["bytes_wire"] > 0.65 * after.stat().st_size


def test_a_base_in_the_hub_cache_serves_the_cluster_only(lan: Lan) -> None:
    """No machine has hashed it. Carol has published her copy, but is no member."""
    ann, bob, carol = lan["ann"], lan["bob"], lan["carol"]
    before = make_model(carol.home / "v1.safetensors", 4)
    after = tuned(ann.home / "v2.safetensors", before, 1e-4)
    ann.ok("megalfs auth new-cluster secret")
    for machine in (ann, bob):
        (blobs := machine.home / "hub/models--acme--base/blobs").mkdir(parents=True)
        shutil.copy(before, blobs / hashlib.sha256(before.read_bytes()).hexdigest())
        machine.environ |= {
            "HF_HUB_CACHE": str(machine.home / "hub"),
            "MEGALFS_HUB_CACHES": str(machine.home / "hub"),
            "MEGALFS_CLUSTER_SECRET": str(ann.home / "secret"),
        }
    carol.ok(f"megalfs publish {before.name}")
    ann.start("megalfs node start", until="serving")
    link = ann.ok(f"megalfs publish {after.name} --reader all").out.strip()
    assert pulled(bob, link)["bytes_wire"] < 0.3 * after.stat().st_size
    assert pulled(carol, link)["bytes_wire"] > 0.65 * after.stat().st_size
    assert (bob.home / after.name).read_bytes() == after.read_bytes()
