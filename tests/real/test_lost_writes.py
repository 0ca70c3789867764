"""A disk that accepts writes and then loses them, as a full thin volume does."""

import asyncio
import errno
import hashlib
import os
import subprocess
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from hub_nodes import get, hub_node, oid_of
from msgspec.structs import replace
from nodes import place, publish, running, until
from stand_in_hub import StandInHub

from megalfs.engine.disk import syncs, write_behind
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.root import Root
from megalfs.engine.writing.partial import Partial
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import MegalfsError
from megalfs.lfs.transfers import whole
from megalfs.lfs.transfers.unsynced import Unsynced

CONTENT = Random(3).randbytes(8 << 20)
# An ext4 whose image has room for all metadata, but for little else. The mounts end with the process.
THIN = """set -eu
mkdir pool disk
mount -t tmpfs pool pool
fallocate -l 8M pool/image
truncate -s 120M pool/image
mkfs.ext4 -q -b 4096 -N 256 -O ^has_journal -E nodiscard pool/image
mount -o loop pool/image disk
mount -o remount,size=9m pool
echo ready
exec cat
"""


class ThinDisk:
    def __init__(self, pid: int, directory: Path) -> None:
        self.prefix = ["nsenter", "-m", "-w", "-t", str(pid)]
        self.path = Path(f"/proc/{pid}/cwd/disk")
        self._directory = directory

    def grow(self) -> None:
        subprocess.run(
            [*self.prefix, "mount", "-o", "remount,size=200m", self._directory / "pool"], check=True
        )

    def remount(self) -> None:
        script = "umount disk && mount -o loop pool/image disk"
        subprocess.run([*self.prefix, "sh", "-c", script], check=True)


