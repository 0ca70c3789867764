"""Runs the jobs of a command: small files in bulk, and the others a few at a time."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.modes import read_only_mode
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import run_all
from megalfs.engine.net.threads import StopSignal, look_at
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.at_once import FilesAtOnce
from megalfs.engine.pull.blob.blob import Pull, joinable_pulls
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.job import Job, is_small
from megalfs.engine.pull.lost_origins import LostOrigins, without_origins
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import (
    MegalfsError,
    NotFoundError,
    TemporaryError,
)

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.outcome import Outcome
    from megalfs.engine.pull.requesting import Requests
    from megalfs.engine.pull.small.small import SmallJobs


# Enough to hide the round trips of small files on a short link. One large file saturates the machine by itself.
PULLS_AT_ONCE = 4
# A short file from a distant server mostly waits for round trips. The Hub's clients also fetch eight at once.
SHORT_PULLS_AT_ONCE, SHORT_BYTES_MAX = 8, 8 << 20


class JobRunner:
    """Runs jobs until each is done or has its error."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        outcome: Outcome,
        requests: Requests,
        disk: FromDisk,
        stop: StopSignal,
    ) -> None:
        self._node = node
        self._options = options
        self._jobs = outcome.jobs
        self._notes = outcome.notes
        self._requests = requests
        self._disk = disk
        self._stop = stop
        self._slots = FilesAtOnce(node.peers, PULLS_AT_ONCE)
        self._short_slots = FilesAtOnce(node.peers, SHORT_PULLS_AT_ONCE)
        self._small: SmallJobs | None = None
        self._has_waited_in_vain = False  # for a source of some file
        self._lost = LostOrigins()
        self._skipped: list[Job] = []  # they failed without a request to their origins

    def tally(self) -> Tally:
        """The byte counts that belong to no single job."""
        return self._small.tally() if self._small else Tally()

    async def run(self) -> None:
        """Runs the jobs that have not ended yet."""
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
        self._jobs.recount()
        await run_all(map(self._run, failed))

    async def _run_small(self, jobs: Sequence[Job]) -> None:
        """Pulls small files in bulk. Files that no peer sends that way are pulled one by one."""
        from megalfs.engine.pull.small.small import SmallJobs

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
                # Another pull may have renamed a waiting file already.
                size = (job.named and job.wanted.size) or await look_at(os.path.getsize, job.target)
                job.done(size, tally := job.pull.tally())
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
        if len(jobs) < 2:
            return jobs
        from megalfs.engine.pull.small.in_memory import FILE_BYTES_MAX, FILES_MIN

        short = [
            job for job in jobs if self._is_short_download(job) and (job.wanted.size or 0) <= FILE_BYTES_MAX
        ]
        if len(short) < FILES_MIN:
            return jobs
        self._node.swarms.make_rng().shuffle(short)
        return list(dict.fromkeys([*short, *jobs]))

    def _request_of(self, job: Job) -> PullRequest:
        is_executable = job.is_executable is True
        request = self._requests.make(
            job.wanted, job.target, may_replace=partial(self._disk.make_way, job), is_executable=is_executable
        )
        # Thousands of small files may be lost together, and each would wait in turn.
        return replace(request, below=job.below, waits=not (self._has_waited_in_vain and is_small(job)))
