"""A file published for some keys is readable only by them, over every protocol and from every copy."""

import json
import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest
from askers import BOB, CAT, EVERYONE, NOBODY, Names, described, flags, readers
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
    listed = "--reader", key_of(reader)
    assert owner.run("node", "start", *listed).code == 2
    server = owner.serve("seed", "first", *listed)
    for link in (server.link, owner.ok("seed", "second", *listed).out.strip()):
        reader.ok("pull", link)
        assert stranger.run("pull", link, "--wait-peers", "1").code == 3


class Files:
    """The files of an owner whose node runs. The first content of a file follows from its label."""

    def __init__(self, owner: Megalfs, size: int) -> None:
        self.owner, self.size, self.node = owner, size, serve(owner)

    def content(self, label: str) -> bytes:
        return Random(label).randbytes(self.size)

    def write(self, *paths: str, label: str = "") -> None:
        for path in paths:
            (self.owner.directory / path).parent.mkdir(parents=True, exist_ok=True)
            (self.owner.directory / path).write_bytes(self.content(label or path))

    def readers(self, *labels: str) -> list[Names]:
        return list(readers(self.node.address, {each: self.content(each) for each in labels}).values())


@pytest.fixture(params=[1000, 1_200_000])
def files(request: pytest.FixtureRequest, megalfs: Megalfs) -> Files:
    return Files(megalfs, request.param)


def test_an_excluded_file_and_its_list_stay_private_when_the_directory_opens(files: Files) -> None:
    files.write("release/secret", "release/model")
    tree = files.owner.ok("publish", "release", *flags("bob"), "--json").records[0]["oid"]
    earlier = {"list": (files.owner.root / "blobs" / str(tree)).read_bytes()}
    files.owner.ok("publish", "release", *flags("all"), "--exclude", "secret")
    assert files.readers("release/model", "release/secret") == [EVERYONE, BOB]
    assert readers(files.node.address, earlier) == {"list": BOB}
    assert not described(files.node.address, "eve", earlier | {"file": files.content("release/secret")})


def test_a_file_that_moves_to_a_private_directory_turns_private(files: Files) -> None:
    files.write("open/secret", "open/model", "vault/other")
    files.owner.ok("publish", "open")
    (files.owner.directory / "open/secret").rename(files.owner.directory / "vault/secret")
    assert "stays public" not in files.owner.ok("publish", "vault", *flags("bob")).err
    assert files.readers("open/secret", "open/model") == [BOB, EVERYONE]


def test_a_file_of_an_opened_directory_can_be_closed_again(files: Files) -> None:
    files.write("release/notes", "release/model")
    files.owner.ok("publish", "release", *flags("bob"))
    files.owner.ok("publish", "release", *flags("all"))
    assert "only 1 listed key can" in files.owner.ok("publish", "release/notes", *flags("cat")).err
    assert files.readers("release/notes", "release/model") == [CAT, EVERYONE]


def test_private_paths_in_a_public_directory_cover_their_new_contents(files: Files) -> None:
    files.write("top/model", "top/keys", "top/sub/old")
    files.owner.ok("publish", "top/keys", "top/sub", *flags("bob"))
    files.owner.ok("publish", "top")
    assert files.readers("top/model", "top/keys", "top/sub/old") == [EVERYONE, BOB, BOB]
    files.write("top/keys", label="edited")
    files.write("top/sub/new")
    files.owner.ok("publish", "top")
    assert files.readers("edited", "top/sub/new") == [BOB, BOB]


def test_a_public_file_returns_when_its_private_twin_is_unpublished(files: Files) -> None:
    files.write("model/LICENSE", "for-bob", label="terms")
    files.owner.ok("publish", "model")
    files.owner.ok("publish", "for-bob", *flags("bob"))
    assert files.readers("terms") == [BOB]
    files.owner.ok("unpublish", "for-bob")
    assert files.readers("terms") == [EVERYONE]


@pytest.mark.parametrize("order", [("open", "closed"), ("closed", "open")])
def test_a_private_file_closes_when_its_public_twin_is_unpublished(
    files: Files, order: tuple[str, ...]
) -> None:
    files.write("open/a", "closed/a", label="a")
    for path in order:
        files.owner.ok("publish", path, *flags("all" if path == "open" else "bob"))
    assert files.readers("a") == [EVERYONE]
    files.owner.ok("unpublish", "open")
    assert files.readers("a") == [BOB]


