"""Small files share one record log: what it costs, and what it survives."""

import hashlib
import os
import random
import shutil
import signal
import sqlite3
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers_store import end, make_store, published, random_bytes, start

from megalfs.engine.chunk.one_chunk import ONE_CHUNK_BYTES_MAX, one_chunk_manifest
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.profile import Profile
from megalfs.engine.protocol.signing import SigningKey, sign_manifest
from megalfs.engine.publish.ingest import hash_file, publish
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store import index_file
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.find_chunk import ChunkFinder
from megalfs.engine.store.holdings import count_holdings, holdings
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.record_log import BlobRecord, RecordLog
from megalfs.engine.store.records import HashedFile
from megalfs.engine.store.root import Root
from megalfs.engine.writing.gc import collect
from megalfs.engine.writing.partial import Partial
from megalfs.engine.writing.removing import remove
from megalfs.errors import NotFoundError, SpaceError
from megalfs.hub.cache.owner import HUB_CLIENTS


def make_files(directory: Path, count: int, size: int = 100) -> dict[Path, Oid]:
    files = {}
    for number in range(count):
        path = directory / f"{number % 7}" / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content := random_bytes(size, number) + directory.name.encode())
        files[path] = Oid(hashlib.sha256(content).digest())
    return files


def assert_rebuilt_alike(store: Store) -> None:
    before = store.blobs()
    store.index.file.rebuild()
    assert store.blobs() == before


@pytest.mark.parametrize("size", [0, 1, 9, 10, 37, 99, 100, 999, 1000, 9999, 10_000, ONE_CHUNK_BYTES_MAX])
def test_a_derived_manifest_equals_the_hashed_one(tmp_path: Path, size: int) -> None:
    (tmp_path / "file").write_bytes(content := random_bytes(size))
    with (tmp_path / "file").open("rb") as file:
        hashed, derived = hash_file(file.fileno(), size), one_chunk_manifest(content)
    assert (derived.id, derived.chunk_count, derived.encode()) == (
        hashed.id,
        hashed.chunk_count,
        hashed.encoded,
    )


@pytest.mark.parametrize(
    ("size", "profile"), [(100, None), (300_000, None), (1_200_000, None), (100, Profile.sized("64K"))]
)
def test_a_directory_adds_a_handful_of_files(tmp_path: Path, size: int, profile: Profile | None) -> None:
    files = make_files(tmp_path / "data", 20, size)
    with make_store(tmp_path) as store:
        published(store, tmp_path / "first", b"makes the index")
        store.root.identity.public_key()
        before = set(store.root.path.rglob("*"))
        publish_path(store, tmp_path / "data", profile=profile)
        assert len(set(store.root.path.rglob("*")) - before) <= 6
        assert_rebuilt_alike(store)
        key, chunks = store.root.identity.load_or_create_key(), ChunkFinder(store)
        for path, oid in files.items():
            with path.open("rb") as file:
                right = hash_file(file.fileno(), path.stat().st_size, profile=profile)
            assert store.manifests.of(oid) == [right.id]
            assert store.manifests.encoded(right.id, oid) == right.encoded
            assert store.manifests.signatures(right.id, oid) == (sign_manifest(key, right.id),)
            assert chunks.find("blake3", store.manifests.load(right.id, oid).blake3[0].tobytes())


