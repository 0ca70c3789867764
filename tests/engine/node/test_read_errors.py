"""A disk that fails for a while, as a soft NFS mount does. Its files are neither changed nor gone."""

import asyncio
import errno
import os
import random
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import contextmanager
from hashlib import sha256
from http.client import IncompleteRead
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest
from hub_nodes import fill_cache, get, hub_node
from nodes import keeper, place, publish, running, until
from processes import Megalfs, Running, is_ready_at, wait_until
from stand_in_hub import StandInHub

from megalfs import pull_async
from megalfs.cli.main import main
from megalfs.engine.disk import libc
from megalfs.engine.disk.paths import real_path
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.store.state import FileState
from megalfs.engine.writing.gc import collect
from megalfs.errors import MegalfsError, StoreError
from megalfs.keep.core.keep import Version

WEIGHTS = Random(1).randbytes(2 << 20)
READS = ("pread", "preadv", "copy_file_range")
CODES = pytest.mark.parametrize(
    "code", [errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.EACCES], ids=errno.errorcode.get
)


@contextmanager
def failing(directory, code, functions=READS, only=None):
    """These functions fail at or below a path, always or `only` in the nth call. Yields the failed paths."""
    failed, calls = [], count()

    def wrap(real):
        def call(file, *args, **kwargs):
            path = os.path.realpath(f"/proc/self/fd/{file}") if isinstance(file, int) else os.fsdecode(file)
            if path.startswith(str(directory)) and only in {None, next(calls)}:
                failed.append(path)
                raise OSError(code, os.strerror(code))
            return real(file, *args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch:
        if "preadv" in functions:
            patch.setattr(libc, "is_cached", lambda *_: False)
        for name in functions:
            owner = libc if name == "copy_file_range" else os
            patch.setattr(owner, name, wrap(getattr(owner, name)))
        yield failed


@pytest.fixture
def hub():
    with StandInHub().running() as hub:
        yield hub


def command(home, hub, *argv):
    environ = {"HOME": str(home), "HF_HUB_CACHE": str(home / "hub"), "MEGALFS_HUB_UPSTREAM": hub.url}
    return main(
        list(map(str, argv)), environ | {"MEGALFS_DISCOVER": "false", "MEGALFS_LISTEN": "127.0.0.1:0"}
    )


@CODES
@pytest.mark.parametrize("size", [100, len(WEIGHTS)])
def test_a_file_is_served_again_after_read_errors(tmp_path, monkeypatch, caplog, code, size):
    for name, value in {"LOOK_S": 0.02, "REREAD_S": 0.02, "REST_SHARE": 0}.items():
        monkeypatch.setattr(f"megalfs.engine.node.watch.{name}", value)

    async def run():
        async with running(tmp_path / "root") as node:
            node.look_after_files()
            oid = publish(node, tmp_path / "model", WEIGHTS[:size]).link.oid
            with failing(tmp_path / "model", code):
                with pytest.raises((IncompleteRead, ConnectionError)):
                    await get(node, f"/v1/file/{oid}")
                await until(lambda: node.watch.odd() == {str(oid): FileState.UNREADABLE})
            await until(lambda: node.store.holds(oid))
            assert (await get(node, f"/v1/file/{oid}")).body == WEIGHTS[:size]

    asyncio.run(run())
    assert "holds other bytes" not in caplog.text


@pytest.mark.parametrize("code", [errno.EBADMSG, errno.ETIMEDOUT, errno.ESHUTDOWN], ids=errno.errorcode.get)
def test_a_lane_withdraws_an_unreadable_file(tmp_path, monkeypatch, code):
    """ext4 reports a bad checksum, a soft NFS mount a time-out, and Lustre an eviction."""
    monkeypatch.setattr(os, "sendfile", lambda out, fd, at, size: os.write(out, os.pread(fd, size, at)))
    monkeypatch.setattr(
        "megalfs.engine.node.http.sending._send_file", by_http := AsyncMock(side_effect=StoreError(""))
    )

    async def run():
        async with running(tmp_path / "root") as node:
            oid = publish(node, tmp_path / "model", WEIGHTS).link.oid
            options = {"peer": str(place(node)), "root": tmp_path / "bob", "discover": False}
            with failing(tmp_path / "model", code), pytest.raises(MegalfsError):
                await pull_async(str(oid), tmp_path / "copy", **options)
            assert not node.store.holds(oid)

    asyncio.run(run())
    assert not by_http.called, "the pull's last resort found the file"


def test_a_bad_sector_is_not_read_by_every_scan(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.engine.node.watch.REREAD_S", 3600.0)

    async def run():
        async with running(tmp_path / "root") as node:
            node.store.records.withdraw(publish(node, tmp_path / "model", WEIGHTS).link.oid)
            with failing(tmp_path / "model", errno.EIO) as failed:
                for _ in range(5):
                    await node.watch._look()
            assert len(failed) == 2

    asyncio.run(run())


@CODES
def test_gc_forgets_nothing_on_a_disk_that_fails(tmp_path, code):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/weights").write_bytes(b"weights")
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        publish_link(store, tmp_path / "model")
        before = store.blobs()
        with failing(tmp_path / "model", code, ["lstat", "stat"]):
            collect(store)
        assert store.blobs() == before


@pytest.mark.parametrize("call", [0, 1])
def test_a_file_that_fails_once_it_is_open_is_closed_and_skipped(tmp_path, call):
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        for name in "ab":
            (tmp_path / name).write_bytes(WEIGHTS)
            publish_link(store, tmp_path / name)
        with store.open(oid := store.oid_at(tmp_path / "a")) as opened:
            first = opened.path
        with failing(first, errno.EIO, ["fstat"], only=call), store.open(oid) as opened:
            assert opened.path != first
    assert first not in map(real_path, Path("/proc/self/fd").iterdir())


def test_gc_skips_a_leftover_in_a_cache_that_fails(tmp_path, hub):
    fill_cache(tmp_path / "hub", "acme/model", hub.add("acme/model", {"model.safetensors": WEIGHTS}))
    assert command(tmp_path, hub, "pull", "hf://acme/model") == 0
    blob = tmp_path / "hub/models--acme--model/blobs" / sha256(WEIGHTS).hexdigest()
    (left := blob.with_name(f".{blob.name}.0123abcd.megalfs")).hardlink_to(blob)
    with failing(left, errno.EIO, ["unlink"]) as failed:
        assert command(tmp_path, hub, "gc") == 0
    assert failed


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOENT])
def test_a_symlink_that_fails_or_vanishes_stays_unresolved(tmp_path, code):
    (tmp_path / "disk").mkdir()
    (tmp_path / "linked").symlink_to("disk")
    (tmp_path / "disk/link").symlink_to("nowhere")
    with failing(tmp_path / "disk", code, ["readlink"]):
        assert real_path(tmp_path / "linked/link") == tmp_path / "disk/link"


