"""This version beside the last release, on one network, in both directions: a cluster is never upgraded all at once."""

import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from gateways import behind_gateway
from helpers_p2p import P2pNode
from last_version import FIRST, LAST, ROOT_2, SECOND, THIRD, first, last, release
from machines import Lan, lan
from processes import REPOSITORY, Megalfs, wait_until
from s3_server import KEYS, s3
from stand_in_hub import StandInHub, example

__all__ = ["first", "lan", "last", "release", "s3"]

of_each_release = pytest.mark.parametrize("release", [FIRST, SECOND, ROOT_2, THIRD, LAST], indirect=True)
WAYS = ["old to new", "new to old"]
Makers = tuple[Callable[..., P2pNode], Callable[..., P2pNode]]


@pytest.fixture(params=WAYS)
def pair(
    request: pytest.FixtureRequest, last: Path, tmp_path: Path
) -> Iterator[tuple[Callable[..., P2pNode], Callable[..., P2pNode]]]:
    """Makes nodes by name, in the sender's version and in the receiver's."""
    made = []

    def maker(version: str) -> Callable[..., P2pNode]:
        def make(name: str, **environ: str) -> P2pNode:
            old = {"PYTHONPATH": str(last)} if version == "old" else {}
            made.append(P2pNode(tmp_path / name, **environ, **old))
            return made[-1]

        return make

    gives, _, takes = request.param.partition(" to ")
    yield maker(gives), maker(takes)
    for each in made:
        each.close()


def content(node: Megalfs, version: int) -> None:
    (node.directory / "m").mkdir(exist_ok=True)
    (node.directory / "m" / "weights.bin").write_bytes(bytes(range(256)) * 12_000 + b"%d" % version)
    (node.directory / "m" / "config.json").write_text(f"{version}")


def test_machines_of_both_versions_keep_a_model(
    pair: Makers,
) -> None:
    """Pulls, names, trackers, subscriptions and the fleet."""
    gives, takes = pair
    store, head = gives("store"), takes("head").megalfs
    tracker = f"http://{head.serve('tracker').address}"
    store.megalfs.environ["MEGALFS_TRACKERS"] = tracker
    content(store.megalfs, 1)
    store.megalfs.ok("publish", "m", "--name", "m", "--reader", "all")
    store.start()
    settings = {"MEGALFS_TRACKERS": tracker, "MEGALFS_KEEP": "m", "MEGALFS_TRUSTED_KEYS": store.key}
    nodes = [make(name, **settings).start() for make, name in ((gives, "gpu1"), (takes, "gpu2"))]

    def has(version: int) -> bool:
        kept = [node.megalfs.root / "models" / "m" / "config.json" for node in nodes]
        return all(each.exists() and each.read_text() == f"{version}" for each in kept)

    wait_until(lambda: has(1), "both have it")
    content(store.megalfs, 2)
    store.megalfs.ok("publish", "m", "--name", "m")
    wait_until(lambda: has(2), "both have the next version")
    for each in (head, store.megalfs):
        shown = each.ok("fleet", "m", "--tracker", tracker, "--wait", "60").out
        assert shown.startswith("2 of 2 machines have everything")
    pulled = takes("pulls").megalfs.ok("pull", "m", "--peer", store.http.removeprefix("http://"))
    assert len(pulled.out.split()) == 2


def test_a_cluster_is_upgraded_machine_by_machine(last: Path, tmp_path: Path) -> None:
    """After each machine's restart, a new version of the model reaches all of them."""
    machines = head, store, gpu = [
        Megalfs(tmp_path / name, environ={"PYTHONPATH": str(last)}) for name in ("head", "store", "gpu")
    ]
    nodes = {}

    def start(machine: Megalfs) -> None:
        address = nodes[machine.root].address if machine.root in nodes else "127.0.0.1:0"
        command = ("tracker",) if machine is head else ("node", "start", "--addr", "127.0.0.1:0")
        nodes[machine.root] = machine.serve(*command, listen=address)

    def roll_out(version: int) -> None:
        content(store, version)
        store.ok("publish", "m", "--name", "m", "--reader", "all")
        config = gpu.root / "models/m/config.json"
        wait_until(
            lambda: config.exists() and config.read_text() == f"{version}", f"version {version} is kept"
        )
        assert store.ok("fleet", "m", "--wait", "60").out.startswith("1 of 1 machine")

    try:
        start(head)
        store.environ["MEGALFS_TRACKERS"] = gpu.environ["MEGALFS_TRACKERS"] = (
            f"http://{nodes[head.root].address}"
        )
        start(store)
        gpu.environ |= {"MEGALFS_KEEP": "m", "MEGALFS_TRUSTED_KEYS": str(nodes[store.root].ready["key"])}
        start(gpu)
        roll_out(0)
        for version, machine in enumerate(machines, 1):
            nodes[machine.root].stop()
            machine.environ["PYTHONPATH"] = str(REPOSITORY)
            start(machine)
            roll_out(version)
    finally:
        for machine in machines:
            machine.close()


