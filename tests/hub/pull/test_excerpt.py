"""`--layers` and `--experts`: pull the tensors that one node needs into valid safetensors files."""

import json
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from adversaries import flip, manifest_of, serve_odd
from hub_nodes import oid_of
from processes import Megalfs, wait_until
from stand_in_hub import OWNER, StandInHub, StoredFile

from megalfs.engine.net.limiter import RateLimiter

RNG = np.random.default_rng(5)
EXPERT = "model.layers.{}.mlp.experts.{}.up_proj.weight"
TENSORS = {
    "model.embed_tokens.weight": RNG.random((64, 300), np.float32),
    "lm_head.weight": RNG.random((64, 300), np.float32),
    **{f"model.layers.{layer}.q_proj.weight": RNG.random((200, 300), np.float32) for layer in range(4)},
    **{EXPERT.format(*each): RNG.random((100, 300), np.float32) for each in product(range(4), range(8))},
}


def shards() -> dict[str, bytes]:
    """The model as two shards with an index, duplicates of its weights, and its config."""
    names = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
    files, weights = {"config.json": b'{"layers": 4}', "pytorch_model.bin": b"once more" * 999}, {}
    for number, name in enumerate(names):
        own = {
            key: array
            for key, array in TENSORS.items()
            if ("layers.2." in key or "layers.3." in key) == number
        }
        files[name] = safetensors.numpy.save(own, metadata={"format": "pt"})
        weights |= dict.fromkeys(own, name)
    files["model.safetensors.index.json"] = json.dumps({"weight_map": weights}).encode()
    files["consolidated.safetensors"] = safetensors.numpy.save(TENSORS)
    return files


FILES = shards()


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/moe", FILES)
        yield stand_in


@pytest.fixture
def machine(tmp_path: Path, hub: StandInHub) -> Iterator[Megalfs]:
    made = Megalfs(tmp_path / "ann", environ={"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")})
    yield made
    made.close()


def check(directory: Path, expected: set[str]) -> None:
    """These tensors are there, with the right bytes, and the index names them and no other file."""
    found = {}
    for path in directory.glob("*.safetensors"):
        found |= dict.fromkeys((loaded := safetensors.numpy.load_file(path)), path.name)
        assert all((array == TENSORS[name]).all() for name, array in loaded.items())
    assert found.keys() == expected
    assert json.loads((directory / "model.safetensors.index.json").read_bytes())["weight_map"] == found


def test_only_the_chosen_tensors_are_fetched(machine: Megalfs, hub: StandInHub, tmp_path: Path) -> None:
    machine.ok("pull", "hf://acme/moe", "--layers", "2-3", "--experts", "0-1", "--no-discover")
    shared = {"model.embed_tokens.weight", "lm_head.weight"}
    chosen = shared | {f"model.layers.{layer}.q_proj.weight" for layer in (2, 3)}
    chosen |= {EXPERT.format(*each) for each in product((2, 3), (0, 1))}
    place = machine.directory / "moe"
    check(place, chosen)
    assert {path.name for path in place.iterdir()} == {*FILES, ".cache"} - {
        "consolidated.safetensors",
        "pytorch_model.bin",
    }
    assert not (tmp_path / "hf").exists()
    needed = sum(TENSORS[name].nbytes for name in chosen)
    headers = 2 * (64 << 10)
    assert needed < hub.bytes_sent < needed + headers + 10_000
    sent = hub.bytes_sent
    machine.ok("pull", "hf://acme/moe", "--layers", "2-3", "--experts", "0-1", "--no-discover")
    assert hub.bytes_sent < sent + headers + 10_000
    machine.ok("pull", "hf://acme/moe", "--layers", "0", "--no-discover")
    check(place, shared | {name for name in TENSORS if ".0." in name.partition("experts")[0]})


