"""Finishes the jobs of small files together: from this disk first, then from peers in bulk, then from their URLs.

Blobs that no peer had are left to the ordinary pull of single files, which can wait, resume and explain failures.
"""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import socks
from megalfs.engine.net.tasks import to_the_end
from megalfs.engine.net.threads import look_at
from megalfs.engine.protocol.bulk import ANSWER_BYTES_MAX, OIDS_MAX
from megalfs.engine.protocol.tally import Fetched, Tally
from megalfs.engine.pull.lost_origins import LostOrigins
from megalfs.engine.pull.small.batch import Batch, Group, Stored
from megalfs.engine.pull.small.bulk import CONNECTIONS_MAX, BulkPull, BulkTarget, warn_unserved
from megalfs.engine.pull.small.in_memory import FILES_MIN, MemoryPull
from megalfs.engine.pull.small.local_group import LocalGroup
from megalfs.engine.pull.small.quick_offers import holders_among, promising
from megalfs.engine.store.batches import batches
from megalfs.engine.writing.write_group import NewFile
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from random import Random

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.from_disk import FromDisk
    from megalfs.engine.pull.job import Job
    from megalfs.engine.pull.request import PullRequest
    from megalfs.syntax.sources import Sources

# Other leechers would only delay a pull of two requests.
REFERRED_FILES_MIN, REFERRED_BYTES_MIN = 2 * OIDS_MAX, 2 * ANSWER_BYTES_MAX
HOLDER_S, MORE_HOLDERS_S = 2.0, 0.25  # the waits for the first offer among many peers, and for further ones
RUNS_MIN = 64
BESIDE_ORIGIN_S = 0.5  # how long a lost peer is retried if an origin has the files too


