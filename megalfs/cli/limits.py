"""Batch systems and login nodes limit a process's address space."""

import resource

STACK_BYTES = 8 << 20  # the usual `ulimit -s`
ARENAS = 2
_M_ARENA_MAX = -8  # see mallopt(3)


def save_address_space() -> None:
    """Under `ulimit -v`, keeps glibc from reserving an arena of 64 MiB and all of `ulimit -s` for each thread."""
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        import threading

        from megalfs.engine.disk.libc import call_libc

        call_libc("mallopt", _M_ARENA_MAX, ARENAS)
        threading.stack_size(STACK_BYTES)
