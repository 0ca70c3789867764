"""A node keeps track of objects and locks, however they arrive and whatever interrupts it."""

import asyncio
import subprocess
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from unittest.mock import DEFAULT, AsyncMock, MagicMock

import aiohttp
import pytest
from helpers_store import make_store, random_bytes
from nodes import running, url

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.node.node import PeerNode
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.small import batch
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.root import Root
from megalfs.errors import BusyError
from megalfs.forge.repos.shared import add_repository
from megalfs.forge.repos.table import Repos
from megalfs.git.lfs.client.client import LfsClient, UploadTarget
from megalfs.git.lfs.objects import object_path
from megalfs.git.lfs.transfer import Action
from megalfs.lfs.service import LfsService
from megalfs.lfs.transfers import whole
from megalfs.lfs.transfers.delivery import Delivery
from megalfs.lfs.transfers.unsynced import Unsynced

DATA = random_bytes(100_000)
OID = Oid(sha256(DATA).digest())


@pytest.fixture
def work(tmp_path: Path) -> Path:
    path = tmp_path / "model"
    subprocess.run(["git", "init", "-q", "-b", "main", "--template=", path], check=True)
    commit = b"commit refs/heads/main\ncommitter A <a@example.invalid> 1 +0000\ndata 0\n"
    subprocess.run(["git", "fast-import", "--quiet"], cwd=path, input=commit, check=True)
    return path


def add_to(node: PeerNode, work: Path, name: str | None = None) -> None:
    with closing(Repos(node.store.root)) as repos:
        add_repository(repos, node.key.public, work, name=name)


def test_a_push_in_chunks_reaches_the_shared_work_tree(tmp_path: Path, work: Path) -> None:
    (file := tmp_path / "weights").write_bytes(DATA)

    async def main() -> None:
        async with running(tmp_path / "ann", services=[LfsService]) as ann, running(tmp_path / "bob") as bob:
            add_to(ann, work)
            publish(bob.store, file)
            reach.name([url(ann)])
            link, client = Action(f"{url(ann)}/model.git/info/lfs/objects/{OID}", {}), LfsClient()
            try:
                delivery = Delivery(
                    bob.store, bob.peers, bob.swarms, bob.may_read, client, reached=lambda _: None
                )
                assert await delivery._is_pulled(UploadTarget(link, None, is_node=True), OID)
            finally:
                await client.close()

    asyncio.run(main())
    assert object_path(work / ".git/lfs", OID).read_bytes() == DATA


def test_a_renamed_repository_keeps_its_locks(tmp_path: Path, work: Path) -> None:
    async def main() -> None:
        async with running(tmp_path / "ann", services=[LfsService]) as ann, aiohttp.ClientSession() as http:

            async def post(name: str, route: str = "") -> tuple[int, dict]:
                locks = f"{url(ann)}/{name}.git/info/lfs/locks"
                async with http.post(locks + route, json={"path": "a.bin"}) as response:
                    return response.status, await response.json()

            add_to(ann, work)
            lock = (await post("model"))[1]["lock"]
            add_to(ann, work, name="new")
            assert [(await post(name))[0] for name in ("new", "other", "third")] == [409, 201, 201]
            assert (await post("new", "/verify"))[1]["ours"] == [lock]
            assert (await post("new", f"/{lock['id']}/unlock"))[0] == 200
            assert [(await post(name))[0] for name in ("new", "model")] == [201, 409]

    asyncio.run(main())


@pytest.mark.parametrize("is_closing", [False, True])
def test_a_download_is_recorded_once_the_index_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_closing: bool
) -> None:
    (tmp_path / str(OID)).write_bytes(DATA)
    record = MagicMock(wraps=batch.record_group, side_effect=[BusyError("busy"), DEFAULT])
    monkeypatch.setattr(batch, "record_group", record)

    async def main() -> None:
        with make_store(tmp_path) as store:
            node = MagicMock(store=store, is_draining=is_closing)
            downloads = whole.WholeDownloads(node, MagicMock(get=AsyncMock()))
            assert await downloads._get(
                whole._Wanted(OID, len(DATA), str(tmp_path), False, "", PUBLIC), MagicMock(), None
            )
            await downloads.record()
            await downloads.record()
            assert store.holds(OID) != is_closing

    asyncio.run(main())


def test_an_unfinished_download_is_not_called_damaged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with make_store(tmp_path) as store:
        Unsynced(store, tmp_path).add(OID, path := tmp_path / "object")
        restarted = Unsynced(store, tmp_path)
        restarted.recheck(restarted.withdraw())
        assert "damaged" not in caplog.text

        Unsynced(store, tmp_path).add(OID, path)
        path.write_bytes(DATA)
        publish(store, path)
        path.write_bytes(bytes(len(DATA)))
        restarted.recheck(restarted.withdraw())
        assert "damaged" in caplog.text


def host_of(directory: Path, letter: str) -> Store:
    root = Root.open(
        directory / "root", create=True, machine=letter * 32, is_network=True, local_base=directory / letter
    )
    return Store(root)


def test_each_host_of_a_shared_root_lists_its_own_unsynced_objects(tmp_path: Path) -> None:
    other = Oid(bytes(32))
    with host_of(tmp_path, "a") as one, host_of(tmp_path, "b") as two:
        Unsynced(one, tmp_path).add(OID, tmp_path / "one")
        Unsynced(two, tmp_path).add(other, tmp_path / "two")
        restarted = Unsynced(two, tmp_path)
        assert restarted.withdraw() == [other]
        restarted.recheck([other])
        assert Unsynced(one, tmp_path).withdraw() == [OID]
