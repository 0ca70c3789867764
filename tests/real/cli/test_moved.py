"""Commands on files that were moved to another directory and linked back."""

import json
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from helpers_access import root_admits
from hub_nodes import oid_of
from processes import Megalfs, ask, wait_until
from stand_in_hub import StandInHub

from megalfs.engine.disk.copying import reflink
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.records import Records
from megalfs.engine.store.root import Root
from megalfs.errors import SpaceError
from megalfs.forge.repos.table import Repos
from megalfs.keep.versions import KeepRecords, is_whole

WEIGHTS = Random(7).randbytes(1_200_000)
FIRST = {"config.json": b"1", "dropped.txt": b"old", "sub/model.safetensors": WEIGHTS}
SECOND = {"config.json": b"22", "sub/model.safetensors": WEIGHTS + b"more"}
OLD, MODEL = "models/m", "hf://acme/minilm"


@pytest.fixture
def ann(tmp_path):
    with closing(Megalfs(tmp_path / "ann")) as made:
        yield made


@pytest.fixture
def bob(tmp_path):
    with closing(Megalfs(tmp_path / "bob")) as made:
        yield made


@pytest.fixture
def hub(ann):
    with StandInHub().running() as made:
        ann.environ |= {"HF_HOME": str(ann.directory / "hf")}
        ann.environ |= dict.fromkeys(["HF_ENDPOINT", "MEGALFS_HUB_UPSTREAM"], made.url)
        yield made


@pytest.fixture(params=["parent, old path", "itself, old path", "itself, new path", "parent, another disk"])
def move(request, ann):
    """Moves `OLD` or its parent, and returns the path that the user types from then on."""

    def run():
        old, new = ann.directory / ("models" if "parent" in request.param else OLD), ann.directory / "disk"
        if "another disk" in request.param:  # the files get new inodes
            shutil.copytree(old, new, symlinks=True)
            shutil.rmtree(old)
        else:
            old.rename(new)
        old.symlink_to(new)
        return ann.directory / OLD if "old path" in request.param else (ann.directory / OLD).resolve()

    return run


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def read(directory):
    return {
        str(each.relative_to(directory)): each.read_bytes() for each in directory.rglob("*") if each.is_file()
    }


def lines(user):
    return user.ok("ls").out.splitlines()


def may_read(user, key, content):
    return root_admits(user.root, key, oid_of(content))


def key_of(user):
    return str(Root.open(user.root, create=True).identity.load_or_create_key().public)


def test_files_are_found_by_path(ann, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST))
    path = move()
    for target, count in {path: 3, path / "sub": 1, path / "config.json": 1}.items():
        assert [row["ok"] for row in ann.ok("verify", target, "--json").records] == [True] * count
    assert ann.ok("info", path, "--json").records[0]["files"] == 3
    ann.ok("rm", "--original", path / "dropped.txt")
    ann.ok("rm", "--original", path)
    assert (read(path), lines(ann)) == ({}, [])


def test_unpublish_forgets_every_record_of_a_file(ann, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST))
    path = move()
    ann.ok("publish", path / "config.json")
    assert ann.ok("unpublish", path / "config.json", "--json").records[0]["files"] == 1
    assert ann.ok("unpublish", path, "--json").records[0]["files"] == 2
    assert ann.ok("ls", "--json").records == []


def test_unpublish_forgets_the_link_that_replaced_a_file(ann):
    ann.ok("publish", old := write(ann.directory, FIRST) / "config.json")
    old.symlink_to(new := old.rename(ann.directory / "new"))
    ann.ok("publish", new)
    ann.ok("unpublish", new)
    assert ann.ok("ls", "--json").records == []


def test_an_unpublished_file_stays_out(ann, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST))
    ann.ok("unpublish", f"{OLD}/dropped.txt")
    path = move()
    assert ann.ok("publish", write(path, SECOND), "--json").records[0]["files"] == 2
    assert len([line for line in lines(ann) if line.endswith("/")]) == 1
    ann.ok("publish", path / "dropped.txt")
    assert ann.ok("publish", path, "--json").records[0]["files"] == 3


def test_readers_stay_and_can_be_changed(ann, bob, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST), "--reader", key := key_of(bob))
    path = move()
    ann.ok("publish", "new", cwd=write(path, {"new": b"new"}))
    ann.ok("publish", ".", cwd=write(path, {"newer": b"newer"}))
    contents = WEIGHTS, b"new", b"newer"
    assert {(may_read(ann, None, each), may_read(ann, key, each)) for each in contents} == {(False, True)}
    ann.ok("publish", ".", "--reader", key_of(ann), cwd=path)
    assert not any(may_read(ann, key, each) for each in contents)
    ann.ok("publish", ".", "--reader", "all", cwd=path)
    ann.ok("publish", write(ann.directory / OLD, {"open": b"open"}))
    assert all(may_read(ann, None, each) for each in (*contents, b"open"))


