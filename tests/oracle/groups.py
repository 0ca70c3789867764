"""Chaining values of BLAKE3 subtrees, in numpy. PyPI's blake3 does not expose them (BLAKE3 paper, section 2).

The arrays have a row per word and a column per leaf, so one operation handles all leaves of many groups. The
parents of each level are computed in the same way.
"""

from collections.abc import Buffer
from itertools import pairwise

import numpy as np
import numpy.typing as npt

type Words = npt.NDArray[np.uint32]

GROUP_BYTES, LEAF_BYTES, BLOCK_BYTES, CV_BYTES = 65536, 1024, 64, 32
GROUPS_MAX = 4096
SLICE_BYTES = 4 << 20  # hashed at once: 1.5 times as fast as 1 MiB, in 9 MiB of memory
# Tables 1 to 3 of the paper.
IV = np.array(
    [0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19],
    dtype=np.uint32,
)[:, np.newaxis]
PERMUTATION = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8]
CHUNK_START, CHUNK_END, PARENT, ROOT = 1, 2, 4, 8


def groups(buffer: Buffer, offset: int) -> bytes:
    """Chaining values of the groups in a buffer that starts at `offset` of its chunk. The last may be short."""
    view = memoryview(buffer).cast("B")
    whole = len(view) - len(view) % GROUP_BYTES
    bounds = [*range(0, whole, SLICE_BYTES), whole, len(view)]
    return b"".join(
        _groups(view[start:end], offset + start, max(1, (end - start) // GROUP_BYTES))
        for start, end in pairwise(bounds)
        if start < end
    )


def join(values: Buffer) -> bytes:
    """The BLAKE3 of a chunk from the chaining values of all its groups."""
    raw = memoryview(values).cast("B")
    if len(raw) % CV_BYTES or not 2 * CV_BYTES <= len(raw) <= GROUPS_MAX * CV_BYTES:
        raise ValueError(f"groups must be 2 to {GROUPS_MAX} values of 32 bytes, not {len(raw)} bytes")
    return _above(np.frombuffer(raw, "<u4").reshape(1, -1, 8).transpose(2, 0, 1), ROOT)


def _groups(view: memoryview, offset: int, count: int) -> bytes:
    """Chaining values of `count` groups of equal size."""
    whole = len(view) - len(view) % LEAF_BYTES
    leaves = [
        _leaves(view[start:end], (offset + start) // LEAF_BYTES, min(LEAF_BYTES, end - start))
        for start, end in ((0, whole), (whole, len(view)))
        if start < end
    ]
    return _above(np.concatenate(leaves, axis=1).reshape(8, count, -1), 0)


def _leaves(view: memoryview, first: int, size: int) -> Words:
    """Chaining values of leaves of `size` bytes, a column each; the first is leaf `first` of its chunk."""
    count, blocks = len(view) // size, -(-size // BLOCK_BYTES)
    padded = np.zeros((count, blocks * BLOCK_BYTES), np.uint8)
    padded[:, :size] = np.frombuffer(view, np.uint8).reshape(count, size)
    words = np.ascontiguousarray(padded.view("<u4").reshape(count, blocks, 16).transpose(1, 2, 0))
    numbers = np.uint64(first) + np.arange(count, dtype=np.uint64)
    values = IV
    for at, block in enumerate(words):
        flags = CHUNK_START * (at == 0) | CHUNK_END * (at == blocks - 1)
        values = _compress(values, block, numbers, min(BLOCK_BYTES, size - at * BLOCK_BYTES), flags)
    return values


def _above(nodes: Words, root: int) -> bytes:
    """Reduces each row of `nodes`, shape (8, rows, nodes), to one value. `root` is the flag of the last parent.

    Each level pairs adjacent nodes, and an odd last node moves up unchanged.
    """
    while (count := nodes.shape[2]) > 1:
        paired = count - count % 2
        blocks = np.concatenate((nodes[:, :, 0:paired:2], nodes[:, :, 1:paired:2])).reshape(16, -1)
        flags = PARENT | (root if count == 2 else 0)
        parents = _compress(IV, blocks, np.zeros(1, np.uint64), BLOCK_BYTES, flags)
        nodes = np.concatenate((parents.reshape(8, -1, paired // 2), nodes[:, :, paired:]), axis=2)
    return nodes[:, :, 0].T.astype("<u4").tobytes()


def _compress(values: Words, block: Words, counter: npt.NDArray[np.uint64], size: int, flags: int) -> Words:
    """The next chaining values (section 2.2), four rows of the state at a time."""
    a, b, c, d = values[:4], values[4:], IV[:4], np.empty((4, block.shape[1]), np.uint32)
    d[0], d[1], d[2], d[3] = counter & np.uint64(0xFFFFFFFF), counter >> np.uint64(32), size, flags
    for _ in range(7):
        a, b, c, d = _mix(a, b, c, d, block[0:8:2], block[1:8:2])
        # Rotate the diagonals into columns, mix, and rotate back.
        b, c, d = b[[1, 2, 3, 0]], c[[2, 3, 0, 1]], d[[3, 0, 1, 2]]
        a, b, c, d = _mix(a, b, c, d, block[8::2], block[9::2])
        b, c, d = b[[3, 0, 1, 2]], c[[2, 3, 0, 1]], d[[1, 2, 3, 0]]
        block = block[PERMUTATION]
    return np.concatenate((a ^ c, b ^ d))


def _mix(a: Words, b: Words, c: Words, d: Words, x: Words, y: Words) -> tuple[Words, Words, Words, Words]:
    """The function G of each column."""
    a = a + b + x
    d = _rotate(d ^ a, 16)
    c = c + d
    b = _rotate(b ^ c, 12)
    a = a + b + y
    d = _rotate(d ^ a, 8)
    c = c + d
    return a, _rotate(b ^ c, 7), c, d


def _rotate(words: Words, by: int) -> Words:
    return words >> np.uint32(by) | words << np.uint32(32 - by)
