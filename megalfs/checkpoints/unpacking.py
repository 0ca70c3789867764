"""Writes a version as the directory, or the file, that was saved. One rank does that for all that share a disk."""

import hashlib
import itertools
import os
import secrets
import shutil
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from megalfs import on_disk
from megalfs.api.arguments import root_of, settings_with, store_of
from megalfs.checkpoints.files import files_at, status_of
from megalfs.checkpoints.group import RankGroup, all_do, hear_coordinator
from megalfs.checkpoints.machine import StrPath, own_rank
from megalfs.checkpoints.restoring import Parts, Restoring
from megalfs.cpus import side_by_side
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.copying import copy_file
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.protocol.pathrules import name_fault, set_aside_name
from megalfs.engine.pull.patterns import Filter, Selecting
from megalfs.engine.store.root import Root
from megalfs.engine.store.verify import stamp_holding
from megalfs.errors import TemporaryError
from megalfs.stored.copying import waiting
from megalfs.stored.core.lineage import STEP, StoredCommit
from megalfs.stored.holders import shown
from megalfs.stored.reading import whole_file
from megalfs.stored.saves import Saves

Patterns = tuple[str, ...]
BEST = ".best"


def unpack(
    group: RankGroup, restoring: Restoring, parent: Path, include: Patterns, root: StrPath | None
) -> tuple[Path, Path | None]:
    """Returns the paths of the version and of the best one in `parent`, once every rank has its files there."""
    commit = restoring.chosen.commit
    target = parent / _name_of(commit)
    best_target = target if commit.best == commit.save else None
    disk = _disk_of(group, parent)
    if (
        best := restoring.of_best()
    ) is not None:  # first, since trainers take the later directory for the newer
        best_target = parent / _name_of(best.chosen.commit)
        if best_target == target:
            best_target = target.with_name(target.name + BEST)
        _unpack(group, best, best_target, disk, include, root)
    _unpack(group, restoring, target, disk, include, root)
    return target, best_target


def _disk_of(group: RankGroup, parent: Path) -> str:
    """A word that two ranks have in common only if one sees what the other writes into a directory.

    Numbers of inodes and devices prove nothing, since machines may start from one image.
    """
    probe = parent / f".megalfs-{hear_coordinator(group, partial(secrets.token_hex, 8))}"
    word = own = secrets.token_hex(8)

    def leave_word() -> None:
        with map_os_errors(f"cannot make {str(parent)!r}"):
            parent.mkdir(parents=True, exist_ok=True)
        # Another rank was first, or the directory is read-only.
        with suppress(OSError), probe.open("x") as file:
            file.write(own)

    def read_word() -> None:
        nonlocal word
        with suppress(OSError):  # this rank then looks after its own files
            word = probe.read_text() or own

    try:
        all_do(group, leave_word)
        all_do(group, read_word)
    finally:
        with suppress(OSError):  # another rank has removed it
            probe.unlink()
    return word


def _unpack(
    group: RankGroup, restoring: Restoring, target: Path, disk: str, include: Patterns, root: StrPath | None
) -> None:
    """The first rank of each disk writes. Then each rank checks that it sees those files."""
    entries = restoring.chosen.entries

    def first_ranks(ranks: list[tuple[str, Patterns]]) -> list[set[Patterns]]:
        duties: list[set[Patterns]] = [set() for _ in ranks]
        first: dict[str, int] = {}
        for rank, (word, patterns) in enumerate(ranks):
            duties[first.setdefault(word, rank)].add(patterns)
        return duties

    duty = group.agree(lambda: (disk, include), first_ranks)

    def write() -> tuple[str, Patterns, dict[Patterns, bytes]]:
        paths = {patterns: _selected(entries, patterns) for patterns in duty}
        if wanted := set[str]().union(*paths.values()):
            _write(restoring, target, wanted, root)
        return disk, include, {patterns: _digest(restoring, target, each) for patterns, each in paths.items()}

    def digests(ranks: list[tuple[str, Patterns, dict[Patterns, bytes]]]) -> list[bytes]:
        written = {word: found for word, _, found in ranks if found}
        return [written[word][patterns] for word, patterns, _ in ranks]

    digest = group.agree(write, digests)
    all_do(group, lambda: waiting(restoring.wait_s).run(partial(_check, restoring, target, include, digest)))


