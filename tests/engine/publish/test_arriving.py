"""Files that are hashed while they arrive: their manifests, and the threads and slots that they take."""

import hashlib
import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from helpers_store import MIB, random_bytes, safetensors_bytes
from processes import wait_until

import megalfs_ext
from megalfs.engine.formats.profile import DEFAULT_PROFILE
from megalfs.engine.publish import arriving, ingest
from megalfs.engine.publish.arriving import ArrivingFile
from megalfs.engine.publish.cutting import SLOT_BYTES
from megalfs.engine.publish.ingest import ChainThread, hash_file

SIZES = [3, 5 * MIB + 1, 70, DEFAULT_PROFILE.min, 9 * MIB, 11]  # four windows
PROCESSORS = {
    "Zen 3": (1, 2, True),
    "Zen 5": (0, 16, True),
    "Ice Lake": (1, 16, False),
    "Skylake": (0, 16, False),
    "Alder Lake": (0.7, 2, False),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    content = safetensors_bytes({f"t{i}": random_bytes(size, seed=i) for i, size in enumerate(SIZES)})
    path = tmp_path_factory.mktemp("model") / "file"
    path.write_bytes(content)
    with path.open("rb") as file:
        manifest = hash_file(file.fileno(), len(content))
        assert manifest.oid.raw == hashlib.sha256(content).digest()
        yield SimpleNamespace(fd=file.fileno(), size=len(content), id=manifest.id)


@pytest.fixture
def windows(monkeypatch, model):
    """For each window: its slot, and whether the reader hashed it alone. `before` runs while the slot is in use."""
    seen, put = SimpleNamespace(slots=[], alone=[], before=lambda: None), ChainThread.put

    def record(chain, window):
        seen.slots.append(window.slot.obj)
        seen.alone.append(chain._thread is None)
        seen.before()
        put(chain, window)

    monkeypatch.setattr(ingest, "LANES_BYTES", SLOT_BYTES)
    monkeypatch.setattr(ingest, "_long_files", set())
    monkeypatch.setattr(os, "cpu_count", lambda: 64)  # a batch job has four of them
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3})
    monkeypatch.setattr(ChainThread, "put", record)
    arriving._hashing.reset()
    yield seen
    arriving._hashing.reset()


@pytest.fixture(params=PROCESSORS)
def processor(request, monkeypatch, model):
    class Hasher(megalfs_ext.ChainHasher):
        def __init__(self):
            super().__init__()
            self.chunk_share, self.lanes, self.is_scan_cheap = PROCESSORS[request.param]

    monkeypatch.setattr(megalfs_ext, "ChainHasher", Hasher)


def whole(size: int, *, waited_s: float = 0) -> ArrivingFile:
    """A file whose bytes have all come at once, after a wait."""
    file = ArrivingFile(size)
    file._spare_s = waited_s
    file.advance(size)
    return file


@pytest.mark.usefixtures("processor")
@pytest.mark.parametrize("count", [0, 1, 3, 4])
def test_the_reader_hashes_alone_until_it_falls_behind(model, windows, count):
    assert hash_file(model.fd, model.size, keeps_up=lambda: len(windows.alone) != count).id == model.id
    assert windows.alone == [True] * count + [False] * (4 - count)
    assert len(set(windows.slots[:count])) <= 1


@pytest.mark.usefixtures("processor")
def test_another_file_may_overwrite_a_slot_between_two_windows(model, windows):
    def overwrite(_):
        windows.slots[-1][:] = bytes(len(windows.slots[-1]))

    assert hash_file(model.fd, model.size, progress=overwrite, keeps_up=lambda: True).id == model.id


@pytest.mark.parametrize(
    ("waited_s", "bytes_max", "other_files", "is_alone"),
    [(600, 128 * MIB, 0, True), (600, MIB, 0, False), (-1, 128 * MIB, 2, False), (-1, 128 * MIB, 3, True)],
)
def test_a_download_with_a_backlog_gets_a_free_core(
    monkeypatch, model, windows, waited_s, bytes_max, other_files, is_alone
):
    monkeypatch.setattr(arriving, "BACKLOG_BYTES_MAX", bytes_max)
    ingest._long_files.update(range(other_files))
    assert whole(model.size, waited_s=waited_s).hash(model.fd).id == model.id
    assert set(windows.alone) == {is_alone}


@pytest.mark.usefixtures("processor")
@pytest.mark.parametrize("busy", [{1, 2, 3}, {1}, {0, 2}, {3}])
def test_a_file_gives_up_its_ring_while_other_files_occupy_all_cores(model, windows, busy):
    def start_or_end_others(_=0):
        ingest._long_files.difference_update(range(3))
        if len(windows.alone) in busy:
            ingest._long_files.update(range(3))

    start_or_end_others()
    assert hash_file(model.fd, model.size, progress=start_or_end_others).id == model.id
    assert windows.alone == [number in busy for number in range(4)]
    assert not ingest._long_files


@pytest.mark.usefixtures("processor")
def test_slow_downloads_share_one_slot(monkeypatch, model, windows):
    monkeypatch.setattr(arriving, "TURN_WAIT_S_MAX", 60)
    stalled = ArrivingFile(model.size)
    stalled._spare_s = 600
    stalled.advance(SLOT_BYTES)
    with ThreadPoolExecutor(5) as pool:
        last = pool.submit(stalled.hash, model.fd)
        try:
            wait_until(lambda: windows.slots, "the first window")
            hashing = [pool.submit(whole(model.size, waited_s=600).hash, model.fd) for _ in range(4)]
            assert [each.result().id for each in hashing] == [model.id] * 4
        finally:
            stalled.advance(model.size)
    assert last.result().id == model.id
    assert len(set(windows.slots)) == 1


@pytest.mark.parametrize("waited_s", [0, 600])
def test_a_file_on_a_hanging_disk_does_not_stop_the_others(monkeypatch, model, windows, waited_s):
    monkeypatch.setattr(arriving, "TURN_WAIT_S_MAX", 0.01 if waited_s else 600)
    is_back = threading.Event()
    windows.before = lambda: threading.current_thread() is threading.main_thread() or is_back.wait()
    with ThreadPoolExecutor(1) as pool:
        hanging = pool.submit(whole(model.size, waited_s=600).hash, model.fd)
        try:
            wait_until(lambda: windows.slots, "the first window")
            assert whole(model.size, waited_s=waited_s).hash(model.fd).id == model.id
        finally:
            is_back.set()
    assert hanging.result().id == model.id


def test_the_slots_are_freed_with_the_last_long_file(monkeypatch, model, windows):
    monkeypatch.setattr(ingest, "_long_slots", weakref.WeakValueDictionary())
    whole(model.size, waited_s=600).hash(model.fd)
    slot = weakref.ref(windows.slots[0])
    windows.slots.clear()
    assert slot() is None
