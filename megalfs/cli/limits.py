"""Batch systems and login nodes limit a process's address space and its number of threads."""

from __future__ import annotations

import errno
import resource

from megalfs.errors import TemporaryError

STACK_BYTES = 8 << 20  # the usual `ulimit -s`
ARENAS = 2
_M_ARENA_MAX = -8  # see mallopt(3)


def save_address_space() -> None:
    """Under `ulimit -v`, keeps glibc from reserving an arena of 64 MiB and all of `ulimit -s` for each thread."""
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        import threading

        from megalfs.store.files import call_libc

        call_libc("mallopt", _M_ARENA_MAX, ARENAS)
        threading.stack_size(STACK_BYTES)


def shortage(error: Exception) -> TemporaryError | None:
    """The error for users if this process has run out of threads, memory or file descriptors."""
    if isinstance(error, RuntimeError) and error.args == ("can't start new thread",):
        return TemporaryError(
            "the system refuses another thread",
            hint="raise ulimit -u, ulimit -v or the job's limit of tasks, and run the same command again",
        )
    if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.ENOMEM):
        return TemporaryError(
            "out of memory", hint="raise ulimit -v or the job's memory, and run the same command again"
        )
    if isinstance(error, OSError) and error.errno == errno.EMFILE:
        return TemporaryError("too many open files", hint="raise ulimit -n, and run the same command again")
    return None
