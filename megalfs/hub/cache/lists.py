"""The list of files that `pull hf://... -o DIR` last used for a directory. Offline, it says what belongs there.

The cache cannot say that, since it may have an older commit. The lists are in the root's table of paths. In the
directory, git and tools that copy files would take them along.
"""

import os
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from megalfs import on_disk
from megalfs.engine.disk.paths import is_folder
from megalfs.engine.protocol.pathrules import work_tree_fault
from megalfs.engine.store.path_table import LISTED, Listed, PathTable, latest, next_number
from megalfs.errors import MegalfsError
from megalfs.hub.cache.cache import LOCAL_TREES
from megalfs.hub.cache.directory import NOTES
from megalfs.hub.core.values import CachedCommit, HfRepo, is_commit

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.store.root import Root


def record_list(root: Root, directory: Path, repo: HfRepo, revision: str, commit: CachedCommit) -> None:
    """Records the commit that a pull is about to write."""
    table, key = PathTable(root), _key(directory, repo, revision)
    encoded, client_lists_ns = msgspec.msgpack.encode(commit), _client_lists_ns(directory)
    with suppress(OSError, MegalfsError):
        last = latest(table.everywhere(LISTED, key, directory))
        if last is None or (last.commit, last.client_lists_ns) != (encoded, client_lists_ns):
            table.put(LISTED, key, None)  # on a full disk, no list is better than an old one
            cell = Listed(bytes(directory), encoded, client_lists_ns, next_number(last))
            table.put(LISTED, key, cell, durable=True)


def recorded_list(root: Root, directory: Path, repo: HfRepo, revision: str) -> CachedCommit | None:
    """The last commit of `record_list`, unless the directory was emptied or a client has stored a list there since."""
    table = PathTable(root)
    cell = latest(table.everywhere(LISTED, _key(directory, repo, revision), directory))
    if cell is None and is_commit(revision):
        cell = _list_of_branch(table, directory, revision)
    if (
        cell is None
        or _client_lists_ns(directory) > cell.client_lists_ns
        or (commit := _commit(cell)) is None
    ):
        return None
    enough = any if is_folder(directory / NOTES) else all  # a pull that wrote nothing has found all files
    files = (file for file in commit.files if file.fault() is None and not work_tree_fault(file.path))
    return commit if enough(on_disk.exists(directory / file.path) for file in files) else None


def _list_of_branch(table: PathTable, directory: Path, commit: str) -> Listed | None:
    """The list of a branch that was at this commit when it was pulled into the directory."""
    cells = (each for each in table.cells_everywhere(LISTED, directory) if each.path == bytes(directory))
    return latest(each for each in cells if (found := _commit(each)) and found.id == commit)


def _commit(cell: Listed) -> CachedCommit | None:
    with suppress(msgspec.MsgspecError, MegalfsError):
        return msgspec.msgpack.decode(cell.commit, type=CachedCommit)
    return None


def _client_lists_ns(directory: Path) -> int:
    """When a client last stored a list in a directory; 0 if none has."""
    with suppress(OSError):
        return (directory / LOCAL_TREES).stat().st_mtime_ns
    return 0


def _key(directory: Path, repo: HfRepo, revision: str) -> str:
    return LISTED.key(directory, os.fsencode(repo.folder), os.fsencode(revision))
