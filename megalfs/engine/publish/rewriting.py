"""Finds a series of which only some shards were written since their directory was last published.

Only the times of writing tell. A frozen shard has the same bytes in every step, and a dead writer rests for ever.
"""

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.whole import Verdict, half_rewritten, series_among
from megalfs.engine.store.path_table import SERIES, PathTable, Series, latest, next_number, unsigned
from megalfs.engine.store.pulled import PulledFiles

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.publish.scan import FileFound
    from megalfs.engine.store.blobs import Store


class Shards:
    """The shards among the files of a directory. Methods block."""

    def __init__(self, store: Store, directory: Path, found: Iterable[FileFound]) -> None:
        files = {each.name: each.stamp for each in found if "-of-" in each.name}
        self._is_mixed = False
        self._store = store
        self._directory = real_path(directory)
        self._table, self._key = PathTable(store.root), SERIES.key(self._directory)
        shards = (path for members in series_among(files).values() for path in members)
        self._mtimes_ns = {path: unsigned(files[path].mtime_ns) for path in shards}
        self._last = (
            latest(self._table.everywhere(SERIES, self._key, self._directory)) if self._mtimes_ns else None
        )

    def check(self, *, needs_whole: bool) -> list[str]:
        """Returns a warning that says which shards are old. With `needs_whole`, raises IncompleteError instead."""
        verdict = Verdict(tuple(filter(None, [self._fault()])))
        self._is_mixed = bool(verdict.faults)
        if needs_whole:
            verdict.check(repr(str(self._directory)))
        return verdict.warnings(repr(str(self._directory)))

    def _fault(self) -> str | None:
        """A pull writes only the shards that differ, and leaves none out."""
        before = self._last.mtimes_ns if self._last else {}
        written = {path for path, at in self._mtimes_ns.items() if before.get(path, at) != at}
        if all(map(self._is_pulled, written)):
            return None
        return half_rewritten(sorted(self._mtimes_ns.keys() & before.keys()), written.__contains__)

    def _is_pulled(self, name: str) -> bool:
        known = self._store.index.place_at(path := self._directory / name)
        writings = () if known is None else PulledFiles(self._store).writings(path, known[0])
        return any(each.mtime_ns == self._mtimes_ns[name] and not each.is_inherited for each in writings)

    def note_published(self) -> None:
        """Makes these times the ones that the next publication is compared with, unless `check` has warned."""
        if not self._is_mixed and self._mtimes_ns != (self._last.mtimes_ns if self._last else {}):
            with suppress(OSError):  # a full disk
                cell = Series(os.fsencode(self._directory), self._mtimes_ns, next_number(self._last))
                self._table.put(SERIES, self._key, cell)
