"""Pulls many small files at once. One request asks a peer for hundreds of blobs, and files are written in groups.

Files that are already on this disk are found first, in one pass. The others are pulled together.

Each connection has a thread that requests blobs, checks every SHA-256 and queues the bytes. One writer thread writes
the queued files as a group (store/write_group.py), and adds files to the index while it is idle. Blobs that no peer had
are left to the ordinary pull of single files, which can wait, resume and explain failures.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.core.bulk import ANSWER_BYTES_MAX, BULK_BYTES_MAX, OIDS_MAX, BulkPlan
from megalfs.core.node_key import NodeKey
from megalfs.core.tally import Fetched, Tally
from megalfs.errors import IntegrityError, MegalfsError, SpaceError, TemporaryError
from megalfs.formats.hostport import HostPort
from megalfs.formats.ids import Oid
from megalfs.net.bulk import BULK_PATH, BulkConnection
from megalfs.net.http import BYTES_PER_S_MIN, TIMEOUT_S
from megalfs.node.pull.in_memory import FILES_MIN, MemoryPull, WriteQueue
from megalfs.node.pull.local_group import LocalGroup
from megalfs.node.pull.offers import node_url
from megalfs.node.threads import in_daemon_thread, wait_for_loop
from megalfs.store.batches import batches
from megalfs.store.write_group import NewFile, record_group, remove_left_behind, write_group

if TYPE_CHECKING:
    from megalfs.core.sources import Sources
    from megalfs.node.node import PeerNode
    from megalfs.node.pull.from_disk import FromDisk
    from megalfs.node.pull.job import Job
    from megalfs.node.pull.request import PullRequest
    from megalfs.store.blobs import HashedFile
    from megalfs.store.target import Directory

log = logging.getLogger(__name__)

# Two connections hide the time that a peer needs to read the blobs. More peers share the work.
CONNECTIONS_MIN = 2
CONNECTIONS_MAX = 8
# A group is written once it is large enough to justify a disk sync, or after GATHER_S without new blobs.
GROUP_FILES_MIN = 512
GROUP_BYTES_MIN = 8 << 20  # also the limit of the queue, so memory holds two groups
GATHER_S = 0.3
RECORDED_LATE_MAX = 8192  # files written but not indexed; after a kill they are hashed again
# The share of time spent on indexing. Transactions are slower in a large index, so each then covers more files.
RECORDING_SHARE = 0.1
# The backoff for a peer that had none of the requested blobs, or did not answer.
REST_S_MIN = 0.25
REST_S_MAX = 2.0
CUT_S_MAX = 0.5  # a thread that is still connecting cannot be interrupted, and ends by itself
# The duration of the slowest answer that a connection accepts. After this much silence, no answer will come.
SILENCE_S_MAX = TIMEOUT_S + (ANSWER_BYTES_MAX + BULK_BYTES_MAX) / BYTES_PER_S_MIN


class BulkTarget(Struct, frozen=True):
    """One destination of a blob.

    `done` is called with the sending peer, with "" if another destination already has the blob, or with an error.
    """

    path: Path
    is_executable: bool
    below: Directory | None
    may_replace: Callable[[], bool]
    done: Callable[[str | MegalfsError], None]


class BulkPull:
    """Pulls blobs from `peers`. `wanted` maps each blob to its destinations."""

    def __init__(
        self,
        node: PeerNode,
        peers: Sequence[HostPort],
        sizes: Mapping[Oid, int],
        wanted: Mapping[Oid, Sequence[BulkTarget]],
        wait_s: float,
        *,
        files_min: int = GROUP_FILES_MIN,
        names_first: bool = False,
        has_origins: bool = False,
    ) -> None:
        """
        Args:
            sizes: the size of each blob in bytes.
            wait_s: how long to retry a peer that does not answer.
            files_min: the smallest group that is written while more files arrive.
            names_first: the caller waits for the files and keeps its own copies, so syncing and indexing come later.
            has_origins: a server has the blobs too.
        """
        self._has_origins = has_origins
        self._names_first = names_first
        self._files_min = files_min
        self._loop = asyncio.get_running_loop()
        self.node = node
        self.peers = peers
        self._names = {peer: str(peer) for peer in peers}
        self.sizes = sizes
        self.wanted = wanted
        self.wait_s = wait_s
        self.tally = Tally()
        self._plan = BulkPlan(sizes, peers[:CONNECTIONS_MAX])
        self._changed = threading.Condition()
        self._ready: list[tuple[Oid, bytes, HostPort]] = []
        self._ready_bytes = 0
        self._stop = threading.Event()
        self._connections: list[BulkConnection] = []
        self._asking: Counter[HostPort] = Counter()  # connections to each peer
        self._sent_at: dict[HostPort, float] = {}  # the time of each peer's last blob
        self._full: SpaceError | None = None
        self._lost: dict[HostPort, TemporaryError] = {}

    @property
    def desertion(self) -> TemporaryError | None:
        """The error to report if all peers have stopped answering, else None."""
        if len(self._lost) < min(len(self.peers), CONNECTIONS_MAX):
            return None
        error = next(iter(self._lost.values()))
        return TemporaryError(f"no peer for {len(self._plan.leftover)} small files: {error}")

    async def run(self) -> list[Oid]:
        """Returns the blobs that no peer had. If cancelled, it ends its threads first."""
        work = asyncio.ensure_future(in_daemon_thread(self._run))
        try:
            await asyncio.shield(work)
        finally:
            if not work.done():
                self._end()
                await asyncio.gather(work, return_exceptions=True)
        return self._plan.leftover

    def _end(self) -> None:
        self._stop.set()
        for connection in self._connections:
            connection.cut()
        with self._changed:
            self._changed.notify_all()

    def _run(self) -> None:
        """The writer thread. Writes groups until all request threads have ended."""
        each = max(1, CONNECTIONS_MIN // max(1, len(self._plan.peers)))
        askers = []
        for peer in list(self._plan.peers) * each:
            connection = self._connect(peer)
            self._connections.append(connection)
            self._asking[peer] += 1
            askers.append(
                threading.Thread(
                    target=self._ask_all, args=(peer, connection), name="megalfs-bulk", daemon=True
                )
            )
        for asker in askers:
            asker.start()
        named: list[HashedFile] = []
        record_at = 0.0
        try:
            while group := self._next_group(askers):
                named += self._write(group)
                is_idle = not self._names_first and not self._is_worth_writing()
                now = time.monotonic()
                if (is_idle and now >= record_at) or len(named) >= RECORDED_LATE_MAX:
                    self._record(named)
                    record_at = now + (time.monotonic() - now) / RECORDING_SHARE
        finally:
            self._record(named)
            self._end()
            for asker in askers:
                asker.join(CUT_S_MAX)
        if self._full is not None:
            self._fail_rest(self._full)

    def _connect(self, peer: HostPort) -> BulkConnection:
        return BulkConnection(node_url(peer, BULK_PATH), self.node.key, self.node.limits.all_down)

    # --- asking --------------------------------------------------------------------------------------------

    def _ask_all(self, peer: HostPort, connection: BulkConnection) -> None:
        rest_s, patient_until_s = REST_S_MIN, time.monotonic() + self.wait_s
        try:
            while self._is_wanted(peer):
                try:
                    connection.open()  # connect first, so that an unreachable peer reserves no blobs
                    self._introduce(peer)
                    has_progressed = bool(oids := self._take(peer)) and self._ask(peer, connection, oids)
                except TemporaryError as error:
                    log.info("%s: %s", peer, error)
                    if time.monotonic() > patient_until_s:
                        self._give_up(peer, error)
                        return
                    has_progressed = False
                if has_progressed:
                    rest_s, patient_until_s = REST_S_MIN, time.monotonic() + self.wait_s
                else:
                    self._rest(rest_s)
                    rest_s = min(2 * rest_s, REST_S_MAX)
        except IntegrityError as error:
            log.warning("%s", error)
            self.tally.refused(str(peer))
            self._leave(peer)
        except MegalfsError as error:  # an older node, or one that refuses us
            log.info("%s: %s", peer, error)
            self._leave(peer)
        finally:
            connection.close()
            with self._changed:
                self._asking[peer] -= 1
                if not self._asking[peer]:
                    self._leave(peer)

    def _introduce(self, peer: HostPort) -> None:
        """Opens a session if there is none. Only that proves our cluster's secret to the peer."""
        if not self.node.cluster.is_alone:
            with suppress(MegalfsError, RuntimeError, CancelledError):  # the node may be closing
                wait_for_loop(self._loop, self.node.hub.connect(peer.host, peer.port), is_in_no_pool=True)

    def _leave(self, peer: HostPort) -> None:
        """Stops sending requests to a peer, on all its connections."""
        with self._changed:
            self._plan.gone(peer)
            self._changed.notify_all()

    def _give_up(self, peer: HostPort, error: TemporaryError) -> None:
        """Notes why a peer is lost, if this was the last connection to it."""
        with self._changed:
            if self._asking[peer] == 1:
                self._lost[peer] = error

    def _is_wanted(self, peer: HostPort) -> bool:
        with self._changed:
            return not self._stop.is_set() and not self._plan.is_done and peer in self._plan.peers

    def _take(self, peer: HostPort) -> list[Oid]:
        """The blobs to request next. Empty if the pull is done or no longer needs this peer."""
        with self._changed:
            while self._is_wanted(peer):
                if oids := self._plan.take(peer):
                    return oids
                if not self._changed.wait(SILENCE_S_MAX):
                    raise TemporaryError(f"no peer answered within {SILENCE_S_MAX:.0f} s")
        return []

    def _ask(self, peer: HostPort, connection: BulkConnection, oids: list[Oid]) -> bool:
        """Sends one request. Returns whether the next one may follow at once."""
        answered = came = 0
        try:
            for oid, content in connection.ask(oids):
                if content is not None and connection.readers:
                    self.node.inherit_readers(map(NodeKey.parse, connection.readers), oid)
                answered += 1
                came += content is not None
                self._take_in(peer, oid, content)
        finally:
            with self._changed:
                self._plan.unanswered(oids)
                self._changed.notify_all()
        return bool(came or (answered and self._delays_origin(peer)))

    def _delays_origin(self, peer: HostPort) -> bool:
        """Whether a pause would only delay the origin: no other peer sends blobs that this one could fetch."""
        since = time.monotonic() - REST_S_MAX
        with self._changed:
            return self._has_origins and all(
                at < since for other, at in self._sent_at.items() if other != peer
            )

    def _take_in(self, peer: HostPort, oid: Oid, content: bytes | None) -> None:
        with self._changed:
            # A blob of an unexpected size is left to the ordinary pull, which explains the error.
            if content is None or len(content) != self.sizes[oid]:
                self._plan.refused(peer, oid)
                return
            while self._ready_bytes >= GROUP_BYTES_MIN and not self._stop.is_set():
                self._changed.wait()
            self._plan.came(oid)
            self._sent_at[peer] = time.monotonic()
            was_worth_writing = self._is_worth_writing()
            self._ready.append((oid, content, peer))
            self._ready_bytes += len(content)
            if not was_worth_writing and self._is_worth_writing():
                self._changed.notify_all()

    def _rest(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._stop.is_set() or self._plan.is_done, seconds)

    # --- writing -------------------------------------------------------------------------------------------

    def _is_worth_writing(self) -> bool:
        return len(self._ready) >= self._files_min or self._ready_bytes >= GROUP_BYTES_MIN

    def _next_group(self, askers: Sequence[threading.Thread]) -> list[tuple[Oid, bytes, HostPort]]:
        """Waits until enough blobs are queued, and returns them. Empty if no more will arrive."""
        with self._changed:
            while not self._is_worth_writing() and not self._stop.is_set():
                is_over = self._plan.is_done or not any(asker.is_alive() for asker in askers)
                if is_over or (not self._changed.wait(GATHER_S) and self._ready):
                    break
            group, self._ready, self._ready_bytes = self._ready, [], 0
            self._changed.notify_all()
        return [] if self._stop.is_set() else group

    def _write(self, group: Sequence[tuple[Oid, bytes, HostPort]]) -> list[HashedFile]:
        files, targets = [], []
        for oid, content, peer in group:
            for index, target in enumerate(self.wanted[oid]):
                files.append(
                    NewFile(target.path, oid, content, target.is_executable, target.may_replace, target.below)
                )
                targets.append((target, "" if index else self._names[peer]))
            self.node.swarms.totals.bytes_received += len(content)
        durable = self.node.settings.durable and not self._names_first
        named, errors = write_group(self.node.store, files, durable=durable)
        for target, name in targets:
            why = errors.get(target.path) if errors else None
            target.done(name if why is None else why)
            if isinstance(why, SpaceError):
                self._full = why
                self._stop.set()
        return named

    def _record(self, named: list[HashedFile]) -> None:
        """Adds written files to the index, and clears the list."""
        _record(self.node, named, syncs=self.node.settings.durable and self._names_first)
        named.clear()

    def _fail_rest(self, error: SpaceError) -> None:
        """Fails all remaining files because the disk is full. No other source needs to be asked."""
        for targets in self.wanted.values():
            for target in targets:
                target.done(error)
        self._plan.leftover.clear()