@CODES
def test_a_clients_second_try_goes_to_the_hub(tmp_path, hub, code):
    fill_cache(tmp_path / "disk", "acme/model", hub.add("acme/model", {"model.safetensors": WEIGHTS}))
    (tmp_path / "hub").write_text("no link to the failing file can be made here")
    url = "/acme/model/resolve/main/model.safetensors"

    async def run():
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "disk"),)) as node:
            assert (await get(node, url)).body == WEIGHTS
            with failing(tmp_path / "disk", code):
                with pytest.raises((IncompleteRead, ConnectionError)):
                    await get(node, url)
                assert (await get(node, url)).body == WEIGHTS

    asyncio.run(run())


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE])
@pytest.mark.parametrize(("functions", "only"), [(READS, None), (["copy_file_range"], 0)])
def test_a_pull_outlasts_errors_of_a_local_copy(tmp_path, hub, code, functions, only):
    hub.add("acme/model", {"model.safetensors": WEIGHTS})
    (tmp_path / "copy").write_bytes(WEIGHTS)
    assert command(tmp_path, hub, "publish", tmp_path / "copy") == 0
    with failing(tmp_path / "copy", code, functions, only):
        assert command(tmp_path, hub, "pull", "hf://acme/model", "-o", tmp_path / "out") == 0
    assert (tmp_path / "out/model.safetensors").read_bytes() == WEIGHTS


def test_an_unreadable_cached_file_is_not_called_edited(tmp_path, hub, capsys):
    fill_cache(tmp_path / "hub", "acme/model", hub.add("acme/model", {"model.safetensors": WEIGHTS}))
    with failing(tmp_path / "hub", errno.EIO):
        assert command(tmp_path, hub, "pull", "hf://acme/model") == 1
    assert "check its disk" in capsys.readouterr().err