def test_a_public_directory_becomes_private(ann, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST))
    ann.ok("publish", move(), "--reader", key_of(ann))
    assert not any(may_read(ann, None, each) for each in FIRST.values())


@pytest.mark.parametrize("part", ["", "sub"])
def test_opening_the_new_target_of_a_link_leaves_the_old_one_private(ann, part):
    (link := ann.directory / "current").symlink_to(write(ann.directory / "v1", FIRST))
    ann.ok("publish", link / part, "--reader", key_of(ann))
    ann.ok("publish", link / part)
    link.unlink()
    link.symlink_to(write(ann.directory / "v2", SECOND))
    assert "keeps its readers" in ann.ok("publish", f"v2/{part}", "--reader", "all").err
    assert (may_read(ann, None, WEIGHTS), may_read(ann, None, WEIGHTS + b"more")) == (False, True)


def test_a_pull_updates_the_directory(ann, bob, move):
    seed = bob.seed(write(bob.directory / "1/m", FIRST), write(bob.directory / "2/m", SECOND))
    first, second = (row["link"] for row in seed.records if "link" in row)
    ann.ok("pull", first, "-o", OLD)
    ann.ok("pull", second, "-o", path := move())
    assert read(path) == SECOND
    ann.ok("repair")  # the records on the disk have moved too
    ann.ok("verify")


def test_a_pull_replaces_a_pulled_file_but_not_an_edited_one(ann, bob, move):
    seed = bob.seed(*(write(bob.directory, FIRST) / name for name in FIRST))
    for name in ("pulled", "edited"):
        ann.ok("pull", seed.link, "-o", f"{OLD}/{name}")
    path = write(move(), {"edited": b"2"})
    pull = "pull", oid_of(WEIGHTS), "--peer", seed.address, "-o"
    assert [ann.run(*pull, path / name).code for name in ("pulled", "edited")] == [0, 10]
    assert read(path) == {"pulled": WEIGHTS, "edited": b"2"}


def test_files_from_the_hub_keep_their_owner(ann, hub, move):
    hub.add("acme/minilm", FIRST)
    ann.ok("pull", MODEL, "-o", write(ann.directory / OLD, {"config.json": b"1"}))
    path = move()
    assert ann.run("rm", "--force", path / "config.json").code == 10
    assert sorted(ann.ok("pull", MODEL, "-o", path).out.split()) == [str(path / name) for name in FIRST]
    assert [ann.run("rm", path / name).code for name in FIRST] == [10, 0, 0]


def test_a_pull_through_a_symlink_prints_and_removes_that_path(ann, bob):
    seed = bob.seed(write(bob.directory / "m", FIRST))
    (ann.directory / "disk").mkdir()
    for name in ("link", "other"):
        (ann.directory / name).symlink_to("disk")
    link = ann.directory / "link"
    assert sorted(ann.ok("pull", seed.link, "-o", link).out.split()) == [str(link / name) for name in FIRST]
    assert [line.split()[-1] for line in lines(ann)] == [f"{link}/"]
    refused = ann.run("rm", "other")
    assert (refused.code, f"megalfs rm {link.resolve()}" in refused.err, read(link)) == (3, True, FIRST)
    ann.ok("rm", link)
    assert (list(link.iterdir()), lines(ann)) == ([], [])


@pytest.mark.parametrize("published", ["v2", "v2/config.json"])
def test_rm_does_not_follow_a_link_to_its_new_target(ann, published):
    (link := ann.directory / "current").symlink_to(write(ann.directory / "v1", FIRST))
    tree = ann.ok("publish", link, "--json").records[0]["oid"]
    link.unlink()
    link.symlink_to(write(ann.directory / "v2", FIRST | {"config.json": b"2"}))
    ann.ok("publish", published)
    assert [ann.run("rm", "--force", each).code for each in (link, tree)] == [3, 3]
    assert read(link).keys() == FIRST.keys()


def test_a_repository_is_recognised(ann, move):
    for argv in (["init"], ["-c", "user.name=a", "-c", "user.email=a@b", "commit", "--allow-empty", "-ma"]):
        subprocess.run(["git", *argv], cwd=write(ann.directory / OLD, FIRST), env=ann.environ, check=True)
    shared = ann.ok("repo", "add", OLD).out
    path = move()
    ann.ok("issue", "list", cwd=path)
    with closing(Repos(Root.open(ann.root, create=False))) as repos:  # git-lfs objects get their readers so
        assert str(repos.at(path.resolve() / ".git").id) == shared.strip()
        assert ann.ok("repo", "add", path).out == shared
        assert [repo.path for repo in repos.all()] == [str(path.resolve() / ".git")]


def test_a_root_behind_a_symlink_knows_its_directories(ann):
    ann.ok("publish", write(ann.directory / "before", FIRST))
    ann.root.symlink_to(ann.root.rename(ann.directory / "disk"))
    ann.ok("publish", write(ann.directory / "after", SECOND))
    assert len(lines(ann)) == 2
    for name in ("before", "after"):
        assert ann.run("verify", write(ann.directory / name, {"config.json": b"bad"})).code == 4
        ann.ok("rm", "--original", "--force", name)
    assert lines(ann) == []


