"""Turns the blobs and trees of one command into jobs. It changes no file before all of them are checked.

A dry run waits 1 s for a list of files, unless its destination exists or `--wait-peers` is given. Filters do not
apply to a single file that only its SHA-256 names.
"""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import work_tree_fault
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.pull.job import Job
from megalfs.engine.pull.options import listers
from megalfs.engine.pull.targets import Wanted, is_in_work_tree
from megalfs.engine.pull.update import Update
from megalfs.engine.store.path_marks import mark_pulled
from megalfs.engine.writing.mirror import KEEP_DIR, check_mirror
from megalfs.engine.writing.tree_directory import Selection, TreeDirectory
from megalfs.errors import CancelledByUserError, MegalfsError, NotFoundError, PolicyError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from megalfs.engine.chunk.tree import Tree
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.from_disk import FromDisk
    from megalfs.engine.pull.options import PullOptions, SchemePull
    from megalfs.engine.store.reasons import Reasons
    from megalfs.engine.writing.originals import Originals


class Plan:
    """The files and directories of one command. Methods are called in their order; `check` and later ones block."""

    def __init__(
        self, node: PeerNode, options: PullOptions, originals: Originals, conflicts: Conflicts
    ) -> None:
        self.directories: dict[TreeDirectory, list[Job]] = {}
        self._node = node
        self._options = options
        self._originals = originals
        self._conflicts = conflicts
        self._selection = Selection(options.selects, options.delete)
        self._files: list[Job] = []
        self._trees: list[tuple[Wanted, Path, Tree]] = []
        self._former_trees: dict[Job, TreeDirectory] = {}  # directories whose next version is a file

    def add_file(self, wanted: Wanted, target: Path, typed: Path) -> None:
        """Adds a single blob. `typed` is its target as the user has spelled it."""
        # A killed pull must not leave an executable pointer's file without its mode.
        is_executable = (target == wanted.target and os.access(target, os.X_OK)) or None
        is_pointer = wanted.target is not None and (
            target == wanted.target or one_spelling(target) == one_spelling(wanted.target)
        )
        planned = wanted.stamp if is_pointer and wanted.stamp else stamp_of(target)
        self._files.append(Job(wanted, target, is_pointer, is_executable, typed=typed, planned=planned))

    def add_tree(self, wanted: Wanted, directory: Path, tree: Tree) -> None:
        """Adds a tree. Trees with one directory are merged. Blocks.

        Raises:
            NotFoundError: the filters select none of its files.
        """
        selects = self._options.selects
        paths = [entry.path for entry in tree.entries if selects is None or selects(entry.path)]
        if selects is not None and not paths:
            raise NotFoundError(f"--include and --exclude select no file of {wanted.name}")
        for fault in filter(None, map(work_tree_fault, paths)) if is_in_work_tree(directory) else ():
            self._conflicts.add(PolicyError(f"the tree {wanted.name} is refused in a git work tree: {fault}"))
        self._trees.append((wanted, directory, tree))

    def check(self, disk: FromDisk, scheme_pulls: Sequence[SchemePull]) -> None:
        """Raises PolicyError if anything is in the way. Finishes the jobs of the trees' unchanged files."""
        conflicts = self._conflicts
        by_directory: dict[Path, list[tuple[Wanted, Path, Tree]]] = {}
        for each in self._trees:
            by_directory.setdefault(real_path(each[1]), []).append(each)
        for trees in by_directory.values():
            conflicts.attempt(partial(self._check_trees, trees, disk))
        for job in self._files:
            conflicts.attempt(partial(self._check_file, job))
        conflicts.check_targets([job for job in self._files if job not in self._former_trees])
        is_alone = len(self._files) + len(by_directory) + len(scheme_pulls) == 1
        if not is_alone:
            conflicts.reserve((job.target, str(job.wanted.oid)) for job in self.jobs())
        for pull in scheme_pulls:
            try:
                pull.check(conflicts, is_alone=is_alone)
            except CancelledByUserError:
                raise
            except MegalfsError:  # its `begin` reports it
                continue
        conflicts.raise_any()

    def rehearse(self, *, removes: bool) -> None:
        """Tells a dry run's `Originals` what the pull would do."""
        for job, former in self._former_trees.items():
            former.give_way_to_file(job.wanted.oid)
        jobs = [job for job in self._files if job not in self._former_trees]
        for holder, files in self.directories.items():
            if removes:
                holder.rehearse()
            jobs += [job for job in files if not holder.is_behind_obstacle(job.wanted.in_tree)]
        for job in jobs:
            if not (job.is_settled or job.is_expendable or os.path.islink(job.target)):  # noqa: PTH114
                sizes = {job.wanted.oid: job.wanted.size}
                if job.target not in self._conflicts.equal and not self._node.store.oid_among(
                    job.target, sizes
                ):
                    self._originals.make_way(job.target, job.wanted.oid)

    def begin_files(self) -> list[Job]:
        """Prepares the targets of the single blobs, and returns their jobs."""
        store, pointers = self._node.store, list[tuple[Path, Oid | None]]()
        for job in self._files:
            target, oid = job.target, job.wanted.oid
            if job in self._former_trees:
                self._former_trees[job].give_way_to_file(oid)
            if not on_disk.is_dir(target.parent):
                with map_os_errors(f"cannot make the directory {str(target.parent)!r}"):
                    target.parent.mkdir(parents=True, exist_ok=True)
            is_named = (
                job.wanted.target is None or len(self._files) == 1
            )  # not each of a thousand pointer files
            if is_named and not store.holds(oid, at=target):
                mark_pulled(store.root, target, oid, job.wanted.source)
            if job.wanted.stamp is not None and job.is_pointer:
                pointers.append((target, oid))
            elif not job.is_pointer:
                pointers.append((target, None))
        self._originals.pulled.note_pointers(pointers)
        return self._files

    def begin_tree(self, holder: TreeDirectory) -> list[Job]:
        """Prepares a directory, and returns the jobs of its files."""
        store, jobs, last = self._node.store, self.directories[holder], list(holder.trees)[-1]
        update = Update(
            self._node.store, lambda: self._node.found, self._originals, holder.path, holder.dropped
        )
        changed = self._changed(holder)
        if changed and self._is_update(holder, changed):
            update.check_room({job.target: (job.wanted.oid, job.wanted.size or 0) for job in changed})
        update.cover(jobs)
        holder.begin(self._node.found)
        for job in changed:
            update.hold_back(job)
        for job in jobs:
            job.below = holder.directory
        if store.index.directory_at(holder.typed) != last:
            mark_pulled(store.root, holder.path, last, holder.sources[last])
        store.records.record_directory(last, holder.typed)
        return jobs

    def _changed(self, holder: TreeDirectory) -> list[Job]:
        """The jobs whose files wait for each other."""
        if self._options.in_place or self._options.unedited is not None:
            return []
        changed = self.directories[holder]
        if on_disk.is_dir(holder.path):
            is_blocked = holder.is_behind_obstacle
            changed = [
                job for job in changed if is_blocked(job.wanted.in_tree) or self._conflicts.differs(job)
            ]
        return changed if len(changed) > 1 or self._is_update(holder, changed) else []

    @staticmethod
    def _is_update(holder: TreeDirectory, changed: Sequence[Job]) -> bool:
        return on_disk.is_dir(holder.path) and (
            holder.has_other_version() or any(os.path.lexists(job.target) for job in changed)
        )

    def close(self) -> None:
        """Closes the directories."""
        for holder in self.directories:
            holder.close()

    def jobs(self) -> Iterator[Job]:
        """The jobs of all files, after `check`."""
        yield from self._files
        for jobs in self.directories.values():
            yield from jobs

    def _check_file(self, job: Job) -> None:
        store, target = self._node.store, job.target
        if job.wanted.target is None and os.path.lexists(target):
            follow_move(store, target)
        with suppress(OSError):
            if on_disk.is_dir(target) and not on_disk.is_symlink(target):
                former = TreeDirectory(
                    store,
                    self._originals,
                    target,
                    job.wanted.name,
                    {},
                    self._selection,
                    {job.wanted.oid: job.wanted.source},
                )
                self._former_trees[job] = former
                former.check_gives_way()

    def _check_trees(self, trees: Sequence[tuple[Wanted, Path, Tree]], disk: FromDisk) -> None:
        (first, directory, _), node, options = trees[0], self._node, self._options
        merged = {wanted.oid: tree for wanted, _, tree in trees}
        sources = {wanted.oid: wanted.source for wanted, _, _ in trees}
        holder = TreeDirectory(
            node.store, self._originals, directory, first.name, merged, self._selection, sources
        )
        if options.delete:
            check_mirror(holder.path, self._guarded())
        holder.check(may_mix=options.force, keeps_links=node.settings.link == "sym")
        reasons = {
            each.oid: node.store.access.for_files_of(each.oid, disk.wanted_reasons(each))
            for each, _, _ in trees
        }
        jobs = self.directories[holder] = list(_jobs_of(holder, trees, reasons))
        if os.path.lexists(holder.path):
            there = [job for job in jobs if not holder.is_behind_obstacle(job.wanted.in_tree)]
            if node.store.index.has_below(holder.path):
                disk.keep_unchanged(there)
            self._conflicts.check_targets(there)

    def _guarded(self) -> dict[Path, str]:
        guarded = {
            path: what
            for each in listers(self._options.schemes)
            for path, what in each.own_directories(self._node).items()
        }
        if keep_dir := self._node.settings.keep_dir:
            guarded[Path(keep_dir)] = KEEP_DIR
        return guarded


