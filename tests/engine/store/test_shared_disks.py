"""Quick checks of the behaviour on network file systems. `make test-nfs` shows it on a real one."""

import ctypes
import errno
import fcntl
import mmap
import os
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from megalfs.engine.disk import nfs, owner
from megalfs.engine.disk.open_files import is_any_open
from megalfs.engine.disk.stamp import ChangedError, Stamp
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.git.agent import node as agent_node


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "my weights").write_bytes(b"1234")
    return path


@pytest.mark.parametrize(("is_nfs", "code"), [(True, errno.EAGAIN), (False, errno.EINVAL)])
def test_readers_are_found_without_leases(file, monkeypatch, is_nfs, code):
    monkeypatch.setitem(nfs._is_nfs, file.stat().st_dev, is_nfs)
    libc = ctypes.CDLL(None)  # Python's mmap would keep a descriptor
    libc.mmap.restype = ctypes.c_void_p
    (namesake := file.parent / "other" / file.name).parent.mkdir()
    with patch.object(fcntl, "fcntl", side_effect=OSError(code, "")), namesake.open("w"):
        with file.open() as opened:
            assert is_any_open([file])
            address = libc.mmap(None, 4, mmap.PROT_READ, mmap.MAP_SHARED, opened.fileno(), ctypes.c_long(0))
        assert is_any_open([file])
        libc.munmap(ctypes.c_void_p(address), 4)
        assert not is_any_open([file])


@pytest.mark.parametrize("host", ["this", "other"])
def test_a_file_that_a_host_deleted_is_withdrawn(file, host):
    withdraw = Mock()
    stamp = replace(Stamp.of(file.stat()), ctime_ns=0)  # the rename may come within the same tick
    with OpenBlob(os.open(file, os.O_RDONLY), Oid(bytes(32)), file, stamp, withdraw) as opened:
        file.rename(file.with_name(".nfs00000000000c036a0000002b"))
        fstat = os.fstat if host == "this" else OSError(errno.ESTALE, "Stale file handle")
        with patch.object(os, "fstat", side_effect=fstat), pytest.raises(ChangedError):
            opened.check()
    withdraw.assert_called_once()


@pytest.mark.parametrize(
    ("is_shared", "pid", "expected"), [(True, 7, None), (True, 0, False), (False, 7, False)]
)
def test_another_boot_may_be_a_host_of_the_same_image(tmp_path, monkeypatch, is_shared, pid, expected):
    monkeypatch.setattr(owner, "is_network_file_system", lambda _: is_shared)
    here = owner.Owner.here("image")
    assert replace(here, boot="another", pid=pid).is_alive(here, wrote=tmp_path) is expected


@pytest.mark.parametrize("has_locks", [True, False])
def test_each_host_starts_one_node_for_git(tmp_path, monkeypatch, has_locks):
    def take(host):
        monkeypatch.setattr(agent_node, "machine_id", lambda: host)
        return agent_node.start_lock(str(tmp_path))

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(errno.ENOLCK, "")))
    first, second = take("one"), take("two")
    assert None not in {first, second}
    assert take("one") is None
    os.close(first)
    os.close(second)
    os.close(take("one"))
