"""Finds the paths that the user has published by their file names, for the other members of a cluster.

Each path has a mark, whose own name starts with the id of the file name. So listing one directory gives all ids to
announce. A mark is only a hint: the index decides whether the path still holds that blob.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, listed_files
from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.paths import entries, one_spelling
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.link import Kind
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root


class NamedBlob(Struct, frozen=True):
    """A published file or directory. `size` is the total of its files."""

    oid: Oid
    kind: Kind
    size: int


def id_of_file_name(name: str) -> Oid:
    """The id under which trackers list the machines that have published this file name."""
    return Oid(hashlib.sha256(b"megalfs file name\0" + os.fsencode(name)).digest())


def _marks(root: Root) -> Path:
    return root.host / "published"


def mark_published(root: Root, path: Path, oid: Oid, kind: Kind) -> None:
    """Notes a published path. Without its mark, a path is found only by its link."""
    name = Path(os.path.abspath(path)).name  # noqa: PTH100 - the name as typed; resolve() follows links
    path = one_spelling(path)
    mark = f"{id_of_file_name(name)}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}"
    with suppress(OSError):
        _marks(root).mkdir(mode=0o700, exist_ok=True)
        write_json(_marks(root) / mark, {"path": str(path), "oid": str(oid), "kind": kind})


def published_ids(root: Root) -> set[Oid]:
    """The ids of all published file names."""
    ids = set()
    with suppress(OSError):
        for mark in entries(_marks(root)):
            with suppress(MegalfsError):
                ids.add(Oid.parse(mark.name.partition("-")[0]))
    return ids


def published_paths(root: Root) -> set[Path]:
    """The paths that the user has published."""
    return {Path(str((read_json(mark) or {}).get("path"))) for mark in on_disk.glob(_marks(root), "[!.]*")}


def marks_version(root: Root) -> int:
    """A number that changes with the marks."""
    with suppress(OSError):
        return _marks(root).stat().st_mtime_ns
    return 0


class PublishedAt(Struct, frozen=True):
    """A published path, and its time in seconds since 1970."""

    path: Path
    oid: Oid
    kind: Kind
    at: int


def published_as(store: Store, name: str) -> list[NamedBlob]:
    """The files and directories that are published under a file name, and are still here."""
    found = all_published(store, f"{id_of_file_name(name)}-*")
    return [NamedBlob(each.oid, each.kind, total_size(store, each.oid, each.kind)) for each in found]


def all_published(store: Store, marks: str = "[!.]*") -> list[PublishedAt]:
    """The published paths that are still here."""
    found = []
    for mark in sorted(on_disk.glob(_marks(store.root), marks)):
        with suppress(MegalfsError, OSError):
            noted = read_json(mark) or {}
            path, oid = Path(str(noted.get("path"))), Oid.parse(str(noted.get("oid")))
            kind: Kind = "tree" if noted.get("kind") == "tree" else "blob"
            at = store.index.directory_at if kind == "tree" else store.oid_at
            if not is_gone(str(path)) and oid in {at(path), at(Path(os.path.realpath(path)))}:
                found.append(PublishedAt(path, oid, kind, int(mark.stat().st_mtime)))
    return found


def total_size(store: Store, oid: Oid, kind: str) -> int:
    """The size of a file, or of all files of a directory; 0 if it is unknown here."""
    with suppress(MegalfsError):
        if kind == "tree":
            files = listed_files(store.read_bytes(oid, bytes_max=TREE_BYTES_MAX, may_wait=False))
            return sum(int(size) for _, size, _ in files)
        if (blob := store.find(oid)) is not None:
            return blob.size
    return 0


def sweep_published(root: Root) -> None:
    """Removes the marks of paths that no longer exist."""
    for mark in on_disk.glob(_marks(root), "[!.]*"):
        if is_gone(str((read_json(mark) or {}).get("path", ""))):
            mark.unlink(missing_ok=True)