RUNS_MIN = 64
# Trackers are asked about this many blobs. A peer with a directory's tree or some of its files likely has them all.
ORACLES = 4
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

    def tally(self) -> Tally:
        """Counts the blobs that arrived with wrong bytes. Each job counts its own correct bytes."""
        return Tally.sum(pull.tally for pull in self._pulls)

    async def run(self, jobs: Sequence[Job], contents: Mapping[Oid, bytes]) -> list[Job]:
        """Returns the jobs that are left because no peer had their blobs. `contents` are proven and need no peer."""
        await asyncio.to_thread(remove_left_behind, self._node.store.root)
        lacking = await asyncio.to_thread(self._disk.prepare_missing, jobs)
        lacking.update(await self.copy([job for job in jobs if job not in lacking]))
        given = [job for job in jobs if job in lacking and job.wanted.oid in contents]
        for batch in batches(given, lambda job: job.wanted.oid):
            await asyncio.to_thread(self._write, [(job, Fetched(contents[job.wanted.oid])) for job in batch])
        wanted = [job for job in jobs if job in lacking and not job.is_settled]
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
            local = LocalGroup(self._node.store, durable=self._node.settings.durable)
            left += await asyncio.to_thread(local.run, batch, self._disk.settle)
        return left

    async def download(
        self, jobs: Sequence[Job], run_alone: Callable[[Job], Awaitable[None]], *, at_once: int
    ) -> None:
        """Finishes most jobs of a data set. Each has its own URL, and its blob is not on this disk.

        Args:
            run_alone: the ordinary pull of one job.
        """
        if len(jobs) < FILES_MIN:
            return
        waiting, pull = deque(jobs), MemoryPull(self._node)
        self._pulls.append(pull)

        async def write(group: list[tuple[Job, Fetched]]) -> None:
            await asyncio.to_thread(self._write, group)
            if not all(job.is_settled for job, _ in group):
                waiting.clear()  # the disk may be full

        async def work() -> None:
            while waiting and not queue.is_full:
                job = waiting.popleft()
                if os.path.lexists(job.target):  # an old version, or the file of another pull
                    continue
                if (fetched := await pull.fetch(self._request_of(job))) is None:
                    await run_alone(job)
                else:
                    queue.put((job, fetched), len(fetched.content))

        queue = WriteQueue(write)
        while waiting:
            try:
                await asyncio.gather(*(work() for _ in range(at_once)))
            finally:
                pull.disconnect()
                await queue.flush()

    def _write(self, group: Sequence[tuple[Job, Fetched]]) -> None:
        """Writes and records files. The job of a file that fails stays open. Blocks."""
        files = [
            NewFile(
                job.target,
                job.wanted.oid,
                fetched.content,
                job.is_executable is True,
                lambda: False,
                job.below,
            )
            for job, fetched in group
        ]
        named, errors = write_group(self._node.store, files, durable=self._node.settings.durable)
        _record(self._node, named, syncs=False)
        for job, fetched in group:
            if job.target not in errors:
                job.done(len(fetched.content), fetched.tally())
        self._node.announcer.wake()

    async def _pull(self, jobs: Sequence[Job]) -> None:
        request = self._request_of(jobs[0])
        asked = [job.tree or job.wanted.oid for job in jobs]
        peers = await find_peers(
            self._node, request.sources, asked, uses_lan=request.uses_lan, is_secret=request.is_secret
        )
        if not peers:
            return
        wanted: dict[Oid, list[BulkTarget]] = {}
        for job in jobs:
            may_replace = partial(self._may_replace, job)
            target = BulkTarget(
                job.target, job.is_executable is True, job.below, may_replace, partial(_done, job)
            )
            wanted.setdefault(job.wanted.oid, []).append(target)
        sizes = {job.wanted.oid: job.wanted.size for job in jobs if job.wanted.size is not None}
        # Each node pulls in a different order, so nodes can trade files. A run spans few directories.
        oids, step = list(sizes), min(OIDS_MAX, 1 + len(sizes) // RUNS_MIN)
        runs = [oids[start : start + step] for start in range(0, len(oids), step)]
        self._node.swarms.make_rng().shuffle(runs)
        sizes = {oid: sizes[oid] for run in runs for oid in run}
        has_origins = bool(request.sources.origins) or all(
            self._request_of(job).located.origins for job in jobs
        )
        wait_s = min(request.wait_peers_s, BESIDE_ORIGIN_S) if has_origins else request.wait_peers_s
        pull = BulkPull(self._node, peers, sizes, wanted, wait_s, has_origins=has_origins)
        self._pulls.append(pull)
        await pull.run()
        if pull.desertion is not None and not request.sources.origins and not request.located.origins:
            for job in jobs:  # or each of 10,000 files would wait for the lost peers again
                _done(job, pull.desertion)


async def find_peers(
    node: PeerNode, sources: Sources, asked: Iterable[Oid], *, uses_lan: bool, is_secret: bool = False
) -> list[HostPort]:
    """The peers that may have small blobs: named peers, LAN neighbours, and those that trackers list.

    Trackers are asked about a sample of the blobs.
    """
    peers = dict.fromkeys(sources.peers)
    if uses_lan:
        peers |= dict.fromkeys(await node.neighbours.wait())
    oids = list(dict.fromkeys(asked))
    sample = oids[:: max(1, len(oids) // ORACLES)]

    async def ask(tracker: str, oid: Oid) -> list[HostPort]:
        try:
            if await node.announcer.may_ask(tracker, is_secret=is_secret):
                return await node.announcer.ask(tracker, oid)
        except MegalfsError as error:
            log.info("tracker %s: %s", tracker, error)
        return []

    for listed in await asyncio.gather(
        *(ask(tracker, oid) for tracker in sources.trackers for oid in sample)
    ):
        peers |= dict.fromkeys(listed)
    return list(peers)


def _record(node: PeerNode, named: Sequence[HashedFile], *, syncs: bool) -> None:
    """As `record_group`, but a failure is only logged, since the files are there."""
    try:
        record_group(node.store, named, syncs=syncs)
    except MegalfsError as error:
        log.warning("%d small files were written, but are not served: %s", len(named), error)


def _done(job: Job, result: str | MegalfsError) -> None:
    """Finishes a job. `result` is the sending peer, "" for a duplicate of another file, or an error."""
    if job.is_settled:
        return
    if isinstance(result, MegalfsError):
        job.error = result
        return
    size = job.wanted.size or 0
    job.done(size, Tally(by_peer={result: size}) if result else Tally(bytes_reused=size))
