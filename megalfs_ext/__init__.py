"""The kernels of megalfs. They take bytes, return numbers, and release the GIL.

They find FastCDC v2020 cut points, hash many chunks with BLAKE3 or SHA-256, and compress weights. They also record
SHA-256 chaining states, with which a file's digest can be proven segment by segment. Each stage has several
kernels, and all match tests/oracle bit for bit. The default depends on the CPU. Naming a kernel that
cannot run is an error.

A buffer is any contiguous bytes-like object. Only functions that return an array import numpy, so hashing can start
without it.

Read `module.c` first: it has the functions that Python calls. `dispatch.c` chooses their kernels.

Experiments that gained nothing (bench/NOTES.md has the method):

- Prefetching in the strips kernel and in SHA-256: no gain.
- BLAKE3 in AVX2 intrinsics, without a fixed order of instructions: 0.69 of the package blake3.
- BLAKE3 with two or four state words in memory, or an early transposition: up to 9 % slower.
- Unrolling all rounds of SHA-256, or shortening them by an addition (Skylake, Zen 5): at most 4 % faster; one
  AVX-512 chain is slower.
- AVX-512 additions that gcc may regroup (Zen 5): SHA-256 is a quarter slower.
- Choosing hash kernels by timing (Ice Lake): 9 of 40 processes chose a slower one.
- Choosing cut-point kernels by CPU flags: `vpermi2b` costs three times as much on Intel as on AMD.
- Strips without aligned branches (Skylake): a fifth slower.
- Other numbers of strips, Gear tables or bytes for each load: at most a tenth faster than two strips with one
  table.
- Cut points by AVX2 table rows, blends, gathers, or `vpermi2d`: slower than the chosen kernels.
- Cut points in the SHA-NI loop with one Gear table: 11 % longer, against 2 % with four tables.
- Two SHA-256 chains in one loop (Ice Lake, Zen 5): 1.9 and 1.33 times the time of one; free on Zen 4.
- `sha256_beside.c` with `sha256msg2` (Ice Lake): 1.25 CPU s/GiB instead of 0.9.
- Taking the weights' type from the header: changes a ratio by at most 0.001.
- Not tried: cut points with NEON, which has no gather and looks up only 64 bytes at a time.
"""

from collections.abc import Buffer, Iterable
from typing import TYPE_CHECKING, Final

from megalfs_ext import _kernels

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

GROUP_BYTES: Final = 64 << 10  # a BLAKE3 subtree that can be verified on its own
SEGMENT_BYTES: Final = 1 << 20  # distance between recorded SHA-256 states
# SHA-256's initial value as eight big-endian words (FIPS 180-4, 5.3.3).
INITIAL_STATE: Final = bytes.fromhex("6a09e667bb67ae853c6ef372a54ff53a510e527f9b05688c1f83d9ab5be0cd19")

_SHA256_BYTES_END = 1 << 61  # the length in bits must fit 64 bits (FIPS 180-4, section 1)
_WEIGHTS_BLOCK_BYTES = 64 << 10
_ELEMENT_BYTES = {"BF16": 2, "F16": 2, "F32": 4, "F8_E4M3": 1, "F8_E5M2": 1}


class Kernels(tuple[str, ...]):
    """Names of the kernels of one stage that can run on this machine."""

    default: str
    """The kernel that runs when none is named."""
    wrong: tuple[str, ...]
    """Kernels whose results differed from the portable kernel's at first use. They are never used."""


def kernels(stage: str = "cdc") -> Kernels:
    """The kernels of "cdc", "sha256", "blake3" or "weights" that can run here.

    The first call tests them for about a millisecond.

    Raises:
        ValueError: unknown stage.
    """
    default = _kernels.default_kernel(stage)  # it tests the kernels, so it comes first
    states = _kernels.kernel_states(stage)
    result = Kernels(name for name, state in states.items() if state == "ok")
    result.default = default
    result.wrong = tuple(name for name, state in states.items() if state == "wrong results")
    return result


