"""Equal files share one record. Work on each of them must not read or write the records of all the others."""

import hashlib
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from helpers_store import make_store
from processes import Megalfs

from megalfs.cli.main import main
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.store import batches, index
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.record_log import BlobRecord, RecordLog
from megalfs.engine.writing.removing import remove
from megalfs.hub.cache.owner import HUB_CLIENTS

COUNT = 120
ROWS_MAX = 12 * COUNT  # a walk through all files for each file needs 60 times COUNT
OID = Oid(hashlib.sha256(b"cat\n").digest())


def make_labels(directory: Path) -> list[Path]:
    directory.mkdir(parents=True)
    paths = [directory / f"{number}.label" for number in range(COUNT)]
    for path in paths:
        path.write_bytes(b"cat\n")
    return paths


def touch(paths: list[Path]) -> None:
    for path in paths:
        os.utime(path, (1, 1))


@pytest.fixture
def rows(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets an item for each file whose record is read from the index or written to the log."""
    seen: list[object] = []
    read, append = index._place, RecordLog.append

    def reading(row: tuple[Any, ...]) -> index.Place:
        seen.append(row)
        return read(row)

    def appending(log: RecordLog, records: Mapping[bytes, BlobRecord | None]) -> bool:
        seen.extend(row for record in records.values() if record is not None for row in record.places)
        return append(log, records)

    monkeypatch.setattr(index, "_place", reading)
    monkeypatch.setattr(RecordLog, "append", appending)
    return seen


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with make_store(tmp_path) as store:
        yield store


def test_verify_writes_nothing_for_intact_files(store: Store, tmp_path: Path) -> None:
    paths = make_labels(tmp_path / "data")
    publish_path(store, tmp_path / "data")
    before = store.version()
    assert store.checks.verify(OID) == dict.fromkeys(paths, True)
    assert store.version() == before


def test_touched_files_are_withdrawn_and_hashed_together(
    store: Store, tmp_path: Path, rows: list[object]
) -> None:
    paths = make_labels(tmp_path / "data")
    publish_path(store, tmp_path / "data")
    for path in paths:
        path.write_bytes(b"dog\n")
    with pytest.raises(ChangedError):
        store.open(OID)
    for path in paths[:7] + paths[8:]:
        path.write_bytes(b"cat\n")
    assert store.checks.recheck(OID)
    assert len(rows) < ROWS_MAX
    assert [path for path in paths if not store.holds(OID, at=path)] == [paths[7]]


def test_a_private_directory_is_published_again(store: Store, tmp_path: Path, rows: list[object]) -> None:
    make_labels(tmp_path / "data")
    publish_path(store, tmp_path / "data", readers=[store.root.identity.public_key()])
    assert publish_path(store, tmp_path / "data").readers
    assert len(rows) < ROWS_MAX


def test_the_files_of_a_deleted_directory_are_passed_once(
    store: Store, tmp_path: Path, rows: list[object]
) -> None:
    for name in "ab":
        paths = make_labels(tmp_path / name)
        publish_path(store, tmp_path / name)
    shutil.rmtree(tmp_path / "a")
    for _ in paths:
        assert store.holds(OID)
        assert store.read_bytes(OID, bytes_max=4) == b"cat\n"
    assert len(rows) < ROWS_MAX
    remove(store, tmp_path / "b", HUB_CLIENTS)
    assert not store.holds(OID)


def test_a_batch_keeps_equal_files_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BLOBS_MAX", 2)
    monkeypatch.setattr(batches, "FILES_MAX", 4)
    found = batches.batches("abacadaeaa", lambda letter: Oid(letter.encode() * 32))
    assert list(map("".join, found)) == ["aaaa", "aab", "cd", "e"]


@pytest.mark.parametrize("case", ["copied", "touched", "deleted", "moved", "singly"])
def test_a_pull_does_the_same_work_for_each_file(
    case: str, tmp_path: Path, rows: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    make_labels(tmp_path / "data" / "one")
    out = tmp_path / "out"

    def pull(link: str) -> None:
        argv = ["--root", str(tmp_path / "root"), "pull", link, "-o", str(out), "--no-discover"]
        assert main(argv, {"HOME": str(tmp_path)}) == 0

    with closing(Megalfs(tmp_path / "seeder")) as node:
        seeder = node.seed(tmp_path / "data")
        link = seeder.link
        if case == "copied":
            shutil.copytree(tmp_path / "data", out)
        elif case == "singly":  # no peer answers requests for many files
            monkeypatch.setattr("megalfs.engine.pull.small.bulk.BulkPull._run", lambda _: None)
        else:
            pull(link)
        if case == "touched":
            touch(list(out.glob("one/*")))
        elif case == "deleted":
            shutil.rmtree(out)
        elif case == "moved":
            (tmp_path / "data" / "one").rename(tmp_path / "data" / "two")
            oid = node.ok("publish", tmp_path / "data", "--json").records[0]["oid"]
            link = f"megalfs:{oid},name=data,kind=tree,peer={seeder.address}"
        rows.clear()
        pull(link)
    assert len(rows) < ROWS_MAX
    assert [path.read_bytes() for path in out.glob("*/*")] == [b"cat\n"] * COUNT


def test_symlinks_are_published_again(store: Store, tmp_path: Path, rows: list[object]) -> None:
    (tmp_path / "links").mkdir()
    for path in make_labels(tmp_path / "data"):
        (tmp_path / "links" / path.name).symlink_to(path)
    assert publish_path(store, tmp_path / "links").oid == publish_path(store, tmp_path / "links").oid
    assert len(rows) < ROWS_MAX


def test_a_directory_is_verified(store: Store, tmp_path: Path, rows: list[object]) -> None:
    make_labels(tmp_path / "data")
    publish_path(store, tmp_path / "data")
    assert (
        main(["--root", str(store.root.path), "verify", str(tmp_path / "data")], {"HOME": str(tmp_path)}) == 0
    )
    assert len(rows) < ROWS_MAX
