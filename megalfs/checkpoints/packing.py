"""Copies the files that a trainer has written, and saves those copies. A hard link would change with its file."""

import hashlib
import logging
import os
import secrets
import stat
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.api.arguments import root_of, settings_with, store_of
from megalfs.checkpoints.core.dealing import Dealt, DiskView, Seen, deal, joined
from megalfs.checkpoints.files import files_at, status_of
from megalfs.checkpoints.group import RankGroup, all_do
from megalfs.checkpoints.machine import StrPath, errands_of, own_rank
from megalfs.checkpoints.memory import is_written
from megalfs.checkpoints.saving import Saving
from megalfs.cpus import Progress, side_by_side
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.copying import copy_file, reflink
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault
from megalfs.engine.store.root import Root
from megalfs.errors import UsageError
from megalfs.stored.committing import About, Terms, make_room
from megalfs.stored.core.lineage import Turn, save_id
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import FILES_MAX, flat_name
from megalfs.stored.saves import Saves

log = logging.getLogger(__name__)


class _Listing:
    """What the ranks see at a path. Of those that see the same, only the first sends its list."""

    def __init__(self, run: str, path: Path, root: StrPath | None) -> None:
        self._run, self._path, self._root = run, path, root
        self.files: dict[str, Path] = {}
        self._name, self._own = "", DiskView((), (), frozenset())
        self._roots: list[str] = []  # these two only on the coordinator
        self._ranks: dict[bytes, list[int]] = {}

    def make(self) -> tuple[str, bytes]:
        """Returns this rank's root, and a digest of its view."""
        path, seen, written = self._path, [], []
        with map_os_errors(f"cannot read {str(path)!r}"):
            self._name = (path.name or path.resolve().name) + ("/" if on_disk.is_dir(path) else "")
            for name, file in sorted(files_at(path)):
                if (status := status_of(file)) is None:
                    log.warning("%s is a broken symlink, and is not saved", escape_for_terminal(str(file)))
                    continue
                self.files[name] = file
                seen.append(_seen(name, status))
                if is_written(self._run, status):
                    written.append(name)
        self._own = DiskView((), seen, frozenset(written))
        return own_rank(self._root).key, hashlib.sha256(msgspec.msgpack.encode((seen, written))).digest()

    def first_of_each_view(self, made: list[tuple[str, bytes]]) -> list[bool]:
        for rank, (root, digest) in enumerate(made):
            self._roots.append(root)
            self._ranks.setdefault(digest, []).append(rank)
        return [self._ranks[digest][0] == rank for rank, (_, digest) in enumerate(made)]

    def view(self) -> tuple[str, DiskView]:
        return self._name, self._own

    def deal(self, sent: list[tuple[str, DiskView] | None]) -> list[tuple[str, list[Dealt]]]:
        """Returns each rank's files, with the name that the version has."""
        names, views = [], []
        for (name, view), ranks in zip(filter(None, sent), self._ranks.values(), strict=True):
            if view.files:
                names.append(name)
                views.append(replace(view, ranks=ranks))
        if not views:
            raise UsageError(f"no machine of the job has a file at {str(self._path)!r}")
        if len({each.path for view in views for each in view.files}) >= FILES_MAX:
            raise UsageError(f"a checkpoint has fewer than {FILES_MAX:,} files")
        return [(names[0], each) for each in deal(self._roots, views)]


class Packed:
    """One rank's copies. They wait in a save of their own until the ranks have agreed on the real one."""

    def __init__(self, terms: Terms, root: StrPath | None) -> None:
        self._terms, self._root, self._waiting = terms, root, save_id(0, secrets.token_hex(4))
        self._stack = ExitStack()
        self._dealt: list[tuple[Dealt, Path]] = []

    def copy(self, group: RankGroup, path: Path) -> str:
        """Copies this rank's share, once no rank writes any more. Returns the commit's `path` when all ranks have."""
        listing = _Listing(self._terms.name, path, self._root)
        is_first = group.agree(listing.make, listing.first_of_each_view)
        name, dealt = group.agree(lambda: listing.view() if is_first else None, listing.deal)
        all_do(group, lambda: self._copy(dealt, listing.files))
        return name

    def _copy(self, dealt: Sequence[Dealt], files: dict[str, Path]) -> None:
        name = self._terms.name
        store = self._stack.enter_context(store_of(Root.open(root_of(self._root), create=True)))
        saves = Saves(store, settings_with())
        if dealt and saves.has_killed(name):
            with errands_of(self._root, is_hasty=True) as errands:
                errands.start(make_room(NameHolders(errands.node, name))).result()
        self._stack.callback(saves.remove, name, self._waiting)
        self._stack.enter_context(saves.lock(name, self._waiting))

        def copy(each: Dealt, progress: Progress) -> tuple[Dealt, Path]:
            source = files[each.path].resolve()
            target = saves.folder(name, self._waiting) / flat_name(each.path)
            with map_os_errors(f"cannot copy {str(source)!r} to {str(saves.directory)!r}"):
                if not reflink(source, target):
                    copy_file(source, target, progress)
            return each, target

        with map_os_errors("cannot read the checkpoint"):
            sizes = [files[each.path].stat().st_size for each in dealt]
        self._dealt += side_by_side(
            (size, partial(copy, each)) for each, size in zip(dealt, sizes, strict=True)
        )

    def commit(self, group: RankGroup, turn: Turn, told: About) -> str:
        """Makes the copies of all ranks a version. Returns its oid."""
        with Saving(group, self._terms, turn, told, self._root) as saving:
            return group.agree(
                lambda: self._add(saving), lambda ranks: [saving.commit(joined(ranks)).oid] * len(ranks)
            )

    def _add(self, saving: Saving) -> list[TreeEntry]:
        adding = []
        with saving.files() as files:
            for each, copy in reversed(self._dealt):  # the small ones first, so that the link has work early
                if each.is_twin:
                    continue
                with map_os_errors(f"cannot write {str(copy)!r}"), copy.open("rb") as file:
                    os.fsync(file.fileno())
                    is_executable = _is_executable(copy)
                    copy.rename(files.place_of(each.path))
                adding.append((files.add(each.path, each.is_sole), is_executable))
            twins = ((each.path, copy) for each, copy in self._dealt if each.is_twin)
            with map_os_errors("cannot read the copy of the checkpoint"):
                entries = list(
                    side_by_side((copy.stat().st_size, partial(_entry, path, copy)) for path, copy in twins)
                )
            return entries + [replace(entry.result(), is_executable=mode) for entry, mode in adding]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()


def _seen(name: str, status: os.stat_result) -> Seen:
    fault = path_fault(name) or (None if stat.S_ISREG(status.st_mode) else "it is no regular file")
    if fault is not None:
        raise UsageError(f"'{escape_for_terminal(name)}' cannot be saved: {fault}")
    return Seen(status.st_size, name, (status.st_ino, status.st_mtime_ns, status.st_ctime_ns))


def _entry(path: str, copy: Path, _progress: Progress) -> TreeEntry:
    with copy.open("rb") as file:
        oid = Oid(hashlib.file_digest(file, "sha256").digest())
        return TreeEntry(path, _is_executable(copy), oid, os.fstat(file.fileno()).st_size)


def _is_executable(path: Path) -> bool:
    return bool(path.stat().st_mode & stat.S_IXUSR)