def test_other_parts_come_whole_and_copies_are_named(machine: Megalfs, hub: StandInHub) -> None:
    larger = safetensors.numpy.save(TENSORS | {"more": np.zeros(1 << 20)})
    hub.add("acme/moe", FILES | {"original/model.safetensors": larger, "mm_projector.bin": b"a part"})
    done = machine.ok("pull", "hf://acme/moe", "--layers", "0-3")
    check(machine.directory / "moe", set(TENSORS))
    assert (machine.directory / "moe/mm_projector.bin").read_bytes() == b"a part"
    assert not (machine.directory / "moe/original").exists()
    assert "out: 'original/model.safetensors', 'consolidated.safetensors', 'pytorch_model.bin'" in done.err


def test_an_index_that_names_no_existing_file_is_rewritten(machine: Megalfs, hub: StandInHub) -> None:
    index = "model.safetensors.index.json"
    hub.add("acme/moe", {"model.safetensors": FILES["consolidated.safetensors"], index: FILES[index]})
    machine.ok("pull", "hf://acme/moe", "--layers", "0-3")
    check(machine.directory / "moe", set(TENSORS))


def test_a_shard_outside_lfs_is_refused(machine: Megalfs, hub: StandInHub) -> None:
    name = "model-00002-of-00002.safetensors"
    hub.add("acme/moe", FILES).files[name] = StoredFile(FILES[name], False)
    done = machine.run("pull", "hf://acme/moe", "--layers", "0")
    assert done.code == 2
    assert f"outside LFS cannot be read in parts: '{name}'" in done.err


def test_an_excerpt_of_a_cached_file_reuses_no_more_than_its_size(machine: Megalfs, hub: StandInHub) -> None:
    hub.add("acme/one", {"model.safetensors": FILES["consolidated.safetensors"]})
    machine.ok("pull", "hf://acme/one", "--no-discover")
    for _ in ("built", "found"):
        assert "100% reused" in machine.ok("pull", "hf://acme/one", "--layers", "0", "--no-discover").err


def test_another_machine_keeps_an_equal_excerpt_and_refuses_an_edited_one(
    machine: Megalfs, tmp_path: Path
) -> None:
    argv = "pull", "hf://acme/moe", "--layers", "0", "--no-discover", "-o", tmp_path / "shared"
    machine.ok(*argv)
    shard = tmp_path / "shared" / "model-00001-of-00002.safetensors"
    inode, content = shard.stat().st_ino, shard.read_bytes()
    machine.ok("--root", tmp_path / "second", *argv)
    assert shard.stat().st_ino == inode
    shard.write_bytes(edited := content[:-1] + bytes([content[-1] ^ 1]))
    assert "never published" in machine.run("--root", tmp_path / "third", *argv).err
    assert shard.read_bytes() == edited


@pytest.mark.parametrize("is_named", [True, False], ids=["named", "of our cluster"])
def test_an_excerpt_is_fetched_from_a_trusted_peer(
    machine: Megalfs, hub: StandInHub, tmp_path: Path, *, is_named: bool
) -> None:
    """The peer must be trusted, since the file's SHA-256 cannot verify an excerpt."""
    other = Megalfs(tmp_path / "bob", environ=machine.environ | {"HF_HOME": str(tmp_path / "bob/hf")})
    try:
        if is_named:
            source = ("--peer", other.serve("node", "start").address)
        else:
            machine.ok("auth", "new-cluster", tmp_path / "secret")
            for each in (machine, other):
                each.environ["MEGALFS_CLUSTER_SECRET"] = str(tmp_path / "secret")
            source = ("--tracker", f"http://{other.serve('node', 'start').address}")
        other.ok("pull", "hf://acme/moe", "--no-discover")
        sent = hub.bytes_sent
        done = machine.ok("pull", "hf://acme/moe", "--experts", "7", *source, "-o", "x", "--json")
        assert hub.bytes_sent - sent < 10_000, done.out
        assert not done.records[-1]["rejected"]
    finally:
        other.close()
    check(
        machine.directory / "x", {name for name in TENSORS if "experts" not in name or "experts.7." in name}
    )