def _selected(paths: Iterable[str], include: Patterns) -> list[str]:
    with closing(Selecting(Filter.of(include, ()))) as selects:
        return list(filter(selects, paths))


def _place_of(restoring: Restoring, target: Path, path: str) -> Path:
    return target if _is_file(restoring) else target / path


def _is_file(restoring: Restoring) -> bool:
    commit = restoring.chosen.commit
    return list(restoring.chosen.entries) == [commit.path] == [_name_of(commit)]


def _digest(restoring: Restoring, target: Path, paths: Iterable[str]) -> bytes:
    """Of the sizes and times of some files."""
    digest = hashlib.sha256()
    with map_os_errors(f"cannot read {str(target)!r}"):
        for path in paths:
            status = status_of(_place_of(restoring, target, path))
            digest.update(repr(status and (status.st_size, status.st_mtime_ns)).encode())
    return digest.digest()


def _check(restoring: Restoring, target: Path, include: Patterns, digest: bytes) -> None:
    """A network file system may show another machine's files late, or with other times. Then their bytes decide."""
    paths = _selected(restoring.chosen.entries, include)
    if _digest(restoring, target, paths) == digest:
        return
    with map_os_errors(f"cannot read {str(target)!r}"):
        entries = {path: restoring.chosen.entries[path] for path in paths}
        lacking = entries.keys() - _equal(_found(restoring, target), entries)
    if lacking:
        raise TemporaryError(
            f"this machine does not see the restored {shown(lacking)} in {str(target)!r}",
            hint="restore into a directory that is shared as a whole, or not at all",
        )


def _found(restoring: Restoring, target: Path) -> dict[str, Path]:
    """The files at the target, by their paths in the version. Broken symlinks are not among them."""
    found = {path: file for path, file in files_at(target) if status_of(file) is not None}
    if _is_file(restoring) and found == {target.name: target}:
        return {restoring.chosen.commit.path: target}
    return found


def _name_of(commit: StoredCommit) -> str:
    """Any member can write a commit, so its path is checked."""
    if (name := commit.path.removesuffix("/")) and name_fault(name) is None:
        return name
    return commit.oid[:12] if commit.step is None else f"{STEP}{commit.step}"


def _write(restoring: Restoring, target: Path, paths: Collection[str], root: StrPath | None) -> None:
    """New files wait in a hidden directory. Processes without a group take turns, and find the others' work done."""
    commit, entries = restoring.chosen.commit, restoring.chosen.entries
    is_file = _is_file(restoring)
    hidden = target.with_name(f".{own_rank(root).key[-12:]}.megalfs-restore")
    with (
        store_of(Root.open(root_of(root), create=True)) as store,
        Saves(store, settings_with()).turn(commit.name, "restore"),
        map_os_errors(f"cannot write {str(target)!r}"),
    ):
        found = _found(restoring, target)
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
                (place := _place_of(restoring, target, path)).parent.mkdir(parents=True, exist_ok=True)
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

    def write(path: str, parts: Parts, progress: Callable[[int], None]) -> None:
        with (folder / path).open("ab") as file:
            for _, view in parts:
                progress(file.write(view))  # it raises after another file has failed

    sizes = {each.path: each.size for each in entries if each.size}
    with restoring.files({path: whole_file(size) for path, size in sizes.items()}) as files:
        list(side_by_side((sizes[path], partial(write, path, parts)) for path, parts in files))


def _set_aside(target: Path, commit: StoredCommit) -> None:
    names = (
        target.with_name(set_aside_name(target.name, commit.oid, number)) for number in itertools.count(1)
    )
    target.rename(aside := next(each for each in names if not os.path.lexists(each)))
    warnings.warn(f"{target} differs from the checkpoint, and is set aside as {aside.name}", stacklevel=1)
