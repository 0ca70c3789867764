"""Tells from the opens of a version's files how long the path of its name must stay.

The kernel does not say which program opens a file, so there is one rule for all. The path moves when no file was opened
for `keep_load_wait`. `SETTLE_S` is enough once all weights of each opened suffix were opened and are closed again.
A small file that is opened again counts once, since a health check may poll it for ever.
"""

from collections import Counter
from collections.abc import Mapping
from math import inf
from posixpath import splitext

from msgspec import Struct

from megalfs.engine.formats.whole import is_weights

SETTLE_S = 10.0
SMALL_BYTES_MAX = 64 << 20  # a larger file is taken for weights, whatever its suffix


class LoadWait(Struct, frozen=True):
    """Until when a path stays if nothing else is opened, and why."""

    until: float
    why: str


class Loading:
    """The opens of one version. Times are seconds on any monotonic clock, and `wait_s` is `keep_load_wait`.

    Attributes:
        held: how often each file is open, in any process. The caller counts the opens, and `closed` the closes.
    """

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.held: Counter[str] = Counter()
        self.weights = {path for path, size in sizes.items() if is_weights(path) or size > SMALL_BYTES_MAX}
        self._opened: dict[str, float] = {}  # the last open of each file, since the version last rested
        self._in_use: set[str] = set()  # weights that have been open ever since an open that counts
        self._opened_at = self._closed_at = -inf

    def opened(self, path: str, now: float, *, wait_s: float, own: Mapping[str, int]) -> None:
        """A program has opened a file, which `held` does not include yet. `own` is as for `wait`."""
        is_recent = now < self._opened_at + min(wait_s, SETTLE_S)  # `wait` costs a look at every file
        if not is_recent and now >= self.wait(wait_s=wait_s, own=own).until:
            rest_s = wait_s if self._unfinished(own) else min(wait_s, SETTLE_S)
            self._opened = {each: at for each, at in self._opened.items() if now < at + rest_s}  # polled
            self._opened_at = -inf
        if path in self.weights:
            self._in_use.add(path)
        if path in self.weights or path not in self._opened:
            self._opened_at = now
        self._opened[path] = now

    def missed(self, now: float) -> None:
        """Nobody has watched until now, so a load may be between two files."""
        self._opened_at = now

    def closed(self, path: str, now: float) -> None:
        """Any process has closed a file."""
        self.held[path] = max(0, self.held[path] - 1)
        if path in self._in_use:
            self._closed_at = now  # a loader closes one shard just before it opens the next
            if not self.held[path]:
                self._in_use.remove(path)

    def wait(self, *, wait_s: float, own: Mapping[str, int]) -> LoadWait:
        """Applies the rule. `own` says how often the node has each file open."""
        if why := self._unfinished(own):
            return LoadWait(self._opened_at + wait_s, why)
        settled_at = max(self._opened_at, self._closed_at) + SETTLE_S
        return LoadWait(min(settled_at, self._opened_at + wait_s), "has just read it")

    def _unfinished(self, own: Mapping[str, int]) -> str:
        """Why a load may go on after a long pause; "" if it seems complete."""
        read = self.weights & self._opened.keys()
        if self.weights and not read:
            return (
                "has opened only its small files"
                if self._opened
                else "may have begun before the node's start"
            )
        suffixes = {splitext(each)[1] for each in read}
        if unread := sum(splitext(each)[1] in suffixes for each in self.weights - read):
            return f"has opened {len(read)} of its {len(read) + unread} weight files"
        return "has its weights open" if any(self.held[each] > own.get(each, 0) for each in read) else ""