def _jobs_of(
    holder: TreeDirectory, trees: Sequence[tuple[Wanted, Path, Tree]], reasons: Mapping[Oid, Reasons]
) -> Iterator[Job]:
    """A file that several trees list has the sources of all."""
    is_link, jobs = holder.path != holder.typed, dict[str, Job]()
    for wanted, _, tree in trees:
        sources = replace(wanted.sources, origins=tuple(filter(_is_template, wanted.sources.origins)))
        for entry in (each for each in tree.entries if each.path in holder.files):
            if (job := jobs.get(entry.path)) is not None:
                job.wanted = replace(job.wanted, sources=job.wanted.sources | sources)
                continue
            target = holder.path / entry.path
            jobs[entry.path] = Job(
                Wanted(
                    oid=entry.oid,
                    name=target.name,
                    in_tree=entry.path,
                    size=entry.size,
                    sources=sources,
                    reasons=reasons[wanted.oid],
                ),
                target,
                is_pointer=False,
                is_executable=entry.is_executable,
                tree=wanted.oid,
                typed=holder.typed / entry.path if is_link else None,
            )
    return iter(jobs.values())


def _is_template(origin: str) -> bool:
    """Whether an origin is a URL template for many files, rather than the URL of one file."""
    return "{" in origin or origin.endswith("/")
