"""The thread that closes a blob may be a node's event loop."""

import os
import queue
import threading
from types import SimpleNamespace

import pytest

from megalfs.engine.formats.ids import Oid
from megalfs.engine.store import open_blob


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_only_a_large_deleted_file_is_closed_by_another_thread(tmp_path, monkeypatch, is_large, is_deleted):
    closers, path = queue.SimpleQueue(), tmp_path / "step"

    def close(fd):
        os.close(fd)
        closers.put(threading.current_thread())

    monkeypatch.setattr(open_blob, "os", SimpleNamespace(**vars(os) | {"close": close}))
    with open_blob.OpenBlob(os.open(path, os.O_RDWR | os.O_CREAT), Oid(bytes(32)), path) as blob:
        os.ftruncate(blob.fd, open_blob.FREED_BYTES_MAX + is_large)
        if is_deleted:
            path.unlink()
    assert (closers.get(timeout=30) is not threading.current_thread()) == (is_large and is_deleted)
