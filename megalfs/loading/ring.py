"""Moves blocks from files to their places. Each thread has a few buffers, which it uses in turn.

A thread reads a block into a buffer, verifies it there, and begins its copies. It reads on while they run, and waits
for them only when that buffer's turn comes again. So the device gets the very bytes that were verified.
"""

import mmap
import threading
from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Protocol

import numpy as np
from msgspec import Struct

from megalfs.cpus import THREADS_MAX, cores
from megalfs.loading.blocks import Block, Span, blocks_of
from megalfs.loading.files import ProvenFile

# A GPU takes fewer and longer blocks, since Python starts each copy. The CPU copies a short one from its cache.
BLOCK_BYTES, REMOTE_BLOCK_BYTES = 2 << 20, 8 << 20
REMOTE_BUFFERS = 2  # for each thread
AHEAD_BYTES = 256 << 20  # that are read before the caller has taken the earlier tensors

type Wait = Callable[[], None]


class Copies(Protocol):
    """What the ring uses of a device's queue."""

    is_remote: bool

    def buffer(self, size: int) -> np.ndarray:
        """Memory that the device reads at full speed. It begins at a page."""

    def mark(self) -> Wait:
        """Returns a function that waits for the copies that have begun so far."""


class Place(Protocol):
    """Where the bytes of a span go."""

    @property
    def span(self) -> Span:
        """Its bytes in the file. They are not empty."""

    @property
    def queue(self) -> Copies:
        """The queue of its device."""

    def prepare(self) -> None:
        """Called once in the caller's thread, shortly before the first `put`."""

    def put(self, at: int, content: np.ndarray) -> None:
        """Begins to copy whole units, which start `at` bytes into the span."""


class _Buffer(Struct):
    memory: np.ndarray
    waits: Sequence[Wait] = ()


class _Ring(threading.local):
    """The buffers of each thread."""

    def __init__(self, queue: Copies, size: int, made: list[_Buffer]) -> None:
        self._queue, self._size, self._made = queue, size, made
        self._buffers: deque[_Buffer] = deque()

    def move(self, file: ProvenFile, block: Block, places: Sequence[Place]) -> Sequence[Wait]:
        """Returns when the block is verified, with the functions that wait for its copies."""
        buffer = self._next()
        # At its offset within a page, numbers stay aligned, and the kernel copies fastest.
        memory = buffer.memory[block.offset % mmap.PAGESIZE :][: block.size]
        file.fill(block.first, block.count, memory.data)
        try:
            for piece in block.pieces:
                place = places[piece.span]
                place.put(
                    piece.start - place.span.offset,
                    memory[piece.start - block.offset : piece.end - block.offset],
                )
        finally:
            buffer.waits = [queue.mark() for queue in {places[each.span].queue for each in block.pieces}]
        return buffer.waits

    def _next(self) -> _Buffer:
        if len(self._buffers) < (REMOTE_BUFFERS if self._queue.is_remote else 1):
            self._buffers.appendleft(_Buffer(self._queue.buffer(self._size)))
            self._made.append(self._buffers[0])
        buffer = self._buffers[0]
        self._buffers.rotate(-1)
        _wait(buffer.waits)
        return buffer


def moved[P: Place](files: Sequence[tuple[ProvenFile, Sequence[P]]]) -> Generator[P]:
    """Fills places, and yields each in their order, when its device has all its bytes.

    When it ends or is closed, no copy runs any more.
    """
    queues = [place.queue for _, places in files for place in places]
    if not queues:
        return
    queue = max(queues, key=lambda each: each.is_remote)
    # The buffers of a GPU are a power of two, since torch rounds them up.
    size_max = (REMOTE_BLOCK_BYTES if queue.is_remote else BLOCK_BYTES) * 7 // 8 - mmap.PAGESIZE
    plan = [
        (file, block, places)
        for file, places in files
        for block in blocks_of(file.manifest, [each.span for each in places], size_max)
    ]
    buffers: list[_Buffer] = []
    ring = _Ring(queue, max(block.size for _, block, _ in plan) + mmap.PAGESIZE, buffers)
    running: deque[tuple[Future[Sequence[Wait]], Block, Sequence[P]]] = deque()
    threads = min(cores(), THREADS_MAX)
    pool, running_max = ThreadPoolExecutor(threads, "megalfs-load"), max(2 * threads, AHEAD_BYTES // size_max)
    try:
        for file, block, places in plan:
            for piece in block.pieces:
                if piece.start == places[piece.span].span.offset:
                    places[piece.span].prepare()
            running.append((pool.submit(ring.move, file, block, places), block, places))
            if len(running) >= running_max:
                yield from _ended(*running.popleft())
        while running:
            yield from _ended(*running.popleft())
    finally:
        pool.shutdown(cancel_futures=True)
        for buffer in buffers:
            _wait(buffer.waits)


def _ended[P: Place](moving: Future[Sequence[Wait]], block: Block, places: Sequence[P]) -> list[P]:
    """Waits for a block, and returns the places that end in it."""
    _wait(moving.result())
    pieces = ((each, places[each.span]) for each in block.pieces)
    return [place for piece, place in pieces if piece.end == place.span.offset + place.span.length]


def _wait(waits: Sequence[Wait]) -> None:
    for wait in waits:
        wait()
