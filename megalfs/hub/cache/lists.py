"""The list of files that `pull hf://... -o DIR` last used for a directory. Offline, it says what belongs there.

The cache cannot say that, since it may have an older commit. All hosts of a root share these lists. They are not in the
directory, where git and tools that copy files would take them along.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from megalfs.engine.disk.files import exists, is_folder, optional_file, write_atomic
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.protocol.pathrules import work_tree_fault
from megalfs.errors import MegalfsError
from megalfs.hub.cache.cache import LOCAL_TREES
from megalfs.hub.cache.directory import NOTES
from megalfs.hub.core.values import CachedCommit, HfRepo, is_commit

_LISTS = "hub-directories"


class _Record(Struct):
    directory: bytes
    commit: CachedCommit


def record_list(root: Path, directory: Path, repo: HfRepo, revision: str, commit: CachedCommit) -> None:
    """Records the commit that a pull is about to write."""
    path = _path(root, directory, repo, revision)
    with suppress(OSError, MegalfsError):
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomic(path, msgspec.msgpack.encode(_Record(bytes(directory), commit)), durable=True)
        except OSError:
            path.unlink()  # on a full disk, no list is better than an old one


def recorded_list(root: Path, directory: Path, repo: HfRepo, revision: str) -> CachedCommit | None:
    """The last commit of `record_list`, unless the directory was emptied or a client has stored a list there since."""
    path = _path(root, directory, repo, revision)
    if is_commit(revision) and not exists(path):
        path = _list_of_branch(root, directory, revision) or path
    if (found := _read(path)) is None:
        return None
    with suppress(OSError):
        if (directory / LOCAL_TREES).stat().st_mtime_ns > path.stat().st_mtime_ns:
            return None
    enough = any if is_folder(directory / NOTES) else all  # a pull that wrote nothing has found all files
    files = (file for file in found.commit.files if file.fault() is None and not work_tree_fault(file.path))
    return found.commit if enough(exists(directory / file.path) for file in files) else None


def sweep_lists(root: Path) -> None:
    """Removes the lists of directories that no longer exist."""
    for path in (root / _LISTS).glob("[!.]*"):
        if (found := _read(path)) is None or is_gone(found.directory):
            path.unlink(missing_ok=True)


def _list_of_branch(root: Path, directory: Path, commit: str) -> Path | None:
    """The list of a branch that was at this commit when it was pulled into the directory."""
    for path in (root / _LISTS).glob("[!.]*"):
        if (found := _read(path)) and (found.directory, found.commit.id) == (bytes(directory), commit):
            return path
    return None


def _read(path: Path) -> _Record | None:
    with optional_file(path), suppress(msgspec.MsgspecError, MegalfsError):
        return msgspec.msgpack.decode(path.read_bytes(), type=_Record)
    return None


def _path(root: Path, directory: Path, repo: HfRepo, revision: str) -> Path:
    return root / _LISTS / hashlib.sha256(os.fsencode(f"{directory}\0{repo.folder}\0{revision}")).hexdigest()