@pytest.fixture
def thin(tmp_path):
    argv = ["unshare", "-m", "sh", "-c", THIN]
    with subprocess.Popen(argv, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("no loop device (needs root)")
        yield ThinDisk(holder.pid, tmp_path)


@pytest.fixture
def store(tmp_path):
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        yield store


def holds(path: Path, content: bytes) -> bool:
    with suppress(OSError):
        return path.read_bytes() == content
    return False


def offered(ann, bob, tmp_path) -> PullRequest:
    publish(ann, tmp_path / "model.bin", CONTENT)
    sources = replace(bob.settings, peers=(place(ann),)).sources
    return PullRequest(
        oid=oid_of(CONTENT), target=tmp_path / "got", name="got", size=len(CONTENT), sources=sources
    )


def lose(_fd: int) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.mark.parametrize("source", ["peer", "origin"])
@pytest.mark.parametrize("size", [16 << 20, write_behind.BATCH_BYTES * 2])
def test_a_resumed_pull_fetches_what_the_disk_has_lost(tmp_path, new_node, thin, size, source) -> None:
    (tmp_path / "model.bin").write_bytes(content := Random(4).randbytes(size))
    ann, oid = new_node("ann").seed(tmp_path / "model.bin"), oid_of(content)
    address = ann.address if source == "peer" else f"http://{ann.address}/v1/file/{oid}"
    pull = ["pull", oid, f"--{source}", address, "-o", tmp_path / "disk/model.bin"]
    bob = new_node("bob")
    bob.prefix = thin.prefix
    done = bob.run(*pull)
    assert done.code
    assert "the same command resumes" in done.err
    assert not (thin.path / "model.bin").exists()
    thin.grow()
    bob.ok(*pull)
    thin.remount()
    assert holds(thin.path / "model.bin", content)


def test_lost_writes_do_not_refute_a_manifest(tmp_path, monkeypatch) -> None:
    """NFS drops refused bytes from its cache, so the proof reads zeros."""

    async def run() -> None:
        async with running(tmp_path / "ann") as ann, running(tmp_path / "bob") as bob:
            request = offered(ann, bob, tmp_path)
            with monkeypatch.context() as patch:
                patch.setattr(Partial, "write", lambda *_: None)
                patch.setattr(write_behind, "sync", lose)
                with pytest.raises(MegalfsError, match="input/output error"):
                    await Pull(bob, request).run()
            assert not bob.store.manifests.is_refuted(ann.store.manifests.of(request.oid)[0])
            assert holds(await Pull(bob, request).run(), CONTENT)

    asyncio.run(run())


def test_a_stream_resumes_before_an_unreadable_block(tmp_path, store, monkeypatch) -> None:
    with Partial.create_or_resume(tmp_path / "got", None, root=store.root, oid=oid_of(CONTENT)) as partial:
        partial.write(0, CONTENT)
        pread = os.pread
        monkeypatch.setattr(
            os, "pread", lambda fd, size, at: lose(fd) if at == 3 << 20 else pread(fd, size, at)
        )
        assert partial.rehash_prefix()[1] == partial.bytes_kept == 3 << 20


@pytest.mark.parametrize("seed", range(5))
def test_an_excerpt_keeps_its_blocks_up_to_the_first_damaged_one(tmp_path, store, seed) -> None:
    random, ends = Random(seed), [0]
    for _ in range(12):
        with Partial.create_or_resume(tmp_path / "got", None, root=store.root, oid=oid_of(b"")) as partial:
            hasher, offset = partial.recheck_prefix(lambda _: None)
            assert offset == ends[-1]
            assert partial.path.read_bytes() == CONTENT[:offset]
            assert hasher.digest() == hashlib.sha256(CONTENT[:offset]).digest()
            for _ in range(4):
                hasher.update(block := CONTENT[ends[-1] : ends[-1] + random.randrange(1, 9000)])
                partial.note_block(len(block), hasher.digest())
                partial.write(ends[-1], block)
                ends.append(ends[-1] + len(block))
            at = random.choice([ends[-1], random.randrange(ends[-1])])
            if random.random() < 0.5:
                os.ftruncate(partial.fd, at)
            else:
                partial.write(at, bytes([CONTENT[at] ^ 1]))
            ends = [end for end in ends if end <= at]


def test_a_pull_leaves_its_swarm_after_a_failed_sync(tmp_path, monkeypatch) -> None:
    async def run() -> None:
        async with running(tmp_path / "ann") as ann, running(tmp_path / "bob") as bob:
            request = offered(ann, bob, tmp_path)
            with pytest.raises(MegalfsError, match="cannot finish"):
                await Pull(bob, request).run()
            assert not bob.swarms.offers(request.oid)

    monkeypatch.setattr(write_behind, "sync", lose)
    asyncio.run(run())


def test_a_lost_lfs_object_is_removed(tmp_path, thin, store) -> None:
    unsynced, path = Unsynced(store, tmp_path), thin.path / "object"
    unsynced.add(oid := oid_of(CONTENT * 2), path)
    path.write_bytes(CONTENT * 2)
    with pytest.raises(MegalfsError, match="cannot sync"):
        unsynced.settle(oid)
    assert not path.exists()


@pytest.mark.parametrize("count", [2, whole.SYNCED_SINGLY_MAX + 1])
def test_only_intact_objects_stay_after_a_common_sync(thin, count) -> None:
    paths, content = [thin.path / str(each) for each in range(count)], CONTENT[: (16 << 20) // count]
    for path in paths:
        path.write_bytes(content)
    whole._sync(paths)
    thin.grow()
    thin.remount()
    left = [oid_of(path.read_bytes()) for path in paths if path.exists()]
    assert len(left) < count
    assert set(left) <= {oid_of(content)}


def test_lost_small_files_do_not_pass_for_whole(thin, store) -> None:
    content = CONTENT[: 1 << 20]
    group = [
        NewFile(thin.path / str(each), oid_of(content), content, PUBLIC, False, bool) for each in range(16)
    ]
    named, _ = write_group(store, group, durable=False)
    with pytest.raises(MegalfsError, match="cannot sync"):
        record_group(store, named, syncs=True)
    seen = [holds(each.target, content) for each in group]
    thin.grow()
    thin.remount()
    assert seen == [holds(each.target, content) for each in group]


def test_a_lost_model_leaves_the_cache(tmp_path, monkeypatch, caplog) -> None:
    async def run(url: str) -> None:
        async with hub_node(tmp_path, url) as node:
            with monkeypatch.context() as patched:
                patched.setattr(
                    syncs, "sync", lambda fd, **_: os.fstat(fd).st_size == len(CONTENT) and lose(fd)
                )
                await get(node, "/acme/tiny/resolve/main/model.bin")
                await until(lambda: "must be downloaded again" in caplog.text)
            assert not list(tmp_path.glob("hub/*/snapshots/*/*"))
            assert oid_of((await get(node, "/acme/tiny/resolve/main/model.bin")).body) == oid_of(CONTENT)

    with StandInHub().running() as hub:
        hub.add("acme/tiny", {"model.bin": CONTENT})
        asyncio.run(run(hub.url))
        assert hub.bytes_sent >= 2 * len(CONTENT)
