"""Decides which published names need no lookup. A name *rests* from a good lookup until it changes."""

from collections.abc import Callable, Collection, Iterable, Set

from megalfs.keep.core.keep import without_channel
from megalfs.syntax.hostport import HostPort

ANSWERS_OWED = 2  # after a failure. The first may be the late answer to the lookup that failed


class Resting:
    """The names of one follower."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._owed: dict[str, dict[HostPort, int]] = {}  # the answers that sources owe for each name

    def begin(self, name: str) -> None:
        """A lookup begins. A change that comes while it runs ends the rest again."""
        self._names.add(name)

    def end(self, name: str, *, is_settled: bool, failed: Iterable[HostPort]) -> None:
        """A lookup has ended.

        Args:
            is_settled: only a change of the name could give another result.
            failed: the sources that have not answered it.
        """
        if not is_settled:
            self._names.discard(name)
        owed = {source: count - 1 for source, count in self._owed.pop(name, {}).items() if count > 1}
        if owed := owed | dict.fromkeys(failed, ANSWERS_OWED):
            self._owed[name] = owed

    def wake(self, changed: Collection[str]) -> None:
        """Ends the rest of some names, and of their channels."""
        self._names = {
            name for name in self._names if name not in changed and without_channel(name) not in changed
        }

    def keep_only(self, names: Collection[str]) -> None:
        """Forgets all other names."""
        self._names.intersection_update(names)
        self._owed = {name: owed for name, owed in self._owed.items() if name in names}

    def names(self, answers: Callable[[HostPort], bool]) -> Set[str]:
        """Those that rest. A name waits for a source that owes it an answer only once that source `answers` again."""
        return self._names - {name for name, owed in self._owed.items() if any(map(answers, owed))}
