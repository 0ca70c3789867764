"""A durable pull writes to the disk while its file arrives. That loses no error, and never holds the pull up."""

import errno
import os
import threading
from queue import SimpleQueue

import pytest
from hub_nodes import oid_of

from megalfs.engine.disk import write_behind
from megalfs.engine.store.root import Root
from megalfs.engine.writing.partial import Partial
from megalfs.errors import SpaceError

BATCH = b"x" * 100


class Disk:
    """Reports each call of the thread, and holds it until the test answers with None or an error."""

    def __init__(self) -> None:
        self.calls, self.answers = SimpleQueue(), SimpleQueue()
        self.thread = None
        self.at_last_sync = lambda: None

    def call(self, _fd: int, what: object = "sync") -> None:
        if threading.current_thread() is threading.main_thread():
            return self.at_last_sync()
        self.thread = threading.current_thread()
        self.calls.put(what)
        if error := self.answers.get(timeout=60):
            raise error
        return None

    def expect(self, *calls: object) -> None:
        """The last call stays unanswered."""
        for index, call in enumerate(calls):
            if index:
                self.answers.put(None)
            assert self.calls.get(timeout=60) == call


@pytest.fixture
def disk(monkeypatch):
    disk = Disk()
    small = {"BATCH_BYTES": 100, "WINDOW_BYTES": 100, "LAG_BYTES_MAX": 200}
    fakes = {"sync": disk.call, "_submit": disk.call, "file_system_of": lambda _: 0xEF53}
    for name, value in (small | fakes).items():
        monkeypatch.setattr(write_behind, name, value)
    return disk


@pytest.fixture
def partial(tmp_path, disk):
    root = Root.open(tmp_path / "root", create=True)
    with Partial.create_or_resume(tmp_path / "file", None, root=root, oid=oid_of(BATCH)) as partial:
        partial.will_sync = True
        yield partial
    if disk.thread is not None:
        disk.answers.put(None)
        disk.thread.join(60)
        assert not disk.thread.is_alive()
    assert disk.calls.empty()


def test_a_slow_disk_gets_windows_in_order_and_a_sync_when_it_has_caught_up(partial, disk) -> None:
    partial.write(900, BATCH)
    disk.expect(9)
    for offset in (700, 150, 400):
        partial.write(offset, BATCH)
    disk.answers.put(None)
    disk.expect(1, 2, 4, 7, "sync")


def test_an_interrupted_pull_does_not_wait_for_the_disk(partial, disk) -> None:
    partial.write(0, BATCH * 5)
    disk.expect(0)
    partial.close()
    assert disk.thread.is_alive()


def test_an_error_of_the_thread_stops_the_next_write(partial, disk) -> None:
    partial.write(0, BATCH)
    disk.expect(0, "sync")
    partial.write(100, BATCH)
    disk.answers.put(OSError(errno.EDQUOT, os.strerror(errno.EDQUOT)))
    disk.expect(1)
    with pytest.raises(SpaceError, match="cannot write"):
        partial.write(200, BATCH)


def test_an_error_that_the_last_sync_misses_keeps_the_file_from_its_name(partial, disk) -> None:
    partial.write(0, BATCH)
    disk.expect(0, "sync")
    disk.at_last_sync = lambda: disk.answers.put(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    with pytest.raises(SpaceError, match="cannot finish"):
        partial.commit(replace=False)
    assert not partial.target.exists()


def test_an_error_after_an_interruption_drops_the_cached_pages(partial, disk, monkeypatch) -> None:
    dropped = SimpleQueue()
    monkeypatch.setattr(write_behind, "drop_cached", lambda fd: dropped.put(os.fstat(fd).st_ino))
    partial.write(0, BATCH)
    disk.expect(0, "sync")
    partial.close()
    disk.answers.put(OSError(errno.EIO, os.strerror(errno.EIO)))
    assert dropped.get(timeout=60) == partial.path.stat().st_ino


@pytest.mark.parametrize("reason", ["small", "not durable", "btrfs"])
def test_other_pulls_start_no_thread(partial, monkeypatch, reason) -> None:
    partial.will_sync = reason != "not durable"
    if reason == "btrfs":
        monkeypatch.setattr(write_behind, "file_system_of", lambda _: 0x9123683E)
    before = set(threading.enumerate())
    partial.write(0, BATCH[1:] if reason == "small" else BATCH)
    assert set(threading.enumerate()) <= before
