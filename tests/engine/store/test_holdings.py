"""Listing a root's content as users know it, and removing it on request."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from helpers_store import MIB, make_store, published, random_bytes

from megalfs.engine.chunk.tree import Tree
from megalfs.engine.publish.ingest import publish
from megalfs.engine.publish.publish_tree import publish_tree
from megalfs.engine.publish.publishing import link_of, publish_path
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.holdings import holdings
from megalfs.engine.store.state import FileState
from megalfs.engine.writing.gc import collect, half_done
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.partial import Partial
from megalfs.engine.writing.removing import remove
from megalfs.engine.writing.tree_directory import Selection, TreeDirectory
from megalfs.errors import BusyError, NotFoundError, PolicyError, UsageError
from megalfs.hub.cache.owner import HUB_CLIENTS


def make_model(directory: Path, *, seed: int = 1) -> Path:
    """A directory of three files, one of them below another directory."""
    (directory / "parts").mkdir(parents=True)
    for number, name in enumerate(("config.json", "parts/one.bin", "parts/two.bin")):
        (directory / name).write_bytes(random_bytes(100_000 + number, seed=seed + number))
    return directory


def test_a_directory_is_listed_as_one_entry(tmp_path: Path) -> None:
    model, single = make_model(tmp_path / "llama"), tmp_path / "single.bin"
    with make_store(tmp_path) as store:
        published(store, single, b"alone")
        tree = publish_tree(store, model).tree
        found = {each.name: each for each in holdings(store)}
        assert found.keys() == {"single.bin", "llama"}
        llama = found["llama"]
        assert (llama.oid, llama.size, llama.files, llama.paths) == (tree.oid, 300_003, 3, (model,))
        assert (llama.state, llama.files_held) == (FileState.WHOLE, 3)
        bundle = store.root.host / "repos" / "bundles" / "tiny.bundle"
        bundle.parent.mkdir(parents=True)
        published(store, bundle, b"commits")
        assert len(holdings(store)) == 2, "a repository's bundle is not listed"
        (model / "parts" / "one.bin").unlink()
        llama = next(each for each in holdings(store) if each.is_directory)
        assert (llama.state, llama.files_held) == (FileState.MISSING, 2)
        store.repair()
        assert llama in holdings(store), "a tree's directory survives a rebuild of the index"


def test_what_was_published_can_be_removed(tmp_path: Path) -> None:
    model, single = make_model(tmp_path / "llama"), tmp_path / "single.bin"
    with make_store(tmp_path) as store:
        oid = published(store, single, random_bytes(MIB)).oid
        tree = publish_tree(store, model).tree
        (model / "notes.txt").write_text("mine")
        dry = remove(store, model, HUB_CLIENTS, is_dry=True)
        assert len(dry.places) == 3
        assert dry.freed_bytes >= 300_000
        assert len(holdings(store)) == 2

        report = remove(store, model, HUB_CLIENTS)
        assert report.freed_bytes >= dry.freed_bytes
        assert [path.name for path in model.iterdir()] == ["notes.txt"], "only published files are removed"
        assert store.find(tree.oid) is None
        remove(store, oid, HUB_CLIENTS)
        assert not single.exists()
        assert store.blobs() == []
        assert list(store.root.manifests.iterdir()) == []
        with pytest.raises(NotFoundError):
            remove(store, single, HUB_CLIENTS)


def test_work_and_copies_are_not_removed_unasked(tmp_path: Path) -> None:
    model = make_model(tmp_path / "llama")
    with make_store(tmp_path) as store:
        publish_tree(store, model)
        (model / "parts" / "two.bin").write_bytes(b"a week of work")
        with pytest.raises(PolicyError, match=r"two\.bin' changed since"):
            remove(store, model, HUB_CLIENTS)
        assert (model / "config.json").exists()
        assert remove(store, model, HUB_CLIENTS, is_forced=True).places
        assert not model.exists()

        copies = [tmp_path / "a", tmp_path / "b"]
        (oid,) = {published(store, path, b"twice").oid for path in copies}
        with pytest.raises(UsageError, match="is stored at 2 paths"):
            remove(store, oid, HUB_CLIENTS)
        remove(store, copies[0], HUB_CLIENTS)
        assert store.holds(oid)
        remove(store, oid, HUB_CLIENTS)
        assert not copies[1].exists()


def test_the_parent_of_a_published_path_is_not_removed(tmp_path: Path) -> None:
    home = tmp_path / "home"
    model, single = make_model(home / "models" / "llama"), home / "single.bin"
    with make_store(tmp_path) as store:
        published(store, single, b"alone")
        publish_tree(store, model)
        for above in (tmp_path, home, home / "models"):
            with pytest.raises(UsageError, match="itself was not published"):
                remove(store, above, HUB_CLIENTS, is_forced=True)
        assert single.exists()
        assert remove(store, model / "parts", HUB_CLIENTS).places, (
            "a subdirectory of a published tree can be removed"
        )
        remove(store, model, HUB_CLIENTS)
        assert not model.exists()


def test_removing_a_symlink_into_a_cache_keeps_its_target(tmp_path: Path) -> None:
    blobs, snapshot = tmp_path / "blobs", tmp_path / "snapshot"
    blobs.mkdir()
    snapshot.mkdir()
    (blobs / "6d52aa").write_bytes(random_bytes(200_000))
    (snapshot / "model.bin").symlink_to("../blobs/6d52aa")
    with make_store(tmp_path) as store:
        oid = publish_tree(store, snapshot).files[0].oid
        remove(store, snapshot, HUB_CLIENTS)
        assert not snapshot.exists()
        assert (blobs / "6d52aa").exists()
        assert not store.holds(oid), "the target is no longer served"


def begun(store: Store, target: Path, source: Path) -> Partial:
    """A pull that has the first half of its chunks."""
    oid = publish(store, source).oid
    manifest = store.manifests.load(store.manifests.of(oid)[0], oid)
    partial = Partial.create_or_resume(target, manifest, root=store.root)
    partial.mark(0, manifest.chunk_count // 2)
    partial.flush()
    return partial


def test_a_pull_that_did_not_end_is_listed_and_removed(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "got" / "model.v1.bin"
    source.write_bytes(random_bytes(4 * MIB))
    target.parent.mkdir()
    with make_store(tmp_path) as store:
        partial = begun(store, target, source)
        (found,) = half_done(store.root)
        assert (found.target, found.size, found.is_running) == (target, 4 * MIB, True)
        assert 0 < found.bytes_held < 4 * MIB
        with pytest.raises(BusyError, match="is being pulled"):
            remove(store, target, HUB_CLIENTS)
        partial.close()
        assert not half_done(store.root)[0].is_running
        assert remove(store, target, HUB_CLIENTS).partials == [found.part]
        assert list(target.parent.iterdir()) == []


def test_gc_removes_temporary_files_of_killed_processes(tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        published(store, tmp_path / "file", b"content")
        root = store.root
        directories = [root.path, root.places, next(root.manifests.iterdir()), root.names]
        old = [directory / ".record.json.0123abcd.tmp" for directory in directories]
        old.append(root.path / "index-0123abcd.sqlite")
        for path in old:
            path.write_bytes(b"half")
            os.utime(path, (1, 1))
        young = root.places / ".record.json.89abcdef.tmp"
        young.write_bytes(b"being written")
        collect(store)
        assert [path for path in old if path.exists()] == []
        assert young.exists()
        assert len(store.blobs()) == 1


def test_all_refused_names_are_reported_together(tmp_path: Path) -> None:
    model = make_model(tmp_path / "llama")
    for name in ("a\nb.bin", "back\\slash.bin", "a:b.bin", "Config.json", "parts/tab\t.bin"):
        (model / name).write_bytes(b"x")
    (model / "device").symlink_to(os.devnull)
    os.mkfifo(model / "pipe")
    with make_store(tmp_path) as store, pytest.raises(PolicyError) as caught:
        publish_tree(store, model)
    for told in (
        "a\\nb.bin",
        "slash.bin",
        "a:b.bin",
        "collide on some file systems",
        "tab\\t",
        "'device' is a symlink to a device",
        "a FIFO",
    ):
        assert told in str(caught.value)


def test_a_published_name_is_the_one_that_was_typed(tmp_path: Path) -> None:
    """As in a model cache: the names are symlinks to files that are named by their hash."""
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs" / "6d52aa").write_bytes(b"model")
    (tmp_path / "model.safetensors").symlink_to("blobs/6d52aa")
    make_model(tmp_path / "blobs" / "0123")
    (tmp_path / "main").symlink_to("blobs/0123")
    with make_store(tmp_path) as store:
        for name in ("model.safetensors", "main"):
            entry = publish_path(store, tmp_path / name)
            assert link_of(store, entry, name=None, peers=()).name == name


@pytest.mark.parametrize(("size", "forgets_tree"), [(100, False), (100, True), (MIB + 1, False)])
def test_the_files_of_an_earlier_version_get_no_entry(tmp_path: Path, size: int, forgets_tree: bool) -> None:
    data = tmp_path / "data"
    data.mkdir()
    for seed, name in enumerate(("replaced", "deleted", "excluded", "pinned")):
        (data / name).write_bytes(random_bytes(size, seed))
    with make_store(tmp_path) as store:
        old = publish_path(store, data).oid
        pinned, excluded = store.oid_at(data / "pinned"), store.oid_at(data / "excluded")
        assert pinned is not None
        store.records.pin(pinned)
        (data / "replaced").write_bytes(b"new")
        (data / "pinned").write_bytes(b"newer")
        (data / "deleted").unlink()
        expected = {old, pinned, excluded, publish_path(store, data, exclude=["excluded"]).oid}
        if forgets_tree:
            store.records.forget(old)
            expected.remove(old)
        assert {held.oid for held in holdings(store)} == expected


@pytest.mark.parametrize("change", ["replaced", "deleted", "removed by rm"])
def test_gc_forgets_an_earlier_version_that_has_lost_files(tmp_path: Path, change: str) -> None:
    model = make_model(tmp_path / "llama")
    with make_store(tmp_path) as store:
        old = publish_path(store, model).oid
        if change == "replaced":
            (model / "config.json").write_bytes(b"new")
        elif change == "deleted":
            (model / "config.json").unlink()
        else:
            remove(store, model / "config.json", HUB_CLIENTS)
            os.utime(store.root.blob_path(old), (1, 1))
            store.checks.verify(old)
        new = publish_path(store, model).oid
        assert old in collect(store, is_dry=True).forgotten
        assert store.holds(old)
        assert old in collect(store).forgotten
        assert [held.oid for held in holdings(store)] == [new]


@pytest.mark.parametrize("why", ["whole", "pinned", "update not finished", "pull begins"])
def test_gc_keeps_a_version_that_is_of_use(tmp_path: Path, why: str) -> None:
    model = make_model(tmp_path / "llama")
    with make_store(tmp_path) as store:
        old = publish_path(store, model).oid
        if why == "pull begins":  # it has the list, and no directory yet
            remove(store, model / "config.json", HUB_CLIENTS)
        else:
            (model / ("added" if why == "whole" else "config.json")).write_bytes(b"new")
        new = publish_path(store, model).oid
        if why == "pinned":
            store.records.pin(old)
        for oid in (old, new) if why == "update not finished" else ():
            tree = Tree.decode(store.read_bytes(oid, bytes_max=MIB))
            with closing(
                TreeDirectory(store, Originals(store), model, "llama", {oid: tree}, Selection())
            ) as directory:
                directory.begin(found=None)
        collect(store)
        assert store.holds(old)
