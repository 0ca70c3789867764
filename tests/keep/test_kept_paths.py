"""Kept names come and go, whatever other names, links and restarts do meanwhile."""

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from nodes import keeper, on_a_loop, publish, running
from processes import READY_S_MAX
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.disk.models_disk import disk_of
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.local_node import check_service, post_machine
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.messages import Join
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import NotFoundError, PolicyError, TemporaryError
from megalfs.keep.core.keep import Version
from megalfs.keep.link_uses import read_link
from megalfs.keep.versions import KeepRecords, Need, changed_links, is_open, lead_to, remove_version
from megalfs.syntax.hostport import HostPort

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


@pytest.mark.parametrize("answers", [[True], [False, True], [False, False]])
def test_a_path_stays_for_a_load_that_begins_before_or_during_its_move(tmp_path: Path, answers) -> None:
    old, new = (version_of(tmp_path, "llama", digit * 64) for digit in "ab")
    lead_to(old.location, old)
    assert lead_to(new.location, new, iter(answers).__next__) is not any(answers)
    assert (tmp_path / "llama").resolve() == Path((old if any(answers) else new).path)
    assert sorted(each.name for each in tmp_path.iterdir()) == [".versions", "llama"]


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
            assert node.swarms.open(Join(node.store.manifests.of(oid)[0], oid, 1, is_seeder=False))
            service = keeper(tmp_path / "cache")(node)
            service._ledger.notes.versions = [version]
            await service._arrange()
            assert not Path(version.path).exists()

    asyncio.run(run())


def test_a_restarted_node_resumes_a_hub_model_at_its_first_attempt(tmp_path: Path) -> None:
    async def fetch(url: str, *, is_restart: bool) -> Path:
        async with running(tmp_path / "gpu", keep=("hf/acme/m",), hub_upstream=url) as node:
            service = keeper(tmp_path / "cache", url)(node)
            if not is_restart:  # else the plan is faster than the first poll
                await service._following.look_again({"hf/acme/m"})
            else:
                service._ledger.note(service._ledger.notes.versions[0], is_whole=False)
            await service._arrange()
            await asyncio.gather(*(each.task for each in service._fetches.running.values()))
            assert service._fetches.failures == {}
            await service.close()
            return Path(service._ledger.notes.versions[0].path, "model.bin")

    with StandInHub().running() as hub:
        hub.add("acme/m", {"model.bin": WEIGHTS})
        asyncio.run(fetch(hub.url, is_restart=False)).unlink()
        assert asyncio.run(fetch(hub.url, is_restart=True)).read_bytes() == WEIGHTS


# Commands of other users, such as a Slurm job, reach the node that serves the whole machine.


LIST = {"names": [], "who": "", "until": None, "dir": "", "again": False}


def test_a_node_on_one_address_is_found_and_only_a_service_is_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(store: Store) -> None:
        settings, key = Settings(discover=False, hub_upstream=""), store.root.identity.load_or_create_key()
        node = PeerNode(store, settings, key, services=[keeper(tmp_path / "cache")])
        await node.start(HostPort("127.0.0.2", 0), http=http_server)
        try:
            theirs = Settings(listen=HostPort(node.host, node.port))
            assert await in_daemon_thread(post_machine, theirs, "/v1/local/keep", body=LIST) == {"kept": []}
            with pytest.raises(NotFoundError, match="another root of yours"):
                await in_daemon_thread(check_service, theirs)
            monkeypatch.setattr("megalfs.keep.keeper.SERVICE_ROOT", tmp_path)
            await in_daemon_thread(check_service, theirs)
        finally:
            await node.close()

    with Store(Root.open(tmp_path / "root", create=True)) as store:
        asyncio.run(run(store))


