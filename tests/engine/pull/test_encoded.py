"""Weights are compressed on the link by default."""

from __future__ import annotations

import json
import re

import numpy as np
from common import make_model
from machines import Lan, lan

from megalfs.cli import status

__all__ = ["lan"]

MIB = 1 << 20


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
    assert "sent 9.0 MiB in 6.0 MiB, received 30.0 MiB in 20.0 MiB" in status._lines(state)[1]
    assert status._lines(state | {"bytes_in_wire": 30 * MIB})[1].endswith("received 30.0 MiB")
