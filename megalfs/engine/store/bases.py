"""Bases are other versions of a blob that both peers have. Only the difference to a base is sent.

Bases are not trusted. A changed base yields wrong bytes, which fail the check of their chunk ids.

Limits:

- Bases of one file: 256, with up to 8 versions of each tensor. A checkpoint without a list of tensors gets 48.
- The search for bases: the 20,000 largest local files. Reading their tensors takes at most 0.15 s of CPU time for
  each pulled file, plus 0.5 s per GiB.
- A base in the Hub's cache that no node has hashed: only nodes of the same cluster use it.
- A checkpoint that is still arriving: a node passes it on as a difference only where its tensors have not moved
  against the start or the end of the file.
"""

import os
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from megalfs import on_disk
from megalfs.engine.chunk.alike import Alike, Shift, TensorBlob
from megalfs.engine.disk.files import pread_into
from megalfs.engine.formats.checkpoints import tensors_in
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.catalogue import Catalogue
    from megalfs.engine.store.open_blob import OpenBlob

OPEN_MAX = 8  # files, for one blob and peer


class Bases:
    """The bases of one blob for one peer. Each is opened when it is needed. Thread-safe.

    Attributes:
        is_public: whether every node may read all of them.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        manifest: Manifest,
        oids: Iterable[Oid],
        *,
        is_public: bool = False,
        may_be_foreign: bool = False,
    ) -> None:
        """
        Args:
            may_be_foreign: whether a file may serve that was never hashed.
        """
        self.is_public = is_public
        self._catalogue = catalogue
        self._manifest = manifest
        self._may_be_foreign = may_be_foreign
        self._lock = threading.Lock()  # never held while a file is read, since the event loop takes it
        self._usable = dict.fromkeys(oids)
        self._open: dict[Oid, OpenBlob] = {}  # the last used one comes last
        self._finding = threading.Lock()
        self._alike: Alike | None = None

    @property
    def oids(self) -> tuple[Oid, ...]:
        """The bases that are believed to be present."""
        with self._lock:
            return tuple(self._usable)

    def find(self, fd: int, offset: int, size: int) -> tuple[int, tuple[Oid, int] | None]:
        """As `Alike.find`. `fd` is the blob's file, which needs to have only these bytes."""
        with self._finding:
            if not self._usable:
                return size, None
            if (alike := self._alike) is None:
                manifest = self._manifest
                tensors = manifest.tensors or tensors_in(partial(os.pread, fd), manifest.size)
                alike = self._alike = Alike(
                    TensorBlob(manifest.oid, manifest.size, tensors), self._versions()
                )
            return alike.find(offset, size, partial(self._differing, fd))

    def _versions(self) -> list[TensorBlob]:
        versions = []
        for oid in self.oids:
            with suppress(MegalfsError, OSError):
                if (opened := self._opened(oid)) is not None:
                    versions.append(TensorBlob(oid, opened.size, self._catalogue.tensors_of(opened)))
        return versions

    def _differing(self, fd: int, offset: int, size: int, shift: Shift) -> float:
        new, old = os.pread(fd, size, offset), bytearray(size)
        if len(new) < size or not self.read(shift.base, offset + shift.by, memoryview(old)):
            return 2.0
        return np.count_nonzero(np.frombuffer(new, "u1") != np.frombuffer(old, "u1")) / size

    def read(self, oid: Oid, offset: int, view: memoryview) -> bool:
        """Fills `view` from a base. False if the base is missing or has changed, or ends before."""
        if (opened := self._opened(oid)) is None or not 0 <= offset <= opened.size - len(view):
            return False
        with suppress(MegalfsError, OSError), opened.reading() as fd:
            if pread_into(fd, view, offset) == len(view):
                opened.check()
                return True
        with self._lock:
            is_closed = self._open.get(oid) is not opened  # to make room, by another lane
            if not is_closed:
                self._drop([oid])
        return is_closed and self.read(oid, offset, view)

    def let_go_below(self, directory: Path) -> None:
        """Closes the bases whose file is at or below a path, for good."""
        with self._lock:
            self._drop([oid for oid, each in self._open.items() if each.path.is_relative_to(directory)])

    def let_go_deleted(self, directory: Path) -> None:
        """As `let_go_below`, for deleted files only. An open file keeps its space."""
        with self._lock:
            below = {
                oid: each.path for oid, each in self._open.items() if each.path.is_relative_to(directory)
            }
            self._drop([oid for oid, path in below.items() if not on_disk.exists(path)])

    def close(self) -> None:
        """Closes all bases for good."""
        with self._lock:
            self._drop(list(self._usable))

    def _opened(self, oid: Oid) -> OpenBlob | None:
        with self._lock:
            if oid in self._open:
                opened = self._open[oid] = self._open.pop(oid)
                return opened
            if oid not in self._usable:
                return None
        fresh = self._catalogue.open(oid, may_be_foreign=self._may_be_foreign)
        with self._lock:
            if fresh is None:
                self._drop([oid])
            elif oid not in self._usable or self._open.setdefault(oid, fresh) is not fresh:
                fresh.close()
            if len(self._open) > OPEN_MAX:
                self._open.pop(next(iter(self._open))).close()
            return self._open.get(oid)

    def _drop(self, oids: list[Oid]) -> None:
        for oid in oids:
            self._usable.pop(oid, None)
            if (opened := self._open.pop(oid, None)) is not None:
                opened.close()
        if oids:
            self._alike = None  # its tensors may be in another base too