def cut_points(
    buffer: Buffer,
    min: int,
    avg: int,
    max: int,
    *,
    normalization: int = 1,
    kernel: str | None = None,
    threads: int = 1,
) -> npt.NDArray[np.uint64]:
    """End offset of every FastCDC v2020 chunk of `buffer`, shape (chunks,), in bytes; the last is its size.

    Every kernel and every number of threads gives the same cuts, those of fastcdc-rs v2020 and pyfastcdc.

    Args:
        min: minimum size of all chunks but the last, 64 to 2**20 bytes.
        avg: average chunk, 256 to 2**22 bytes.
        max: largest chunk, 2**10 to 2**24 bytes.
        normalization: 0 to 3, how strongly sizes cluster around the average.
        threads: 1 to 64; parts of the buffer are scanned at once and joined where their cuts meet.

    Raises:
        ValueError: a parameter out of its limits, min > avg or avg > max, or a kernel that cannot run.
    """
    import numpy as np

    raw = _kernels.cut_points(buffer, min, avg, max, normalization, threads, kernel)
    return np.frombuffer(raw, dtype="<u8").astype(np.uint64)


def scan(
    buffer: Buffer,
    min: int,
    avg: int,
    max: int,
    *,
    normalization: int = 1,
    is_final: bool,
    kernel: str | None = None,
) -> bytes:
    """Cuts a stream: returns the chunk ends that later bytes cannot change, as little-endian u64.

    A chunk is decided when at least `max` bytes follow its start. With `is_final`, all chunks are decided. The
    caller keeps the bytes after the last end, and puts them in front of the next buffer.

    Raises:
        ValueError: as `cut_points`.
    """
    return _kernels.scan(buffer, min, avg, max, normalization, is_final, kernel)


def blake3_many(buffer: Buffer, ends: Buffer, *, kernel: str | None = None) -> bytes:
    """BLAKE3-256 of every chunk, 32 bytes each.

    Args:
        ends: end offset of each chunk in `buffer`: a uint64 array or little-endian bytes, never descending.

    Raises:
        ValueError: ends that descend or exceed the buffer, or a kernel that cannot run.
    """
    return _kernels.blake3_many(buffer, ends, kernel)


def blake3_groups(buffer: Buffer, offset: int = 0, *, kernel: str | None = None) -> bytes:
    """The 32-byte chaining value of each group of a chunk. A group is a subtree of 64 KiB (BLAKE3 paper, 2.1).

    A group can be verified against its value alone. `blake3_join` checks the values against the chunk's id.

    Args:
        buffer: consecutive groups; the last group of a chunk may be short.
        offset: where they start in the chunk, a multiple of `GROUP_BYTES` below 2**63.

    Raises:
        ValueError: an invalid offset, or a kernel that cannot run.
    """
    if offset % GROUP_BYTES or not 0 <= offset < 1 << 63:
        raise ValueError(f"offset must be a multiple of {GROUP_BYTES} bytes below 2**63, not {offset}")
    return _kernels.blake3_groups(buffer, offset, kernel)


def blake3_join(groups: Buffer, *, kernel: str | None = None) -> bytes:
    """The BLAKE3-256 of a chunk from the chaining values of all its groups.

    Args:
        groups: 2 to 4096 values of 32 bytes. The value of a chunk's only group is not its BLAKE3.

    Raises:
        ValueError: an invalid size, or a kernel that cannot run.
    """
    return _kernels.blake3_join(groups, kernel)


def sha256_many(buffer: Buffer, ends: Buffer, *, kernel: str | None = None) -> bytes:
    """SHA-256 of every chunk, 32 bytes each, two chunks at a time in one loop.

    Args:
        ends: as in `blake3_many`.

    Raises:
        ValueError: as `blake3_many`.
    """
    return _kernels.sha256_many(buffer, ends, kernel)


def sha256_each(buffers: Iterable[Buffer], *, kernel: str | None = None) -> list[bytes]:
    """As `sha256_many`, for separate buffers. A CPU with only the portable kernel uses hashlib, which is faster."""
    if kernel is None and _kernels.default_kernel("sha256") == "portable":
        import hashlib

        return [hashlib.sha256(memoryview(each)).digest() for each in buffers]
    digests = _kernels.sha256_each(tuple(buffers), kernel)
    return [digests[start : start + 32] for start in range(0, len(digests), 32)]


def verify_chunks(buffer: Buffer, lengths: Buffer, ids: Buffer, *, kernel: str | None = None) -> list[int]:
    """Indices of the chunks whose BLAKE3-256 differs from their id. Empty when all match.

    Args:
        buffer: the chunks, consecutive and without extra bytes.
        lengths: size of each in bytes, uint32 or uint64 (an array or little-endian bytes).
        ids: 32 bytes for each chunk.

    Raises:
        ValueError: the lengths do not fill the buffer exactly, or their number differs from that of the ids.
    """
    return _kernels.verify_chunks(buffer, lengths, ids, kernel)


