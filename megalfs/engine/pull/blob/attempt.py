"""Tries one manifest of a blob: joins its swarm, fills the partial, reuses local chunks, and runs the proof.

An attempt ends in one of four ways: the file is complete and proven, the manifest is refuted, no source offers the
missing pieces, or this machine fails. Only the first touches the target. The partial outlives an attempt, so the next
attempt keeps every piece that both manifests list.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.takeover import named_after
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.retries import LONG
from megalfs.engine.net.tasks import Tasks, to_the_end
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.net.web.http import RETRY_AFTER_S_MAX, shown_url
from megalfs.engine.net.web.webseed import PausingLink
from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.protocol.messages import PeerAddress
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.growing_prover import GrowingProver
from megalfs.engine.pull.blob.prover import Prover
from megalfs.engine.pull.blob.source_check import SourceCheck
from megalfs.engine.pull.core.plan import AttemptView
from megalfs.engine.pull.core.ranking import Candidate, PeerAnswer
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.driver import SwarmDriver
from megalfs.engine.writing.partial import Partial
from megalfs.engine.writing.reuse import ReusePlan, copy, plan
from megalfs.errors import BusyError, MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.access import Arrival
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

# A kill loses the bytes received since the last flush: at most 2 % of a steady pull's bytes, and at most 0.2 s.
FLUSH_INTERVAL_S_MIN = 0.02
FLUSH_INTERVAL_S_MAX = 0.2
FLUSH_SHARE = 0.02
FLUSH_RATE_MAX = (
    100e6  # faster pulls only keep the limit in seconds, since flushes would take half of the loop's time
)
# A pull that takes longer than this stores its manifest. A resumed pull can then recognise its chunks even if only a
# plain HTTP server is left.
NOTE_MANIFEST_S = 0.5
# The time allowed for peers to announce their pieces, before an origin is asked.
ORIGIN_PATIENCE_S = 1.0
# Nodes must find each other before one of them can read the origin for all. The wait grows with the file's size, as
# does the cost of reading it twice at a few hundred MB/s.
FIND_BYTES_PER_S = 64 << 20
FIND_READ_S = 0.25  # the limit while a client waits for the bytes
EXCHANGED_MAX = 200
READABLE_CHUNKS_MAX = 128  # chunks examined in one call of `readable`
RECONNECT_S_MIN = 0.5
RECONNECT_S_MAX = 8.0
# A peer that offers the blob counts as unusable after this many joins in a row without progress. A dial that gets
# no session does not count: that peer is away, and the plan limits the wait for it.
DIAL_FAILURES_MAX = 3


class Outcome(Enum):
    """How an attempt ended."""

    PROVEN = "proven"
    REFUTED = "refuted"
    STARVED = "starved"


class _Dial(Struct):
    """The reconnection state of one peer."""

    task: asyncio.Task[None] | None = None
    pause_s: float = RECONNECT_S_MIN
    not_before: float = 0.0
    failures: int = 0  # joins in a row without progress
    is_away: bool = False  # the peer's latest answer was not an offer
    deferred_at: float | None = None  # set if the peer is expected to dial first


class PartialSink:
    """Writes the lanes' bytes to the partial. A write error ends the attempt, and is not blamed on the peer.

    One lane writes at a time, since the kernel serialises writes to one file and a second writer would spin. Nothing is
    written after `close`, since the descriptor may belong to another file by then.
    """

    def __init__(self, manifest: Manifest, partial: Partial, failed: Callable[[MegalfsError], None]) -> None:
        assert partial.proofs is not None
        self.manifest = manifest
        self.proofs = partial.proofs
        self._partial = partial
        self._failed = failed
        self._writing = threading.RLock()
        self._is_closed = False
        self._error: MegalfsError | None = None

    def write(self, offset: int, buffer: memoryview) -> None:
        """Writes verified bytes; drops them when the pull has ended."""
        with self._writing:
            if self._error is not None:
                raise self._error
            if self._is_closed:
                return
            try:
                self._partial.write(offset, buffer)
            except MegalfsError as error:
                self._error, self._is_closed = error, True
                self._failed(error)
                raise

    def write_pieces(self, run: Run, buffer: memoryview, claims: Sequence[bytes] | None) -> None:
        """See `Sink`."""
        with self._writing:
            if not self._is_closed:
                self._partial.record_pieces(run, buffer, claims)
            self.write(self.manifest.offsets.data[run.first], buffer)

    def is_closed(self) -> bool:
        """Whether the pull has ended."""
        return self._is_closed

    def close(self) -> None:
        """Stops writing. Waits for a write in progress, which covers at most one granule."""
        self._is_closed = True
        with self._writing:
            pass


class Attempt:
    """Runs on the event loop, and calls `changed` whenever the result of `outcome` may have changed."""

    def __init__(
        self,
        node: PeerNode,
        candidate: Candidate,
        manifest: Manifest,
        partial: Partial,
        *,
        is_shared: bool,
        arrival: Arrival,
        callers: Collection[bytes] = (),
        changed: Callable[[], None],
        came: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            came: called when pieces are in the partial.
            callers: instance ids of nodes that have the blob and dial us: we join the sessions that they opened.
        """
        self.candidate = candidate
        self.manifest = manifest
        self.partial = partial
        self.error: MegalfsError | None = None
        self._node = node
        self._callers = callers
        self._changed = changed
        self._came = came
        self._loop = asyncio.get_running_loop()
        self._stop = StopSignal()
        self._local: threading.Thread | None = None
        self._withheld = Bitfield(manifest.chunk_count)  # see `_withhold`
        self._sink = PartialSink(manifest, partial, self._failed)
        self.source = OpenBlob(os.dup(partial.fd), manifest.oid, partial.target)
        self.exchanged: list[HostPort] = []  # peers of this swarm, from peer exchange
        self._dials: dict[HostPort, _Dial] = {}
        self._arrival = arrival
        self._check: SourceCheck | None = None
        self._hopeful: set[int] = set()  # sessions whose check is running or has passed
        self._answers = Tasks()  # to uninvited peers
        self._origins: set[str] = set()
        self._link: PausingLink | None = None  # of a growing blob's only origin
        self._limit_s_max = LONG.asked_s_max
        self._flusher: asyncio.Task[None] | None = None
        self._started_at = self._progress_at = self._loop.time()
        self._find_s = min(ORIGIN_PATIENCE_S, manifest.size / FIND_BYTES_PER_S)
        self._spare_origin_s = 0.0
        self._flush_s_min = FLUSH_INTERVAL_S_MIN
        is_trusted = candidate.trusted_by is not None and node.settings.proof == "auto"
        self.prover: Prover | GrowingProver | None = None
        if isinstance(manifest, Growing):
            self.prover = GrowingProver(manifest, self.source.fileno, self._settled)
        elif not is_trusted:
            self.prover = Prover(manifest, self.source.fileno, self._settled)
        self.driver = SwarmDriver(
            node.peers,
            manifest,
            have=Bitfield(manifest.parts.count),
            source=self.source,
            bases=node.swarms.bases(manifest),
            may_read=node.may_read,
            labels=node.swarms.labels,
            params=SwarmParams(
                from_end=candidate.trusted_by is None and not isinstance(manifest, Growing),
                upload_slots=node.settings.upload_slots if is_shared else 0,
            ),
            rng=node.swarms.make_rng(),
            sink=self._sink,
            arrival=self,
            withdrawn=node.swarms.withdrawn,
            exchanges=node.settings.discover,
        )

    def read_along(self) -> None:
        """A client reads the file while it arrives: pieces are fetched in order, and the origin is asked sooner."""
        self.driver.swarm.read_along(True)
        self._find_s = min(self._find_s, FIND_READ_S)
        self._spare_origin_s = SwarmParams().spare_origin_s if self.candidate.is_vouched else 0.0
        self._limit_s_max = RETRY_AFTER_S_MAX  # after a longer one, the client gets the 429 and waits itself
        self._flush_s_min = FLUSH_INTERVAL_S_MAX  # the download survives a killed client
        self.end_search_on_time()

    def end_search_on_time(self) -> None:
        """Wakes the pull when the time for finding other nodes has passed."""
        self._loop.call_later(self._find_s, self._changed)

    async def start(self, extra_paths: Sequence[Path]) -> None:
        """Reserves the pieces that this disk already has, and joins the swarm."""
        if self.prover is not None:
            self.prover.start()
        if isinstance(self.manifest, Growing):
            self._check = await self._stop.run(
                SourceCheck,
                self._node.settings,
                self._node.cluster,
                self._node.calls,
                self._node.access,
                self._arrival,
            )
        kept, noted, begun = self.partial.have.runs(), self.partial.candidates.runs(), self.partial.begun()
        wanted = Bitfield.full(self.manifest.chunk_count)
        for first, count in (*kept, *noted):
            wanted.remove(first, count)
        for run in begun:
            for stretch in self.manifest.parts.within_chunks(*run):
                wanted.remove(stretch.chunk, 1)
        reuse = await self._stop.run(
            plan,
            self.manifest,
            self._node.store,
            extra_paths,
            wanted=wanted,
            should_stop=self._stop.is_set,
        )
        closed, shared = await self._stop.run(reuse.split, self._has_fewer_readers)
        if closed.chunks.count and self.prover is None:
            self.prover = Prover(self.manifest, self.source.fileno, self._settled)
            self.prover.start()
        self.driver.bases.here = await self._stop.run(
            self._node.swarms.catalogue.similar, self.manifest, named_after(self.partial.target)
        )
        of_chunks = self.manifest.parts.of_chunks
        for run in begun:
            self.driver.swarm.reserve(*run)
        for run in (*noted, *reuse.chunks.runs()):
            self.driver.swarm.reserve(*of_chunks(*run))
        for run in kept:
            self.driver.found(*of_chunks(*run))
        if begun or noted or reuse.chunks.count:
            self._local = threading.Thread(
                target=self._reuse_local, args=(begun, shared, closed), name="megalfs-local", daemon=True
            )
            self._local.start()
        self._flusher = asyncio.create_task(self._flush())
        self._node.swarms.add_pull(self.driver, self.source)
        if self.manifest.chunk_count == 0 and self.prover is None:
            self._changed()

    def _has_fewer_readers(self, path: Path) -> bool:
        """Whether this node would give the blob to a key that may not read a file. Blocks."""
        node = self._node
        return node.settings.share and node.access.has_fewer_readers(
            node.store.oid_at(path), self.manifest.oid
        )

    def _reuse_local(self, begun: list[Run], shared: ReusePlan, closed: ReusePlan) -> None:
        """Rechecks the bytes that an earlier run left, then copies chunks from other files. Runs in a thread."""
        of_chunks = self.manifest.parts.of_chunks

        def tell(is_good: bool, run: Run) -> None:
            self._node.peers.lanes.post(self.driver.found if is_good else self.driver.not_found, *run)

        def share(first: int, count: int) -> None:
            self.partial.mark(first, count)
            tell(True, of_chunks(first, count))

        def withhold(first: int, count: int) -> None:
            self._node.peers.lanes.post(self._withhold, first, count)

        try:
            for run, is_good in self.partial.recheck(should_stop=self._stop.is_set):
                tell(is_good, of_chunks(*run))
            for run, is_good in self.partial.recheck_parts(begun):
                tell(is_good, run)
            for reuse, on_verified in (shared, share), (closed, withhold):
                copy(
                    reuse,
                    self.partial,
                    on_verified=on_verified,
                    on_failed=lambda first, count: tell(False, of_chunks(first, count)),
                    should_stop=self._stop.is_set,
                )
        except MegalfsError as error:
            if not self._stop.is_set():
                self._failed(error)

    # --- what others report ------------------------------------------------------------------------------

    def stored(self, first: int, count: int) -> None:
        """Records verified pieces in the partial, and reports newly complete chunks to the prover."""
        parts, have = self.manifest.parts, self.driver.swarm.have
        for stretch in parts.stretches(first, count):
            if stretch.chunks:
                self._stored_chunks(stretch.chunk, stretch.chunks)
            elif have.has_all(*parts.of_chunks(stretch.chunk, 1)):
                self._stored_chunks(stretch.chunk, 1)
            else:
                self.partial.mark_parts(stretch)
        self._progress_at = self._loop.time()
        if self._link is not None:
            self._link.progressed()
        self._came()

    def readable(self, offset: int, keys: Set[NodeKey]) -> int:
        """How many bytes from `offset` on may be sent to a client that verifies nothing.

        Args:
            keys: the trusted keys, in addition to our own.
        """
        manifest = self.manifest
        if offset >= manifest.size:
            return 0
        is_growing = isinstance(manifest, Growing)
        is_proven = self.prover is not None and self.prover.proof.proven_from <= offset
        if not (
            is_growing or is_proven or self.candidate.is_vouched or self.candidate.trusted_by is not None
        ):
            return 0
        offsets = manifest.offsets.data
        first = bisect_right(offsets, offset) - 1
        end = self.partial.have.next_missing(first)
        if isinstance(manifest, Growing) and not is_proven:
            end = min(end, first + READABLE_CHUNKS_MAX)
            end = manifest.signed_until(first, end, lambda key: key in keys or self._node.cluster.has(key))
        return max(0, offsets[end] - offset)

    def _stored_chunks(self, first: int, count: int) -> None:
        self.partial.mark(first, count)
        if self.prover is not None and not self.prover.proof.is_proven:
            self.prover.on_disk(first, count, is_last=self._is_all_written)

    def _withhold(self, first: int, count: int) -> None:
        """Gives chunks from a file with fewer readers to the prover alone, since a false manifest may name them.

        The partial does not record them, so a later pull copies them again.
        """
        assert self.prover is not None
        self._withheld.add(first, count)
        self._progress_at = self._loop.time()
        self.prover.on_disk(first, count, is_last=self._is_all_written)

    @property
    def _is_all_written(self) -> bool:
        return self.partial.have.count + self._withheld.count >= self.manifest.chunk_count

    def completed(self) -> None:
        """Every piece is in the partial."""
        self._changed()

    def source_lost(self) -> None:
        """A source disconnected."""
        self._changed()

    def defers(self, session: Session) -> bool:
        """See `Arrival`."""
        if self._needs_check:
            self._answers.start(self._answer(session))
        return self._needs_check

    @property
    def _needs_check(self) -> bool:
        return self._check is not None and self._check.is_needed and not self.driver.swarm.is_complete

    async def _accepts(self, session: Session) -> bool:
        is_member = self.manifest.id in session.joins_sent
        if self._check is None or is_member or not self._needs_check:
            return True
        self._hopeful.add(session.id)
        if not (is_accepted := await self._check.accepts(session)):
            self._hopeful.discard(session.id)
        return is_accepted

    async def _answer(self, session: Session) -> None:
        is_accepted = False
        try:
            is_accepted = await self._accepts(session)
        finally:  # a pull that completes meanwhile cancels this task, and keeps seeding
            self.driver.answer(session, is_accepted=is_accepted or self.driver.swarm.is_complete)

    def _settled(self) -> None:
        self._node.peers.lanes.post(self._release)

    def _release(self) -> None:
        """The proof has ended. If it holds, the withheld chunks join the others."""
        if self.prover is not None and self.prover.proof.is_proven and not self._stop.is_set():
            withheld, self._withheld = self._withheld, Bitfield(self.manifest.chunk_count)
            for run in withheld.runs():
                self.driver.found(*self.manifest.parts.of_chunks(*run))
        self._changed()

    def _failed(self, error: MegalfsError) -> None:
        self._node.peers.lanes.post(self._fail, error)

    def _fail(self, error: MegalfsError) -> None:
        self.error = self.error or error
        self._changed()

    async def _flush(self) -> None:
        started_at, is_noted = self._loop.time(), False
        while True:
            lasts_s = self._loop.time() - started_at
            if lasts_s > NOTE_MANIFEST_S and not is_noted and not isinstance(self.manifest, Growing):
                is_noted = True
                with contextlib.suppress(MegalfsError):
                    await asyncio.to_thread(self._node.store.manifests.note, self.manifest)
            is_fast = self.driver.swarm.rate_in(self._loop.time()) > FLUSH_RATE_MAX
            pause_s = FLUSH_INTERVAL_S_MAX if is_fast else FLUSH_SHARE * lasts_s
            await asyncio.sleep(min(max(pause_s, self._flush_s_min), FLUSH_INTERVAL_S_MAX))
            self._node.peers.lanes.catch_up()
            try:
                await to_the_end(asyncio.to_thread(self.partial.flush))
            except BusyError as error:
                self._fail(error)
                return

    # --- sources -------------------------------------------------------------------------------------------

    def hear(self, answers: Mapping[HostPort, PeerAnswer]) -> None:
        """Notes the peers' latest answers. A peer that offers the blob again starts afresh, and is dialled at once."""
        for address, dial in self._dials.items():
            answer = answers.get(address, PeerAnswer.ASKING)
            if dial.is_away and answer is PeerAnswer.OFFERS:
                dial.failures, dial.pause_s, dial.not_before = 0, RECONNECT_S_MIN, 0.0
            dial.is_away = answer not in {PeerAnswer.ASKING, PeerAnswer.OFFERS}

    def recruit(
        self,
        peers: Sequence[HostPort],
        *,
        origins: Mapping[str, Mapping[str, str]],
        may_meet_more: Callable[[Set[HostPort]], bool],
    ) -> None:
        """Connects to every peer that offers this manifest, reconnects to lost peers, and adds origins.

        Args:
            origins: the request headers for each URL.
            may_meet_more: whether nodes other than the given ones may be pulling the blob.
        """
        for session in list(self._node.peers.sessions.values()):
            if session.hello.instance in self._callers and not self._needs_check:
                self.driver.join(session)
        now = self._loop.time()
        for address in (*peers, *self.exchanged):
            dial = self._dials.setdefault(address, _Dial())
            if (
                dial.deferred_at is not None
                and now < dial.deferred_at + self._node.peers.dialler.dial_grace_s
            ):
                continue
            if dial.task is None and now >= dial.not_before:
                dial.task = asyncio.create_task(self._join(address, dial))
        if not self.driver.swarm.is_complete:
            self.driver.expect(sum(dial.task is not None for dial in self._dials.values()))
        if isinstance(self.manifest, Growing):
            if not self._has_met_peers(now, may_meet_more):
                return
        elif peers and (now - self._started_at < self._spare_origin_s or not self._has_heard_peers(now)):
            return
        for url, headers in origins.items():
            if url not in self._origins:
                self._origins.add(url)
                self.driver.add_origin(
                    url,
                    proxies=self._node.proxies,
                    limiter=self._node.limits.down(Tier.ORIGIN),
                    headers=self._pausing(headers) if len(origins) == 1 else headers,
                )

    def _pausing(self, headers: Mapping[str, str]) -> Mapping[str, str]:
        """The headers for the only origin. A growing blob sits out its rate limits: see `waits_for_origin`."""
        if not isinstance(self.manifest, Growing):
            return headers
        if self._link is None:
            self._link = PausingLink(headers, patience_s=self._limit_s_max)
        return self._link

    def waits_for_origin(self) -> bool:
        """Whether the origin has asked for a pause. After the pause, `recruit` adds the origin again.

        The nodes stay in their swarm meanwhile, with no request open. So again one of them reads for all.
        """
        link, driver = self._link, self.driver
        if link is None or link.paused_until is None:
            return False
        if time.monotonic() < link.paused_until:
            return True
        if driver.source_count == driver.session_count:  # the swarm has dropped the origin
            link.resume()
            self._progress_at, driver.origins.is_failing = self._loop.time(), False
            self._origins.clear()
        return False

    def peers_announced(self, peers: Sequence[PeerAddress]) -> None:
        """Adds peers from peer exchange. In each pair of nodes, the one with the lower instance id dials.

        The other node dials too if there is no session after a while, since the first may not know its address.
        """
        now = self._loop.time()
        for peer in peers:
            address = HostPort(peer.host, peer.port)
            if address not in self._dials and len(self.exchanged) < EXCHANGED_MAX:
                is_ours = self._node.peers.instance < peer.instance
                self._dials[address] = _Dial(deferred_at=None if is_ours else now)
                self.exchanged.append(address)
        self._changed()

    def _has_heard_peers(self, now: float) -> bool:
        """Whether origins may be added. They supply only pieces that no peer has, so peers must answer first."""
        if now - self._started_at > ORIGIN_PATIENCE_S:
            return True
        return all(dial.task is None for dial in self._dials.values())

    def _has_met_peers(self, now: float, may_meet_more: Callable[[Set[HostPort]], bool]) -> bool:
        """Whether the nodes that pull this growing blob have connected, or the time for that has passed.

        A peer that has declined needs no wait. If it begins later, it finds this node in the swarm.
        """
        dialling = sum(dial.task is not None for dial in self._dials.values())
        is_met = bool(self.driver.session_count) and dialling <= self.driver.session_count
        # With a check at both ends, a join takes three round trips instead of one.
        find_s = min(3 * self._find_s, ORIGIN_PATIENCE_S) if self._hopeful else self._find_s
        if is_met or now - self._started_at >= find_s:
            return True
        return not may_meet_more({address for address, dial in self._dials.items() if dial.failures})

    async def _join(self, address: HostPort, dial: _Dial) -> None:
        """Dials a peer, joins its session, and waits until the peer leaves. Then sets the delay for the next dial."""
        progress_at, joined_at = self._progress_at, None
        try:
            session = await self._node.peers.connect(address.host, address.port)
            joined_at = self._loop.time()
            if await self._accepts(session):
                is_seeder = address in self.candidate.seeders and not (dial.failures or self._check)
                await (self.driver.join_seeder if is_seeder else self.driver.join)(session).wait()
            if self._loop.time() - joined_at > dial.pause_s:  # a shorter session keeps the backoff
                dial.pause_s = RECONNECT_S_MIN
        except MegalfsError as error:
            log.info("peer %s: %s", address, error)
        finally:
            dial.task = None
            if self._progress_at > progress_at:
                dial.failures = 0
            elif joined_at is not None:
                dial.failures += 1
            dial.not_before = self._loop.time() + dial.pause_s
            dial.pause_s = min(2 * dial.pause_s, RECONNECT_S_MAX)
            self._changed()

    def view(self) -> AttemptView:
        """The state of this attempt, for the plan."""
        driver, totals = self.driver, self.driver.totals
        return AttemptView(
            candidate=self.candidate,
            is_growing=isinstance(self.manifest, Growing),
            sessions=driver.session_count,
            origins=driver.source_count - driver.session_count,
            had_origins=bool(self._origins),
            lacks_ranges=driver.origins.lacks_ranges,
            origin_failures=driver.origins.failures,
            is_origin_failing=driver.origins.is_failing,
            usable={
                peer
                for peer, dial in self._dials.items()
                if dial.failures < DIAL_FAILURES_MAX and str(peer) not in totals.rejected
            },
            senders=totals.by_peer.keys() - map(shown_url, self._origins),
            is_dialling=any(dial.task is not None for dial in self._dials.values()),
            is_reading_disk=self._local is not None and self._local.is_alive(),
            is_complete=driver.swarm.is_complete or bool(self._withheld.count and self._is_all_written),
        )

    @property
    def idle_s(self) -> float:
        """Seconds since the last piece arrived from any source."""
        return self._loop.time() - self._progress_at

    # --- the end -----------------------------------------------------------------------------------------------

    def outcome(self) -> Outcome | None:
        """PROVEN or REFUTED, or None while the proof is open.

        Raises:
            MegalfsError: this machine failed (disk full, an I/O error).
        """
        if self.error is not None:
            raise self.error
        if self.prover is not None:
            if self.prover.error is not None:
                raise self.prover.error
            if self.prover.proof.is_condemned:
                return Outcome.REFUTED
        if isinstance(self.manifest, Growing) and self.manifest.contradicted:
            return Outcome.REFUTED
        if self.driver.swarm.is_complete:
            return Outcome.PROVEN if self.prover is None or self.prover.proof.is_proven else None
        return None

    async def stop_writing(self) -> None:
        """No more writes to file or sidecar: the partial is about to be renamed."""
        self._sink.close()
        self.driver.bases.take_none()
        if self._flusher is not None:
            self._flusher.cancel()
            await asyncio.gather(self._flusher, return_exceptions=True)

    async def close(self) -> None:
        """Leaves the swarm and stops every thread; the partial stays as it is."""
        self._stop.set()
        self._sink.close()
        tasks = [dial.task for dial in self._dials.values() if dial.task is not None]
        if self._flusher is not None:
            tasks.append(self._flusher)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._answers.close(), return_exceptions=True)
        if self._local is not None:
            await asyncio.to_thread(self._local.join)
        if self.prover is not None:
            await asyncio.to_thread(self.prover.close)
