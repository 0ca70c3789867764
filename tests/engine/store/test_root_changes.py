"""A host keeps its own records, and one index of them, when a root's machines, path or disk change."""

import shutil
from pathlib import Path

import pytest

from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.holdings import holdings, tree_of
from megalfs.engine.store.root import Root


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_text("private")
    return tmp_path / "file"


def host(path: Path, name: str, *, is_network: bool = True) -> Store:
    """All hosts have the same /var/tmp."""
    base = path.with_name("var-tmp")
    return Store(Root.open(path, create=True, machine=name * 32, is_network=is_network, local_base=base))


@pytest.mark.parametrize("is_of_last_release", [False, True])
def test_a_new_machine_id_does_not_inherit_the_index(tmp_path, file, is_of_last_release):
    """It has none of the access lists, so it would serve private files to everyone."""
    with host(tmp_path / "root", "a") as before:
        publish_path(before, file)
    if is_of_last_release:
        (before.root.local / "host").unlink(missing_ok=True)
    for _ in range(2):
        with host(tmp_path / "root", "b") as after:
            assert after.at(file) is None
    with host(tmp_path / "root", "a") as again:
        assert again.root.local == before.root.local
        assert again.at(file) is not None


@pytest.mark.parametrize(("first", "second"), [("root", "link"), ("link", "root")])
def test_all_paths_of_a_shared_root_lead_to_one_index(tmp_path, file, first, second):
    (tmp_path / "root").mkdir()
    (tmp_path / "link").symlink_to("root")
    with host(tmp_path / first, "a") as node, host(tmp_path / second, "a") as command:
        publish_path(node, file)
        unpublish(command, file)
        assert node.at(file) is None


def test_a_takeover_leaves_other_hosts_their_index(tmp_path, file):
    """Two containers share a volume, and the first one comes back with a new id."""
    with host(tmp_path / "root", "a", is_network=False) as first:
        first.root.processes.write_node(listen="127.0.0.1:7427", http_port=7427)
    with host(tmp_path / "root", "b", is_network=False) as node:
        first.root.processes.clear_node()
        publish_path(node, file)
        with host(tmp_path / "root", "c", is_network=False) as successor:
            assert not successor.root.is_shared
        with host(tmp_path / "root", "b", is_network=False) as command:
            unpublish(command, file)
        assert node.at(file) is None


def test_a_root_that_moves_from_nfs_to_a_local_disk_keeps_its_key_and_files(tmp_path, file):
    with host(root := tmp_path / "root", "a") as store:
        publish_path(store, file)
        key = store.root.identity.public_key()
    root.symlink_to(root.rename(tmp_path / "disk"))
    with host(root, "a", is_network=False) as store:
        assert store.root.identity.public_key() == key
        assert store.at(file) is not None


def test_a_node_builds_its_index_again_after_var_tmp_was_emptied(tmp_path, file):
    with host(tmp_path / "root", "a") as node:
        publish_path(node, file)
        shutil.rmtree(tmp_path / "var-tmp")
        assert node.at(file) is not None
        with host(tmp_path / "root", "a") as command:
            unpublish(command, file)
        assert node.at(file) is None


def test_a_copied_root_knows_its_trees(tmp_path):
    """`verify` would otherwise check only the list of a directory's files."""
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "file").write_text("weights")
    with host(tmp_path / "root", "a", is_network=False) as store:
        oid = publish_path(store, tmp_path / "model").oid
    with host(shutil.copytree(tmp_path / "root", tmp_path / "copy"), "a", is_network=False) as store:
        assert tree_of(store, *store.blobs([oid])) is not None
        assert [each.name for each in holdings(store)] == ["model"]