def verify_segments(buffer: Buffer, states: Buffer, *, kernel: str | None = None) -> list[int]:
    """Indices k of the segments that do not lead from SHA-256 state k to state k + 1. Empty when all match.

    Args:
        buffer: n whole segments of `SEGMENT_BYTES`.
        states: n + 1 states of 32 bytes, eight big-endian words each.

    Raises:
        ValueError: the buffer has a partial segment, or the number of states is wrong.
    """
    raw, size = memoryview(states).cast("B"), memoryview(buffer).nbytes
    wanted = 32 * (size // SEGMENT_BYTES + 1)
    if size % SEGMENT_BYTES == 0 and raw.nbytes != wanted:
        raise ValueError(f"states must be {wanted} bytes, not {raw.nbytes}")
    return verify_links(buffer, raw[:-32], raw[32:], kernel=kernel)


def verify_links(buffer: Buffer, before: Buffer, after: Buffer, *, kernel: str | None = None) -> list[int]:
    """Like `verify_segments`, but the segments need not be consecutive in their file.

    Segments are independent, so any subset can be checked. One loop hashes two or sixteen of them at a time.

    Args:
        before: the state before each segment.
        after: the state after each segment.
    """
    return _kernels.verify_links(buffer, before, after, kernel)


def verify_file_links(
    fd: int,
    size: int,
    offsets: Buffer,
    before: Buffer,
    after: Buffer,
    *,
    kernel: str | None = None,
) -> list[int]:
    """Like `verify_links`, but reads the segments from an open file, in slices that fit the CPU cache.

    The last segment of the file may be short. Its entry in `after` is the SHA-256 of the file.

    Args:
        size: size of the whole file in bytes; the last segment ends there.
        offsets: where each segment starts: uint64 (an array or little-endian bytes), multiples of
            `SEGMENT_BYTES` below `size`; 0 in an empty file.
        before: the state before each segment, `INITIAL_STATE` at 0.
        after: the state after each segment.

    Raises:
        OSError: a segment cannot be read; ENODATA if the file is shorter than `size`.
        ValueError: an offset is not the start of a segment, or the number of states is wrong.
    """
    return _kernels.verify_file_links(fd, size, offsets, before, after, kernel)


def finish_segment(state: Buffer, tail: Buffer, total_size: int, *, kernel: str | None = None) -> bytes:
    """The SHA-256 digest of a file of `total_size` bytes, from its last segment and the state before it.

    Args:
        state: the state at `total_size - len(tail)`, a multiple of `SEGMENT_BYTES`; `INITIAL_STATE` at 0.
        tail: 0 to `SEGMENT_BYTES` bytes.

    Raises:
        ValueError: the sizes are inconsistent.
    """
    size = memoryview(tail).nbytes
    is_whole = size <= total_size < _SHA256_BYTES_END and (total_size - size) % SEGMENT_BYTES == 0
    if size > SEGMENT_BYTES or not is_whole:
        raise ValueError(f"a tail of {size} bytes cannot end {total_size} bytes at a segment")
    return _kernels.sha256_finish(state, tail, total_size, kernel)


def sha256(buffer: Buffer, *, kernel: str | None = None) -> bytes:
    """SHA-256 of the buffer, one lane."""
    return _kernels.sha256_finish(INITIAL_STATE, buffer, memoryview(buffer).nbytes, kernel)


def encoded_size_max(size: int) -> int:
    """The largest output that `encode_weights` can produce for `size` bytes."""
    return size + -(-size // _WEIGHTS_BLOCK_BYTES)


def encode_weights(
    buffer: Buffer,
    out: Buffer,
    element: str | None = None,
    lead: int = 0,
    *,
    kernel: str | None = None,
) -> int:
    """Compresses model weights for transfer. Returns the number of bytes written to `out`.

    bf16 shrinks to two thirds. Other data is only sampled, and grows by one byte per 64 KiB.

    Args:
        out: a writable buffer of at least `encoded_size_max` bytes that does not overlap the input.
        element: the safetensors type: BF16, F16, F32, F8_E4M3 or F8_E5M2. None detects it from the data.
        lead: bytes before the first whole number; less than the size of a number.

    Raises:
        ValueError: an invalid element or lead, a wrong size of `out`, or a kernel that cannot run.
    """
    if lead and not 0 <= lead < _ELEMENT_BYTES.get(element or "", 0):
        raise ValueError(f"invalid lead of {lead} bytes for the element type {element}")
    if element is not None and element not in _ELEMENT_BYTES:
        raise ValueError(f"unknown element type {element!r}")
    return _kernels.encode_weights(buffer, out, element or "", lead, kernel)


def encode_difference(
    buffer: Buffer, out: Buffer, base: Buffer, *, kernel: str | None = None
) -> tuple[int, bool]:
    """Compresses any bytes against `base`: the same range of another version, which the decoder also has.

    `out` is as for `encode_weights`. Where the base does not help, a block is compressed on its own.

    Returns:
        The number of bytes written to `out`, and whether the decoder needs the base.

    Raises:
        ValueError: a wrong size of `out` or `base`, or a kernel that cannot run.
    """
    return _kernels.encode_difference(buffer, out, base, kernel)


def decode_weights(
    encoded: Buffer, out: Buffer, *, base: Buffer | None = None, kernel: str | None = None
) -> None:
    """Decompresses the output of `encode_weights` or `encode_difference` into `out`, with the same base.

    Raises:
        ValueError: the input does not decode to exactly the size of `out`, or the kernel cannot run. The content
            of `out` is then undefined.
    """
    _kernels.decode_weights(encoded, out, base, kernel)


class ChainHasher:
    """Computes a file's SHA-256, its intermediate states, and the SHA-256 of its chunks, in one pass.

    The file and the chunks share one loop, so both together cost little more than one. `update` releases the GIL,
    but only one thread at a time may use an object.

    Attributes:
        chunk_share: the share of a file's bytes, 0 to 1, whose chunks are best hashed here. Pass the other chunks
            to `sha256_many` in another thread.
        lanes: how many chunks are hashed at once. A buffer should hold several times as many.
        is_scan_cheap: whether a single thread is fastest with `scan`. It is where SHA-NI runs two chains at nearly
            full speed.
    """

    __slots__ = ("_carry", "_kernel", "_state", "_states", "_total", "chunk_share", "is_scan_cheap", "lanes")

    def __init__(self, *, kernel: str | None = None) -> None:
        """
        Raises:
            ValueError: a kernel that cannot run.
        """
        self.chunk_share, self.lanes, self.is_scan_cheap = _kernels.chain_loop(kernel)
        self._kernel = kernel
        self._state = INITIAL_STATE
        self._carry = b""
        self._total = 0
        self._states = bytearray()

    def update(self, buffer: Buffer, ends: Buffer) -> bytes:
        """Hashes the next bytes of the file. Returns the 32-byte SHA-256 of each chunk that `ends` names.

        Args:
            ends: as in `blake3_many`. The chunks start at the beginning of the buffer and need not fill it.

        Raises:
            ValueError: as `blake3_many`. The hasher's state is then unchanged.
        """
        step = _kernels.chain_update(self._state, self._carry, self._total, buffer, ends, self._kernel)
        self._state, self._carry, digests, states = step
        self._total += memoryview(buffer).nbytes
        self._states += states
        return digests

    def scan(
        self, buffer: Buffer, min: int, avg: int, max: int, *, normalization: int = 1, is_final: bool
    ) -> tuple[bytes, bytes]:
        """Cuts the next bytes as `megalfs_ext.scan` does, and hashes the decided chunks in the same loop.

        Returns:
            The ends of those chunks, and the SHA-256 of each.
        """
        cutting = buffer, min, avg, max, normalization, is_final
        step = _kernels.chain_scan(self._state, self._carry, self._total, *cutting, self._kernel)
        self._state, self._carry, digests, states, ends = step
        self._total += int.from_bytes(ends[-8:], "little")
        self._states += states
        return ends, digests

    def states(self) -> bytes:
        """The 32-byte state at every multiple of `SEGMENT_BYTES` so far, except at the start and at the end.

        A state exactly at the end appears only when more bytes follow. At the end of the file, the result is the
        manifest's column of ceil(size / SEGMENT_BYTES) - 1 states.
        """
        count = -(-self._total // SEGMENT_BYTES) - 1
        return bytes(self._states[: 32 * max(count, 0)])

    def digest(self) -> bytes:
        """The SHA-256 of all bytes so far. `update` may still be called afterwards."""
        return _kernels.sha256_finish(self._state, self._carry, self._total, self._kernel)
