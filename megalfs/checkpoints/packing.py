"""Copies the files that a trainer has written, and saves those copies. A hard link would change with its file."""

import hashlib
import os
import secrets
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.api.arguments import root_of, settings_with, store_of
from megalfs.checkpoints.core.dealing import Dealt, Seen, deal, joined
from megalfs.checkpoints.group import Group, all_do
from megalfs.checkpoints.machine import StrPath, errands_of, own_rank
from megalfs.checkpoints.saving import Saving
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.copying import copy_file, reflink
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault
from megalfs.engine.store.root import Root
from megalfs.errors import UsageError
from megalfs.stored.committing import About, Terms, make_room
from megalfs.stored.core.lineage import Turn, save_id
from megalfs.stored.holders import Holders
from megalfs.stored.messages import FILES_MAX, flat_name
from megalfs.stored.saves import Saves

_Listing = tuple[str, str, list[Seen]]  # a rank's root, its name for the version, and its files


def files_at(path: Path) -> Iterator[tuple[str, Path]]:
    """The files of a directory by their paths in it, or one file by its name. Symlinks are followed."""

    def fail(error: OSError) -> None:
        raise error

    if on_disk.is_dir(path):
        for folder, _, names in os.walk(path, onerror=fail, followlinks=True):
            yield from ((str(Path(folder, each).relative_to(path)), Path(folder, each)) for each in names)
    elif os.path.lexists(path):
        yield path.name, path


class Packed:
    """One rank's copies. They wait in a save of their own until the ranks have agreed on the real one."""

    def __init__(self, terms: Terms, root: StrPath | None) -> None:
        self._terms, self._root, self._waiting = terms, root, save_id(0, secrets.token_hex(4))
        self._stack = ExitStack()
        self._dealt: list[tuple[Dealt, Path]] = []

    def copy(self, group: Group, path: Path) -> str:
        """Copies this rank's share, once no rank writes any more. Returns the commit's `path` when all ranks have."""
        files: dict[str, Path] = {}

        def listed() -> _Listing:
            with map_os_errors(f"cannot read {str(path)!r}"):
                files.update(files_at(path))
                name = (path.name or path.resolve().name) + ("/" if on_disk.is_dir(path) else "")
                return own_rank(self._root).key, name, [_seen(*each) for each in files.items()]

        def decide(ranks: list[_Listing]) -> Sequence[tuple[str, list[Dealt]]]:
            if (name := next((name for _, name, seen in ranks if seen), None)) is None:
                raise UsageError(f"no machine of the job has a file at {str(path)!r}")
            if len({each.path for _, _, seen in ranks for each in seen}) >= FILES_MAX:
                raise UsageError(f"a checkpoint has fewer than {FILES_MAX:,} files")
            return [(name, each) for each in deal([each[0] for each in ranks], [each[2] for each in ranks])]

        name, dealt = group.agree(listed, decide)
        all_do(group, lambda: self._copy(dealt, files))
        return name

    def _copy(self, dealt: Sequence[Dealt], files: dict[str, Path]) -> None:
        name, store = (
            self._terms.name,
            self._stack.enter_context(store_of(Root.open(root_of(self._root), create=True))),
        )
        saves = Saves(store, settings_with())
        if dealt and saves.has_killed(name):
            with errands_of(self._root, is_hasty=True) as errands:
                errands.start(make_room(Holders(errands.node, name))).result()
        self._stack.callback(saves.remove, name, self._waiting)
        self._stack.enter_context(saves.lock(name, self._waiting))
        for each in dealt:
            source, copy = (
                files[each.path].resolve(),
                saves.folder(name, self._waiting) / flat_name(each.path),
            )
            with map_os_errors(f"cannot copy {str(source)!r} to {str(saves.directory)!r}"):
                if not reflink(source, copy):
                    copy_file(source, copy)
            self._dealt.append((each, copy))

    def commit(self, group: Group, turn: Turn, told: About) -> str:
        """Makes the copies of all ranks a version. Returns its oid."""
        with Saving(group, self._terms, turn, told, self._root) as saving:
            return group.agree(
                lambda: self._add(saving), lambda ranks: [saving.commit(joined(ranks)).oid] * len(ranks)
            )

    def _add(self, saving: Saving) -> list[TreeEntry]:
        entries, adding = [], []
        with saving.files() as files:
            for each, copy in reversed(self._dealt):  # the small ones first, so that the link has work early
                with map_os_errors(f"cannot write {str(copy)!r}"), copy.open("rb") as file:
                    status = os.fstat(file.fileno())
                    is_executable = bool(status.st_mode & stat.S_IXUSR)
                    if each.is_twin:
                        oid = Oid(hashlib.file_digest(file, "sha256").digest())
                        entries.append(TreeEntry(each.path, is_executable, oid, status.st_size))
                        continue
                    os.fsync(file.fileno())
                    copy.rename(files.place_of(each.path))
                adding.append((files.add(each.path, each.is_sole), is_executable))
            return entries + [replace(entry.result(), is_executable=mode) for entry, mode in adding]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()


def _seen(name: str, path: Path) -> Seen:
    status = path.stat()
    fault = path_fault(name) or (None if stat.S_ISREG(status.st_mode) else "it is no regular file")
    if fault is not None:
        raise UsageError(f"'{escape_for_terminal(name)}' cannot be saved: {fault}")
    return Seen(status.st_size, name, (status.st_ino, status.st_mtime_ns, status.st_ctime_ns))