def test_invalid_selections_are_usage_errors(machine: Megalfs) -> None:
    for argv, said in (
        (("hf://acme/moe", "--layers", "2-4"), "layers 0-3"),
        (("hf://acme/moe/*.json", "--layers", "0"), "no safetensors"),
        (("megalfs:" + "0" * 64, "--experts", "0"), "hf://"),
        (("hf://acme/moe", "--layers", "x"), "not a range"),
    ):
        done = machine.run("pull", *argv, "--no-discover")
        assert (done.code, said in done.err) == (2, True), done.err


def test_wrong_bytes_from_a_peer_are_replaced_from_the_hub(
    machine: Megalfs, hub: StandInHub, tmp_path: Path
) -> None:
    """The peer's manifest is true, so its wrong bytes are detected. The rest comes from the Hub."""
    liar, name = Megalfs(tmp_path / "eve"), "model-00001-of-00002.safetensors"
    path = liar.directory / name
    path.write_bytes(FILES[name])
    manifest = manifest_of(path)
    flip(path, *range(100_000, len(FILES[name]), 4096))
    try:
        peer = serve_odd(liar, path, manifest, "insist").address
        done = machine.ok("pull", "hf://acme/moe", "--layers", "0", "--peer", peer)
    finally:
        liar.close()
    assert f"{peer} sent 1 wrong pieces" in done.err
    layer = {name for name in TENSORS if "layers.0." in name or "layers" not in name}
    check(machine.directory / "moe", layer)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_killed_pull_resumes(machine: Megalfs, hub: StandInHub, is_damaged: bool) -> None:
    hub.add("acme/one", {"model.safetensors": FILES["consolidated.safetensors"]})
    hub.limiter, argv = (
        RateLimiter(2e6),
        ("pull", "hf://acme/one", "--layers", "0-3", "--no-discover", "--no-share"),
    )
    size = len(FILES["consolidated.safetensors"])
    is_killed = threading.Event()  # the pull cannot end before the kill
    hub.before_block = lambda offset: offset > 0.9 * size and is_killed.wait(60)
    killed = machine.start(*argv)

    def written() -> int:
        return sum(path.stat().st_size for path in (machine.directory / "one").glob(".*-part"))

    wait_until(lambda: written() > size // 2, "half of the file has arrived")
    killed.process.send_signal(signal.SIGSTOP)  # unlike a kill, this lets the write of a block finish
    os.waitpid(killed.process.pid, os.WUNTRACED)
    killed.kill()
    is_killed.set()
    if is_damaged:  # as by a power cut
        flip(*(machine.directory / "one").glob(".*-part"), size // 3)
    hub.limiter = RateLimiter(None)
    before = hub.bytes_sent
    machine.ok(*argv)
    assert hub.bytes_sent - before < (0.9 if is_damaged else 0.6) * size
    found = safetensors.numpy.load_file(machine.directory / "one/model.safetensors")
    assert found.keys() == TENSORS.keys()
    assert all((array == TENSORS[name]).all() for name, array in found.items())


def test_no_file_of_a_private_excerpt_is_served_to_strangers(
    machine: Megalfs, hub: StandInHub, tmp_path: Path
) -> None:
    hub.add("acme/own", FILES, is_private=True)
    machine.environ["HF_TOKEN"] = OWNER
    machine.ok("pull", "hf://acme/own", "--layers", "0")
    node = machine.serve("node", "start")
    files = filter(Path.is_file, (machine.directory / "own").rglob("*"))
    oids = {path.name: oid_of(path.read_bytes()) for path in files}
    assert "model.safetensors.index.json" in oids
    with closing(Megalfs(tmp_path / "bob")) as stranger:
        assert stranger.run("pull", *oids.values(), "--peer", node.address).code == 3
