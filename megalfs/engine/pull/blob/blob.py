"""One pull: from an oid to a proven file at its target.

`Pull` observes its sources, asks `engine/pull/core/plan.py` for the next step, and performs it. The loop is
level-triggered: every event wakes it, and it then looks at the whole state.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.takeover import named_after
from megalfs.engine.net.tasks import to_the_end, wait_at_most
from megalfs.engine.node.access import Arrival
from megalfs.engine.protocol.bitfield import Bitfield
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.pull.blob.attempt import Attempt, Outcome
from megalfs.engine.pull.blob.failure import explained, no_source
from megalfs.engine.pull.blob.manifests import Manifests, candidate_of
from megalfs.engine.pull.blob.placing import Placement
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.blob.stream import PlainPull, PlainSource
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.core.ranking import Candidate, PeerAnswer
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.verify import ChunkReader
from megalfs.engine.writing.partial import Partial
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    TemporaryError,
)
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import ManifestId, Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.signing import ManifestSignature

log = logging.getLogger(__name__)


# A blob up to this size is one minimal chunk, so its manifest would add nothing to its oid.
SMALL_BYTES = 64 * 1024
TICK_S = 1.0
_joinable: WeakKeyDictionary[PeerNode, dict[Oid, Pull]] = WeakKeyDictionary()


def joinable_pulls(node: PeerNode) -> dict[Oid, Pull]:
    """The pulls of a node that hold their blob's `Swarms.turn`. The Hub's clients may read from them."""
    return _joinable.setdefault(node, {})


class Pull:
    """Runs one request on a node.

    Attributes:
        came: set when more bytes may be readable.
        unchecked: the chunks of starved attempts that a client may have read. Later attempts overwrite wrong ones.
    """

    def __init__(
        self,
        node: PeerNode,
        request: PullRequest,
        *,
        is_read: bool = False,
        named: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            is_read: a client reads the file while it arrives; see `readable`.
            named: called from a thread when the proven file has its name, before it is recorded.
        """
        self.request = request
        self.came = asyncio.Event()
        self.is_read = is_read
        self.unchecked: list[tuple[Manifest, Bitfield]] = []
        self._replaced: set[ManifestId] = set()  # those of `unchecked` that another manifest has followed
        self._node = node
        self._wake = asyncio.Event()
        self.arrival = Arrival(node.access, node.store, request.oid, request.target, request.reasons)
        self._sources = BlobSources(node, request, self._wake.set, self.arrival.narrow)
        self._manifests = Manifests(node, request, self._sources)
        self._file = Placement(
            node.store,
            node.settings,
            lambda: node.foreign.owner,
            request,
            self.arrival,
            self._manifests.refuted,
            named,
        )
        self._attempt: Attempt | None = None
        self._plain: PlainPull | None = None
        self._tally = Tally()  # of attempts that have ended
        # Pieces that differ from an unproven manifest, by a source that did not offer it. They count once it is proven.
        self._differing: defaultdict[ManifestId, Counter[str]] = defaultdict(Counter)
        self._is_small = request.size is not None and request.size <= SMALL_BYTES
        self._latest = Snapshot(name=request.name, bytes_total=request.size or 0)
        self._progress_at = self._sources.started_at
        self.notes = self._manifests.notes
        self.refuted = self._manifests.refuted
        self.bytes_kept = 0  # left beside the target by a failed pull

    def tally(self) -> Tally:
        """The byte counts so far, over all attempts."""
        if self._attempt is None:
            return Tally.sum([self._tally])
        latest = self._attempt.driver.totals
        total = Tally.sum([self._tally, latest])
        # An attempt finds the bytes of earlier attempts and streams on the disk. They are counted already.
        total.bytes_reused -= min(latest.bytes_reused, self._latest.bytes_verified)
        return total

    def snapshot(self) -> Snapshot:
        """The pull's progress."""
        tally, attempt, latest = self.tally(), self._attempt, self._latest
        total, verified, phase = latest.bytes_total, latest.bytes_verified, latest.phase
        if attempt is not None:
            swarm = attempt.driver.swarm
            total, verified = attempt.manifest.size, attempt.manifest.size - swarm.missing_bytes
            phase = "proving" if swarm.is_complete else "fetching"
        elif self._plain is not None:
            verified, phase = self._plain.verified, "fetching"
        peer_count = attempt.driver.source_count if attempt is not None else 0
        return Snapshot.of(
            tally, phase, total=total, verified=verified, name=latest.name, peer_count=peer_count
        )

    def offer(self, manifest: Manifest, signatures: Iterable[ManifestSignature], *, caller: bytes) -> None:
        """Accepts a manifest from the node with instance id `caller`, which serves over the session it dialled."""
        self._sources.manifests.setdefault(manifest.id, manifest)
        self._manifests.handed.update(signatures)
        self._sources.callers.add(caller)
        self._wake.set()

    @property
    def would_starve_reader(self) -> bool:
        """Whether the pull streams, or sits out a rate limit. It then has no readable bytes for a long time."""
        return self._plain is not None or (self._attempt is not None and self._attempt.waits_for_origin())

    def read_along(self, origins: Mapping[str, Mapping[str, str]]) -> None:
        """Admits a client that reads the file from now on. A pull without an origin gets that client's."""
        if not self.is_read:
            self.is_read = True
            self._sources.origins = self._sources.origins or dict(origins)
            if self._attempt is not None:
                self._attempt.read_along()
            self._wake.set()

    def readable(self, offset: int) -> int:
        """How many bytes from `offset` on may be sent now to a client that verifies nothing."""
        return 0 if self._attempt is None else self._attempt.readable(offset, self.request.sources.keys)

    @property
    def has_peers(self) -> bool:
        """Whether other nodes take part, offer the blob, or are hashing it."""
        answers = self._sources.offers.answers().values()
        is_offered = PeerAnswer.NOT_YET in answers or PeerAnswer.OFFERS in answers
        return is_offered or (self._attempt is not None and self._attempt.driver.session_count > 0)

    def read_from(self) -> tuple[ManifestId, int]:
        """The manifest and the file descriptor of the bytes that `readable` has just counted."""
        assert self._attempt is not None
        return self._attempt.manifest.id, self._attempt.source.fileno()

    async def run(self) -> Path:
        """Returns the target once it holds the blob.

        Raises:
            MegalfsError: `exit_code` says what kind of failure; nothing is visible at the target.
        """
        self._sources.start(opens_sessions=not self._is_small)
        try:
            if not (self._is_small and await self._stream_small()):
                while not await self._step():
                    pass
            if self.unchecked:
                self.refuted.update(await self._file.stop.run(self._contradicted))
                self._replaced.clear()
            return self.request.target
        except MegalfsError as error:
            self._node.swarms.totals.failed(error.exit_code)
            raise
        finally:
            self.refuted.update(self._replaced)  # nothing can check them any more
            await to_the_end(self._close())

    def _contradicted(self) -> list[ManifestId]:
        """The manifests in `unchecked` that differ from the proven file. Blocks."""
        target, should_stop, found = self.request.target, self._file.stop.is_set, []
        with map_os_errors(f"cannot read {str(target)!r}"), target.open("rb") as file:
            for manifest, chunks in self.unchecked:
                reader = ChunkReader(file.fileno(), manifest)
                if not all(
                    is_good
                    for run in chunks.runs()
                    for _, is_good in reader.check(run, should_stop=should_stop)
                ):
                    found.append(manifest.id)
        return found

    async def _close(self) -> None:
        self._file.stop.set()
        try:
            await self._sources.close()
            if self._file.is_open:
                await self._file.stop.run(self._file.close)
        finally:
            self.arrival.end()
        self.bytes_kept = self._file.bytes_kept

    def _view(self, *, local: Candidate | None = None, offered_at: float | None = None) -> plan.PullView:
        request, sources, manifests, now = self.request, self._sources, self._manifests, _now()
        ranked = manifests.ranked()
        return plan.PullView(
            wait_peers_s=request.wait_peers_s if request.waits or sources.may_have_blob else 0.0,
            wait_lost_s=request.wait_lost_s,
            wait_answered_s=request.wait_answered_s,
            switch_s=self._node.settings.manifest_switch_s,
            age_s=now - sources.started_at,
            idle_s=now - self._progress_at if self._attempt is None else self._attempt.idle_s,
            offered_s=0.0 if offered_at is None else now - offered_at,
            away_s=now - sources.offers.away_at(),
            answers=sources.offers.answers(),
            ranked=ranked,
            compared=manifests.compared,
            local=local,
            growing=manifests.growing() if self.is_read or not (ranked or local) else None,
            awaits_answer=sources.patience_s() > 0,
            has_origins=bool(sources.origins),
            has_trackers=bool(request.sources.trackers),
            is_asking_trackers=bool(sources.silent_trackers),
            uses_lan=request.uses_lan,
            is_locating=sources.is_locating,
            has_failed=bool(manifests.refuted or manifests.starved or sources.bucket_error),
            is_read=self.is_read,
            size=request.size or 0,
        )

    async def _step(self) -> bool:
        """Follows the plan through one attempt or stream. Returns whether the file is at its target."""
        offered_at = None
        while True:
            while not self._manifests.ranked() and self._sources.ask_origins():
                await self._sleep(TICK_S)
            view = self._view(local=await self._manifests.local(), offered_at=offered_at)
            if view.ranked and offered_at is None:
                offered_at = _now()
            match plan.next_step(view):
                case plan.Wait():
                    await self._sleep(min(plan.GATHER_S, self._sources.patience_s() or plan.GATHER_S))
                case plan.Compare(candidates):
                    await self._manifests.compare(candidates)
                case plan.Try(candidate):
                    return await self._try(candidate)
                case plan.StreamBlob():
                    return await self._stream()
                case plan.GiveUp():
                    raise self._failure()

    async def _try(self, candidate: Candidate) -> bool:
        """Runs an attempt and records its outcome. Returns whether the file is at its target."""
        manifests = self._manifests
        manifest = await manifests.load(candidate)
        if manifest is None:
            return False
        await self._sources.adopt_lists(manifest)
        async with self._node.swarms.turn(manifest.id):
            outcome = await self._attempt_manifest(candidate, manifest)
        if outcome is Outcome.REFUTED and isinstance(manifest, Growing):
            manifests.refuted.add(manifest.id)
            await self._file.stop.run(self._file.discard)
            manifests.rounds.failed(manifest, self._tally)
        elif outcome is Outcome.REFUTED:
            await manifests.refute(manifest.id)
            manifests.revive_all()  # the pull may have abandoned them for the false manifest
        elif outcome is Outcome.STARVED:
            log.info("manifest %s: no source has the missing pieces", manifest.id)
            manifests.starve(manifest.id, bytes_verified=self._latest.bytes_verified)
        return outcome is Outcome.PROVEN

    async def _attempt_manifest(self, candidate: Candidate, manifest: Manifest) -> Outcome:
        self._replaced.update(each.id for each, _ in self.unchecked if each.id != manifest.id)
        partial = await self._file.stop.run(self._file.open, manifest)
        attempt = Attempt(
            self._node,
            candidate,
            manifest,
            partial,
            is_shared=self.request.is_shared,
            arrival=self.arrival,
            callers=self._sources.callers,
            changed=self._wake.set,
            came=self.came.set,
        )
        if self.is_read:
            attempt.read_along()
        elif isinstance(manifest, Growing) and not self.request.sources.trackers:
            attempt.end_search_on_time()  # otherwise the trackers' next answer ends it
        self._attempt = attempt
        self._node.peer_listeners[manifest.id] = attempt.peers_announced
        outcome = None
        try:
            await attempt.start([named_after(self.request.target)])
            outcome = await self._drive(attempt)
            if outcome is Outcome.PROVEN:
                attempt.driver.proven(self._differing.pop(manifest.id, Counter()))
                await self._commit(attempt)
            elif outcome is Outcome.REFUTED:
                await self._file.stop.run(partial.check_written)
            return outcome
        except BaseException:
            outcome = None  # after a failed sync, the proven bytes may be lost, and must not be served
            raise
        finally:
            if outcome is not Outcome.PROVEN:
                self._differing[manifest.id].update(attempt.driver.differing)
            self._latest, self._tally, self._attempt = self.snapshot(), self.tally(), None
            self._progress_at = _now() - attempt.idle_s
            self._file.remember(manifest, partial)
            if self.is_read and outcome is Outcome.STARVED and partial.have.count:
                self.unchecked.append((manifest, partial.have.copy()))
            self._node.peer_listeners.pop(manifest.id, None)
            is_over = outcome is not Outcome.PROVEN
            if is_over:
                self._sources.offers.add(attempt.exchanged)
                # The driver closes first, or it would announce late pieces that are never written.
                attempt.driver.close()
            try:
                await to_the_end(attempt.close())
            finally:
                if is_over:
                    self._node.swarms.remove(manifest.id)
                    attempt.source.close()  # the swarm has it only once the attempt has started

    async def _drive(self, attempt: Attempt) -> Outcome:
        """Supplies the attempt with sources until it ends or the plan gives it up."""
        while (outcome := attempt.outcome()) is None:
            is_paused = attempt.waits_for_origin()
            view = self._view()
            peers = plan.recruits(view, attempt.candidate, is_growing=isinstance(attempt.manifest, Growing))
            attempt.hear(view.answers)
            attempt.recruit(peers, origins=self._sources.origins, may_meet_more=self._sources.may_meet_more)
            step = plan.watch(view, attempt.view())
            if isinstance(step, plan.GiveUp):
                if not is_paused or any(each.manifest_id != attempt.manifest.id for each in view.ranked):
                    return Outcome.STARVED
                step = plan.Stay()
            if step.asks_exchanged:
                self._sources.offers.add(attempt.exchanged)
            if step.asks_again:
                self._sources.offers.ask_again()
            await self._sleep(TICK_S)
        return outcome

    async def _commit(self, attempt: Attempt) -> None:
        manifest = attempt.manifest
        if isinstance(manifest, Growing):
            self._manifests.rounds.proven(manifest)
        await attempt.stop_writing()
        await self._file.stop.run(self._file.commit, attempt, self._manifests.signatures(manifest.id))
        self._node.swarms.keep_seeding(manifest.id)
        self._node.announcer.wake()

    async def _stream_small(self) -> bool:
        """Fetches a small blob without a manifest. Returns False if only a swarm can supply it."""
        while isinstance(step := plan.small_step(self._view()), plan.Wait):
            await self._sleep(TICK_S)
        if step is None:
            return False
        may_get_origin = self._sources.is_locating
        try:
            await self._stream_whole()
        except MegalfsError:
            if may_get_origin or (self._sources.origins and await self._gets_offer()):
                return False
            raise
        return True

    async def _stream(self) -> bool:
        """The last resort. Returns False if it failed or was stopped, and a peer has made a new offer meanwhile."""
        manifest = self._file.fullest() or self._manifests.rounds.current()
        try:
            if manifest is None or not await self._stream_missing(manifest):
                await self._stream_whole()
        except MegalfsError:
            if await self._gets_offer():
                return False
            raise
        return True

    async def _gets_offer(self) -> bool:
        """Whether a peer makes an offer after a stream has failed. It waits for overdue and late sources too."""
        while not (view := self._view()).ranked:
            may_find_peer = self._sources.unasked_trackers or (
                view.uses_lan and self._node.neighbours.may_grow
            )
            if not (view.is_asking or may_find_peer) or view.age_s >= view.wait_peers_s:
                return False
            await self._sleep(plan.GATHER_S)
        return True

    async def _stream_missing(self, manifest: Manifest) -> bool:
        """Streams the chunks that the partial lacks, then proves it. Returns False if the manifest may be false."""
        sources = self._sources.plain()
        partial = await self._file.stop.run(self._file.open, manifest)
        try:
            plain = await self._run_plain(partial, sources)
        except IntegrityError as error:
            log.info("%s", error)
            return False
        except MegalfsError as error:
            raise self._failure(error) from error
        finally:
            self._file.remember(manifest, partial)
        self._differing[manifest.id].update(plain.differing)
        return await self._try(candidate_of(manifest))

    async def _stream_whole(self) -> None:
        """Streams the whole blob into a separate partial, and checks its SHA-256."""
        if not (sources := self._sources.plain()):
            raise self._failure()
        partial = await self._file.stop.run(self._file.open_plain)
        try:
            plain = await self._run_plain(partial, sources)
        except MegalfsError as error:
            raise self._failure(error) from error
        else:
            await self._file.stop.run(self._file.commit_plain, plain)
        finally:
            await self._file.stop.run(self._file.close_plain)

    async def _run_plain(self, partial: Partial, sources: Sequence[PlainSource]) -> PlainPull:
        self._plain = plain = PlainPull(
            self.request.oid,
            self.request.size,
            partial,
            self._node.proxies,
            self._node.limits.down(Tier.ORIGIN),
            self._tally,
            patient_until=self._sources.started_at + self.request.wait_peers_s,
            # The client waits and retries, which restarts the swarm. With streams, each node would take a copy.
            may_pause=not (self.is_read and self._manifests.has_starved),
            restricted=lambda keys: self.arrival.narrow(map(NodeKey.parse, keys)),
        )
        try:
            await self._run_until_offered(plain, sources)
        finally:
            self._latest = self.snapshot()
            plain.stop.set()
            self._plain = None
        return plain

    async def _run_until_offered(self, plain: PlainPull, sources: Sequence[PlainSource]) -> None:
        """Runs a stream, and stops it if a swarm can take over. A stream without a manifest would lose its bytes.

        Raises:
            TemporaryError: a seeder of a starved manifest has appeared, or a peer can replace a late origin.
        """
        work, late_at = asyncio.create_task(plain.run(sources)), _now() + plan.IDLE_S
        work.add_done_callback(lambda _: self._wake.set())
        try:
            while not work.done():
                is_late = (
                    self._sources.origins and (self._is_small or not plain.verified) and _now() > late_at
                )
                if self._manifests.has_starved:
                    would_lose_bytes = plain.partial.manifest is None and plain.verified
                    if self._manifests.has_revived() and not would_lose_bytes:
                        raise TemporaryError("a seeder is back")
                    self._sources.offers.ask_again()
                elif is_late and self._manifests.ranked():
                    raise TemporaryError("a peer has the file")
                await self._sleep(TICK_S)
            work.result()
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    def _failure(self, error: MegalfsError | None = None) -> MegalfsError:
        """The error for the user: a source's error, or else the reason why no source is left."""
        saw_wrong = bool(self._tally.rejected or self._manifests.refuted)
        if isinstance(error, NotFoundError) and self._sources.offers.lost():
            error = None  # the blob exists at a peer that may return
        error = error or no_source(self._node.store, self.request, self._sources, saw_wrong=saw_wrong)
        return explained(error, self.request.name, self._tally, saw_wrong=saw_wrong)

    async def _sleep(self, timeout_s: float) -> None:
        await wait_at_most(timeout_s, self._wake)
        self._wake.clear()


def _now() -> float:
    return asyncio.get_running_loop().time()
