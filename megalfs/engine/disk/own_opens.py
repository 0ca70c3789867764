"""Counts this process's own opens of some files. inotify reports every open, and does not say whose it is."""

import os
import time
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

AGE_S_MAX = 5.0  # an open that failed has no event

_opened_at: dict[str, deque[float]] = {}


def count_opens(paths: Iterable[str]) -> None:
    """Begins to count for some real paths."""
    for path in paths:
        _opened_at.setdefault(path, deque(maxlen=1024))


def forget_opens(paths: Iterable[str]) -> None:
    """Undoes `count_opens`."""
    for path in paths:
        _opened_at.pop(path, None)


def note_open(path: Path | str) -> None:
    """Call it right before a file is opened. Thread-safe."""
    if _opened_at and (times := _opened_at.get(os.fsdecode(path))) is not None:
        times.append(time.monotonic())


def take_own_open(path: str) -> bool:
    """Whether an event stands for an open of this process. Each noted open explains one event."""
    times = _opened_at.get(path)
    while times:
        if time.monotonic() < times.popleft() + AGE_S_MAX:
            return True
    return False


def own_files_below(directory: str) -> Counter[str]:
    """How often this process has each file below a real path open, by its path there."""
    found: Counter[str] = Counter()
    with suppress(OSError):
        for fd in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if (path := str(fd.readlink())).startswith(f"{directory}/"):
                    found[path[len(directory) + 1 :]] += 1
    return found
