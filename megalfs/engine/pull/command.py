"""Runs one pull command: resolves targets, expands trees, pulls a few files at a time, and sums the figures."""

from __future__ import annotations

import asyncio
import logging
import os
import shlex
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.files import map_os_errors, one_spelling, read_only_mode, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import run_all, to_the_end
from megalfs.engine.net.threads import StopSignal, in_daemon_thread, look_at
from megalfs.engine.protocol.pathrules import escape_for_terminal, name_fault, work_tree_fault
from megalfs.engine.protocol.sources import Sources
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.publish.publish_tree import shard_notes
from megalfs.engine.pull.at_once import FilesAtOnce
from megalfs.engine.pull.blob.blob import Pull, joinable_pulls
from megalfs.engine.pull.conflicts import Conflicts
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.job import Job, Jobs, is_small, sum_snapshots
from megalfs.engine.pull.lock import PullLock
from megalfs.engine.pull.lost_origins import LostOrigins, without_origins
from megalfs.engine.pull.name_lookup import Names, resolve
from megalfs.engine.pull.options import PullOptions, SchemePull, Stage, scheme_of, with_staged
from megalfs.engine.pull.planning import Plan
from megalfs.engine.pull.request import Located, PulledFile, PullRequest, PullSummary
from megalfs.engine.pull.small.in_memory import FILE_BYTES_MAX, FILES_MIN
from megalfs.engine.pull.small.small import SmallJobs
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import begun_versions
from megalfs.engine.store.reasons import NO_SHARE
from megalfs.engine.writing.journal import remove_left_behind
from megalfs.engine.writing.originals import Originals
from megalfs.engine.writing.tree_directory import TreeDirectory
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    PartialError,
    PolicyError,
    TemporaryError,
    UsageError,
)

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

# Enough to hide the round trips of small files on a short link. One large file saturates the machine by itself.
PULLS_AT_ONCE = 4
# A short file from a distant server mostly waits for round trips. The Hub's clients also fetch eight at once.
SHORT_PULLS_AT_ONCE, SHORT_BYTES_MAX = 8, 8 << 20
NAMES_RETRY_S = 1.0
LISTING_S_MAX = 10.0  # during a longer wait, a model may get a new commit or become private