@pytest.mark.parametrize("left", [None, b"", b"\xff" * 8192], ids=["deleted", "emptied", "overwritten"])
def test_lost_access_lists_close_files_and_are_reported(megalfs: Megalfs, left: bytes | None) -> None:
    files = Files(megalfs, 1000)
    files.write("secret", "open")
    megalfs.ok("publish", "secret", *flags("bob"))
    megalfs.ok("publish", "open")
    files.node.stop()
    (lists := megalfs.root / "repos.sqlite").unlink()
    if left is not None:
        lists.write_bytes(left)
    [finding] = (each for each in megalfs.run("doctor", "--json").records if each["id"] == "access")
    assert finding["level"] == "bad"
    if left:
        assert "repos.sqlite" in megalfs.run("node", "start", "--listen", "127.0.0.1:0").err
        lists.unlink()
    files.node = serve(megalfs)
    assert files.readers("secret", "open") == [NOBODY, EVERYONE]
    assert f"the access list of {megalfs.directory / 'secret'} is lost" in files.node.err
    megalfs.ok("publish", "secret", *flags("bob"))
    assert files.readers("secret") == [BOB]


def test_no_share_holds_beside_a_node_until_the_file_is_published(files: Files, new_node: New) -> None:
    source = Files(new_node("source"), files.size)
    source.write("report", "set/one")
    for path in ("report", "set"):
        files.owner.ok("pull", source.owner.ok("publish", path).out.strip(), "--no-share")
    assert files.readers("report", "set/one") == [NOBODY, NOBODY]
    assert not described(files.node.address, "eve", {"report": files.content("report")})
    assert "pulled with --no-share" in files.owner.ok("info", "report").out
    files.owner.ok("publish", "report")
    assert files.readers("report", "set/one") == [EVERYONE, NOBODY]


def test_ls_and_info_say_who_can_read_a_file_and_why(megalfs: Megalfs) -> None:
    for name, more in {"open": [], "secret": flags("bob", "cat")}.items():
        (megalfs.directory / name).write_text(name)
        megalfs.ok("publish", name, *more)
    told = {
        "open": ("everyone", "published or pulled without readers"),
        "secret": (
            "the own cluster and 2 other keys",
            f"published with --reader at {megalfs.directory}/secret",
        ),
    }
    for name, (who, why) in told.items():
        assert f"readable by    {who}\nreasons        {why}\n" in megalfs.ok("info", name).out
    assert {(row["readable_by"], *row["reasons"]) for row in megalfs.ok("ls", "--json").records} == {
        *told.values()
    }
    assert "for {}: {}".format(*told["secret"]) in megalfs.ok("ls").out


def test_ls_and_info_name_the_files_that_differ_from_their_directory(megalfs: Megalfs) -> None:
    for path in ("vault/free", "vault/secret", "open/free too", "open/sub/one", "open/sub/two"):
        (megalfs.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (megalfs.directory / path).write_text(path)
    megalfs.ok("publish", "vault", "open/sub", *flags("bob"))
    megalfs.ok("publish", "vault/free", *flags("all"))
    megalfs.ok("publish", "open")
    listed = megalfs.ok("ls").out
    for path, other in {
        "vault": "free: everyone",
        "open": "sub/one and 1 more: the own cluster and 1",
    }.items():
        assert f"/{path}/ (partly private" in listed
        assert f"other readers  {other}" in megalfs.ok("info", path).out
    assert "/open/sub/ (private" in listed


def test_a_short_id_tells_only_a_name_that_was_published_for_the_asker(
    megalfs: Megalfs, new_node: New
) -> None:
    files, source = Files(megalfs, 1000), Files(new_node("source"), 1000)

    def name_of(label: str) -> str:
        oid = sha256(files.content(label)).hexdigest()
        return str(ask(files.node.address, f"/v1/file/{oid[:12]}/manifests").json()["name"]).replace(
            oid, "its oid"
        )

    files.write("closed/for-acme", "open/terms", label="twin")
    megalfs.ok("publish", "open")
    megalfs.ok("publish", "closed", *flags("bob"))
    assert name_of("twin") == "terms"
    source.write("set/one")
    megalfs.ok("pull", source.owner.ok("publish", "set").out.strip())
    assert (name_of("set/one"), files.readers("set/one")) == ("its oid", [EVERYONE])
