"""Which blobs of its root a node offers outside its cluster. `reasons.py` then decides who may read them.

`node start` offers the whole root. Any other node offers what it was given, what it pulls, and what is published while
it runs. Once git uses a node, it also offers the root's repositories and git-lfs's objects.
"""

import os
import re
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, listed_files
from megalfs.engine.disk.key_log import KeyLog
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.handing import handed_log
from megalfs.engine.store.reasons import decode_reasons
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from megalfs.engine.store.blobs import Store

# In the root, in a clone's storage, and where git-lfs itself keeps it. The Hub's cache has `blobs/<oid>`.
_LFS_OBJECT = re.compile(rb"/(?:lfs|megalfs|[0-9a-f]{2}/[0-9a-f]{2})/[0-9a-f]{64}\Z")
_OF_GIT = {"repo", "forge", "pushed"}  # kinds of reasons


class Scope:
    """One for each node. Thread-safe.

    Attributes:
        has_root: every blob of the root is offered.
    """

    def __init__(self, store: Store, *, has_root: bool) -> None:
        self.has_root = has_root
        self._store = store
        self._has_git = False
        self._oids: set[Oid] = set()
        self._log: KeyLog | None = None
        self._taken: set[str] = set()  # the entries of the log that are in `_oids`
        self._lock = threading.Lock()

    def add(self, oids: Iterable[Oid]) -> None:
        """Offers some blobs until the node ends."""
        if not self.has_root:
            self._oids.update(list(oids))

    def add_published(self, oid: Oid, kind: str) -> None:
        """As `add`, for a file, or a tree with its files. Blocks."""
        self.add([oid])
        if kind == "tree" and not self.has_root:
            listed = listed_files(self._store.read_bytes(oid, bytes_max=TREE_BYTES_MAX))
            self.add(Oid.parse(each.decode()) for each, _, _ in listed)

    def add_git(self) -> None:
        """Offers the bundles of repositories and the objects of git-lfs."""
        self._has_git = True

    def open(self, port: int) -> None:
        """Lets other commands hand blobs to the node. Call it once the root has the record of this process."""
        if not self.has_root:
            self._log = KeyLog(handed_log(self._store.root, os.getpid(), port))
            with suppress(OSError):
                self._log.path.unlink(missing_ok=True)  # of a killed process with this id
                self._log.path.touch(0o600)

    def close(self) -> None:
        """Undoes `open`."""
        if self._log is not None:
            with suppress(OSError):
                self._log.path.unlink()

    def among(self, oids: list[Oid]) -> list[Oid]:
        """The offered ones of some blobs, in their order. Blocks."""
        if self.has_root or self._oids.issuperset(oids):
            return oids
        self._take_handed()
        of_git = self._of_git(set(oids) - self._oids) if self._has_git else set()
        return [oid for oid in oids if oid in self._oids or oid in of_git]

    def _take_handed(self) -> None:
        with self._lock:
            if self._log is not None and len(handed := self._log.read()) > len(self._taken):
                for text in handed.keys() - self._taken:
                    with suppress(MegalfsError):  # a later request reads the tree again
                        self.add_published(Oid.parse(text), handed[text])
                        self._taken.add(text)

    def _of_git(self, oids: Collection[Oid]) -> set[Oid]:
        """Those of the blobs that belong to a repository, or lie among git-lfs's objects."""
        return {
            Oid(raw)
            for raw, path, reasons in self._store.index.reasons_of([oid.raw for oid in oids])
            if _LFS_OBJECT.search(path) or any(each.kind in _OF_GIT for each in decode_reasons(reasons))
        }
