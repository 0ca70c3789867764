"""Lanes that compress model weights to two thirds of their size.

Only the link carries encoded bytes. Hashing, storing and forwarding use the file's bytes, so the rest of a transfer is
unaffected. A node says in its hello whether it can decode. A sealed lane to such a node carries only blocks:

    size (4 bytes), payload length (4 bytes), payload: raw if its length equals `size`, else encoded

If both ends have another version of the blob (a base), the highest bit of `size` is set. The base's oid and an offset
in it (8 bytes) then precede the payload. The payload is the difference to `size` bytes at that offset. A damaged base
at either end shows only when the result is verified. So the sender is not blamed for wrong bytes while `is_difference`
is set.

Between two nodes that decode, the unencrypted lanes of `plain_networks` carry blocks too. There, only differences to
public bases are encoded. Other bytes travel in long raw blocks, which `sendfile` sends.

A sender encodes if the link is the bottleneck. On a fast link a CPU core at either end may be the bottleneck, so the
sender tries both modes. Where bases do not help, it stops reading them, except for a sample now and then. On a fast
link, it likewise tries only samples of bytes that do not shrink.

A pulling node tells its peers its possible bases: local files with the same tensors. Encoded blocks contain no
count that a peer could forge. The scheduler counts bytes of files, and rate limits count bytes on the wire.
"""

import os
import struct
import time
from collections.abc import Callable
from contextlib import suppress

import megalfs_ext
from megalfs.buffers import copy, read_buffer
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.lanes import SEND_BLOCK_BYTES, Lane
from megalfs.engine.net.peer.sealed import BLOCK_BYTES, BLOCK_BYTES_MAX
from megalfs.engine.net.peer.sinks import BaseReader
from megalfs.errors import RemoteProtocolError

_HEAD = struct.Struct(">II")
_BASE = struct.Struct(">32sQ")
_HAS_BASE = 1 << 31
_ROOM = _HEAD.size + _BASE.size  # for both headers, before the payload
# A multiple of the encoding's block size, and the size of a part. With its header it fits a sealed block.
FILE_BYTES_MAX = 192 << 10
assert _ROOM + FILE_BYTES_MAX <= BLOCK_BYTES
LONG_FILE_BYTES_MAX = 1 << 20  # replaces it if `is_long` is set
assert _ROOM + LONG_FILE_BYTES_MAX <= BLOCK_BYTES_MAX
SAVED_SHARE_MIN = 1 / 32  # a smaller saving is not worth the receiver's time
UNTRIED_BYTES = 8 << 20  # of a long run travel raw after a block that did not shrink

TRIAL_BYTES = 32 << 20
ALWAYS_BYTES_S = 2.5e9 / 8
TRIALS_OF_BETTER = 15  # periods in the faster mode before the other is tried again
# One core computes differences at 0.5 GB/s or more, while 1 Gbit/s delivers 0.19 GB/s without them. So trials are rare.
DIFFERENCES_OF_BETTER = 63
DIFFERENCES_FIRST = 8
ALWAYS_SHARE = 1 / 32  # a difference this short is computed as fast as bytes are encrypted

MISSES_MAX = 4  # blocks in a row whose base did not help; then samples decide
SAMPLE_BYTES = 4096
SAMPLE_GROWTH = 16  # after this many more misses, a sample stands for one more block


def can_decode() -> bool:
    """Whether this node accepts encoded weights. bench/swarm_client.py replaces it to measure a swarm without them."""
    return True


class Trials:
    """Chooses between two modes of sending, by the lane's measured speed in each."""

    def __init__(
        self, *, always_bytes_s: float = ALWAYS_BYTES_S, of_better: int = TRIALS_OF_BETTER, first: int = 1
    ) -> None:
        """
        Args:
            always_bytes_s: up to this speed of the link, the first mode is used without a trial.
            of_better: how many periods of TRIAL_BYTES use the faster mode before the other is tried again.
            first: how many periods pass before the second mode is first tried.
        """
        self.is_on = True
        self._always_bytes_s = always_bytes_s
        self._period = of_better + 1
        self._count = -first
        self._bytes_s: dict[bool, float] = {}
        self._size = self._sent = 0
        self._seconds = 0.0

    def took(self, seconds: float, *, size: int, sent: int) -> None:
        """Records the time in which `size` bytes of a file were sent as `sent` bytes."""
        self._size += size
        self._sent += sent
        self._seconds += seconds
        # The second mode ends early once it has taken longer than a whole period of the first.
        is_lost = not self.is_on and self._seconds * self._bytes_s.get(True, 0) > TRIAL_BYTES
        if self._size < TRIAL_BYTES and not is_lost:
            return
        self._bytes_s[self.is_on] = self._size / max(self._seconds, 1e-9)
        if self._sent <= max(self._always_bytes_s * self._seconds, ALWAYS_SHARE * self._size):
            self.is_on = True
            self._bytes_s.clear()
        else:
            self._count += 1
            is_due = self._count % self._period == 0
            is_better = len(self._bytes_s) < 2 or self._bytes_s[True] >= self._bytes_s[False]
            self.is_on = not self.is_on if is_due else is_better
        self._size = self._sent = 0
        self._seconds = 0.0


