"""Pulls one `hf://` target: makes a job for each file that its source lists, at the target's destination.

A large file is a blob: the Hub lists its oid, and acts as an origin. Small files have only a git id, so they are read
while the jobs are made.

Limits:

- With `HF_HUB_OFFLINE`, a pull ignores `hub_caches`, as the Hub's clients do. An interrupted update of `-o DIR`
  needs a source for the rest.
- Machines that ask for a file below 4 MiB at the same moment each take it from the Hub. `pull` and `keep` mostly
  avoid that from 100 such LFS files on. Let one machine fetch the data set first.
- The unfinished files of a killed task stay if other machines finish the model. Pull again on the machine of the
  killed task.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.takeover import remove_overtaken
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import POINTER_SIZES, IncompleteError, Verdict, is_index, lacks_as_model
from megalfs.engine.net.threads import StopSignal, each_in_daemon_thread
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.job import Job, Jobs
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import MegalfsError, PolicyError
from megalfs.hub.cache.unsynced import marked_in, recover
from megalfs.hub.core.values import HfFile, is_provisional, xet_only_error
from megalfs.hub.pull.into_cache import IntoCache
from megalfs.hub.pull.into_directory import IntoDirectory
from megalfs.hub.pull.into_file import IntoFile, names_file
from megalfs.hub.pull.reasons import HfReasons
from megalfs.hub.pull.source import HfSource
from megalfs.hub.pull.target import HfAccess

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Snapshot
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions, Stage
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.excerpt import Share
    from megalfs.hub.pull.destination import Destination
    from megalfs.hub.pull.target import HfListing, HfTarget


READ_AT_ONCE = 8  # small files: a model has some dozen, and each costs a round trip or two


class HfPull:
    """A `SchemePull`. Methods block."""

    _source: HfSource
    _reasons: HfReasons
    _destination: Destination

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        target: HfTarget,
        dest: Path | None,
        access: HfAccess,
        share: Share,
        originals: Originals,
    ) -> None:
        """
        Args:
            dest: a directory or a file, or None for the cache.
        """
        self.notes: list[str] = []
        self.stage: Stage | None = None
        self.stop = StopSignal()  # `begin` then writes no further file
        self._node = node
        self._options = options
        self._target = target
        self._dest = dest
        self._access = access
        self._share = share
        self._originals = originals
        self._jobs: list[tuple[HfFile, Job]] = []
        self._bytes_total = 0
        self._read = Jobs()  # the small files that `begin` has written so far

    def look_up(self) -> None:
        """Asks the Hub for the list of files, which also tells whether DEST is a file.

        Raises:
            MegalfsError: the Hub refuses or is unavailable, or there is no such file.
        """
        node, options, dest = self._node, self._options, self._dest
        if dest is None:
            self._list(None)
            self._destination = IntoCache(
                node.store, node.settings, options, self._source, self._originals, self.stop
            )
            return
        if not (options.is_dest_directory or self._share) and names_file(self._target, dest):
            self._list(None)
            if self._source.is_single():  # else the path is a folder of the model
                self._destination = IntoFile(node.store, node.settings, self._source, self._originals, dest)
                return
        self._list(real_path(dest))
        self._destination = directory = IntoDirectory(
            node,
            options,
            self._source,
            self._originals,
            self.stop,
            typed=dest,
            selection=self._selection(),
            share=self._share,
            may_give_out=self._reasons.may_give_out,
        )
        self.notes = directory.notes

    def _list(self, directory: Path | None) -> None:
        source = self._source = HfSource(self._node, self._options, self._target, directory, self._access)
        source.look_up()
        self._reasons = HfReasons(self._node.store, self._node.settings, self._node.access, source)
        self._check_whole()
        self.stage = None
        if not self._share and any(file.is_xet_only for file in source.listing.files):
            from megalfs.hub.pull.xet_v2 import XetStage

            place = directory or source.access.cache.directory
            self.stage = XetStage(
                self._node, self._options, source.access.hub, source.listing, place, self._staged
            )

    def _verdict(self) -> Verdict:
        """Whether the model is whole, as far as the files that have arrived tell."""
        source = self._source
        if self._options.allows_part or source.repo.kind != "models":
            return Verdict()
        places = {file.path: job.target for file, job in self._jobs if job.final is not None}
        sizes = {file.path: file.size for file in source.listing.all_files}
        is_unlisted = is_provisional(source.listing.all_files) and not source.is_single()
        verdict = judge_files(sizes, places.get, source.selects)
        has_read = bool(self._jobs) or not any(map(is_index, sizes))  # an index tells more
        if (
            is_unlisted
            and has_read
            and not verdict.faults
            and (lack := lacks_as_model(sizes, source.selects))
        ):
            return Verdict((f"the Hub's list is unavailable, and the caches have no {lack}",))
        return verdict

    def _check_whole(self) -> None:
        self._verdict().check(self._source.repo.path)

    def _selection(self) -> str:
        """What the user has asked for. A later pull removes only the files of an equal selection."""
        target, access = self._target, self._access
        chosen = access.include, access.exclude, access.keeps_dropped
        return repr((target.repo.path, target.revision, target.pattern, *chosen))

    def _staged(self, listing: HfListing) -> None:
        pairs = zip(listing.files, self._source.listing.files, strict=True)
        self._reasons.note_unlisted({new.oid for new, old in pairs if new != old})
        self._source.take_oids(listing)

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Reports the files that are in the way."""
        self._destination.check(conflicts, is_alone=is_alone)

    def begin(self) -> list[Job]:
        """Reads the small files of the list; the large ones are left to be pulled.

        Raises:
            MegalfsError: the Hub refuses or is unavailable, or a target may not be replaced.
        """
        source, listing = self._source, self._source.listing
        files = self._destination.allowed(listing.files)
        if is_provisional(listing.all_files) and not (source.is_single() or source.access.is_offline):
            self.notes.append(f"{source.repo.path} may have more files: the Hub's list is unavailable")
        source.begin(files)
        self._search_caches(files)
        made, files = self._destination.begin(files)
        self._bytes_total = sum(file.size for file in files)
        # Only missing small files need the network now. For the others, threads would compete for the interpreter.
        missing = [file for file in files if file.oid is None and source.cached(file) is None]
        jobs = each_in_daemon_thread(self._counted_job, missing, at_once=READ_AT_ONCE)
        read = dict(zip(missing, jobs, strict=True))
        self._jobs = [(file, read.get(file) or self._job(file)) for file in files]
        jobs = [job for _, job in self._jobs] + made
        for update in {job.update for job in jobs if job.update is not None}:
            update.cover(jobs)
        # An excerpt sets its readers once it has an oid.
        self._reasons.apply(listing.commit, [job for job in jobs if job.error is None and job.pull is None])
        self._reasons.record([job for job in jobs if job.final is not None])
        self._check_whole()
        return jobs

    def snapshot(self) -> Snapshot | None:
        """The progress of the small files that `begin` writes."""
        return replace(self._read.snapshot(), bytes_total=self._bytes_total) if len(self._read) else None

    def judge(self) -> None:
        """A large index arrives with the weights, and so do their headers. An earlier version outlasts their faults."""
        verdict, name = self._verdict(), self._source.repo.path
        try:
            verdict.check(name)
            self.notes += verdict.warnings(name)
        except IncompleteError as error:
            for file, job in self._jobs:
                is_at_fault = (
                    is_index(file.path) or file.size in POINTER_SIZES or file.path in verdict.defects
                )
                if file.oid and is_at_fault:
                    job.error = job.error or error

    def finish(self) -> None:
        """Completes the destination with the files that have arrived."""
        done = [(job.target, job.wanted.oid) for _, job in self._jobs if job.final is not None]
        remove_overtaken(done, self._node.store.root.owner())
        self._destination.finish(self._jobs)

    def _search_caches(self, files: Iterable[HfFile]) -> None:
        """Offers the copies in this machine's caches to the jobs, apart from those that a power cut has damaged."""
        source = self._source
        if not source.found.would_wait(source.repo):
            folder = source.access.cache.directory / source.repo.folder
            recover(self._node.store, marked_in([folder]), self.stop.go_on)
        for file in files:
            source.found.look_for(source.repo, source.listing.commit.id, file)

    def _counted_job(self, file: HfFile) -> Job:
        self._read.extend([job := self._job(file)])
        return job

    def _job(self, file: HfFile) -> Job:
        """The job for a file. An impossible file gets a failed job, so that the other files still arrive."""
        self.stop.go_on()
        if (error := self._fault(file)) is not None:
            shown = escape_for_terminal(file.path)
            wanted = Wanted(oid=file.oid or Oid(bytes(32)), name=shown)
            return Job(wanted, Path(shown), is_pointer=False, error=error)
        was_found = file.oid is None and not self._reasons.may_give_out and self._source.is_found(file)
        job = self._destination.job(file)
        if was_found:
            self._reasons.small_found.add(job.wanted.oid)
        return job

    def _fault(self, file: HfFile) -> MegalfsError | None:
        if (fault := file.fault()) is not None:
            shown = escape_for_terminal(file.path)
            return PolicyError(f"the name '{shown}' is refused: {fault}", hint="--exclude leaves it out")
        return xet_only_error(self._source.repo, file) if file.is_xet_only else self._destination.fault(file)
