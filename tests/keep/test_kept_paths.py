"""Kept names come and go, whatever other names, links and restarts do meanwhile."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from random import Random

import pytest
from nodes import keeper, publish, running
from stand_in_hub import StandInHub

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.protocol.messages import Join
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import PolicyError
from megalfs.keep.core.keep import Version
from megalfs.keep.versions import KeepRecords, changed_links, lead_to, remove_version

WEIGHTS = Random(3).randbytes(200_000)


def version_of(directory: Path, name: str, oid: str = "a" * 64, kind: str = "tree") -> Version:
    version = Version(name=name, directory=str(directory), oid=oid, kind=kind, key="", seq=1, is_whole=True)
    Path(version.path).parent.mkdir(parents=True, exist_ok=True)
    if kind == "tree":
        Path(version.path).mkdir()
    return version


def test_a_dropped_name_leaves_no_directory_in_the_way(tmp_path: Path) -> None:
    inner, outer = (version_of(tmp_path, name) for name in ("llama/small/q4", "llama"))
    lead_to(inner.location, inner)
    lead_to(inner.location, None)
    lead_to(outer.location, outer)
    assert (tmp_path / "llama").resolve() == Path(outer.path)


def test_the_root_copies_of_files_that_never_arrived_go_with_their_last_version(tmp_path: Path) -> None:
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        oids = {name: publish_bytes(store, name.encode()).oid for name in ("new", "old", "same")}
        versions = []
        for names in (("old", "same"), ("new", "same")):
            tree = Tree(tuple(TreeEntry(name, False, oids[name], len(name)) for name in names))
            oid = str(publish_bytes(store, tree.encode()).oid)
            versions.append(
                Version(name="hf/a/b", directory=str(tmp_path), oid=oid, kind="tree", key="", seq=1)
            )
        for left in (["new", "same"], []):
            KeepRecords.write(store.root, KeepRecords(versions=versions).encode())
            remove_version(store, versions.pop(0))
            assert [name for name, oid in oids.items() if store.holds(oid)] == left
            assert len(store.blobs()) == len(left) + len(versions), "the tree and the records go too"


def test_a_name_is_not_linked_inside_another_name(tmp_path: Path) -> None:
    inner, outer = (version_of(tmp_path, name) for name in ("llama/small", "llama"))
    lead_to(outer.location, outer)
    with pytest.raises(PolicyError, match="another kept name"):
        lead_to(inner.location, inner)
    assert list(changed_links({inner.location: inner})[1]) == [inner.location]
    assert list(Path(outer.path).iterdir()) == []


def test_a_version_goes_although_the_node_has_served_its_hard_link(tmp_path: Path) -> None:
    async def run() -> None:
        async with running(tmp_path / "gpu", keep_dir=str(tmp_path / "kept")) as node:
            oid = publish(node, tmp_path / "cached", WEIGHTS).link.oid
            version = version_of(tmp_path / "kept", "m", str(oid), "blob")
            os.link(tmp_path / "cached", version.path)
            assert node.swarms.open(Join(node.store.manifests(oid)[0], oid, 1, is_seeder=False))
            service = keeper(tmp_path / "cache")(node)
            service._notes.versions = [version]
            await service._arrange()
            assert not Path(version.path).exists()

    asyncio.run(run())


def test_a_restarted_node_resumes_a_hub_model_at_its_first_attempt(tmp_path: Path) -> None:
    async def fetch(url: str, *, is_restart: bool) -> Path:
        async with running(tmp_path / "gpu", keep=("hf/acme/m",), hub_upstream=url) as node:
            service = keeper(tmp_path / "cache", url)(node)
            if not is_restart:  # else the plan is faster than the first poll
                await service._follower.look({"hf/acme/m"}, asks_buckets=False)
            else:
                service._note(service._notes.versions[0], is_whole=False)
            await service._arrange()
            await asyncio.gather(*(each.task for each in service._fetches.values()))
            assert service._failures == {}
            await service.close()
            return Path(service._notes.versions[0].path, "model.bin")

    with StandInHub().running() as hub:
        hub.add("acme/m", {"model.bin": WEIGHTS})
        asyncio.run(fetch(hub.url, is_restart=False)).unlink()
        assert asyncio.run(fetch(hub.url, is_restart=True)).read_bytes() == WEIGHTS
