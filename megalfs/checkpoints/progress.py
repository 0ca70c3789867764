"""The progress of a restore, if stderr is a terminal. It is a bar of tqdm, which leaves a trainer's own bars intact."""

import sys
import threading

DELAY_S = 1.0  # a quicker restore shows nothing
_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt}B, {rate_fmt}, {remaining} left"


class Progress:
    """Counts a byte when it reaches this machine, or else when it is read. Any thread may call it."""

    def __init__(self, name: str, size: int, *, is_shown: bool) -> None:
        self._size, self._bar, self._lock = size, None, threading.Lock()
        self._direct = self._arrived = self._read_of_arrived = 0
        if is_shown and sys.stderr is not None and sys.stderr.isatty():
            from tqdm import tqdm

            self._bar = tqdm(
                desc=f"restoring {name}", total=size, unit="B", unit_scale=True, bar_format=_FORMAT,
                leave=False, delay=DELAY_S,
            )  # fmt: skip

    def arrived(self, total: int) -> None:
        """Takes the bytes that this machine's node has fetched so far."""
        self._arrived = max(self._arrived, total)
        self._show()

    def read(self, size: int, *, has_arrived: bool) -> None:
        """Counts bytes that the rank has got. `has_arrived` says that the node has fetched their file."""
        if has_arrived:
            self._read_of_arrived += size
        else:
            self._direct += size
        self._show()

    def _show(self) -> None:
        if self._bar is not None:
            with self._lock:
                done = self._direct + max(self._arrived, self._read_of_arrived)
                self._bar.update(min(done, self._size) - self._bar.n)

    def close(self) -> None:
        """Erases the bar."""
        if self._bar is not None:
            self._bar.close()