@CODES
def test_a_kept_version_on_a_failing_disk_is_not_lost_and_blocks_no_other(tmp_path, code):
    def version(node, name):
        made = Version(
            name=name,
            directory=str(tmp_path / name),
            oid=sha256(name.encode()).hexdigest(),
            kind="blob",
            key="",
            seq=1,
            is_whole=True,
        )
        publish(node, Path(made.path), name.encode())
        return made

    async def run():
        async with running(tmp_path / "root") as node:
            service = keeper(tmp_path / "cache")(node)
            service._ledger.notes.versions = [far := version(node, "far"), near := version(node, "near")]
            with failing(far.directory, code, ("statvfs",)), pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "access", lambda *_: False)  # only the kernel's cache still answers
                assert not await service._checks._has_lost_files(far)
            with failing(far.directory, code, ("stat", "lstat")):
                assert not await service._checks._has_lost_files(far)
                with pytest.raises(MegalfsError, match="far"):
                    await service._arrange()
            assert [Path(each.path).exists() for each in (far, near)] == [True, False]
            await service._arrange()
            assert not Path(far.path).exists()

    asyncio.run(run())


# A disk that fails reads: the blob is withdrawn, peers are notified, and the node keeps running.


MIB = 1 << 20
SIZES = {"large.bin": 12 * MIB, "small.bin": 30_000, "other.bin": 20_000}
# The disk is a file system in a file, mounted for the seeder alone.
MOUNTED = 'mount -o loop "$0" "$1" && shift && cp -rT "$1" "$2" && sync -f "$2" && shift 2 && exec "$@"'


@pytest.fixture
def contents() -> dict[str, bytes]:
    rng = random.Random(44)
    return {name: rng.randbytes(size) for name, size in SIZES.items()}


@pytest.fixture
def failing_reads(new_node: Callable[[str], Megalfs], tmp_path: Path, contents: dict[str, bytes]) -> Running:
    """A seeder of a directory whose disk has lost everything since."""
    image, mount, source = tmp_path / "disk", tmp_path / "mount", tmp_path / "source" / "many"
    for name, content in contents.items():
        source.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(content)
    mount.mkdir()
    with image.open("wb") as file:
        file.truncate(64 * MIB)
    prefix = ["unshare", "-m", "sh", "-c", MOUNTED, str(image), str(mount), str(source), str(mount / "many")]
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("no mkfs.ext4")
    subprocess.run(["mkfs.ext4", "-q", "-O", "^has_journal", image], check=True, capture_output=True)
    if subprocess.run([*prefix, "true"], capture_output=True).returncode:
        pytest.skip("no loop device (needs root)")
    node = new_node("failing")
    node.prefix = prefix
    seeder = node.seed(mount / "many")
    os.truncate(image, 5 * MIB)  # behind the metadata: every block of a file is gone
    for name in contents:
        fd = os.open(f"/proc/{seeder.process.pid}/root{mount}/many/{name}", os.O_RDONLY)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        with pytest.raises(OSError, match="Input/output"):
            os.pread(fd, 1, 0)
        os.close(fd)
    return seeder


def status_of(url: str) -> int:
    try:
        with urllib.request.urlopen(url) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_a_pull_completes_from_a_second_seeder(
    failing_reads: Running, new_node: Callable[[str], Megalfs], tmp_path: Path, contents: dict[str, bytes]
) -> None:
    good = new_node("good").seed(tmp_path / "source" / "many")
    leecher = new_node("leecher")
    peers = ("--peer", failing_reads.address, "--peer", good.address)
    leecher.ok("pull", good.link, *peers, "--no-discover")
    for name, content in contents.items():
        assert (leecher.directory / "many" / name).read_bytes() == content


def test_the_only_seeder_withdraws_unreadable_blobs(
    failing_reads: Running, new_node: Callable[[str], Megalfs], tmp_path: Path
) -> None:
    leecher = new_node("leecher")
    argv = (
        "pull",
        failing_reads.link,
        "--peer",
        failing_reads.address,
        "--no-discover",
        "--wait-peers",
        "1",
        "--json",
    )
    done = leecher.run(*argv)
    assert done.code in {3, 4, 5, 9}, done.err  # the list itself may have been read before
    assert "Traceback" not in done.err + failing_reads.err
    assert done.records[-1].get("rejected") in ({}, None)  # no peer is blamed
    assert list((leecher.directory).rglob("*.bin")) == []

    def is_withdrawn() -> bool:
        oids = [line.split()[0] for line in (tmp_path / "oids").read_text().splitlines()]
        return all(
            status_of(f"http://{failing_reads.address}/v1/file/{oid}/manifests") == 404 for oid in oids
        )

    oids = subprocess.run(
        ["sha256sum", *sorted((tmp_path / "source" / "many").iterdir())], capture_output=True, check=True
    ).stdout
    (tmp_path / "oids").write_bytes(oids)
    wait_until(is_withdrawn, "withdrawn")
    assert is_ready_at(failing_reads.address)
