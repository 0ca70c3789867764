"""Publishing a directory: each file where it lies, and the tree blob that names them all.

Symlinks to files are followed, because model caches are made of them; symlinks to directories are refused,
since a cycle or half a home directory would follow. Our own partials, roots with their keys, and `.git` are left out,
as is what `hf download --local-dir` notes beside a model: it differs from machine to machine.

Sharded models of a directory whose index names files that are not there: said before a loader finds out.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.core.pathrules import escape_for_terminal, path_fault, paths_faults
from megalfs.core.tree import Tree, TreeEntry
from megalfs.errors import PolicyError, UsageError
from megalfs.formats.ids import Oid
from megalfs.formats.weight_index import INDEX_BYTES_MAX, INDEX_SUFFIX, missing_shards
from megalfs.store.blobs import LOGGED_BYTES_MAX, HashedFile
from megalfs.store.claim import is_own_file
from megalfs.store.files import kind_of, map_os_errors
from megalfs.store.ingest import GROUP_BYTES, Published, hash_path, publish_bytes, publish_many
from megalfs.store.root import is_root
from megalfs.store.stamp import Stamp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from megalfs.formats.profile import Profile
    from megalfs.store.blobs import Store

DEPTH_MAX = 64
SMALL_FILES_MAX = 8192  # in one transaction, which rewrites pages all over the index
FAULTS_SHOWN_MAX = 20
_LEFT_OUT = frozenset({".git"})
_HUB_NOTES = "/.cache/huggingface"


class FileFound(Struct, frozen=True, gc=False):
    """One file below a directory; `name` is its path there, joined by `/`."""

    name: str
    stamp: Stamp
    is_executable: bool
    is_link: bool

    @property
    def size(self) -> int:
        """In bytes."""
        return self.stamp.size


class PublishedTree(Struct, frozen=True):
    """A directory that the store holds now."""

    tree: Published
    files: tuple[TreeEntry, ...]


def walk(directory: Path) -> list[FileFound]:
    """The files below a directory, sorted by the bytes of their names.

    Raises:
        PolicyError: names that no puller would accept, or that are one where case does not count; all are told.
        UsageError: FIFOs, devices, or symlinks to directories.
    """
    bad_names: list[str] = []
    bad_files: list[str] = []
    with map_os_errors(f"cannot read {str(directory)!r}"):
        found = list(_below(directory, "", 0, bad_names, bad_files))
    bad_names += paths_faults(file.name for file in found)
    if bad_names or bad_files:
        faults = [*bad_names, *bad_files]
        shown = "; ".join(faults[:FAULTS_SHOWN_MAX])
        more = f"; and {len(faults) - FAULTS_SHOWN_MAX} more" if len(faults) > FAULTS_SHOWN_MAX else ""
        error = PolicyError if bad_names else UsageError
        raise error(
            f"{str(directory)!r} cannot be published: {shown}{more}", hint="rename them or move them away"
        )
    return sorted(found, key=lambda file: file.name.encode("utf-8"))


def _below(
    directory: Path, prefix: str, depth: int, bad_names: list[str], bad_files: list[str]
) -> Iterator[FileFound]:
    if depth > DEPTH_MAX:
        raise PolicyError(f"{str(directory)!r} is nested deeper than {DEPTH_MAX}")
    for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
        name = prefix + entry.name
        if entry.name in _LEFT_OUT or is_own_file(entry.name) or f"/{name}".endswith(_HUB_NOTES):
            continue
        fault = path_fault(name)
        if fault is not None:
            bad_names.append(f"'{escape_for_terminal(name)}': {fault}")
        elif entry.is_dir(follow_symlinks=False):
            if not is_root(path := Path(entry)):
                yield from _below(path, f"{name}/", depth + 1, bad_names, bad_files)
        else:
            found, fault = _file(entry, name)
            if found is not None:
                yield found
            else:
                bad_files.append(f"'{name}' {fault}")


def _file(entry: os.DirEntry[str], name: str) -> tuple[FileFound | None, str]:
    """The regular file that a name leads to, or what stands there."""
    try:
        found = entry.stat()
    except OSError as error:
        return None, f"cannot be read: {(error.strerror or str(error)).lower()}"
    if stat.S_ISREG(found.st_mode):
        return FileFound(name, Stamp.of(found), bool(found.st_mode & stat.S_IXUSR), entry.is_symlink()), ""
    return None, f"is a {'symlink to a ' * entry.is_symlink()}{kind_of(found.st_mode)}"


def publish_tree(
    store: Store,
    directory: Path,
    *,
    is_signed: bool = False,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    on_file: Callable[[FileFound], None] | None = None,
    coming: Callable[[Sequence[Oid]], None] | None = None,
) -> PublishedTree:
    """Publishes every file below a directory, and the tree that lists them.

    Args:
        profile: how files are cut, as for `publish`.
        progress: called with bytes hashed.
        on_file: called before each file.
        coming: called with the blobs before they are served.

    Raises:
        UsageError: there are none.
        As `walk` and `publish`.
    """
    below = walk(directory)
    if not below:
        raise UsageError(f"no files below {str(directory)!r}")

    small = _SmallFiles(store, directory, progress, coming, is_signed=is_signed)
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
        publish_many(
            store, other_paths(), is_signed=is_signed, profile=profile, progress=progress, coming=coming
        )
    )
    entries = [
        TreeEntry(found.name, found.is_executable, published.oid, published.size)
        for found, published in zip(rest, files, strict=True)
    ]
    tree = Tree.of(small.entries + entries)
    blob = publish_bytes(store, tree.encode(), is_signed=is_signed, coming=coming)
    store.record_directory(blob.oid, directory)
    return PublishedTree(blob, tree.entries)


class _SmallFiles:
    """Publishes the small files of a directory in groups. One query finds all unchanged ones."""

    def __init__(
        self,
        store: Store,
        directory: Path,
        progress: Callable[[int], None] | None,
        coming: Callable[[Sequence[Oid]], None] | None,
        *,
        is_signed: bool,
    ) -> None:
        self.entries: list[TreeEntry] = []
        self._store = store
        self._progress = progress
        self._coming = coming
        self._is_signed = is_signed
        self._prefix = str(directory.resolve()).rstrip("/")
        self._known = store.index.small_below(directory.resolve(), is_signed=is_signed)
        self._oids: list[Oid] = []
        self._hashed: list[HashedFile] = []
        self._bytes_hashed = 0

    def add(self, found: FileFound) -> bool:
        """False for a file that needs `publish_many`: a large one, a symlink, or one recorded in another way."""
        path, size = f"{self._prefix}/{found.name}", found.size
        stamp, oid = self._known.pop(os.fsencode(path), (None, None))
        if found.is_link or size > LOGGED_BYTES_MAX or (stamp == found.stamp and oid is None):
            return False
        if oid is None or stamp != found.stamp:
            manifest, stamp = hash_path(path, None, self._progress)
            oid, size = manifest.oid, manifest.size
            self._hashed.append(HashedFile(path, manifest, stamp))
            self._bytes_hashed += size
        self.entries.append(TreeEntry(found.name, found.is_executable, oid, size))
        self._oids.append(oid)
        if len(self._oids) == SMALL_FILES_MAX or self._bytes_hashed >= GROUP_BYTES:
            self.record()
        return True

    def record(self) -> None:
        """Records the files that were added since the last call."""
        if self._coming is not None and self._oids:
            self._coming(self._oids)
        self._store.adopt_small(self._hashed, is_signed=self._is_signed)
        self._oids, self._hashed, self._bytes_hashed = [], [], 0


SHOWN_MAX = 3


def shard_notes(directory: Path, names: Collection[str]) -> list[str]:
    """One line for each index below `directory` that names files which are not among `names`, its files."""
    notes, known = [], frozenset(names)
    for name in names:
        if not name.endswith(INDEX_SUFFIX):
            continue
        path = directory / name
        with suppress(OSError):
            if path.stat().st_size > INDEX_BYTES_MAX:
                continue
            missing = missing_shards(name, path.read_bytes(), known)
            if missing:
                shown = ", ".join(f"'{escape_for_terminal(shard[:100])}'" for shard in missing[:SHOWN_MAX])
                more = ", ..." if len(missing) > SHOWN_MAX else ""
                notes.append(
                    f"{name} names {len(missing)} files that are not in {directory.name}: {shown}{more}"
                )
    return notes
