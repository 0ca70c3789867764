"""Lists a root's content as users see it: files and directories with name, size and state."""

import os
from binascii import hexlify, unhexlify
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, listed_files
from megalfs.engine.disk.foreign import is_cached
from megalfs.engine.disk.mounts import is_gone, real_unless_hanging
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.takeover import NEXT_SUFFIX
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.path_marks import was_found
from megalfs.engine.store.snapshots import live_directory
from megalfs.engine.store.state import FileState, place_state
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.foreign import ForeignOwner
    from megalfs.engine.store.index import Blob, Place


class Holding(Struct, frozen=True):
    """One file or directory that was published or pulled."""

    oid: Oid
    name: str  # the file or directory name; "" if no path is left
    is_directory: bool
    size: int  # the total of its files, in bytes
    files: int
    files_held: int  # fewer than `files` if it is incomplete
    state: FileState  # the worst state among its files
    paths: tuple[Path, ...]
    added_s: int  # seconds since 1970
    is_pinned: bool


def holdings(store: Store) -> list[Holding]:
    """Every file and directory, oldest first.

    Files that are only part of directories get no entry, even after a new version has replaced or dropped them. Neither
    do the blobs of git repositories, which `repo list` shows.
    """
    trees, others = _listed(store)
    states, live, found = store.states(), live_directory(store.root), []
    for blob, files in trees:
        oids = [Oid(unhexlify(oid)) for oid, _, _ in files]
        if blob.directories and all(live in each.parents for each in blob.directories):
            oids = [oid for oid in oids if oid in states] or oids  # other machines of a job have the rest
        counts = Counter(states.get(oid, FileState.MISSING) for oid in oids)
        size, worst = sum(int(size) for _, size, _ in files), max(counts, key=list(FileState).index)
        found.append(_holding(blob, blob.directories, size, len(files), counts[FileState.WHOLE], worst))
    for blob in filter(None, map(store.find, others)):
        paths, state = tuple(place.path for place in blob.places), states.get(blob.oid, FileState.MISSING)
        found.append(_holding(blob, paths, blob.size, 1, int(state is FileState.WHOLE), state))
    return sorted(found, key=lambda holding: holding.added_s)


def count_holdings(store: Store) -> int:
    """The length of `holdings`, without checking the files of directories."""
    trees, others = _listed(store)
    return len(trees) + len(others)


def _listed(store: Store) -> tuple[list[tuple[Blob, list[tuple[bytes, bytes, bytes]]]], list[Oid]]:
    """The trees with their files, and the other blobs that get a line of their own."""
    trees, covered = [], set[bytes]()
    for oid in dict.fromkeys([*store.in_root(), *store.trees()]):  # a copied root has the old paths
        with suppress(MegalfsError):
            files, blob = listed_files(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)), store.find(oid)
            if files and blob is not None:
                trees.append((blob, files))
                for directory in map(os.fsencode, _directories_of(blob)):
                    covered.update(directory + b"/" + path for _, _, path in files)
    repos = tuple(
        os.fsencode(host / "repos") + b"/" for host in (store.root.host, real_path(store.root.host))
    )
    loose = [
        (oid, path, is_pinned)
        for oid, path, is_pinned in store.index.locations()
        if path not in covered and not (path or b"").startswith(repos)
    ]
    in_trees = {oid for _, files in trees for oid, _, _ in files}
    directories = tuple(os.fsencode(path) + b"/" for blob, _ in trees for path in _directories_of(blob))

    def is_outdated(oid: bytes, path: bytes | None) -> bool:
        if path is not None:
            return path.endswith(NEXT_SUFFIX.encode()) or (path.startswith(directories) and is_gone(path))
        # `seed --watch` forgets old trees. A small file of a directory has no place record.
        return hexlify(oid) in in_trees or not store.sidecars.has_blob(Oid(oid))

    others = {oid for oid, path, is_pinned in loose if is_pinned or not is_outdated(oid, path)}
    return trees, [Oid(oid) for oid in sorted(others - {blob.oid.raw for blob, _ in trees})]


def _directories_of(tree: Blob) -> set[Path]:
    """A directory may be recorded as a symlink, and its files by their real paths."""
    return {*tree.directories, *map(real_unless_hanging, tree.directories)}


def _holding(
    blob: Blob, paths: tuple[Path, ...], size: int, files: int, held: int, state: FileState
) -> Holding:
    name = paths[0].name if paths else ""
    is_directory = bool(paths) and paths is blob.directories  # there is only one empty tuple
    return Holding(
        blob.oid, name, is_directory, size, files, held, state, paths, blob.added_s, blob.is_pinned
    )


def tree_of(store: Store, blob: Blob) -> Tree | None:
    """Decodes a blob as a tree, or returns None. Trees are stored in the root's `blobs` directory."""
    if not blob.directories and not any(store.root.has_blob_at(place.path) for place in blob.places):
        return None
    with suppress(MegalfsError):
        return Tree.decode(store.read_bytes(blob.oid, bytes_max=TREE_BYTES_MAX))
    return None


def hash_again(store: Store, path: Path, progress: Callable[[int], None] | None = None) -> Oid | None:
    """The recorded blob of a file that was touched since, if the file still holds it. Updates the record."""
    found = store.index.place_at(path.absolute())
    blob = store.index.blob(found[0], only=path.absolute()) if found is not None else None
    checks = [] if blob is None else list(store.checks.verify_all([blob], progress=progress))
    return next((oid for oid, _, is_good in checks if is_good), None)


def is_published_here(store: Store, oid: Oid) -> bool:
    """Whether this root's key, or an earlier one, has signed a manifest of the blob."""
    signers = {by.key for each in store.manifests.of(oid) for by in store.manifests.signatures(each, oid)}
    if not signers or (key := store.root.identity.load_key()) is None:
        return False
    return key.public in signers or not signers.isdisjoint(store.root.identity.earlier_keys())


def without_evicted(store: Store, blob: Blob, owner: ForeignOwner | None) -> Blob:
    """Leaves out the files of Hub models that their owner has removed or updated. Clients do not tell the index."""

    def is_evicted(place: Place) -> bool:
        if place_state(place, blob.size, may_wait=False) in {FileState.WHOLE, FileState.UNREADABLE}:
            return False
        if os.path.lexists(place.path):
            return owner is not None and owner.is_updated(place.path, blob.oid)
        return is_cached(place.path) or was_found(store.root, place.path)

    left = tuple(place for place in blob.places if not is_evicted(place))
    return blob if left == blob.places or is_published_here(store, blob.oid) else replace(blob, places=left)


def has_whole(store: Store, oid: Oid, kind: str) -> bool:
    """Whether a root has a file, or a directory with all its files. Blocks."""
    with suppress(MegalfsError):  # a copy that cannot be read is none
        if not store.holds(oid, may_wait=False):
            return False
        entries = (
            Tree.decode(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX)).entries if kind == "tree" else ()
        )
        return all(store.holds(entry.oid, may_wait=False) for entry in entries)
    return False