def test_many_small_files_come_from_the_other_version(pair: Makers) -> None:
    """Enough files for a request for referrals."""
    gives, takes = pair
    store, gpu = gives("store").megalfs, takes("gpu", MEGALFS_DISCOVER="true").megalfs
    (store.directory / "set").mkdir()
    for number in range(600):
        (store.directory / "set" / str(number)).write_text(str(number))
    seeder = store.seed("set")
    gpu.ok("pull", seeder.link, "--peer", seeder.address)
    assert [(gpu.directory / "set" / str(number)).read_text() for number in range(600)] == [
        str(number) for number in range(600)
    ]


def test_repositories_are_shared_between_both_versions(pair: Makers) -> None:
    """Cloned, pulled and followed."""
    gives, takes = pair
    ann = gives("ann").start()
    path = ann.repository()
    ann.share(path)
    bob = takes("bob").start("--bootstrap-node", ann.bootstrap)
    bob.git("clone", "-q", ann.url(), "clone")
    head = ann.commit(path, "more.txt", "more\n")
    wait_until(
        lambda: (
            bob.git("pull", "-q", cwd=bob.directory / "clone").code == 0
            and bob.head(bob.directory / "clone") == head
        ),
        "the new commit arrived",
    )


@of_each_release
def test_a_root_of_a_release_is_taken_over(release: Path, tmp_path: Path) -> None:
    """A node keeps and serves its content across a stop, an upgrade and a start."""
    node = Megalfs(tmp_path / "node", environ={"PYTHONPATH": str(release)})
    try:
        content(node, 1)
        link = node.ok("publish", "m", "--name", "m", "--json").records[0]["link"]
        kept = node.environ | {"MEGALFS_KEEP": "m"}
        node.environ = kept
        node.serve("node", "start", "--addr", "127.0.0.1:0").stop()
        node.environ = kept | {"PYTHONPATH": str(REPOSITORY)}
        running = node.serve("node", "start", "--addr", "127.0.0.1:0")
        assert node.ok("keep", "m").out.strip().endswith("m")
        other = Megalfs(tmp_path / "other")
        other.ok("pull", str(link), "--peer", running.address)
        assert (other.directory / "m" / "config.json").read_text() == "1"
        content(node, 2)
        node.ok("publish", "m", "--name", "m")
        config = node.root / "models" / "m" / "config.json"
        wait_until(lambda: config.read_text() == "2", "the new version of megalfs switches the model")
        assert len(node.ok("versions", "m", "--json").records) == 2
    finally:
        node.close()


@of_each_release
def test_this_version_continues_the_pull_of_a_release(
    release: Path, tmp_path: Path, megalfs: Megalfs
) -> None:
    store, begins = (
        Megalfs(tmp_path / name, environ={"PYTHONPATH": str(release)}) for name in ("store", "begins")
    )
    ends, later = Megalfs(tmp_path / "ends"), Megalfs(store.directory)
    store.started = begins.started = later.started = megalfs.started
    weights = Random(1).randbytes(30_000_000)
    (store.directory / "w").write_bytes(weights)
    seeder = store.seed("w")
    options = ("-o", begins.directory / "w", "--json")
    running = begins.start("pull", seeder.link, *options, "--limit-down", "1M")
    wait_until(
        lambda: any(each.get("bytes_verified", 0) > 2e6 for each in running.records), "a part has arrived"
    )
    running.stop(signal.SIGINT)
    ends.root = begins.root
    seeder.stop()
    assert 0 < ends.ok("pull", later.seed("w").link, *options).records[-1]["bytes_fetched"] < len(weights)
    assert (begins.directory / "w").read_bytes() == weights


