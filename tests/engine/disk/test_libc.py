"""The calls of Linux that some builds of Python lack."""

import os

from megalfs.engine.disk import libc


def test_a_range_is_copied_to_the_same_offset_above_4_gib(tmp_path):
    with (tmp_path / "a").open("wb+") as source, (tmp_path / "b").open("wb+") as target:
        os.pwrite(source.fileno(), b"weights", 5 << 30)
        assert libc.copy_file_range(source.fileno(), target.fileno(), 100, 5 << 30) == 7
        assert os.pread(target.fileno(), 100, 5 << 30) == b"weights"


def test_a_file_in_memory_is_not_inherited():
    with os.fdopen(libc.memfd_create("sample"), "wb") as file:
        assert os.path.realpath(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:sample")
        assert not os.get_inheritable(file.fileno())


def test_no_byte_is_cached_behind_the_end(tmp_path):
    (tmp_path / "a").write_bytes(b"a")
    with (tmp_path / "a").open("rb") as file:
        assert not libc.is_cached(file.fileno(), 1 << 32)
