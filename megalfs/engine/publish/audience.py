"""The readers of a published path: all nodes, or listed keys.

The keys are recorded before the first file is served. They belong to the path, so they also apply to later publications
there, until the user changes them. If the path leads through a symlink, they also apply to its real path.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.engine.disk.files import exists, one_spelling, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.root import REPOS_NAME

if TYPE_CHECKING:
    from megalfs.engine.protocol.node_key import NodeKey
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob
    from megalfs.git.repos.table import Repos


class Audience(Struct):
    """The readers of one path that is being published.

    Attributes:
        readers: the keys that may read it, including ours; empty for a public path.
        still_open: files that stay public, because they are also published elsewhere.
        other_links: symlinks to the path that keep their own readers, since these guard other files too.
    """

    store: Store
    path: Path
    repos: Repos | None = None
    readers: tuple[NodeKey, ...] = ()
    is_opened: bool = False
    still_open: list[Path] = field(default_factory=list)
    other_links: list[Path] = field(default_factory=list)
    _still_closed: set[Oid] = field(default_factory=set)

    @classmethod
    def of(cls, store: Store, path: Path, readers: Iterable[NodeKey] | None = None) -> Audience:
        """Looks up or sets the readers of a path.

        Args:
            readers: the new readers; empty makes the path public. None keeps the readers of the path or of a parent.
        """
        typed, path = path.absolute(), one_spelling(path)
        real = real_path(path)
        if not readers and not exists(store.root.host / REPOS_NAME):
            return cls(store, path)
        from megalfs.git.repos.table import Repos  # a public root needs none of its many modules

        repos = Repos(store.root)
        linked = {old: new for old in repos.access.private_paths() if (new := real_path(old)) != old}
        if readers is None:
            for old, new in linked.items():
                if real.is_relative_to(new) and not repos.access.readers(new):
                    repos.access.set_readers(new, repos.access.readers(old))
            places = [place for start in (typed, path, real) for place in (start, *start.parents)]
            found = next((place for place in places if repos.access.readers(place)), path)
            return cls(store, found, repos, repos.access.readers(found))
        listed = {store.root.identity.public_key(), *readers} if readers else ()
        links = {old for old, new in linked.items() if new == real} - {typed, path}
        others = sorted(link for link in links if _is_retargeted(store, repos, link))
        for place in {typed, path, real, *links.difference(others)}:
            repos.access.set_readers(place, listed)
        return cls(store, path, repos, repos.access.readers(path), is_opened=not readers, other_links=others)

    def coming(self, oids: Sequence[Oid]) -> None:
        """Applies the access list to blobs that are about to be served."""
        if self.repos is None:
            return
        if not self.readers:
            from megalfs.hub.cache.found import give_out

            give_out(self.store, oids)
        private = self.repos.access.access_lists(oids)
        if self.is_opened:
            self.repos.access.set_readers_of_all(private, ())
        elif self.readers:
            closed = [
                oid for oid in dict.fromkeys(oids) if oid in private or not self._is_open_elsewhere(oid)
            ]
            self.repos.access.restrict(self.path, closed, new=self.store.index.unknown(private))
        else:
            self._still_closed.update(private)

    def private_files(self) -> Iterator[Path]:
        """The files of a public path that stay private, since access depends on content."""
        for oid in sorted(self._still_closed, key=str):
            yield from (each.path for each in self.store.index.places(oid) if _is_in(each.path, self.path))

    def _is_open_elsewhere(self, oid: Oid) -> bool:
        """Whether a public blob also has a file outside this path. A file shared with a public model stays public."""
        blob = self.store.find(oid)
        if blob is None or self.path.is_file():
            return False
        places = [file for file in _files_of(self.store, blob) if not _is_in(file, self.path)]
        self.still_open += places[:1]
        return bool(places)

    def is_closed(self, oid: Oid) -> bool:
        """Whether a blob is private, for any reason."""
        return self.repos is not None and not self.repos.access.may_read(None, oid)

    def close(self) -> None:
        """Closes the tables."""
        if self.repos is not None:
            self.repos.close()


def _files_of(store: Store, blob: Blob) -> list[Path]:
    return [each.path for each in blob.places if not store.root.has_blob_at(each.path)]


def _is_in(file: Path, path: Path) -> bool:
    return file.is_relative_to(path) or real_path(file).is_relative_to(real_path(path))


def _is_retargeted(store: Store, repos: Repos, link: Path) -> bool:
    """Whether a symlink's readers also guard the files of an earlier target, as after `current` went from v1 to v2."""
    for blob in store.blobs(repos.access.blobs_of(link)):
        files = list(filter(os.path.lexists, _files_of(store, blob)))
        if files and not any(_is_in(file, link) for file in files):
            return True
    return False
