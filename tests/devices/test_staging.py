"""The buffers of a machine's trainers share a quarter of its memory."""

import multiprocessing

import numpy as np
import pytest

from megalfs.devices import staging
from megalfs.devices.values import Values
from megalfs.engine.formats.state_dict import describe


@pytest.fixture(autouse=True)
def machine_of_4000_bytes(monkeypatch, tmp_path):
    monkeypatch.setattr(staging, "memory_bytes", lambda: 4000)
    monkeypatch.setattr(staging, "SHARED_DIRECTORY", str(tmp_path))


def fill(buffer, size):
    tensor = np.arange(size).astype(np.uint8)
    copies = buffer.fill(Values({"w": tensor}), [describe("w", tensor)])
    assert copies is None or copies["w"].tobytes() == tensor.tobytes()
    return copies and copies["w"]


def test_a_buffer_beyond_the_share_is_refused_until_another_is_closed():
    first, second, third = (staging.StagingBuffer() for _ in range(3))
    assert fill(first, 448) is not None
    assert fill(second, 448) is not None
    assert fill(third, 448) is None
    first.close()
    assert fill(third, 448) is not None


def test_a_buffer_is_used_again_and_grows():
    buffer = staging.StagingBuffer()
    assert np.shares_memory(fill(buffer, 500), fill(buffer, 300))
    assert fill(buffer, 900) is not None
    assert fill(buffer, 1100) is None


def test_a_forgotten_buffer_gives_its_share_back():
    assert fill(staging.StagingBuffer(), 900) is not None
    assert fill(staging.StagingBuffer(), 900) is not None


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_process_streams_and_leaves_the_share_to_its_parent():
    def in_child():
        assert fill(buffer, 900) is None
        buffer.close()

    buffer = staging.StagingBuffer()
    assert fill(buffer, 900) is not None
    (child := multiprocessing.get_context("fork").Process(target=in_child)).start()
    child.join()
    assert child.exitcode == 0
    assert fill(staging.StagingBuffer(), 900) is None


def test_a_machine_without_the_shared_directory_streams(monkeypatch, tmp_path):
    monkeypatch.setattr(staging, "SHARED_DIRECTORY", str(tmp_path / "absent"))
    assert fill(staging.StagingBuffer(), 1) is None
