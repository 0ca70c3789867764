"""Buffers for the bytes of large files."""

import mmap

MAPPED_BYTES_MIN = 128 << 10  # from this size on, glibc's malloc may map an allocation too
_ZEROS = bytes(4 << 20)


def read_buffer(size: int) -> memoryview:
    """A writable buffer of `size` bytes. A large one starts at a page boundary, and takes memory only when used.

    A large bytearray starts 16 bytes after one. On Zen 3, the kernel copies at a quarter of its speed or less when
    the destination's offset in its page is 1 to 31 bytes above the source's.
    """
    if size < MAPPED_BYTES_MIN:
        return memoryview(bytearray(size))
    return memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))


def copy(target: memoryview, source: memoryview) -> None:
    """Copies between views of one length. Other threads run during a long copy."""
    if len(source) < MAPPED_BYTES_MIN:
        target[:] = source
        return
    import numpy as np

    np.frombuffer(target, np.uint8)[:] = np.frombuffer(source, np.uint8)


def is_hole(block: bytes | bytearray | memoryview) -> bool:
    """Whether a block of up to 4 MiB has only zeros. A sparse file need not store it."""
    return _ZEROS.startswith(block)