def test_a_node_that_restarts_during_a_request_is_a_temporary_error() -> None:
    """`keep --wait` goes on after this error."""

    async def run() -> None:
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
            settings = Settings(listen=HostPort(*server.sockets[0].getsockname()))
            with pytest.raises(TemporaryError, match="does not answer"):
                await in_daemon_thread(post_machine, settings, "/v1/local/keep", body=LIST)

    asyncio.run(run())


# A call that is stuck on one disk holds up no name on another.


@asynccontextmanager
async def stuck(monkeypatch, target, real, is_stuck, work):
    """Runs `work` until it calls `target` with a path that `is_stuck`. That call waits for the end of the block."""
    has_entered, answers = threading.Event(), threading.Event()

    def call(first, **options):
        if is_stuck(first):
            has_entered.set()
            answers.wait()
        return real(first, **options)

    monkeypatch.setattr(target, call)
    task = asyncio.create_task(work)
    try:
        assert await in_daemon_thread(has_entered.wait, READY_S_MAX)
        async with asyncio.timeout(READY_S_MAX):
            yield
    finally:
        answers.set()
        await task


@on_a_loop
async def test_links_are_read_beside_one_that_hangs(tmp_path, monkeypatch):
    (link := tmp_path / "link").symlink_to("version")
    async with stuck(
        monkeypatch, "os.readlink", os.readlink, lambda path: path == link, in_daemon_thread(read_link, link)
    ):
        assert await in_daemon_thread(read_link, "/proc/self/cwd") == str(Path.cwd())


@on_a_loop
async def test_room_is_found_beside_a_directory_that_hangs(tmp_path, monkeypatch):
    far, near = (version_of(tmp_path / name, "m") for name in ("far", "near"))
    async with running(tmp_path / "gpu") as node:
        find_room = keeper(tmp_path / "cache")(node)._fetches.find_room
        target, work = "megalfs.keep.fetches.disk_of", find_room(far, {})
        async with stuck(monkeypatch, target, disk_of, lambda path: path.name == "far", work):
            assert await find_room(near, {}) == (Need(), {})


# A name never links to a version that is being removed for space.


@pytest.mark.parametrize("step", [is_open, remove_version], ids=lambda step: step.__name__)
def test_a_rollback_waits_for_the_removal_of_a_spare_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: Callable[..., object]
) -> None:
    directory = tmp_path / "kept"

    async def run() -> None:
        async with running(tmp_path / "gpu", keep=("m",), keep_dir=str(directory), keep_versions=1) as node:
            publish(node, tmp_path / "m", b"old", name="m")
            rollback = node.store.names.get(node.key.public, "m")
            old = Version(
                name="m", directory=str(directory), oid=str(rollback.record.oid), kind="blob",
                key=str(node.key.public), seq=1, is_whole=True,
            )  # fmt: skip
            new = replace(old, oid="f" * 64, seq=2)
            Path(old.path).parent.mkdir(parents=True)
            Path(old.path).write_bytes(b"old")
            Path(new.path).write_bytes(b"new")
            service = keeper(tmp_path / "cache")(node)
            service._ledger.notes.versions = [old, new]
            await service._arrange()
            passes: list[asyncio.Task[None]] = []
            was_there_at_fetch: list[bool] = []

            async def to_thread(work: Callable[..., object], *args: object) -> object:
                """Runs the work in place. The rollback arrives just before `step`."""
                if work is step and not passes:
                    service._following.newest["m"] = rollback
                    passes.append(asyncio.create_task(service._arrange()))
                    for _ in range(10):
                        await asyncio.sleep(0)
                return work(*args)

            with monkeypatch.context() as patch:
                patch.setattr(asyncio, "to_thread", to_thread)
                patch.setattr(
                    service._fetches,
                    "_fetch",
                    lambda each: was_there_at_fetch.append(Path(each.path).exists()),
                )
                assert await service._let_one_go(new, Need(disk=1))
                await passes[0]
            assert (directory / "m").read_bytes() == b"new"
            assert was_there_at_fetch == [False]

    asyncio.run(run())
