"""A file published for some keys is readable only by them, over every protocol and from every copy."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from processes import Megalfs, Running, ask

New = Callable[[str], Megalfs]


def key_of(node: Megalfs) -> str:
    return str(node.ok("auth", "init", "--json").records[0]["key"])


def serve(node: Megalfs) -> Running:
    return node.serve("node", "start", "--addr", "127.0.0.1:0")


@pytest.mark.parametrize("size", [1000, 3_000_000])
def test_a_link_works_for_its_readers_alone(new_node: New, size: int) -> None:
    owner, reader, stranger = map(new_node, ("owner", "reader", "stranger"))
    server = serve(owner)
    (owner.directory / "plan.bin").write_bytes(os.urandom(size))
    said = owner.ok("publish", "plan.bin", "--name", "plan", "--reader", key_of(reader), "--json").records[0]
    link, oid = str(said["link"]), str(said["oid"])
    reader.ok("pull", link, "-o", "plan.bin")
    assert (reader.directory / "plan.bin").read_bytes() == (owner.directory / "plan.bin").read_bytes()
    copy = serve(reader)
    key_of(stranger)
    for holder in (server, copy):
        for target in (link, oid, "plan"):
            assert stranger.run("pull", target, "--peer", holder.address, "-o", "x").code in {3, 10}
        for path in (f"file/{oid}", f"file/{oid}/chunks", f"file/{oid[:12]}/manifests", f"file/{oid}/have"):
            assert ask(holder.address, f"/v1/{path}").status == 404
        assert ask(holder.address, "/v1/names?name=plan&key=any").json() == []
        assert ask(holder.address, f"/v1/peers/{oid}").json()["peers"] == []
    assert "private" in owner.ok("ls").out

    # Later publications there have the same readers, until the user changes them.
    (owner.directory / "plan.bin").write_bytes(os.urandom(size))
    again = owner.ok("publish", "plan.bin", "--json")
    assert "--reader all" in again.err
    newer = ("pull", again.records[0]["link"], "-o", "newer")
    assert stranger.run(*newer).code == 3
    owner.ok("publish", "plan.bin", "--reader", "all")
    stranger.ok(*newer)


def test_a_private_directory_does_not_restrict_files_that_are_public_elsewhere(new_node: New) -> None:
    owner, reader, stranger = map(new_node, ("owner", "reader", "stranger"))
    for name, files in {"open": ["common", "one"], "private": ["common", "two", "three"]}.items():
        (owner.directory / name).mkdir()
        for file in files:
            (owner.directory / name / file).write_text(file * 1000)
    serve(owner)
    shown = owner.ok("publish", "open", "--json").records[0]["link"]
    said = owner.ok("publish", "private", "--reader", key_of(reader), "--json")
    assert "stays public, although it is in" in said.err
    hidden = said.records[0]["link"]
    stranger.ok("pull", shown)
    assert stranger.run("pull", hidden).code == 3
    reader.ok("pull", hidden)
    files = {path.name for path in (reader.directory / "private").iterdir()}
    assert files == {"common", "two", "three"}
    copy = serve(reader)
    rows = [json.loads(line) for line in reader.ok("ls", "--json").out.splitlines()]
    assert len(rows) == 4
    codes = {str(row["paths"]): ask(copy.address, f"/v1/file/{row['oid']}").status for row in rows}
    assert set(codes.values()) == {404}, codes


def test_files_in_a_private_directory_inherit_its_readers(new_node: New) -> None:
    owner = new_node("owner")
    (owner.directory / "private").mkdir()
    file = Path("private/file")
    (owner.directory / file).write_text("x" * 1000)
    owner.ok("publish", "private", "--reader", key_of(new_node("reader")))
    (owner.directory / file).write_text("y" * 1000)
    (owner.directory / "link").symlink_to("private")
    for spelling in (file, "private/../private/file", "link/file", "link"):
        assert len(owner.ok("publish", spelling, "--json").records[0]["readers"]) == 2, spelling
    assert owner.run("publish", file, "--reader", "all", "--reader", key_of(new_node("other"))).code == 2


def test_readers_outside_allow_keys_are_reported(new_node: New) -> None:
    """A reader that is not in `allow_keys` gets nothing. Neither does a guest, whose key is not known yet."""
    reader, other = (key_of(new_node(name)) for name in ("reader", "other"))
    closed = new_node("owner")
    closed.environ["MEGALFS_ALLOW_KEYS"] = reader
    (closed.directory / "plan").write_text("plan")
    assert "allow_keys" not in closed.ok("publish", "plan", "--reader", reader).err
    assert f"not {other}" in closed.ok("publish", "plan", "--reader", other).err
    refused = closed.run("repo", "invite")
    assert refused.code == 10
    assert "allow_keys" in refused.err


@pytest.mark.parametrize("size", [1000, 1_500_000])
def test_a_copy_does_not_admit_the_readers_of_other_files(new_node: New, size: int) -> None:
    owner, bob, carol = map(new_node, ("owner", "bob", "carol"))
    (plans := owner.directory / "plans").mkdir()
    for number in range(8):
        (plans / str(number)).write_bytes(os.urandom(size))
    serve(owner)
    link = owner.ok("publish", plans, "--reader", key_of(bob), "--json").records[0]["link"]
    carols = [plans / name for name in "0246"]
    owner.ok("publish", *carols, "--reader", key := key_of(carol))
    bob.ok("pull", link)
    allowed, copied = (
        {row["oid"] for row in each.ok("ls", "--json").records if key in row["readers"] or not row["readers"]}
        for each in (owner, bob)
    )
    assert len(allowed) == len(carols)
    assert copied <= allowed


def test_publish_names_the_files_of_a_public_directory_that_stay_private(new_node: New) -> None:
    owner = new_node("owner")
    for name in ("open", "private"):
        (owner.directory / name).mkdir()
        (owner.directory / name / "LICENSE").write_text("terms")
        (owner.directory / name / "weights").write_text(name)
    owner.ok("publish", "private", "--reader", key_of(new_node("reader")))
    assert "open/LICENSE has the bytes of a private file" in owner.ok("publish", "open").err
    owner.ok("publish", "open", "--reader", "all")
    assert "private file" not in owner.ok("publish", "open").err


def test_seed_takes_readers_with_and_without_a_running_node(new_node: New) -> None:
    owner, reader, stranger = map(new_node, ("owner", "reader", "stranger"))
    for name in ("first", "second"):
        (owner.directory / name).write_text(name)
    flags = "--reader", key_of(reader)
    assert owner.run("node", "start", *flags).code == 2
    server = owner.serve("seed", "first", *flags)
    for link in (server.link, owner.ok("seed", "second", *flags).out.strip()):
        reader.ok("pull", link)
        assert stranger.run("pull", link, "--wait-peers", "1").code == 3