class PullSet:
    """The pulls of one command on one node."""

    def __init__(self, node: PeerNode, options: PullOptions, cwd: Path, *, uses_lan: bool) -> None:
        self._node = node
        self._options = options
        self._cwd = cwd
        self._uses_lan = uses_lan
        self._jobs = Jobs()
        self._slots = FilesAtOnce(node.peers, PULLS_AT_ONCE)
        self._short_slots = FilesAtOnce(node.peers, SHORT_PULLS_AT_ONCE)
        self._unknown: list[tuple[str, MegalfsError]] = []  # targets that could not be resolved
        self._trees: list[TreeDirectory] = []
        self._opened = ExitStack()  # also has the trees that failed to begin
        self._lock = PullLock()
        self._scheme_pulls: list[SchemePull] = []
        self._helpers: list[Pull] = []
        self._stages: list[Stage] = []
        self._small: SmallJobs | None = None
        self._planned: list[PulledFile] = []  # of a dry run
        self._merged_sources: dict[Sources, Sources] = {}
        self._stop = StopSignal()
        self._beginning: SchemePull | None = None  # it reads small files, and has no jobs here yet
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
        self._disk = FromDisk(node, options, self._stop, self._originals, self._conflicts)
        self._targets: Sequence[str] = ()
        self._notes: list[str] = []
        self._latest: PullRequest | None = None
        self._has_waited_in_vain = False  # for a source of some file
        self._lost = LostOrigins()
        self._skipped: list[Job] = []  # they failed without a request to their origins

    # --- running -----------------------------------------------------------------------------------------

    async def run(self, targets: Sequence[str], names: Names) -> None:
        """Pulls every target.

        Raises:
            PolicyError: a path is in the way. No file was changed.
            MegalfsError: the error of a single file, or PartialError if some of several files failed.
        """
        try:
            await self._pull_all(targets, names)
            self._raise_failures()
            for stage in self._stages:
                await self._stop.run(stage.clear)
        except MegalfsError as error:
            error.removed = [] if self._options.is_dry else list(map(str, self._originals.removed))
            raise

    async def _pull_all(self, targets: Sequence[str], names: Names) -> None:
        self._targets = targets
        others = [target for target in targets if scheme_of(target, self._options.schemes) is None]
        try:
            await self._stop.run(self._originals.pulled.begin)
            wanted = await self._resolve(others, names)
            self._check_options(wanted, has_schemes=len(others) < len(targets))
            models = await self._look_up(each for each in targets if scheme_of(each, self._options.schemes))
            listed_at = self._node.now()
            # A kept version has only one pull.
            if (wanted or models) and self._options.unedited is None and not self._options.is_dry:
                await self._lock.acquire(*self._lock_key(wanted))
            if self._node.now() - listed_at > LISTING_S_MAX:
                models = await self._look_up(text for text, _ in models)
            await self._stop.run(remove_left_behind, self._node.store.root)
            wanted += await self._stage(models)
            await self._plan(wanted, [pull for _, pull in models])
            if self._options.is_dry:
                return
            for text, pull in models:
                await self._begin(text, pull)
            if self._stages and not (len(self._jobs) or self._unknown) and self._options.selects:
                raise NotFoundError("--include and --exclude select no file")
            await self._run_all()
            for job in [
                job for job in self._jobs if job.tree is None and await self._stop.run(_holds_tree, job)
            ]:
                await self._unfold_late(job)
            for scheme_pull in self._scheme_pulls:
                await self._stop.run(scheme_pull.finish)
            if self._node.settings.share:
                await self._stop.run(self._share_again)
            for each in self._trees:
                if not any(job.error is not None for job in self._jobs if job.below is each.directory):
                    self._notes += [] if self._is_incomplete else await self._stop.run(each.finish)
                self._notes += await self._stop.run(shard_notes, each.path, each.files)
        finally:
            self._lock.close()
            self._opened.close()
            await to_the_end(asyncio.to_thread(self._originals.pulled.end))

    @property
    def _is_incomplete(self) -> bool:
        """Whether removals must wait. A TARGET that has failed may be one more tree for the same directory."""
        return bool(self._unknown or (self._options.delete and any(job.error for job in self._jobs)))

    def _check_options(self, wanted: Sequence[Wanted], *, has_schemes: bool) -> None:
        options, has_files = self._options, not all(map(self._is_tree, wanted))
        if options.delete and (
            has_schemes or has_files or options.dest is None or not (wanted or self._unknown)
        ):
            raise UsageError(
                "--delete needs a tree and -o DEST", hint="give the link or the name of a published directory"
            )
        if options.is_dry and has_schemes:
            raise UsageError("a dry run lists no files of a model")

    def _lock_key(self, wanted: Sequence[Wanted]) -> tuple[Path, str]:
        """The destination, and what makes pulls equal. A pull with other sources or limits may be much faster."""
        options, settings = self._options, self._node.settings
        place, sources = self._cwd / (options.dest or ""), options.sources | settings.sources
        what: list[object] = [*self._targets, sources.peers, sources.trackers, sources.origins]
        what += [options.force, options.delete, options.selects, options.wait_peers_s, settings.limit_down]
        for own_place, key in (scheme.lock_key(self._targets) for scheme in options.schemes):
            what.append(key)
            if options.dest is None and own_place is not None:
                place = own_place
        if any(each.kind != "tree" for each in wanted):
            what.append(real_path(self._node.store.root.path))  # a file's access list comes with its bytes
        return place, repr(what)

    async def _resolve(self, targets: Sequence[str], names: Names) -> list[Wanted]:
        wanted: list[Wanted] = []
        has_found = False
        patient_until = asyncio.get_running_loop().time() + self._options.wait_peers_s
        for target in targets:
            try:
                found = await self._read(target, names, patient_until)
            except UsageError as error:
                error.hint = self._dest_hint(target) or error.hint
                raise
            except MegalfsError as error:
                error.hint = self._dest_hint(target) or error.hint
                self._unknown.append((target, error))
                continue
            if not found:
                self._notes.append(f"{target}: no pointer files there, nothing to do")
                self._notes += filter(None, [self._dest_hint(target)])
            wanted += [each for each in found if self._is_selected(each, target)]
            has_found |= bool(found)
        if has_found and not wanted and len(targets) == len(self._targets):
            self._unknown.append((targets[0], NotFoundError("--include and --exclude select no file")))
        return wanted

    def _is_selected(self, wanted: Wanted, target: str) -> bool:
        """Filters see a single file by its name, and pointer files by their paths in the directory TARGET."""
        selects = self._options.selects
        if selects is None or self._is_tree(wanted):
            return True
        if wanted.name == str(wanted.oid):
            log.warning("--include and --exclude apply to %s only if it is a directory", wanted.name)
            return True
        top = one_spelling(self._cwd / target)
        if wanted.target is not None and top in wanted.target.parents:
            return selects(str(wanted.target.relative_to(top)))
        return selects(wanted.name)

    def _dest_hint(self, target: str) -> str | None:
        """The last of several TARGETs may be meant as the destination, as with cp."""
        is_last = len(self._targets) > 1 and target == self._targets[-1]
        if not is_last or self._options.dest is not None or ":" in target:
            return None
        return f"every argument is a TARGET; to name the destination, type -o {shlex.quote(target)}"

    async def _read(self, target: str, names: Names, patient_until: float) -> tuple[Wanted, ...]:
        """Resolves one TARGET. Retries temporary errors, since the node that knows a name may still be starting."""
        while True:
            is_last = asyncio.get_running_loop().time() >= patient_until
            try:
                return await resolve(target, cwd=self._cwd, store=self._node.store, names=names)
            except TemporaryError:
                if is_last:
                    raise
            await asyncio.sleep(NAMES_RETRY_S)

    async def _run_all(self) -> None:
        jobs = [job for job in self._jobs if not job.is_settled]
        small = [job for job in jobs if job.pull is None and is_small(job)]
        work = []
        if len(small) > 1:
            work.append(self._run_small(small))
            jobs = [job for job in jobs if job.pull is not None or not is_small(job)]
        work += map(self._run, self._shuffled(jobs))
        results = await asyncio.gather(*work, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, MegalfsError):
                raise result
        await self._retry_skipped()

    async def _retry_skipped(self) -> None:
        """Tries a sample of the skipped files at their origins. If one arrives, it tries the rest too."""
        while skipped := self._skipped[::-1]:
            self._skipped, self._lost = [], LostOrigins()
            sample = skipped[:: 1 + len(skipped) // PULLS_AT_ONCE]
            await self._run_again(sample)
            if any(job.error is None for job in sample):
                await self._run_again([job for job in skipped if job not in sample])

    async def _run_again(self, failed: Sequence[Job]) -> None:
        for job in failed:
            job.pull = job.error = None
        jobs, self._jobs = self._jobs, Jobs()  # the old totals count them as ended
        self._jobs.extend(jobs)
        await run_all(map(self._run, failed))

    def _raise_failures(self) -> None:
        failed = self._unknown + [(str(job.path), job.error) for job in self._jobs if job.error is not None]
        if not failed:
            return
        count, errors = len(self._unknown) + len(self._jobs), [error for _, error in failed]
        if count == 1:
            raise errors[0]
        for name, error in failed:
            is_named = Path(name).is_absolute() and name in str(error)
            log.warning("%s", error if is_named else f"{name}: {error}")
        if len(failed) == count and len({error.exit_code for error in errors}) == 1:
            raise errors[0]
        text = f"{len(failed)} of {count} files could not be pulled: {errors[0]}"
        partial = PartialError(text, hint=errors[0].hint)
        partial.files = [job.facts() for job in self._jobs if job.error is None]
        raise partial

    async def _plan(self, wanted: Sequence[Wanted], scheme_pulls: Sequence[SchemePull] = ()) -> None:
        """Creates the jobs, unless any has a conflict. A tree is pulled first, and expanded into its files."""
        dest = self._options.dest
        is_directory = dest is not None and (
            self._options.is_dest_directory or await self._stop.run((self._cwd / dest).is_dir)
        )
        is_one = len(wanted) <= 1 or await self._stop.run(self._merges_in_dest, wanted)
        if self._options.delete and len({each.name for each in wanted}) > 1:
            raise UsageError("--delete needs one tree, or trees of one name")
        if dest is not None and not is_directory and not is_one:
            raise UsageError(
                f"-o {str(dest)!r} is not a directory, and there are {len(wanted)} files to pull"
            )
        plan = self._opened.enter_context(
            closing(Plan(self._node, self._options, self._originals, self._conflicts))
        )
        for each in wanted:
            if each.note is not None:
                self._notes.append(each.note)
            if not self._is_tree(each):
                typed = self._target(each, dest, is_directory=is_directory)
                plan.add_file(each, one_spelling(typed) if is_directory else typed, typed)
                continue
            # DEST is the tree's directory whether or not it exists, so a killed run cannot change its meaning.
            directory = await self._stop.run(self._target, each, dest, is_directory=not is_one)
            try:
                plan.add_tree(each, directory, await self._load_tree(each, directory))
            except MegalfsError as error:
                self._unknown.append((each.name, error))
        await self._stop.run(plan.check, self._disk, scheme_pulls)
        if self._options.is_dry:
            await self._stop.run(plan.rehearse, removes=not self._unknown)
            self._planned = [
                PulledFile(job.wanted.oid, job.path, job.wanted.size or 0) for job in plan.jobs()
            ]
            return
        self._jobs.extend(await self._stop.run(plan.begin_files))
        for holder in plan.directories:
            try:
                if self._options.admit is not None:
                    await self._options.admit({entry.oid: entry.size for entry in holder.files.values()})
                self._jobs.extend(await self._stop.run(plan.begin_tree, holder))  # all of them or none
                self._trees.append(holder)
            except MegalfsError as error:
                self._unknown.append((holder.typed.name, error))

    def _merges_in_dest(self, wanted: Sequence[Wanted]) -> bool:
        """Whether DEST itself is the directory of several trees. Like files, they go into one that exists. Blocks."""
        options = self._options
        if (
            options.dest is None
            or len({each.name for each in wanted}) > 1
            or not all(map(self._is_tree, wanted))
        ):
            return False
        dest = real_path(self._cwd / options.dest)
        if os.path.isdir(dest / wanted[0].name):  # noqa: PTH112 - never raises
            return False
        is_ours = not os.path.lexists(dest) or bool(begun_versions(self._node.store.root, dest))
        return bool(options.delete) or (is_ours and not options.is_dest_directory)

    def _target(self, wanted: Wanted, dest: Path | None, *, is_directory: bool) -> Path:
        if wanted.target is not None and dest is None:
            return wanted.target
        fault = name_fault(wanted.name)
        if fault is not None:
            raise PolicyError(f"the name of {wanted.oid} is refused: {fault}", hint="give one with -o")
        where = self._cwd if dest is None else one_spelling(self._cwd / dest)
        if dest is not None and not is_directory:
            return where
        if wanted.name.startswith("."):  # programs read their configuration from dot files
            shown = escape_for_terminal(wanted.name)
            raise PolicyError(
                f"'{shown}' starts with a dot, so only you may choose this name",
                hint=f"accept it with -o {shown}",
            )
        return where / wanted.name

    async def _pull_tree(self, wanted: Wanted) -> None:
        """Pulls the tree blob into the root, unless it is there."""
        store = self._node.store
        path = store.root.blob_path(wanted.oid)
        is_missing = store.at(path) is None
        if self._options.is_dry and store.find(wanted.oid) is None:
            path = self._lent_path(wanted.oid)
        if is_missing and store.holds(wanted.oid):  # a temporary root finds the trees of the real one
            await self._stop.run(self._keep_tree, wanted)
        elif is_missing:
            pull = Pull(self._node, self._request(wanted, path, may_replace=lambda: True))
            self._helpers.append(pull)
            try:
                await pull.run()
            except (NotFoundError, IntegrityError) as error:
                if not error.hint and any(map(_is_web_directory, pull.request.sources.origins)):
                    error.hint = "a web server has only a directory's files; name a peer that has their list"
                raise

    def _lent_path(self, oid: Oid) -> Path:
        """A place for a dry run's tree. In the root, `ls` would show the tree as a directory that is missing."""
        from tempfile import TemporaryDirectory

        from megalfs.engine.publish.unpublishing import forget_files

        path = Path(self._opened.enter_context(TemporaryDirectory(prefix="megalfs-"))).resolve() / str(oid)
        self._opened.callback(forget_files, self._node.store, {path: oid})
        return path

    async def _load_tree(self, wanted: Wanted, directory: Path) -> Tree:
        store = self._node.store
        async with self._node.swarms.turn(wanted.oid):
            await self._pull_tree(wanted)
        tree = await self._stop.run(
            lambda: Tree.decode(store.read_bytes(wanted.oid, bytes_max=TREE_BYTES_MAX))
        )
        if len({(each.oid, each.size) for each in tree.entries}) > len({each.oid for each in tree.entries}):
            raise IntegrityError(f"the tree {wanted.name} lists one blob with two sizes")
        selects = self._options.selects
        paths = [entry.path for entry in tree.entries if selects is None or selects(entry.path)]
        if selects is not None and not paths:
            raise NotFoundError(f"--include and --exclude select no file of {wanted.name}")
        is_work_tree = await self._stop.run(_is_in_work_tree, directory.absolute())
        for fault in filter(None, map(work_tree_fault, paths)) if is_work_tree else ():
            self._conflicts.add(PolicyError(f"the tree {wanted.name} is refused in a git work tree: {fault}"))
        return tree

    def _keep_tree(self, wanted: Wanted) -> None:
        """Copies a tree blob from another file into the root. Blocks."""
        content = self._node.store.read_bytes(wanted.oid, bytes_max=TREE_BYTES_MAX)
        publish_bytes(self._node.store, content, why=given(self._disk.wanted_reasons(wanted)))

    def _is_tree(self, wanted: Wanted) -> bool:
        if wanted.kind == "tree" or wanted.target is not None:
            return wanted.kind == "tree"
        blob = self._node.store.find(wanted.oid)
        return blob is not None and bool(blob.directories)

    async def _unfold_late(self, job: Job) -> None:
        """Replaces a pulled tree blob with its directory. A bare oid does not show that it names a tree."""
        store, oid = self._node.store, job.wanted.oid

        def take_away() -> None:
            self._keep_tree(job.wanted)
            if not self._originals.is_pulled(job.target):
                return
            with map_os_errors(f"cannot replace {str(job.target)!r} by a directory"):
                job.target.unlink()
            store.drop_place(oid, job.target.absolute())

        await self._stop.run(take_away)
        others = [each for each in self._jobs if each is not job]
        self._jobs = Jobs()
        self._jobs.extend(others)
        await self._plan([replace(job.wanted, kind="tree")])
        await self._run_all()

    async def _look_up(self, targets: Iterable[str]) -> list[tuple[str, SchemePull]]:
        """The targets whose files their scheme lists, with their pulls."""
        listed = []
        for text in targets:
            scheme = scheme_of(text, self._options.schemes)
            assert scheme is not None
            pull = scheme.open(self._node, self._options, text, self._cwd, self._originals)
            try:
                await in_daemon_thread(pull.look_up)
                listed.append((text, pull))
            except MegalfsError as error:
                self._unknown.append((text, error))
        return listed

    async def _stage(self, models: list[tuple[str, SchemePull]]) -> list[Wanted]:
        """Runs the stages of the schemes. A TARGET whose stage fails leaves `models`."""
        wanted: list[Wanted] = []
        is_alone = len(self._targets) == 1
        has_only_schemes = all(scheme_of(each, self._options.schemes) for each in self._targets)
        for text, pull in models.copy():
            if (stage := pull.stage) is None or self._options.is_dry:
                continue
            self._stages.append(stage)
            try:
                wanted += await stage.run(is_alone=is_alone)
            except MegalfsError as error:
                self._unknown.append((text, error))
                models.remove((text, pull))
            if has_only_schemes and stage.selects is not None:
                self._options = replace(self._options, selects=stage.selects)
        return wanted

    async def wait_until_shared(self) -> None:
        """As `Stage.wait_until_shared`, for all stages."""
        for stage in self._stages:
            await stage.wait_until_shared()

    async def _begin(self, text: str, pull: SchemePull) -> None:
        self._beginning = pull
        try:
            self._jobs.extend(await in_daemon_thread(pull.begin))
            self._scheme_pulls.append(pull)
        except MegalfsError as error:
            self._unknown.append((text, error))
        finally:
            self._beginning = None
            pull.stop.set()

    def _share_again(self) -> None:
        """Serves the files of this command that an earlier one has pulled with `--no-share`. Blocks."""
        store = self._node.store
        if muted := store.index.places_with(NO_SHARE.__contains__):
            done = [job for job in self._jobs if job.final is not None]
            paths = {real_path(job.target) for job in done}
            paths |= {real_path(store.root.blob_path(oid)) for each in self._trees for oid in each.trees}
            own = [(oid, place) for oid, place in muted if real_path(place.path) in paths]
            store.access.rewrite(own, lambda _, place: place.reasons - NO_SHARE)

    async def _run_small(self, jobs: Sequence[Job]) -> None:
        """Pulls small files in bulk. Files that no peer sends that way are pulled one by one."""
        self._small = SmallJobs(self._node, self._disk, self._request_of, self._disk.make_way)
        try:
            left = await self._small.run(jobs, self._options.contents)
            firsts: dict[Oid, Job] = {}
            twins = [job for job in left if firsts.setdefault(job.wanted.oid, job) is not job]
            downloads = [job for job in firsts.values() if self._is_short_download(job)]
            await self._small.download(
                self._shuffled(downloads), self._run, self._lost, at_once=SHORT_PULLS_AT_ONCE
            )
            await run_all(self._run(job) for job in firsts.values() if not job.is_settled)
            left = await self._small.copy(twins)
        except MegalfsError as error:  # a local failure of the index or the disk
            for job in jobs:
                job.error = job.error if job.is_settled else error
            return
        await run_all(map(self._run, left))

    async def _run(self, job: Job) -> None:
        slots = self._short_slots if self._is_short_download(job) else self._slots
        joinable, oid = joinable_pulls(self._node), job.wanted.oid
        # Jobs for the same blob run in turn, so the second finds it on this disk. A queued job delays no client.
        async with slots.turn(job.wanted.size), self._node.swarms.turn(oid):
            request = lost = None
            try:
                if job.pull is None:
                    if await self._stop.run(self._disk.settle, job):
                        return
                    request = self._request_of(job)
                    if (lost := self._lost.cause(request)) is not None:
                        request = without_origins(request)
                    job.pull = joinable[oid] = Pull(self._node, request, named=partial(self._protect, job))
                    self._jobs.watch(job)
                await job.pull.run()
                job.done(await look_at(os.path.getsize, job.target), tally := job.pull.tally())
                if request is not None and tally.bytes_origin:
                    self._lost.delivered(request)
                self._notes += job.pull.notes
                job.pull = None  # it holds some 20 kB, and a directory may have 100,000 files
                if job.on_downloaded is not None:
                    await self._stop.run(job.on_downloaded)
            except MegalfsError as error:
                lacks_source = isinstance(error, NotFoundError | TemporaryError)
                job.error = error
                self._has_waited_in_vain |= lacks_source
                if lost is not None and lacks_source:
                    self._skipped.append(job)
                    job.error = TemporaryError(
                        f"its origin has failed for other files: {lost}", hint=lost.hint
                    )
                elif request is not None:
                    self._lost.failed(request, error)
            finally:
                joinable.pop(oid, None)

    def _protect(self, job: Job) -> None:
        """Write-protects a new kept file before clients find it. The Hub's cache links only to such files. Blocks."""
        if self._options.unedited is not None and not is_small(job):
            with suppress(OSError):
                job.target.chmod(read_only_mode(job.target.stat().st_mode))

    def _is_short_download(self, job: Job) -> bool:
        """Whether a file is short, and has its own URL at the Hub. For a kept model, the options have that URL."""
        wanted = job.wanted
        located = wanted.located if job.tree is None else self._options.located.get(wanted.oid)
        has_url = located is not None and len(located.origins) == 1
        return has_url and wanted.size is not None and wanted.size <= SHORT_BYTES_MAX

    def _shuffled(self, jobs: list[Job]) -> list[Job]:
        """Puts the short files of a data set from the Hub in a random order.

        No node reads such a file for all. So machines that start together read different ones, and exchange them.
        """
        short = [
            job for job in jobs if self._is_short_download(job) and (job.wanted.size or 0) <= FILE_BYTES_MAX
        ]
        if len(short) < FILES_MIN:
            return jobs
        self._node.swarms.make_rng().shuffle(short)
        return list(dict.fromkeys([*short, *jobs]))

    def _request_of(self, job: Job) -> PullRequest:
        is_executable = job.is_executable is True
        request = self._request(
            job.wanted, job.target, may_replace=partial(self._disk.make_way, job), is_executable=is_executable
        )
        # Thousands of small files may be lost together, and each would wait in turn.
        return replace(request, below=job.below, waits=not (self._has_waited_in_vain and is_small(job)))

    def _request(
        self, wanted: Wanted, target: Path, *, may_replace: Callable[[], bool], is_executable: bool = False
    ) -> PullRequest:
        options = self._options
        self._latest = PullRequest(
            oid=wanted.oid,
            target=target,
            name=wanted.name,
            in_tree=wanted.in_tree,
            size=wanted.size,
            manifest=wanted.manifest,
            sources=self._sources_of(wanted),
            located=wanted.located or options.located.get(wanted.oid, Located()),
            # A link gives only one of the publisher's addresses. LAN discovery may find a better one.
            uses_lan=self._uses_lan and not wanted.sources.trackers,
            may_replace=may_replace,
            is_executable=is_executable,
            wait_peers_s=options.wait_peers_s,
            wait_lost_s=options.wait_lost_s,
            is_shared=self._node.settings.share,
            reasons=self._disk.wanted_reasons(wanted),
            is_secret=wanted.is_secret or options.is_secret,
        )
        return self._latest

    def _sources_of(self, wanted: Wanted) -> Sources:
        """All sources for a file, starting with the TARGET's own. Cached, since a tree's files share them."""
        if wanted.sources not in self._merged_sources:
            self._merged_sources[wanted.sources] = (
                wanted.sources | self._options.sources | self._node.settings.sources
            )
        return self._merged_sources[wanted.sources]

    # --- figures ---------------------------------------------------------------------------------------------

    def tally(self) -> Tally:
        """The byte counts by source, over all files."""
        others = [helper.tally() for helper in self._helpers] + ([self._small.tally()] if self._small else [])
        total = Tally.sum(chain(map(Job.tally, self._jobs), others))
        return with_staged(total, Tally.sum(stage.tally() for stage in self._stages))

    @property
    def bytes_kept(self) -> int:
        """Bytes left on disk after an early end, in complete and partial files."""
        staged = sum(stage.progress().bytes_verified for stage in self._stages)
        return max(staged, sum(job.bytes_kept for job in self._jobs))

    def snapshot(self) -> Snapshot:
        """The combined progress of all files."""
        now = self._jobs.snapshot()
        if self._beginning is not None and (begun := self._beginning.snapshot()) is not None:
            now = sum_snapshots([now, begun])
        if self._stages:
            staged = [stage.progress() for stage in self._stages]
            total, both = sum_snapshots(staged), now if len(self._jobs) else staged[-1]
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
        latest = "" if self._latest is None else self._latest.name
        directory = self._trees[0].path.name if self._trees and len(self._targets) == 1 else ""
        return replace(
            now,
            name=now.name or latest,
            asked=self._asked(),
            directory=directory,
            is_waiting=self._lock.is_waiting,
        )

    def _asked(self) -> tuple[str, ...]:
        """The sources of the latest file. During name lookup, the sources that the user named."""
        latest = self._latest
        sources = (
            latest.sources if latest is not None else self._options.sources | self._node.settings.sources
        )
        uses_lan = latest.uses_lan if latest is not None else self._uses_lan
        return (
            *(["the LAN"] if uses_lan else []),
            *map(str, (*sources.peers, *sources.trackers, *sources.origins)),
        )

    def summary(self, seconds: float) -> PullSummary:
        """The summary of the finished command."""
        pulls = [*(job.pull for job in self._jobs if job.pull is not None), *self._helpers]
        return PullSummary(
            files=self._planned or [PulledFile(job.wanted.oid, job.path, job.size) for job in self._jobs],
            tally=self.tally(),
            removed=self._originals.removed,
            set_aside=self._originals.set_aside,
            replaced=self._originals.replaced,
            seconds=seconds,
            notes=[
                *self._notes,
                *(note for each in self._scheme_pulls for note in each.notes),
                *(note for pull in pulls for note in pull.notes),
            ],
        )


def _is_in_work_tree(directory: Path) -> bool:
    return any((each / ".git").exists() for each in (directory, *directory.parents))


def _holds_tree(job: Job) -> bool:
    """Whether the blob pulled for a bare oid is a tree. Blocks."""
    is_bare = job.wanted.name == str(job.wanted.oid) and job.tree is None and not job.is_pointer
    if job.final is None or not is_bare or job.size > TREE_BYTES_MAX:
        return False
    with suppress(MegalfsError, OSError):
        return bool(Tree.decode(job.target.read_bytes()).entries)
    return False


def _is_web_directory(origin: str) -> bool:
    """Whether an origin is a web server that has files under their names, and so lacks trees."""
    return origin.startswith("http") and "{oid}" not in origin
