"""Read buffers have the requested size, and large ones are page aligned."""

import ctypes
import mmap

import pytest

from megalfs.buffers import MAPPED_BYTES_MIN, is_hole, read_buffer


@pytest.mark.parametrize("size", [0, 1, MAPPED_BYTES_MIN - 1, MAPPED_BYTES_MIN + 1])
def test_a_buffer_is_writable_and_has_its_size(size):
    buffer = read_buffer(size)
    buffer[:] = b"x" * size
    assert buffer == b"x" * size


def test_a_large_buffer_starts_at_a_page_boundary():
    assert ctypes.addressof(ctypes.c_char.from_buffer(read_buffer(3 << 20))) % mmap.PAGESIZE == 0


def test_one_byte_that_is_not_zero_fills_a_hole():
    block = read_buffer(4 << 20)
    assert is_hole(block)
    block[-1] = 1
    assert not is_hole(block)