class EncodedLane(Lane):
    """A lane to or from a node that decodes. It wraps a sealed lane, or an exposed one."""

    def __init__(self, lane: Lane, *, encodes: bool) -> None:
        super().__init__(lane.sock, is_exposed=lane.is_exposed)
        self._lane = lane
        self._encodes = encodes
        self._trials = Trials()
        self._differences = Trials(always_bytes_s=0, of_better=DIFFERENCES_OF_BETTER, first=DIFFERENCES_FIRST)
        self._last_at = 0.0
        self._misses = 0
        self._unhelped = 0  # the next bytes of this run that a failed sample stands for
        self._untried = 0  # those that a block stands for which did not shrink
        self._raw_left = 0  # the unread bytes of a raw block
        self._head = memoryview(bytearray(_ROOM))
        self._file = read_buffer(BLOCK_BYTES_MAX)
        self._older = read_buffer(BLOCK_BYTES_MAX)
        self._encoded = read_buffer(_ROOM + megalfs_ext.encoded_size_max(BLOCK_BYTES_MAX))
        self._left = self._file[:0]  # the unread rest of the last block
        self._is_left_difference = False

    def open(self) -> None:
        self._lane.open()

    def fill(self, view: memoryview, progressed: Callable[[int], None] | None = None) -> None:
        self.is_difference = False
        while view:
            if count := min(len(view), self._raw_left):
                self._lane.fill(view[:count], progressed)
                view, self._raw_left = view[count:], self._raw_left - count
                continue
            if not self._left:
                size, sent, base = self._read_head(progressed)
                if sent == size and base is None:
                    self._raw_left = size
                    continue
                if size <= len(view):
                    self._read(view[:size], sent, base, progressed)
                    view = view[size:]
                    self.is_difference |= base is not None
                    continue
                self._left, self._is_left_difference = self._file[:size], base is not None
                self._read(self._left, sent, base, progressed)
            count = min(len(view), len(self._left))
            copy(view[:count], self._left[:count])
            view, self._left = view[count:], self._left[count:]
            self.is_difference |= self._is_left_difference

    def _read_head(self, progressed: Callable[[int], None] | None) -> tuple[int, int, tuple[Oid, int] | None]:
        """Reads a block's header: decoded size, payload length, and base if any."""
        size, sent = _HEAD.unpack(self._lane.read(self._head[: _HEAD.size], progressed))
        has_base, size = size >= _HAS_BASE, size & (_HAS_BASE - 1)
        is_raw = sent == size and not has_base
        if not 0 < sent <= size <= (SEND_BLOCK_BYTES if is_raw else BLOCK_BYTES_MAX):
            raise RemoteProtocolError(f"an invalid block on a lane: {size} bytes encoded in {sent}")
        if not has_base:
            return size, sent, None
        oid, offset = _BASE.unpack(self._lane.read(self._head[: _BASE.size], progressed))
        return size, sent, (Oid(oid), offset)

    def _read(
        self,
        block: memoryview,
        sent: int,
        base: tuple[Oid, int] | None,
        progressed: Callable[[int], None] | None,
    ) -> None:
        encoded = self._lane.read(self._encoded[:sent], progressed)
        self.bytes_saved += len(block) - sent - (_BASE.size if base is not None else 0)
        if base is None:
            try:
                megalfs_ext.decode_weights(encoded, block)
            except ValueError as error:
                raise RemoteProtocolError(f"{error} on a lane") from error
        elif self.bases is not None and self.bases.read(*base, self._older[: len(block)]):
            with suppress(ValueError):  # the block then holds garbage, which fails verification
                megalfs_ext.decode_weights(encoded, block, base=self._older[: len(block)])

    def send(self, octets: bytes | memoryview, *, is_last: bool = False) -> None:
        self._last_at, self._unhelped, self._untried = time.monotonic(), 0, 0
        self._lane.send(_HEAD.pack(len(octets), len(octets)) + octets, is_last=is_last)

    def send_file(self, fd: int, offset: int, size: int, bases: BaseReader | None = None) -> int:
        if not self._encodes or (bases is not None and self.is_exposed and not bases.is_public):
            bases = None
        base = None
        if bases is not None and self._differences.is_on:
            size, base = self._find_base(fd, offset, size, bases)
        if base is None and (self.is_exposed or (self.is_long and not self._tries_encoding)):
            count = sent = self._send_raw(fd, offset, min(size, SEND_BLOCK_BYTES))
            self._untried = max(0, self._untried - count)
        else:
            count = os.preadv(fd, [self._file[: min(size, self._block_bytes_max)]], offset)
            sent = count and self._encode(count, base)
        self.bytes_saved += count - sent
        self._unhelped = max(0, self._unhelped - count)
        now = time.monotonic()
        if bases is not None:
            self._differences.took(now - self._last_at, size=count, sent=sent)
        if base is None:
            self._trials.took(now - self._last_at, size=count, sent=sent)
        self._last_at = now
        return count

    @property
    def _tries_encoding(self) -> bool:
        return self._encodes and self._trials.is_on and not self._untried

    @property
    def _block_bytes_max(self) -> int:
        return LONG_FILE_BYTES_MAX if self.is_long else FILE_BYTES_MAX

    def _find_base(
        self, fd: int, offset: int, size: int, bases: BaseReader
    ) -> tuple[int, tuple[Oid, int] | None]:
        """As `bases.find`, and reads the base into `_older`. None where a base is unlikely to help."""
        if self._misses >= MISSES_MAX and not self._unhelped:
            span, base = bases.find(
                fd, offset, min(size, (1 + self._misses // SAMPLE_GROWTH) * FILE_BYTES_MAX)
            )
            if base is not None and self._helps_at_end(fd, offset, span, bases, base):
                self._misses = 0
            else:
                self._misses, self._unhelped = min(self._misses + 1, 8 * SAMPLE_GROWTH), span
        if self._unhelped:
            return min(size, self._unhelped), None
        size, base = bases.find(fd, offset, min(size, self._block_bytes_max))
        return size, base if base is not None and bases.read(*base, self._older[:size]) else None

    def _helps_at_end(
        self, fd: int, offset: int, span: int, bases: BaseReader, base: tuple[Oid, int]
    ) -> bool:
        """Samples the end of a span, since a tensor that begins within the span reaches there."""
        size = min(span, SAMPLE_BYTES)
        old, new = self._older[:size], self._file[:size]
        return (
            bases.read(base[0], base[1] + span - size, old)
            and os.preadv(fd, [new], offset + span - size) == size
            and megalfs_ext.encode_difference(new, self._encoded, old)[1]
        )

    def _send_raw(self, fd: int, offset: int, size: int) -> int:
        """Returns `size`, or 0 if the file ends before. The lane is then of no more use."""
        self._lane.is_long = self.is_long
        self._lane.send(_HEAD.pack(size, size))
        end = offset + size
        while offset < end and (count := self._lane.send_file(fd, offset, end - offset)):
            offset += count
        return size if offset == end else 0

    def _encode(self, count: int, base: tuple[Oid, int] | None) -> int:
        """Sends `count` bytes of the file. Returns their size on the link."""
        body, new, old = self._encoded[_ROOM:], self._file[:count], self._older[:count]
        if base is None:
            sent = megalfs_ext.encode_weights(new, body) if self._tries_encoding else count
        else:
            sent, helps = megalfs_ext.encode_difference(new, body, old)
            base, self._misses = (base, 0) if helps else (None, self._misses + 1)
        if sent > count * (1 - SAVED_SHARE_MIN):
            self._untried = UNTRIED_BYTES if self.is_long else 0
            self._lane.send(_HEAD.pack(count, count))  # apart, so that neither end copies the bytes
            self._lane.send(new, is_last=True)
            return count
        if base is None:
            start = _BASE.size
            _HEAD.pack_into(self._encoded, start, count, sent)
        else:
            start = 0
            _HEAD.pack_into(self._encoded, 0, count | _HAS_BASE, sent)
            _BASE.pack_into(self._encoded, _HEAD.size, base[0].raw, base[1])
        self._lane.send(self._encoded[start : _ROOM + sent], is_last=True)
        return _BASE.size - start + sent