def test_a_root_behind_a_symlink_takes_lfs_uploads(ann):
    route, headers = "/team/m.git/info/lfs", {"Content-Type": "application/vnd.git-lfs+json"}
    node = ann.serve("node", "start")
    ask(node.address, f"{route}/objects/{oid_of(b'1')}", method="PUT", body=b"1")
    node.stop()
    ann.root.symlink_to(ann.root.rename(ann.directory / "disk"))
    node = ann.serve("node", "start")
    ask(node.address, f"{route}/objects/{oid_of(b'2')}", method="PUT", body=b"2")
    for content in (b"1", b"2"):
        body = json.dumps({"oid": str(oid_of(content)), "size": 1}).encode()
        assert ask(node.address, f"{route}/verify", headers, method="POST", body=body).status == 200


def test_a_name_that_is_not_utf8_stays_private(ann):
    old = write(ann.directory / os.fsdecode(b"caf\xe9") / "m", FIRST)
    ann.ok("publish", old, "--reader", key_of(ann), "-q")
    old.symlink_to(new := old.rename(ann.directory / "disk"))
    ann.ok("publish", write(new, SECOND))
    assert not may_read(ann, None, b"22")


@pytest.mark.parametrize("moved_before", [0, 1])
def test_a_node_keeps_models_behind_a_symlink(ann, hub, moved_before):
    (directory := ann.directory / "models").mkdir()
    ann.environ |= {"MEGALFS_KEEP_DIR": str(directory), "MEGALFS_KEEP_GRACE": "0s"}
    names, inodes = ["hf://acme/a", "hf://acme/b"], set()
    for number, name in enumerate(names):
        hub.add(name.removeprefix("hf://"), FIRST | {"name": name.encode()})
        if number == moved_before:
            directory.symlink_to(directory.rename(ann.directory / "disk"))
            assert all(are_whole(ann))
        node = ann.serve("node", "start", "--addr", "127.0.0.1:0")
        inodes.add(Path(ann.ok("keep", name).out.strip(), "sub/model.safetensors").stat().st_ino)
        node.stop()
    assert are_whole(ann) == [True, True]
    assert len(inodes) == 1 or reflink(node.out_path, ann.directory / "probe")
    node = ann.serve("node", "start", "--addr", "127.0.0.1:0")
    ann.ok("drop", *names)
    wait_until(lambda: ".versions" not in ann.ok("ls", "--json").out, "the files are forgotten")
    node.stop()  # it may still be removing empty directories
    assert read(directory) == {}


def test_a_full_root_does_not_make_a_moved_model_count_as_damaged(ann, hub, monkeypatch):
    (directory := ann.directory / "models").mkdir()
    ann.environ["MEGALFS_KEEP_DIR"] = str(directory)
    hub.add("acme/minilm", FIRST)
    node = ann.serve("node", "start", "--addr", "127.0.0.1:0")
    ann.ok("keep", MODEL)
    node.stop()
    directory.symlink_to(directory.rename(ann.directory / "disk"))
    with monkeypatch.context() as patch:
        patch.setattr(Records, "add_place", Mock(side_effect=SpaceError("no space")))
        with pytest.raises(SpaceError):
            are_whole(ann)
    assert are_whole(ann) == [True]


def are_whole(user):
    with Store(Root.open(user.root, create=True)) as store:
        return [is_whole(store, each) for each in KeepRecords.read(store.root).versions]


def test_a_directory_is_updated_after_each_of_several_moves(ann, bob):
    source, place = bob.directory / "m", ann.directory / "m"
    seeder = bob.seed(write(source, FIRST))
    for number, files in enumerate([FIRST, SECOND] * 2):
        shutil.rmtree(source)
        link = bob.ok("publish", write(source, files), "--json").records[0]["link"]
        ann.ok("pull", link, "--peer", seeder.address, "-o", place)
        assert read(place) == files
        old = place.resolve()
        old.symlink_to(old.rename(ann.directory / f"disk{number}"))


def test_rm_hashes_files_that_only_have_new_stamps(ann, move):
    ann.ok("publish", write(ann.directory / OLD, FIRST))
    path = write(move(), {"config.json": b"2"})
    assert (ann.run("rm", "--original", path).code, len(read(path))) == (10, len(FIRST))
    ann.ok("rm", "--original", write(path, {"config.json": FIRST["config.json"]}))
    assert not read(path)


def test_rm_follows_two_moves(ann):
    (link := ann.directory / "link").symlink_to(first := write(ann.directory / "first", FIRST))
    ann.ok("publish", link)
    first.symlink_to(first.rename(ann.directory / "second"))
    ann.ok("rm", "--original", link)
    assert (read(link), lines(ann)) == ({}, [])
