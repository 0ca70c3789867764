"""Publishes a directory: each file in place, and the tree blob that lists them all."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

import megalfs_ext
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.ingest import (
    GROUP_BYTES,
    LANES_BYTES,
    Published,
    hash_path,
    publish_bytes,
    publish_many,
)
from megalfs.engine.publish.scan import FileFound, scan
from megalfs.engine.store.blob_access import in_the_open
from megalfs.engine.store.read_group import FILES_MAX, read_files
from megalfs.engine.store.records import HashedFile
from megalfs.engine.store.touched import SMALL_FILE_BYTES_MAX
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from megalfs.engine.disk.stamp import Stamp
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.formats.profile import Profile
    from megalfs.engine.store.blob_access import Why
    from megalfs.engine.store.blobs import Store

SMALL_FILES_MAX = 8192  # in one transaction, which rewrites pages all over the index


class PublishedTree(Struct, frozen=True):
    """A directory that the store holds now."""

    tree: Published
    files: tuple[TreeEntry, ...]


def publish_tree(
    store: Store,
    directory: Path,
    *,
    is_signed: bool = False,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    on_file: Callable[[FileFound], None] | None = None,
    why: Why = in_the_open,
    below: Sequence[FileFound] | None = None,
    confirm: Callable[[], None] = lambda: None,
    elsewhere: Sequence[TreeEntry] = (),
) -> PublishedTree:
    """Publishes every file below a directory, and the tree that lists them.

    Args:
        profile: how files are cut, as for `publish`.
        progress: called with bytes hashed.
        on_file: called before each file.
        why: chooses the reasons of the files and of the tree.
        below: the files of a `scan`; None means all files.
        confirm: called after the last file. If it raises, no tree is published.
        elsewhere: further files for the tree, which other machines have.

    Raises:
        UsageError: the directory has no files.
        As `scan` and `publish`.
    """
    below = scan(directory, refreshes=True).files if below is None else below
    if not below:
        raise UsageError(f"no files below {str(directory)!r}")

    small = _SmallFiles(store, directory, progress, why, is_signed=is_signed)
    rest: list[FileFound] = []

    def other_paths() -> Iterator[Path]:
        for found in below:
            if on_file is not None:
                on_file(found)
            if profile is not None or not small.add(found):
                rest.append(found)
                yield directory / found.name
        small.record()

    files = list(
        publish_many(store, other_paths(), is_signed=is_signed, profile=profile, progress=progress, why=why)
    )
    entries = [
        TreeEntry(found.name, found.is_executable, published.oid, published.size)
        for found, published in zip(rest, files, strict=True)
    ]
    tree = Tree.of([*small.entries, *entries, *elsewhere])
    confirm()
    blob = publish_bytes(store, tree.encode(), is_signed=is_signed, why=why)
    with store.index.change():
        if not store.holds(blob.oid):  # another command has forgotten it, since it had no directory yet
            blob = publish_bytes(store, tree.encode(), is_signed=is_signed, why=why)
        store.records.record_directory(blob.oid, directory)
    return PublishedTree(blob, tree.entries)


class _SmallFiles:
    """Publishes the small files of a directory in groups. One query finds all unchanged ones."""

    def __init__(
        self,
        store: Store,
        directory: Path,
        progress: Callable[[int], None] | None,
        why: Why,
        *,
        is_signed: bool,
    ) -> None:
        self.entries: list[TreeEntry] = []
        self._store = store
        self._progress = progress
        self._why = why
        self._is_signed = is_signed
        self._prefix = str(directory.resolve()).rstrip("/")
        self._known = store.index.small_below(directory.resolve(), is_signed=is_signed)
        self._unread: dict[FileFound, tuple[str, int]] = {}
        self._bytes_unread = 0
        self._unchanged: list[tuple[str, Oid]] = []
        self._hashed: list[tuple[str, EncodedManifest, Stamp]] = []
        self._bytes_hashed = 0

    def add(self, found: FileFound) -> bool:
        """False for a file that needs `publish_many`: a large one, a symlink, or one recorded in another way."""
        path, size = f"{self._prefix}/{found.name}", found.size
        stamp, oid = self._known.pop(os.fsencode(path), (None, None))
        if found.is_link or size > SMALL_FILE_BYTES_MAX or (stamp == found.stamp and oid is None):
            return False
        if oid is not None and stamp == found.stamp:
            self._list(found, oid, size)
            self._unchanged.append((path, oid))
        else:
            self._unread[found] = path, size
            self._bytes_unread += size
            if len(self._unread) == FILES_MAX or self._bytes_unread >= LANES_BYTES:
                self._hash()
        if len(self._unchanged) + len(self._hashed) >= SMALL_FILES_MAX or self._bytes_hashed >= GROUP_BYTES:
            self.record()
        return True

    def _list(self, found: FileFound, oid: Oid, size: int) -> None:
        self.entries.append(TreeEntry(found.name, found.is_executable, oid, size))

    def _hash(self) -> None:
        """Hashes the waiting files together, since a CPU hashes up to sixteen at once."""
        from megalfs.engine.chunk.one_segment import one_segment_manifests

        files = read_files(self._unread)
        contents = [file.content for file in files.values()]
        oids = dict(zip(files, map(Oid, megalfs_ext.sha256_each(contents)), strict=True))
        manifests = one_segment_manifests(dict(zip(oids.values(), contents, strict=True)))
        for found, (path, _) in self._unread.items():
            if (oid := oids.get(found)) is None:
                manifest, stamp = hash_path(path, None, self._progress)
            else:
                manifest, stamp = manifests[oid], files[found].stamp
                if self._progress is not None:
                    self._progress(manifest.size)
            self._hashed.append((path, manifest, stamp))
            self._bytes_hashed += manifest.size
            self._list(found, manifest.oid, manifest.size)
        self._unread, self._bytes_unread = {}, 0

    def record(self) -> None:
        """Records the files that were added since the last call."""
        if self._unread:
            self._hash()
        store, files = (
            self._store,
            [(path, manifest.oid) for path, manifest, _ in self._hashed] + self._unchanged,
        )
        reasons = iter(self._why(store.access, files) if files else ())
        store.records.adopt_small(
            [HashedFile(*each, next(reasons)) for each in self._hashed], is_signed=self._is_signed
        )
        store.access.set_reasons((path, oid, next(reasons)) for path, oid in self._unchanged)
        self._unchanged, self._hashed, self._bytes_hashed = [], [], 0
