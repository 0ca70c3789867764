"""`node start --detach`: the node is a child that keeps the terminal until it serves.

So its progress, its links and its errors appear as without the flag, and the command has its exit code.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from megalfs.engine.disk.os_errors import map_os_errors

type Leave = Callable[[Path], None]


def run_detached(serve: Callable[[Leave], int]) -> int:
    """Runs `serve` in a child, and returns 0 once that has left for a log. Call it before any thread starts.

    The child returns too, with its own exit code.
    """
    told, tell = os.pipe()
    if not (pid := os.fork()):
        os.close(told)
        return serve(partial(_leave, tell))
    os.close(tell)
    try:
        has_left = bool(os.read(told, 1))
    except KeyboardInterrupt:  # also SIGTERM, which has reached only this process
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
        raise
    code = 0 if has_left else os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return 128 - code if code < 0 else code


def _leave(tell: int, log: Path) -> None:
    """Gives up the terminal, and writes to a new log. The previous one stays, since it may explain a crash."""
    with map_os_errors(f"cannot write {str(log)!r}"):
        with suppress(FileNotFoundError):
            log.replace(log.with_name(f"{log.name}.1"))
        written = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    null = os.open(os.devnull, os.O_RDONLY)
    os.setsid()
    for stream, opened in enumerate((null, written, written)):
        os.dup2(opened, stream)
    with suppress(BrokenPipeError):  # the command was killed
        os.write(tell, b".")
    for each in (null, written, tell):
        os.close(each)
