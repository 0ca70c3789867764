"""Writes a version as the directory, or the file, that was saved. One rank does that for all that share a disk."""

import itertools
import os
import shutil
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from megalfs import on_disk
from megalfs.api.arguments import root_of, settings_with, store_of
from megalfs.checkpoints.group import Group, all_do
from megalfs.checkpoints.machine import StrPath, own_rank
from megalfs.checkpoints.packing import files_at
from megalfs.checkpoints.restoring import Restoring
from megalfs.cpus import side_by_side
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.copying import copy_file
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.protocol.pathrules import name_fault, set_aside_name
from megalfs.engine.pull.patterns import Filter, Selecting
from megalfs.engine.store.root import Root
from megalfs.engine.store.verify import stamp_holding
from megalfs.stored.core.lineage import STEP, Commit
from megalfs.stored.reading import whole_file
from megalfs.stored.saves import Saves


def unpack(
    group: Group, restoring: Restoring, parent: Path, include: Sequence[str], root: StrPath | None
) -> Path:
    """Returns the version's path in `parent`, once every rank has its files there."""
    chosen = restoring.chosen
    target = parent / _name_of(chosen.commit)

    def make_parent() -> None:
        with map_os_errors(f"cannot make {str(parent)!r}"):
            parent.mkdir(parents=True, exist_ok=True)

    def wanted() -> tuple[tuple[int, int], list[str]]:
        with closing(Selecting(Filter.of(include, ()))) as selects:
            return (parent.stat().st_ino, parent.stat().st_ctime_ns), list(filter(selects, chosen.entries))

    def first_ranks(ranks: list[tuple[tuple[int, int], list[str]]]) -> list[set[str]]:
        paths: list[set[str]] = [set() for _ in ranks]
        first: dict[tuple[int, int], int] = {}
        for rank, (disk, own) in enumerate(ranks):
            paths[first.setdefault(disk, rank)].update(own)
        return paths

    all_do(group, make_parent)
    paths = group.agree(wanted, first_ranks)
    all_do(group, lambda: _write(restoring, target, paths, root) if paths else None)
    return target


def _name_of(commit: Commit) -> str:
    """Any member can write a commit, so its path is checked."""
    if (name := commit.path.removesuffix("/")) and name_fault(name) is None:
        return name
    return commit.oid[:12] if commit.step is None else f"{STEP}{commit.step}"


def _write(restoring: Restoring, target: Path, paths: Collection[str], root: StrPath | None) -> None:
    """New files wait in a hidden directory. Processes without a group take turns, and find the others' work done."""
    commit, entries = restoring.chosen.commit, restoring.chosen.entries
    is_file = list(entries) == [commit.path] == [target.name]
    hidden = target.with_name(f".{own_rank(root).key[-12:]}.megalfs-restore")
    with (
        store_of(Root.open(root_of(root), create=True)) as store,
        Saves(store, settings_with()).turn(commit.name, "restore"),
        map_os_errors(f"cannot write {str(target)!r}"),
    ):
        found = dict(files_at(target))
        good = _equal(found, entries)
        shutil.rmtree(hidden, ignore_errors=True)
        differs = len(good) < len(found) or (os.path.lexists(target) and on_disk.is_dir(target) == is_file)
        lacking = [each for each in paths if differs or each not in good]
        try:
            for path in lacking:
                (hidden / path).parent.mkdir(parents=True, exist_ok=True)
                if path in good:
                    copy_file(found[path].resolve(), hidden / path)
            _fetch(restoring, hidden, [entries[each] for each in lacking if each not in good])
            if differs:
                _set_aside(target, commit)
            with suppress(OSError):  # it exists, and is completed below
                if lacking and not is_file:
                    hidden.rename(target)
                    return
            for path in lacking:
                (place := target if is_file else target / path).parent.mkdir(parents=True, exist_ok=True)
                (hidden / path).rename(place)
        finally:
            shutil.rmtree(hidden, ignore_errors=True)


def _equal(found: Mapping[str, Path], entries: Mapping[str, TreeEntry]) -> set[str]:
    """The files that have the version's bytes."""

    def is_equal(entry: TreeEntry, _progress: object) -> bool:
        return stamp_holding(found[entry.path].resolve(), entry.oid, size=entry.size) is not None

    known = [entries[each] for each in found if each in entries]
    with closing(side_by_side(((each.size, partial(is_equal, each)) for each in known), None)) as results:
        return {each.path for each, is_same in zip(known, results, strict=True) if is_same}


def _fetch(restoring: Restoring, folder: Path, entries: Sequence[TreeEntry]) -> None:
    for each in entries:
        (folder / each.path).touch(0o777 if each.is_executable else 0o666)
    for path, _, view in restoring.read({each.path: whole_file(each.size) for each in entries if each.size}):
        with (folder / path).open("ab") as file:
            file.write(view)


def _set_aside(target: Path, commit: Commit) -> None:
    names = (
        target.with_name(set_aside_name(target.name, commit.oid, number)) for number in itertools.count(1)
    )
    target.rename(aside := next(each for each in names if not os.path.lexists(each)))
    warnings.warn(f"{target} differs from the checkpoint, and is set aside as {aside.name}", stacklevel=1)
