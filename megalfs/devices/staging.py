"""The buffer into which a trainer's tensors are copied, so that the trainer can go on while they are written.

The buffer stays from step to step, since new pages cost five times as much as the copy, and pinning them costs more.
The buffers of a machine's processes together take at most a quarter of its memory, or of their cgroup's. Each process
locks a range of that size in a directory that all of them see, so the kernel gives back the share of a killed one.
"""

import fcntl
import mmap
import os
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import accumulate

import numpy as np

from megalfs.cpus import memory_bytes
from megalfs.devices.values import Values
from megalfs.engine.disk.byte_locks import lock_bytes, other_lock, unlock, unlock_bytes
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.state_dict import Read

MEMORY_SHARE_MAX = 1 / 4
SHARED_DIRECTORY = "/dev/shm"  # noqa: S108 - only locked; ranks in containers share it for NCCL
ALIGNMENT = 64


class StagingBuffer:
    """One caller uses it at a time. It must not fill or close the buffer while the last copies are still read."""

    def __init__(self) -> None:
        self._memory = np.empty(0, np.uint8)
        self._is_pinned = False
        self._held = ExitStack()
        self._mapper_pid = 0
        weakref.finalize(self, _release, self._held, os.getpid()).atexit = False

    def fill(self, values: Values, wanted: Sequence[Tensor]) -> dict[str, np.ndarray] | None:
        """Copies tensors, and returns the bytes of each. Returns None if the machine has no memory to spare."""
        if self._is_inherited():
            return None
        wanted = [each for each in wanted if each.length]
        *starts, size = accumulate((-(-each.length // ALIGNMENT) * ALIGNMENT for each in wanted), initial=0)
        if size > len(self._memory) and not self._grow(size):
            return None
        remote = [queue for queue in values.queues.values() if queue.is_remote]
        if remote and size and not self._is_pinned:
            self._held.callback(remote[0].pin(self._memory))
            self._is_pinned = True
        copies = {}
        try:
            for start, each in zip(starts, wanted, strict=True):
                copies[each.name] = self._memory[start : start + each.length]
                values.begin_copy(each, copies[each.name])
        finally:
            values.wait()
        return copies

    def _is_inherited(self) -> bool:
        """A forked process lacks the pages, and shares the lock with its parent."""
        return len(self._memory) > 0 and self._mapper_pid != os.getpid()

    def _grow(self, size: int) -> bool:
        self.close()
        try:
            self._held.callback(os.close, fd := os.open(SHARED_DIRECTORY, os.O_RDONLY | os.O_CLOEXEC))
            self._held.callback(unlock_bytes, fd)
            if _claim(fd, size):
                self._memory, self._mapper_pid = _mapped(size), os.getpid()
                return True
        except OSError:  # a sandbox without that directory, or a limit on memory: the caller streams
            pass
        self.close()
        return False

    def close(self) -> None:
        """Gives the memory back. A later `fill` takes it again."""
        if self._is_inherited():
            return
        self._held.close()
        self._memory, self._is_pinned = np.empty(0, np.uint8), False


def copied(buffer: StagingBuffer | None, values: Values, wanted: Sequence[Tensor]) -> Read | None:
    """Reads the tensors from their copies in a buffer. None if there is no buffer, or no memory for it."""
    copies = None if buffer is None else buffer.fill(values, wanted)
    if copies is None:
        return None
    return lambda tensor: [copies[tensor.name].data]


def _release(held: ExitStack, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a forked worker shares the locks, and must not call the GPU's driver
        held.close()


def _claim(fd: int, size: int) -> bool:
    """Locks the first free range of this size, unless it would end beyond the machine's share."""
    start, end_max = 0, memory_bytes() * MEMORY_SHARE_MAX
    fcntl.flock(fd, fcntl.LOCK_EX)  # all ranks come at the same moment
    try:
        while start + size <= end_max:
            taken = other_lock(fd, start, start + size)
            if taken is None:
                lock_bytes(fd, start, size)
                return True
            if not taken:  # another program has locked all of it
                break
            start = taken.stop
        return False
    finally:
        unlock(fd)


def _mapped(size: int) -> np.ndarray:
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    # A data loader's forked workers would make every later step copy each page first.
    memory.madvise(mmap.MADV_DONTFORK)
    with suppress(OSError):  # a kernel without huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(memory, np.uint8)
