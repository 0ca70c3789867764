"""Small files are read in groups. A file counts only if it has its recorded stamp or the right SHA-256."""

import errno
import hashlib
import os
from pathlib import Path
from random import Random

import pytest
from helpers_store import make_store

from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.http import routes
from megalfs.engine.protocol.bulk import encode_size
from megalfs.engine.publish.ingest import hash_file
from megalfs.engine.publish.publish_tree import publish_tree
from megalfs.engine.publish.scan import scan
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store.read_group import FILES_MAX, read_group

SIZE = 100
CONTENTS = [Random(number).randbytes(SIZE) for number in range(3 * FILES_MAX)]
OIDS = [Oid(hashlib.sha256(content).digest()) for content in CONTENTS]


def write(directory, contents):
    directory.mkdir()
    for number, content in enumerate(contents):
        (directory / str(number)).write_bytes(content)
    return directory


@pytest.fixture
def store(tmp_path):
    with make_store(tmp_path) as store:
        publish_tree(store, write(tmp_path / "data", CONTENTS))
        yield store


def edit(path):
    """Keeps the size and mtime."""
    before = path.stat()
    path.write_bytes(bytes(before.st_size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def encoded(contents):
    return b"".join(encode_size(None) if each is None else encode_size(len(each)) + each for each in contents)


CHANGES = {
    "edited": edit,
    "deleted": Path.unlink,
    "truncated": lambda path: os.truncate(path, 1),
    "a FIFO": lambda path: (path.unlink(), os.mkfifo(path)),
    "a directory": lambda path: (path.unlink(), path.mkdir()),
    "a symlink": lambda path: path.symlink_to(path.rename(path.with_name("moved"))),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_file_is_left_out(store, tmp_path, change):
    CHANGES[change](tmp_path / "data" / "1")
    (tmp_path / "data" / "2").chmod(0o444)
    files = read_group(store.index, OIDS[:3], bytes_max=SIZE)
    assert {oid: file.content for oid, file in files.items()} == {OIDS[0]: CONTENTS[0], OIDS[2]: CONTENTS[2]}
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if f"{tmp_path}/data/" in os.path.realpath(fd)]


def test_a_file_that_changes_after_it_was_opened_is_left_out(store, tmp_path, monkeypatch):
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda *args: edit(tmp_path / "data" / "1") or pread(*args))
    assert list(read_group(store.index, OIDS[:3], bytes_max=SIZE)) == [OIDS[0], OIDS[2]]


def test_a_group_keeps_its_limits_and_skips_withdrawn_files(store):
    store.records.withdraw(OIDS[0])
    assert not read_group(store.index, OIDS[:9], bytes_max=SIZE - 1)
    assert list(read_group(store.index, OIDS[:9], bytes_max=SIZE, until_bytes=SIZE + 1)) == OIDS[1:3]


def test_an_answer_takes_one_query_for_each_group(store, tmp_path):
    (tmp_path / "data" / "2").chmod(0o444)  # as `keep` does
    queries, checks = [], []
    store.index.file._current().set_trace_callback(queries.append)
    blocks = routes.read_blobs(store, OIDS, lambda some: checks.append(some) or some)
    assert b"".join(blocks) == encoded(CONTENTS)
    assert len(queries) == len(checks) == 3


def test_an_answer_falls_back_to_another_copy(store, tmp_path):
    publish_tree(store, write(tmp_path / "second", CONTENTS[:2]))
    edit(tmp_path / "data" / "0")
    (tmp_path / "data" / "1").unlink()
    asked = [*OIDS[:3], Oid(bytes(32)), OIDS[2]]
    assert b"".join(routes.read_blobs(store, asked, list)) == encoded([*CONTENTS[:3], None, CONTENTS[2]])


@pytest.mark.parametrize("call", ["posix_fadvise", "pread"])
def test_an_answer_is_complete_if_a_call_of_the_group_fails(store, monkeypatch, call):
    def fail(*_):
        raise OSError(errno.EINVAL, "refused")

    monkeypatch.setattr(os, call, fail)
    assert b"".join(routes.read_blobs(store, OIDS, list)) == encoded(CONTENTS)


def test_a_paused_client_gets_no_file_that_was_unpublished_or_restricted(store, tmp_path, monkeypatch):
    monkeypatch.setattr(routes, "SEND_BYTES", SIZE)
    allowed = OIDS[:4]
    blocks = routes.read_blobs(store, OIDS[:4], lambda some: [oid for oid in some if oid in allowed])
    assert next(blocks) == encoded(CONTENTS[:1])
    unpublish(store, tmp_path / "data" / "1")
    allowed.remove(OIDS[2])
    assert b"".join(blocks) == encoded([None, None, CONTENTS[3]])


def test_published_groups_have_the_manifests_of_single_files(tmp_path):
    sizes = [0, 0, 1, 5000, 5000, 1 << 16, (1 << 16) + 1, 700_000, 1 << 20, (1 << 20) + 1, *range(10, 50)]
    data = write(tmp_path / "data", [Random(size).randbytes(size) for size in sizes])
    scanned, counted = scan(data).files, []
    (data / "2").write_bytes(b"changed after the scan")
    with make_store(tmp_path) as store:
        entries = publish_tree(store, data, below=scanned, progress=counted.append).files
        assert (len(entries), sum(counted)) == (len(sizes), sum(entry.size for entry in entries))
        for entry in entries:
            with (path := data / entry.path).open("rb") as file:
                alone = hash_file(file.fileno(), path.stat().st_size)
            assert (entry.oid, entry.size, store.oid_at(path)) == (alone.oid, alone.size, alone.oid)
            assert store.manifests.of(entry.oid) == [alone.id]


@pytest.mark.parametrize("change", ["deleted", "truncated", "a symlink"])
def test_holds_all_agrees_with_holds(store, tmp_path, change):
    files = {tmp_path / "data" / str(number): OIDS[number] for number in range(4)}
    CHANGES[change](tmp_path / "data" / "1")
    (tmp_path / "data" / "2").chmod(0o444)
    store.records.withdraw(OIDS[3])
    files |= {tmp_path / "data" / "4": OIDS[5], tmp_path / "unknown": OIDS[0]}
    held = [
        store.holds_all({bytes(tmp_path / "data" / "9"): OIDS[9], bytes(path): oid})
        for path, oid in files.items()
    ]
    assert held == [store.holds(oid, at=path) for path, oid in files.items()]
    assert held == [True, False, True, False, False, False]