def test_a_private_file_stays_private_in_a_copy_by_the_other_version(pair: Makers) -> None:
    gives, takes = pair
    owner, reader, stranger = gives("owner").megalfs, takes("reader").megalfs, gives("stranger").megalfs
    (owner.directory / "w").write_bytes(Random(1).randbytes(2_000_000))
    copy = reader.serve("node", "start", "--addr", "127.0.0.1:0")
    oid = owner.ok("publish", "w", "--reader", copy.ready["key"], "--json").records[0]["oid"]
    source = owner.serve("node", "start", "--addr", "127.0.0.1:0")
    reader.ok("pull", oid, "--peer", source.address, "-o", "w")
    assert stranger.run("pull", oid, "--peer", source.address, "--peer", copy.address).code == 3


def test_a_bucket_that_the_other_version_filled(pair: Makers, s3: str) -> None:
    store, gpu = (
        make(name, AWS_ENDPOINT_URL=s3, **KEYS).megalfs for make, name in zip(pair, "ab", strict=True)
    )
    content(store, 1)
    store.ok("publish", "m", "--name", "m", "--to", "s3://models/team")
    gpu.ok("pull", "m", "--key", store.ok("auth", "show", "-q").out.strip(), "--origin", "s3://models/team")
    assert (gpu.directory / "m" / "config.json").read_text() == "1"


def test_a_model_of_the_hub_comes_from_the_other_version(pair: Makers) -> None:
    with StandInHub().running() as hub:
        hub.add("acme/minilm", example())
        ann, bob = (
            make(name, MEGALFS_HUB_UPSTREAM=hub.url).megalfs for make, name in zip(pair, "ab", strict=True)
        )
        ann.ok("pull", "hf://acme/minilm")
        peer = ann.serve("node", "start", "--addr", "127.0.0.1:0").address
        summary = bob.ok("pull", "hf://acme/minilm", "--peer", peer, "-o", "model", "--json").records[-1]
    assert summary["bytes_by_peer"][peer] > 0
    assert {name: (bob.directory / "model" / name).read_bytes() for name in example()} == example()


@pytest.mark.parametrize("old", [("relay", "bob"), ("ann",)])
def test_a_relay_connects_both_versions(lan: Lan, last: Path, old: tuple[str, ...]) -> None:
    relay, ann, bob = lan["relay"], behind_gateway(lan, "ann", 1), behind_gateway(lan, "bob", 2)
    for name in old:
        lan[name].environ["PYTHONPATH"] = str(last)
    megalfs = f"{sys.executable} -m megalfs"
    relay.start(f"env MEGALFS_RELAY=true {megalfs} tracker", until="ctrl-c stops")
    ann.ok("head -c 2000000 /dev/urandom > w")
    seeder = ann.start(f"{megalfs} seed w --tracker http://relay:7427", until="megalfs pull")
    bob.ok(f"{megalfs} pull {seeder.out.strip()} --tracker http://relay:7427")
    assert (bob.home / "w").read_bytes() == (ann.home / "w").read_bytes()


def test_an_update_spares_what_the_first_release_may_have_published(first: Path, tmp_path: Path) -> None:
    """That version has no record of the files that its pulls wrote."""
    ann, bob = (Megalfs(tmp_path / name, environ={"PYTHONPATH": str(first)}) for name in ("ann", "bob"))
    for node, directory, names in ((ann, "1/d", "abcd"), (ann, "2/d", "bd"), (bob, "d", "ab")):
        (node.directory / directory).mkdir(parents=True)
        for name in names:
            (node.directory / directory / name).write_text(name * (2 if directory == "2/d" else 1))
    try:
        new = ann.ok("publish", "2/d").out.strip()
        seeder = ann.seed("1/d")
        bob.ok("publish", "d")
        bob.ok("pull", seeder.link, "--peer", seeder.address)
        seeder.stop()
        ann.environ = Megalfs(ann.directory).environ
        seeder = ann.seed("2/d")
        bob.environ = Megalfs(bob.directory).environ
        assert "d/c', which came by another" in bob.run("pull", new, "--peer", seeder.address).err
        bob.ok("pull", new, "--peer", seeder.address, "--no-delete")
    finally:
        ann.close()
    found = {path.name: path.read_text() for path in (bob.directory / "d").iterdir()}
    assert found == {"a": "a", "b": "bb", "b.before-3e23e8160039": "b", "c": "c", "d": "dd"}
