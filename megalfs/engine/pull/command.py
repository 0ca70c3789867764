"""Runs one pull command: resolves its TARGETs, takes the lock, plans, runs the jobs, and sums the figures."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.whole import POINTER_SIZES, lacking_parts
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.pull.conflicts import Conflicts
from megalfs.engine.pull.destinations import Destinations
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.job import Job, sum_snapshots
from megalfs.engine.pull.lock import PullLock
from megalfs.engine.pull.options import PullOptions, SchemePull, lister_of, listers, with_staged
from megalfs.engine.pull.outcome import Outcome
from megalfs.engine.pull.planning import Plan
from megalfs.engine.pull.request import PulledFile, PullSummary
from megalfs.engine.pull.requesting import Requests
from megalfs.engine.pull.resolving import Resolver
from megalfs.engine.pull.runner import JobRunner
from megalfs.engine.pull.scheme_pulls import SchemePulls
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.pull.trees import Trees, is_tree
from megalfs.engine.store.reasons import NO_SHARE
from megalfs.engine.writing.journal import remove_left_behind
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.switches import finish_switches
from megalfs.engine.writing.tree_directory import TreeDirectory
from megalfs.errors import MegalfsError, NotFoundError, UsageError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode


_TREE_ADDRESSES = ("s3://", "oci://")
LISTING_S_MAX = 10.0  # during a longer wait, a model may get a new commit or become private


class PullSet:
    """The pulls of one command on one node."""

    def __init__(self, node: PeerNode, options: PullOptions, cwd: Path, *, uses_lan: bool) -> None:
        self._node = node
        self._options = options
        self._cwd = cwd
        self._targets: Sequence[str] = ()
        self._outcome = Outcome()
        self._stop = StopSignal()
        self._lock = PullLock()
        self._opened = ExitStack()  # also has the directories that failed to begin
        self._directories: list[TreeDirectory] = []
        self._rehearsed: list[PulledFile] = []  # the files of a dry run
        self._before_switch = Tally()  # of the jobs that run again after it
        self._originals = Originals(
            node.store,
            overwrites=options.force or bool(options.delete),
            spares_published=options.sets_aside or not options.force,
            sets_aside=options.sets_aside,
            is_dry=options.is_dry,
            progress=self._stop.go_on,
        )
        self._conflicts = Conflicts(
            node.store,
            self._originals,
            self._stop,
            keeps_links=node.settings.link == "sym",
            unedited=options.unedited,
        )
        self._disk = FromDisk(
            node.store,
            node.settings,
            node.access,
            node.foreign,
            options,
            self._stop,
            self._originals,
            self._conflicts,
        )
        self._requests = Requests(node.settings, options, self._disk, uses_lan=uses_lan)
        self._trees = Trees(node, self._requests, self._disk, self._originals, self._stop)
        self._schemes = SchemePulls(node, options, cwd, self._originals, self._outcome)
        self._runner = JobRunner(node, options, self._outcome, self._requests, self._disk, self._stop)

    async def run(self, targets: Sequence[str], names: Names) -> None:
        """Pulls every target.

        Raises:
            PolicyError: a path is in the way. No file was changed.
            MegalfsError: the error of a single file, or PartialError if some of several files failed.
        """
        self._targets = targets
        try:
            await self._pull_all(names)
            self._outcome.raise_failures()
            for stage in self._schemes.stages:
                await self._stop.run(stage.clear)
        except MegalfsError as error:
            error.removed = [] if self._options.is_dry else list(map(str, self._originals.removed))
            raise

    async def wait_until_shared(self) -> None:
        """As `Stage.wait_until_shared`, for all stages."""
        for stage in self._schemes.stages:
            await stage.wait_until_shared()

    async def _pull_all(self, names: Names) -> None:
        try:
            await self._stop.run(self._originals.pulled.begin)
            await self._stop.run(finish_switches, self._node.store)
            wanted = await self._find(names)
            destinations = await self._stop.run(
                Destinations, self._node.store, self._options, self._cwd, wanted
            )
            await self._plan(wanted, destinations, self._schemes.pulls)
            if not self._options.is_dry:
                await self._schemes.begin()
                await self._fetch(destinations)
                await self._switch()
                await self._finish()
        finally:
            self._lock.close()
            self._opened.close()
            self._trees.close()
            await to_the_end(asyncio.to_thread(self._originals.pulled.end))

    async def _find(self, names: Names) -> list[Wanted]:
        """Finds the blobs and trees of all TARGETs, and waits for an equal pull that is running."""
        node, options, targets, schemes = self._node, self._options, self._targets, self._schemes
        wanted = await Resolver(node.store, options, self._cwd, targets, self._outcome, self._trees).resolve(
            names
        )
        self._check_options(wanted)
        await schemes.look_up(targets)
        listed_at = node.now()
        # A kept version has only one pull.
        if (wanted or schemes.listed) and options.unedited is None and not options.is_dry:
            await self._lock.acquire(*self._lock_key(wanted))
        if node.now() - listed_at > LISTING_S_MAX:
            await schemes.look_up([text for text, _ in schemes.listed])
        await self._stop.run(remove_left_behind, node.store.root)
        wanted += await schemes.stage(is_alone=len(targets) == 1)
        self._check_options(wanted)
        if all(lister_of(each, options.schemes) for each in targets):
            for stage in (each for each in schemes.stages if each.selects is not None):
                self._options = replace(options, selects=stage.selects)
        return wanted

    def _check_options(self, wanted: Sequence[Wanted]) -> None:
        options = self._options
        has_files = not all(is_tree(self._node.store, each) for each in wanted)
        schemes = [each for each in self._targets if lister_of(each, options.schemes)]
        has_schemes, may_be_trees = bool(schemes), all(each.startswith(_TREE_ADDRESSES) for each in schemes)
        if options.delete and (
            has_files
            or options.dest is None
            or not may_be_trees
            or not (wanted or schemes or self._outcome.failed_targets)
        ):
            raise UsageError(
                "--delete needs a tree and -o DEST",
                hint="give the link, the name or the address of a directory",
            )
        if options.is_dry and has_schemes:
            raise UsageError("a dry run lists no files of a model")

    def _lock_key(self, wanted: Sequence[Wanted]) -> tuple[Path, str]:
        """The destination, and what makes pulls equal. A pull with other sources or limits may be much faster."""
        options, settings = self._options, self._node.settings
        place, sources = self._cwd / (options.dest or ""), options.sources | settings.sources
        what: list[object] = [*self._targets, sources.peers, sources.trackers, sources.origins]
        what += [options.force, options.delete, options.selects, options.wait_peers_s, settings.limit_down]
        for own_place, key in (each.lock_key(self._targets) for each in listers(options.schemes)):
            what += [] if key is None else [key]
            if options.dest is None and own_place is not None:
                place = own_place
        if any(each.kind != "tree" for each in wanted):
            what.append(real_path(self._node.store.root.path))  # a file's access list comes with its bytes
        return place, repr(what)

    async def _plan(
        self, wanted: Sequence[Wanted], destinations: Destinations, scheme_pulls: Sequence[SchemePull] = ()
    ) -> None:
        """Creates the jobs, unless any has a conflict. A tree is pulled first, and expanded into its files."""
        plan = self._opened.enter_context(
            closing(Plan(self._node, self._options, self._originals, self._conflicts))
        )
        for each in wanted:
            if each.note is not None:
                self._outcome.notes.append(each.note)
            if not is_tree(self._node.store, each):
                plan.add_file(each, *destinations.of_file(each))
                continue
            directory = await self._stop.run(destinations.of_tree, each)
            try:
                await self._stop.run(plan.add_tree, each, directory, await self._trees.load(each))
            except MegalfsError as error:
                self._outcome.fail(each.name, error)
        await self._stop.run(plan.check, self._disk, scheme_pulls)
        if self._options.is_dry:
            await self._stop.run(plan.rehearse, removes=not self._outcome.failed_targets)
            self._rehearsed = [
                PulledFile(job.wanted.oid, job.path, job.wanted.size or 0) for job in plan.jobs()
            ]
            return
        self._outcome.jobs.extend(await self._stop.run(plan.begin_files))
        for holder in plan.directories:
            try:
                if self._options.admit is not None:
                    await self._options.admit({entry.oid: entry.size for entry in holder.files.values()})
                self._outcome.jobs.extend(
                    await self._stop.run(plan.begin_tree, holder)
                )  # all of them or none
                self._directories.append(holder)
            except MegalfsError as error:
                self._outcome.fail(holder.typed.name, error)

    async def _fetch(self, destinations: Destinations) -> None:
        """Runs the jobs. The bare oids that have turned out to be trees get a second round."""
        jobs = self._outcome.jobs
        if self._schemes.stages and not (len(jobs) or self._outcome.failed_targets) and self._options.selects:
            raise NotFoundError("--include and --exclude select no file")
        self._node.access.scope.add(job.wanted.oid for job in jobs)
        await self._runner.run()
        if found := await self._stop.run(self._trees.take_from, jobs):
            jobs.recount(without=found)
            await self._plan([replace(job.wanted, kind="tree") for job in found], destinations)
            await self._runner.run()

    async def _switch(self) -> None:
        """Gives the waiting files of updates their names."""
        for pull in self._schemes.pulls:
            await self._stop.run(pull.judge)
        jobs, again = self._outcome.jobs, list[Job]()
        for update in dict.fromkeys(job.update for job in jobs if job.update is not None):
            again += await to_the_end(
                asyncio.to_thread(update.switch, may_drop=not self._outcome.failed_targets)
            )
        if again:
            self._before_switch = Tally.sum(map(Job.tally, again))
            for job in again:
                job.final = job.pull = job.error = None
            jobs.recount()
            await self._runner.run()

    async def _finish(self) -> None:
        """Updates the records of schemes and directories, and removes the files that a new version lacks."""
        for pull in self._schemes.pulls:
            await self._stop.run(pull.finish)
        if self._node.settings.share:
            await self._stop.run(self._share_again)
        failed = [job for job in self._outcome.jobs if job.error is not None]
        # A TARGET that has failed may be one more tree for the same directory.
        may_remove = not (self._outcome.failed_targets or (self._options.delete and failed))
        for each in self._directories:
            if may_remove and not any(job.below is each.directory for job in failed):
                self._outcome.notes += await self._stop.run(each.finish)
        self._outcome.notes += await self._stop.run(self._warnings)

    def _warnings(self) -> list[str]:
        """Says what is wrong with the models that have arrived. A link's publisher has chosen its files. Blocks."""
        verdicts = {}
        for each in self._directories if all(job.has_arrived for job in self._outcome.jobs) else ():
            sizes = {path: entry.size for path, entry in each.files.items()}
            verdicts[each.path.name] = judge_files(sizes, each.path.joinpath, self._options.selects)
        for job in self._outcome.jobs:
            is_unjudged = job.size in POINTER_SIZES or not (job.is_pointer or self._schemes.pulls)
            if job.final is not None and job.tree is None and job.size is not None and is_unjudged:
                name, path = job.path.name, job.path
                verdicts[str(path)] = judge_files({name: job.size}, path.with_name, name.__eq__)
        found = [line for name, each in verdicts.items() for line in each.warnings(name)]
        is_faulty = any(each.faults for each in verdicts.values())
        if is_faulty or self._options.allows_part or not all(job.has_arrived for job in self._outcome.jobs):
            return found
        paths = (str(job.path) for job in self._outcome.jobs if not job.is_excerpt)
        return [*found, *lacking_parts(paths, os.path.lexists)]

    def _share_again(self) -> None:
        """Serves the files of this command that an earlier one has pulled with `--no-share`. Blocks."""
        store = self._node.store
        if muted := store.index.places_with(NO_SHARE.__contains__):
            done = [job for job in self._outcome.jobs if job.final is not None]
            paths = {real_path(job.target) for job in done}
            paths |= {
                real_path(store.root.blob_path(oid)) for each in self._directories for oid in each.trees
            }
            own = [(oid, place) for oid, place in muted if real_path(place.path) in paths]
            store.access.rewrite(own, lambda _, place: place.reasons - NO_SHARE)

    # --- figures ---------------------------------------------------------------------------------------------

    def tally(self) -> Tally:
        """The byte counts by source, over all files."""
        others = [*(pull.tally() for pull in self._trees.pulls), self._runner.tally()]
        total = Tally.sum(chain(map(Job.tally, self._outcome.jobs), others))
        staged = (stage.tally() for stage in self._schemes.stages)
        return with_staged(total, Tally.sum([*staged, self._before_switch]))

    @property
    def bytes_kept(self) -> int:
        """Bytes left on disk after an early end, in complete and partial files."""
        staged = sum(stage.progress().bytes_verified for stage in self._schemes.stages)
        return max(staged, sum(job.bytes_kept for job in self._outcome.jobs))

    def snapshot(self) -> Snapshot:
        """The combined progress of all files."""
        now = self._outcome.jobs.snapshot()
        if (begun := self._schemes.snapshot()) is not None:
            now = sum_snapshots([now, begun])
        if self._schemes.stages:
            staged = [stage.progress() for stage in self._schemes.stages]
            total, both = sum_snapshots(staged), now if len(self._outcome.jobs) else staged[-1]
            size, done = (
                max(now.bytes_total, total.bytes_total),
                max(now.bytes_verified, total.bytes_verified),
            )
            now = Snapshot.of(
                self.tally(),
                both.phase,
                total=size,
                verified=done,
                name=both.name,
                peer_count=both.peer_count,
            )
        latest = "" if self._requests.latest is None else self._requests.latest.name
        directory = self._directories[0].path.name if self._directories and len(self._targets) == 1 else ""
        return replace(
            now,
            name=now.name or latest,
            asked=self._requests.asked(),
            directory=directory,
            is_waiting=self._lock.is_waiting,
        )

    def summary(self, seconds: float) -> PullSummary:
        """The summary of the finished command."""
        pulls = [*(job.pull for job in self._outcome.jobs if job.pull is not None), *self._trees.pulls]
        return PullSummary(
            files=self._rehearsed
            or [PulledFile(job.wanted.oid, job.path, job.size) for job in self._outcome.jobs],
            tally=self.tally(),
            removed=self._originals.removed,
            set_aside=self._originals.set_aside,
            replaced=self._originals.replaced,
            seconds=seconds,
            notes=[
                *self._outcome.notes,
                *(note for each in self._schemes.pulls for note in each.notes),
                *(note for pull in pulls for note in pull.notes),
            ],
        )