class SmallJobs:
    """Pulls jobs in bulk. `request_of` builds the request of a job."""

    def __init__(
        self,
        node: PeerNode,
        disk: FromDisk,
        request_of: Callable[[Job], PullRequest],
        may_replace: Callable[[Job], bool],
    ) -> None:
        self._node = node
        self._disk = disk
        self._request_of = request_of
        self._may_replace = may_replace
        self._pulls: list[BulkPull | MemoryPull] = []
        self._batch = Batch(node.store, node.settings, node.announcer, place=self._place, stored=self._stored)
        self._has_failed = False

    def tally(self) -> Tally:
        """Counts the blobs that arrived with wrong bytes. Each job counts its own correct bytes."""
        return Tally.sum(pull.tally for pull in self._pulls)

    async def run(self, jobs: Sequence[Job], contents: Mapping[Oid, bytes]) -> list[Job]:
        """Returns the jobs that are left because no peer had their blobs. `contents` are proven and need no peer."""
        await self.copy(await self._disk.stop.run(self._disk.prepare_missing, jobs))
        given = [job for job in jobs if not job.is_settled and job.wanted.oid in contents]
        for batch in batches(given, lambda job: job.wanted.oid):
            await self._batch.store([(job, Fetched(contents[job.wanted.oid])) for job in batch])
        wanted = [job for job in jobs if not job.is_settled]
        groups: dict[tuple[Sources, bool], list[Job]] = {}
        for job in wanted:  # a peer that is named for some files learns of no others
            groups.setdefault((job.wanted.sources, job.wanted.is_secret), []).append(job)
        for group in groups.values():
            await self._pull(group)
        return [job for job in wanted if not job.is_settled]

    async def copy(self, jobs: Sequence[Job]) -> list[Job]:
        """Finishes the jobs whose blobs are on this disk, and returns the others."""
        left: list[Job] = []
        for batch in batches(jobs, lambda job: job.wanted.oid):
            local = LocalGroup(self._node.store, self._disk.copy_reasons, durable=self._node.settings.durable)
            left += await self._disk.stop.run(local.run, batch, self._disk.settle)
        return left

    async def download(
        self,
        jobs: Sequence[Job],
        run_alone: Callable[[Job], Awaitable[None]],
        lost: LostOrigins,
        *,
        at_once: int,
    ) -> None:
        """Finishes most jobs of a data set. Each has its own URL, and its blob is not on this disk.

        Args:
            run_alone: the ordinary pull of one job.
        """
        if len(jobs) < FILES_MIN:
            return
        pull, batch, self._has_failed = MemoryPull(self._node), self._batch, False
        self._pulls.append(pull)

        async def fetch(job: Job) -> None:
            if self._has_failed or await look_at(
                os.path.lexists, job.target
            ):  # an old version, or another pull's file
                return
            if (fetched := await pull.fetch(request := self._request_of(job))) is None:
                await run_alone(job)
            else:
                if fetched.is_origin:
                    lost.delivered(request)
                batch.put((job, fetched), len(fetched.content))

        try:
            await batch.fetch(jobs, fetch, at_once=at_once, ahead=at_once)
        finally:
            pull.disconnect()
            await to_the_end(batch.flush())

    def _place(self, group: Sequence[tuple[Job, Fetched]]) -> Group:
        asked = [(job.wanted.oid, self._disk.wanted_reasons(job.wanted), each.readers) for job, each in group]
        return Group(
            [
                NewFile(
                    job.target,
                    job.wanted.oid,
                    fetched.content,
                    reasons,
                    job.is_executable is True,
                    lambda: False,
                    job.below,
                )
                for (job, fetched), reasons in zip(group, self._node.access.for_all(asked), strict=True)
            ]
        )

    async def _stored(self, group: Sequence[tuple[Job, Fetched]], stored: Stored) -> None:
        """The job of a file that was not written stays open. Its ordinary pull explains the failure."""
        written = [each for each in group if stored.is_placed and each[0].target not in stored.unwritten]
        self._has_failed |= len(written) < len(group)  # the disk may be full
        if written and stored.unrecorded is not None:
            warn_unserved(len(written), stored.unrecorded)

        def finish() -> None:
            for job, fetched in written:
                job.done(len(fetched.content), fetched.tally())
                if job.on_downloaded is not None:
                    job.on_downloaded()

        await self._disk.stop.run(finish)

    async def _pull(self, jobs: Sequence[Job]) -> None:
        request = self._request_of(jobs[0])
        node, last = self._node, jobs[-1].wanted.oid
        # Other leechers have the tree too, but only a seeder has the last file.
        asked = [last, *(job.tree or job.wanted.oid for job in jobs)]
        has_origins = bool(request.sources.origins) or all(
            self._request_of(job).located.origins for job in jobs
        )
        known = list(request.sources.peers)
        if any(each in node.settings.trackers for each in request.sources.trackers):
            known += await node.naming.stand_ins.members()
        has_sources = has_origins or bool(known)
        neighbours = await node.neighbours.wait(is_optional=has_sources) if request.uses_lan else []
        ask_trackers = partial(
            node.announcer.listed_peers, request.sources.trackers, asked, is_secret=request.is_secret
        )
        listed = await ask_trackers(is_optional=has_sources)
        may_need_tracker = request.sources.trackers and has_sources and not (listed or has_origins)
        if may_need_tracker and not await _holders(node, known, last):
            listed = await ask_trackers()
        peers = list(dict.fromkeys([*known, *neighbours, *listed]))
        if len(peers) > CONNECTIONS_MAX:
            holders = await _holders(node, peers, last)
            peers.sort(key=lambda peer: peer not in holders)  # a bulk pull uses only the first ones
        if has_origins:
            peers = await node.peers.dialler.without_overdue(peers[:CONNECTIONS_MAX])
        if not peers:
            return
        sizes = {job.wanted.oid: job.wanted.size for job in jobs if job.wanted.size is not None}
        is_large = len(sizes) > REFERRED_FILES_MIN or sum(sizes.values()) > REFERRED_BYTES_MIN
        referrers = (peers if node.settings.discover else listed) if is_large and not socks.server() else []
        if not referrers:
            sizes = _shuffled(sizes, node.swarms.make_rng())
        wait_s = min(request.wait_peers_s, BESIDE_ORIGIN_S) if has_origins else request.wait_peers_s
        targets_of = self._targets(jobs)
        pull = BulkPull(node, peers, sizes, targets_of, wait_s, has_origins=has_origins, referrers=referrers)
        self._pulls.append(pull)
        await pull.run()
        may_have_origin = request.sources.origins or request.located.origins or request.located.late
        if pull.desertion is not None and not may_have_origin:
            for job in jobs:  # or each of 10,000 files would wait for the lost peers again
                _done(job, pull.desertion)

    def _targets(self, jobs: Sequence[Job]) -> Callable[[Oid], list[BulkTarget]]:
        """Returns a function that builds the targets of a blob. All of them at once would take 450 bytes a file."""
        by_oid: dict[Oid, list[Job]] = {}
        for job in jobs:
            by_oid.setdefault(job.wanted.oid, []).append(job)

        def target(job: Job) -> BulkTarget:
            may_replace = partial(self._may_replace, job)
            return BulkTarget(
                job.target,
                self._disk.wanted_reasons(job.wanted),
                job.is_executable is True,
                job.below,
                may_replace,
                partial(_done, job),
            )

        return lambda oid: list(map(target, by_oid[oid]))


async def _holders(node: PeerNode, peers: Sequence[HostPort], oid: Oid) -> list[HostPort]:
    return await holders_among(
        node.peers, peers, oid, promising, search_s_max=HOLDER_S, more_s=MORE_HOLDERS_S
    )


def _shuffled(sizes: Mapping[Oid, int], rng: Random) -> dict[Oid, int]:
    """A different order for each node, so nodes can trade files without referrals. A run spans few directories."""
    oids, step = list(sizes), min(OIDS_MAX, 1 + len(sizes) // RUNS_MIN)
    runs = [oids[start : start + step] for start in range(0, len(oids), step)]
    rng.shuffle(runs)
    return {oid: sizes[oid] for run in runs for oid in run}


def _done(job: Job, result: str | MegalfsError) -> None:
    """Finishes a job. `result` is the sending peer, "" for a duplicate of another file, or an error."""
    if job.is_settled:
        return
    if isinstance(result, MegalfsError):
        job.error = result
    else:
        job.done(job.wanted.size or 0, result)
