"""What a node tells its trackers about the Hub's models on its disk."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Set

    from megalfs.engine.formats.ids import Oid


class Announced:
    """The found files, and a *marker* for each public repository whose listing this node knows."""

    def __init__(self) -> None:
        self._files: Set[Oid] = frozenset()
        self._markers: set[Oid] = set()

    def files(self) -> Set[Oid]:
        """The oids of the files, hashed or not."""
        return self._files

    def set_files(self, oids: Set[Oid]) -> bool:
        """Replaces the set, which a thread may be reading. Returns whether it has changed."""
        before, self._files = self._files, oids
        return oids != before

    def markers(self) -> Set[Oid]:
        """The ids of the repositories."""
        return self._markers

    def add_marker(self, marker: Oid) -> bool:
        """Returns whether it is new."""
        is_new = marker not in self._markers
        self._markers.add(marker)
        return is_new

    def remove_marker(self, marker: Oid) -> None:
        """Call this when the repository is no longer public."""
        self._markers.discard(marker)