def test_large_files_have_sidecars(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hosts of a root share their manifests, and the previous release serves them to a swarm."""
    for part in ("records", "manifests", "touched"):
        monkeypatch.setattr(f"megalfs.engine.store.{part}.LOGGED_BYTES_MAX", 1_500_000)
    [logged] = make_files(tmp_path / "data" / "a", 1, 1_200_000).values()
    [large] = make_files(tmp_path / "data" / "b", 1, 1_600_000).values()
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        assert [store.sidecars.has_blob(oid) for oid in (logged, large)] == [False, True]


def test_the_manifest_of_an_unfinished_pull_adds_no_file(tmp_path: Path) -> None:
    with make_store(tmp_path, "theirs") as theirs:
        done, begun, dropped, false = (
            published(theirs, tmp_path / f"{seed}.bin", random_bytes(100_000, seed)) for seed in range(4)
        )
    with make_store(tmp_path) as store:
        for manifest in (done, begun, dropped, false):
            store.manifests.note(manifest)
        assert list(store.root.manifests.iterdir()) == store.blobs() == []
        store.manifests.refute(false.id, false.oid)
        store.records.adopt(
            tmp_path / "0.bin", done, PUBLIC, signatures=[sign_manifest(SigningKey(bytes(32)), done.id)]
        )
        store.manifests.note(done)  # a thread of the pull may come this late
        assert {oid for _, oid in store.index.manifests.noted()} == {begun.oid, dropped.oid}
        Partial.create_or_resume(tmp_path / "begun.bin", begun, root=store.root).close()
        collect(store, is_dry=True)
        assert store.manifests.of(dropped.oid) == [dropped.id]
        collect(store)
    with make_store(tmp_path) as store:
        assert store.manifests.of(dropped.oid) == store.manifests.of(false.oid) == []
        assert store.manifests.load(begun.id, begun.oid).encode() == begun.encode()
        assert_rebuilt_alike(store)
        assert store.manifests.load(done.id, done.oid).encode() == done.encode()
        assert len(store.manifests.signatures(done.id, done.oid)) == 1


def test_the_manifest_of_a_large_pull_is_shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for part in ("records", "manifests", "touched"):
        monkeypatch.setattr(f"megalfs.engine.store.{part}.LOGGED_BYTES_MAX", 1000)
    with make_store(tmp_path, "theirs") as theirs:
        manifest = published(theirs, tmp_path / "a.bin", random_bytes(1001, 1))
    with make_store(tmp_path) as store:
        store.manifests.note(manifest)
        assert store.sidecars.read_manifest(manifest.id, manifest.oid) == manifest.encode()


def test_the_log_is_never_in_memory_as_a_whole(tmp_path: Path) -> None:
    log, record = RecordLog(tmp_path), BlobRecord(1, 0, 0, [], [(bytes(32), 1, 0, 0, "", bytes(20_000))])
    for number in range(900):
        log.append({(number % 300).to_bytes(32): record})
    before = log.path.stat().st_size
    tracemalloc.start()
    try:
        log.compact()
        assert sum(found == record for _, found in log.read()) == 300
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert log.path.stat().st_size < before / 2


def test_only_changed_files_are_hashed_again(tmp_path: Path) -> None:
    path, oid = make_files(tmp_path / "data", 10).popitem()
    hashed: list[int] = []
    with make_store(tmp_path) as store:
        first = publish_path(store, tmp_path / "data")
        log = store.index.log.path.read_bytes()
        assert publish_path(store, tmp_path / "data", progress=hashed.append).oid == first.oid
        assert (hashed, store.index.log.path.read_bytes()) == ([], log)
        before = path.stat()
        path.write_bytes(bytes(before.st_size))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert publish_path(store, tmp_path / "data", progress=hashed.append).oid != first.oid
        assert hashed == [before.st_size]
        assert not store.holds(oid)
        assert_rebuilt_alike(store)


def test_a_derived_manifest_comes_back_with_its_file(tmp_path: Path) -> None:
    ((path, oid),) = make_files(tmp_path / "data", 1).items()
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        (manifest_id,), content = store.manifests.of(oid), path.read_bytes()
        path.write_bytes(bytes(len(content)))
        with pytest.raises(NotFoundError):
            store.manifests.load(manifest_id, oid)
        path.write_bytes(content)
        assert store.checks.recheck(oid)
        assert store.manifests.load(manifest_id, oid).oid == oid


def test_a_pulled_file_keeps_its_signatures_and_gets_ours_when_published(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    path = tmp_path / "data" / "file"
    with make_store(tmp_path, "theirs") as theirs, make_store(tmp_path) as store:
        manifest, ours = published(theirs, path, b"content"), store.root.identity.load_or_create_key()
        signature = sign_manifest(SigningKey(bytes(32)), manifest.id)
        store.records.adopt(path, manifest, PUBLIC, signatures=[signature])
        store.records.adopt(path, manifest, PUBLIC)
        assert store.manifests.signatures(manifest.id, manifest.oid) == (signature,)
        publish_path(store, path.parent)
        store.repair()
        assert set(store.manifests.signatures(manifest.id, manifest.oid)) == {
            signature,
            sign_manifest(ours, manifest.id),
        }
        store.manifests.refute(manifest.id, manifest.oid)
        assert store.manifests.of(manifest.oid) == []
        assert_rebuilt_alike(store)


def test_every_change_survives_a_rebuild(tmp_path: Path) -> None:
    directory = tmp_path / os.fsdecode(b"caf\xe9\n") / "data"
    paths, oids = zip(*make_files(directory, 8).items(), strict=True)
    (directory / "twin").write_bytes(paths[5].read_bytes())
    with make_store(tmp_path) as store:
        publish(store, paths[0])  # has sidecars before it is in a directory
        publish_path(store, directory)
        publish(store, paths[1])  # gets them afterwards
        for change in (
            lambda: [store.records.pin(oid) for oid in oids[:3]],
            lambda: store.records.withdraw(oids[3]),
            lambda: store.records.drop_place(oids[5], paths[5]),
            lambda: [store.records.forget(oid) for oid in oids[:3]],
            lambda: (paths[6].rename(paths[7]), publish_path(store, directory)),
            lambda: collect(store),
            lambda: remove(store, directory, HUB_CLIENTS),
        ):
            before = store.blobs()
            change()
            assert store.blobs() != before
            assert count_holdings(store) == len(holdings(store))
            assert_rebuilt_alike(store)


@pytest.mark.parametrize("seed", range(4))
def test_the_log_has_what_each_transaction_leaves_in_the_index(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with make_store(tmp_path) as store:
        for step in range(40):
            with store.index.change():
                for _ in range(rng.randint(1, 2)):
                    files = [
                        HashedFile(
                            str(tmp_path / str(rng.randint(step, step + 1))),
                            one_chunk_manifest(b"%3d" % rng.randint(4 * step, 4 * step + 7)),
                            Stamp(1, rng.randrange(1000), 3, 4, 5),
                            PUBLIC,
                        )
                        for _ in range(rng.randint(1, 3))
                    ]
                    store.records.adopt_small(files, is_signed=rng.random() < 0.5)
                    if rng.random() < 0.2:
                        store.index.set_pinned(files[0].manifest.oid, is_pinned=True)
            logged = {Oid(oid): len(record.places) for oid, record in store.index.log.read()}
            assert logged == {blob.oid: len(blob.places) for blob in store.blobs()}
            assert_rebuilt_alike(store)


def test_a_removed_link_takes_its_republished_target_out_of_the_records(tmp_path: Path) -> None:
    (target := tmp_path / "target").write_bytes(b"old")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "link").symlink_to(target)
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        published(store, target, b"newer")
        remove(store, tmp_path / "data", HUB_CLIENTS, is_forced=True)
        assert_rebuilt_alike(store)


def test_a_file_that_is_moved_over_another_takes_its_record(tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        oid = published(store, tmp_path / "old", b"first").oid
        published(store, tmp_path / "new", b"other")
        (tmp_path / "old").replace(tmp_path / "new")
        (tmp_path / "old").symlink_to("new")
        assert store.checks.recheck(oid)
        assert_rebuilt_alike(store)


@pytest.mark.parametrize("damage", ["torn", "flipped", "zeros"])
def test_a_damaged_line_costs_one_record(tmp_path: Path, damage: str) -> None:
    oids = make_files(tmp_path / "data", 10).values()
    later = make_files(tmp_path / "later", 3).values()
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        log = store.index.log.path.read_bytes()
        flipped = log.replace(b" [104,0,", b" [104,1,", 1)
        store.index.log.path.write_bytes(
            {"torn": log[:-30], "flipped": flipped, "zeros": log[:-30] + bytes(4096)}[damage]
        )
        publish_path(store, tmp_path / "later")
        store.index.file.rebuild()
        assert sum(map(store.holds, oids)) == 9
        assert all(map(store.holds, later))


def test_the_log_does_not_grow_with_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.engine.store.record_log.COMPACT_BYTES_MIN", 0)
    oids = make_files(tmp_path / "data", 5).values()
    with make_store(tmp_path) as store, make_store(tmp_path) as other:
        publish_path(store, tmp_path / "data")
        size = store.index.log.path.stat().st_size
        for writer, change in [(store, store.records.unpin), (other, other.records.pin)] * 8:
            with writer.index.change():
                for oid in oids:
                    change(oid)
            assert store.index.log.path.stat().st_size < 5 * size
        assert_rebuilt_alike(store)


def test_the_last_of_many_equal_files_is_served(tmp_path: Path) -> None:
    *others, last = sorted(files := make_files(tmp_path / "data", 40, size=0))
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        for path in others:
            path.unlink()
        assert store.holds(files[last])
        with store.open(files[last]) as opened:
            assert opened.path == last


def test_each_host_has_its_own_log(tmp_path: Path) -> None:
    def host(name: str) -> Store:
        return Store(
            Root.open(
                tmp_path / "home", create=True, machine=name * 32, is_network=True, local_base=tmp_path / name
            )
        )

    oids = make_files(tmp_path / "data", 3).values()
    with host("a") as first, host("b") as second:
        tree = publish_path(first, tmp_path / "data").oid
        assert second.repair() == 0
        collect(second)
        assert_rebuilt_alike(first)
        for oid in (tree, *oids):
            assert first.holds(oid)
            assert first.manifests.load(first.manifests.of(oid)[0], oid).oid == oid


KILLED = """
    import os, signal, sys
    from pathlib import Path
    from unittest.mock import patch
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.publish.publishing import publish_path
    from megalfs.engine.store.root import Root
    store = Store(Root.open(Path(sys.argv[1], "root"), create=False))
    with patch(sys.argv[2], lambda *_: os.kill(os.getpid(), signal.SIGKILL)):
        store.index.log.compact()
        publish_path(store, Path(sys.argv[1], "later"))
"""


@pytest.mark.parametrize(
    "step",
    [
        "disk.files.sync",
        "disk.files.fsync_dir",
        "store.record_log.RecordLog.append",
        "store.index_file.IndexFile._commit",
    ],
)
def test_a_kill_in_a_compaction_or_a_commit_loses_nothing(tmp_path: Path, step: str) -> None:
    oids = make_files(tmp_path / "data", 2).values()
    later = make_files(tmp_path / "later", 2).values()
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        for oid in [*oids, *oids]:
            store.records.pin(oid)
        before = store.blobs()
    assert end(start(KILLED, tmp_path, f"megalfs.engine.{step}")) == -signal.SIGKILL
    with make_store(tmp_path) as store:
        assert store.blobs() == before
        publish_path(store, tmp_path / "later")
        assert all(map(store.holds, later))
        assert_rebuilt_alike(store)


def test_repair_keeps_what_only_the_index_still_has(tmp_path: Path) -> None:
    make_files(tmp_path / "data", 4)
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        size = store.index.log.path.stat().st_size
        shutil.copytree(tmp_path / "data", tmp_path / "copy")
        publish_path(store, tmp_path / "copy")
        before = store.blobs()
        os.truncate(store.index.log.path, size // 2)
        store.repair()
        assert store.blobs() == before
        log = store.index.log.path.read_bytes()
        store.repair()
        assert store.index.log.path.read_bytes() == log


def test_a_rebuild_on_a_full_disk_says_so_and_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cramped(path: Path) -> sqlite3.Connection:
        connection = connect(path)
        connection.execute("PRAGMA max_page_count = 3")
        return connection

    connect = index_file._connect
    oids = make_files(tmp_path / "data", 3).values()
    with make_store(tmp_path) as store:
        publish_path(store, tmp_path / "data")
        before = set(store.root.path.iterdir())
        monkeypatch.setattr(index_file, "_connect", cramped)
        with pytest.raises(SpaceError):
            store.repair()
        assert set(store.root.path.iterdir()) == before
        assert all(map(store.holds, oids))


def test_gc_forgets_replaced_blobs_together(tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        for size in (100, 101):
            make_files(tmp_path / "data", 30, size)
            publish_path(store, tmp_path / "data")
        transactions = store.version()[2]
        assert len(collect(store).forgotten) == 31, "the replaced files and their tree"
        assert store.version()[2] - transactions < 5


# A command ends after it has written its records and before its commit. The records follow the index.


KILLED_BEFORE_COMMIT = """
    import os, signal, sys
    from pathlib import Path
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.publish.publishing import publish_path
    from megalfs.engine.store.root import Root
    from megalfs.engine.publish.unpublishing import unpublish
    store = Store(Root.open(Path(sys.argv[1]), create=False))
    store.count()
    store.index.file._commit = lambda: os.kill(os.getpid(), signal.SIGKILL)
    globals()[sys.argv[2]](store, Path(sys.argv[3]))
"""


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with make_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    (path := tmp_path / "data" / "file").write_bytes(b"content")
    return path


def kill_at_commit(store: Store, function: str, path: Path) -> None:
    assert end(start(KILLED_BEFORE_COMMIT, store.root.path, function, path)) == -signal.SIGKILL


def test_a_directory_that_is_published_after_a_killed_unpublish_survives_a_rebuild(
    store: Store, file: Path
) -> None:
    publish_path(store, file.parent)
    kill_at_commit(store, "unpublish", file.parent)
    publish_path(store, file.parent)
    store.index.file.rebuild()
    assert store.at(file) is not None


@pytest.mark.parametrize("is_directory", [True, False])
def test_a_killed_publish_does_not_return_with_a_repair(store: Store, file: Path, is_directory: bool) -> None:
    path = file.parent if is_directory else file
    kill_at_commit(store, "publish_path", path)
    with pytest.raises(NotFoundError):
        unpublish(store, path)
    store.repair()
    assert store.blobs() == []


def test_a_killed_publish_does_not_return_after_an_unpublish(store: Store, file: Path) -> None:
    publish_path(store, file.parent)
    file.with_name("secret").write_bytes(b"secret")
    kill_at_commit(store, "publish_path", file.parent)
    unpublish(store, file.with_name("secret"))
    store.index.file.rebuild()
    assert store.at(file.with_name("secret")) is None
