"""Machines with a cluster's secret read each other's private files. Other nodes never learn of them."""

from collections.abc import Callable
from pathlib import Path

import pytest
from helpers_access import give_reasons
from processes import Megalfs, ask, wait_until

from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import gated
from megalfs.engine.store.root import Root

SIZES = {"small": 1000, "large": 3_000_000}


@pytest.fixture
def secret(tmp_path: Path, new_node: Callable[[str], Megalfs]) -> str:
    new_node("maker").ok("auth", "new-cluster", tmp_path / "secret")
    return str(tmp_path / "secret")


def restrict(node: Megalfs, *oids: str) -> None:
    """Like a file that was fetched with a password."""
    with Store(Root.open(node.root, create=False)) as store:
        give_reasons(store, map(Oid.parse, oids), gated())


def test_a_password_protected_file_is_served_only_to_the_cluster(
    secret: str, new_node: Callable[[str], Megalfs]
) -> None:
    first, second, stranger = new_node("first"), new_node("second"), new_node("stranger")
    for node in (first, second):
        node.environ |= {"MEGALFS_CLUSTER_SECRET": secret}
    for name, size in SIZES.items():
        (first.directory / name).write_bytes(bytes([len(name)]) * size)
    oids = [first.ok("publish", name, "--json").records[0]["oid"] for name in SIZES]
    restrict(first, *oids)
    server = first.serve("node", "start", "--addr", "127.0.0.1:0", "--debug")
    for oid, name in zip(oids, SIZES, strict=True):
        asked = ("pull", oid, "--peer", server.address, "-o", name)
        assert stranger.run(*asked).code == 3
        assert ask(server.address, f"/v1/file/{oid}").status == 404
        second.ok(*asked)
        assert (second.directory / name).read_bytes() == (first.directory / name).read_bytes()
    # A copy is as private as its original.
    again = second.serve("node", "start", "--addr", "127.0.0.1:0")
    for oid in oids:
        assert ask(again.address, f"/v1/file/{oid}").status == 404
        assert stranger.run("pull", oid, "--peer", again.address, "-o", "x").code == 3
        first.ok("pull", oid, "--peer", again.address, "-o", "x", "--force")
    said = server.out + server.err + again.out + again.err
    seed = first.root.joinpath("key.pem").read_text().splitlines()[1]
    assert not [each for each in (Path(secret).read_text().strip(), seed) if each in said]


def test_a_cluster_tracker_lists_private_files_only_to_members(
    secret: str, new_node: Callable[[str], Megalfs]
) -> None:
    tracker, first, second, stranger = map(new_node, ("tracker", "first", "second", "stranger"))
    for node in (tracker, first, second):
        node.environ |= {"MEGALFS_CLUSTER_SECRET": secret}
    head = tracker.serve("tracker")
    (first.directory / "model").write_bytes(b"m" * SIZES["large"])
    key = first.ok("auth", "init").out.strip()
    oid = first.ok("publish", "model", "--name", "llama", "--reader", key, "--json").records[0]["oid"]
    first.serve("node", "start", "--addr", "127.0.0.1:0", "--tracker", f"http://{head.address}")
    asked = ("pull", "llama", "--tracker", f"http://{head.address}", "--key", key, "-o", "got")
    wait_until(lambda: second.run(*asked).code == 0, "the tracker has heard of the name and the file")
    assert (second.directory / "got").read_bytes() == (first.directory / "model").read_bytes()
    assert stranger.run(*asked).code in {3, 5}
    assert ask(head.address, f"/v1/peers/{oid}").json()["peers"] == []


def test_a_missing_or_malformed_cluster_secret_is_rejected(new_node: Callable[[str], Megalfs]) -> None:
    head = new_node("head")
    head.environ |= {"MEGALFS_CLUSTER_SECRET": str(head.directory / "none")}
    assert "cluster_secret: cannot read" in head.run("node", "start").err
    (head.directory / "none").write_text("secret\n")
    assert "64 hex digits" in head.run("node", "start").err
