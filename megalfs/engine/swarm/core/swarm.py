"""The scheduler of one blob on one node. It takes events, and returns what to fetch, serve and send.

It is pure: `now` and `rng` are arguments, effects are values, and it never sees piece data. Simulations therefore run
the same code as real nodes. Four parts share one `SwarmState`: `fetching` requests, `serving` uploads, `news`
announces, and this file dispatches events to them.

Events for unknown or removed peers are ignored, since the driver's events race with the scheduler's effects.
"""

from collections.abc import Iterable, Sequence
from random import Random
from typing import assert_never

import numpy as np
import numpy.typing as npt

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.protocol.messages import (
    CancelRequest,
    Credit,
    Expecting,
    Granting,
    HaveAll,
    HaveRuns,
    OriginReport,
    Reject,
    RejectReason,
    Request,
    SwarmMessage,
)
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.availability import Availability
from megalfs.engine.swarm.core.effects import Ban, Completed, Effect, PeerId
from megalfs.engine.swarm.core.fetching import Fetching
from megalfs.engine.swarm.core.gateways import Gateways
from megalfs.engine.swarm.core.importing import Importing
from megalfs.engine.swarm.core.news import News
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.core.peer import ALL, GRANTS, NOTHING, SOME, Peer, PeerKind, Shows
from megalfs.engine.swarm.core.pieces import Lengths, Pieces
from megalfs.engine.swarm.core.promises import Promises
from megalfs.engine.swarm.core.serving import Serving
from megalfs.engine.swarm.core.state import SwarmState
from megalfs.engine.swarm.core.status import AvailabilitySummary, PeerStatus
from megalfs.errors import RemoteProtocolError

STALE_WEIGHT = 1  # strikes for haves that say nothing new


class Swarm:
    """A leecher, a seeder, or both, of the blob under one manifest."""

    def __init__(
        self,
        manifest: ManifestId,
        lengths: Lengths,
        *,
        instance: bytes,
        have: Bitfield,
        chunk_starts: npt.NDArray[np.int64] | None = None,
        params: SwarmParams,
        rng: Random,
        now: float,
        is_growing: bool = False,
    ) -> None:
        """
        Args:
            is_growing: possibly no node has the whole blob yet, and one node reads the origin for all.
            chunk_starts: the first piece of each chunk, if chunks have several pieces. Origins send no proofs, so they
                are asked for whole chunks.
        """
        pieces = Pieces(lengths, have, chunk_starts)
        self._state = SwarmState(
            manifest,
            pieces,
            Availability(pieces.count),
            Promises(pieces.count, pieces.have),
            Gateways(
                manifest, instance, pieces, block_bytes_max=params.run_bytes_max, delay_s=params.gateway_s
            ),
            params,
            rng,
            is_growing=is_growing,
        )
        self._fetching = Fetching(self._state, now)
        self._serving = Serving(self._state, now)
        self._news = News(self._state)
        self._importing = Importing(self._state, instance, now) if is_growing else None

    # -- peers

    def connected(
        self,
        peer_id: PeerId,
        *,
        kind: PeerKind,
        tier: Tier,
        now: float,
        instance: bytes = b"",
        is_stranger: bool = False,
        link_rate: float = 0.0,
        link: Meter | None = None,
        pipe: Pipe | None = None,
    ) -> None:
        """Adds a peer to this swarm.

        Args:
            instance: the id by which all nodes know this peer.
            is_stranger: the peer is not trusted to read the origin for us.
            link_rate: the bytes per second at which other blobs have just come from this peer.
            link: counts what this peer sends of all blobs. The caller feeds it.
            pipe: the way to this peer. The caller updates it.
        """
        assert peer_id not in self._state.peers
        meters = {"down": Meter(now), "up": Meter(now)}
        peer = Peer(peer_id, kind, tier, instance, **meters, touched_at=now, is_stranger=is_stranger)
        peer.link_rate, peer.link = link_rate, link or peer.down
        peer.pipe = pipe or peer.pipe
        self._state.meet(peer)
        importing = self._importing
        if importing is not None and kind is PeerKind.ORIGIN:
            importing.found(peer, now)
            self._reconsider(now)
        elif importing is not None and not self._state.pieces.is_complete:
            # This goes first: a granting node that does not import is taken for a complete seeder.
            self._state.send(peer, importing.latest(now))
            if importing.is_on:
                self._serving.reveal(peer)
            else:
                self._news.introduce(peer)
        elif kind is PeerKind.ORIGIN:
            self._state.show(peer, ALL)
            self._fetching.feed(peer, now)
        elif not self._state.pieces.is_complete:
            self._news.introduce(peer)
        elif not self._serving.can_grant:
            self._serving.reveal(peer)
        # A seeder that may grant waits for the peer's announcement, since its answer depends on it.

    def presume_seeder(self, peer_id: PeerId, *, now: float) -> None:
        """Requests one run from a peer that has offered the whole blob, without waiting for its announcement."""
        peer = self._state.peers.get(peer_id)
        if peer is not None and peer.shows is NOTHING:
            peer.is_presumed = True
            self._state.show(peer, ALL)
            self._fetching.feed(peer, now)

    def widened(self, peer_id: PeerId, *, now: float) -> None:
        """The peer's `Pipe` has changed, and may hold more runs."""
        peer = self._state.peers.get(peer_id)
        if peer is not None:
            self._fetching.give_credit(peer)
            self._serving.go_on(now)
            self._fetching.feed(peer, now)

    def disconnected(self, peer_id: PeerId, *, now: float) -> None:
        """Removes a peer. The pieces requested from it are wanted again."""
        peer = self._state.peers.get(peer_id)
        if peer is not None:
            self._drop(peer)
            self._go_on(now)

    def received(self, peer_id: PeerId, message: SwarmMessage, *, now: float) -> None:
        """Handles a control message of this swarm.

        Raises:
            RemoteProtocolError: it breaks the protocol; drop the peer.
        """
        peer = self._state.peers.get(peer_id)
        if peer is None:
            return
        if peer.kind is PeerKind.ORIGIN:
            raise RemoteProtocolError(f"an origin sent {type(message).__name__}")
        if peer.is_presumed:
            peer.is_presumed = False
            self._state.show(peer, NOTHING)
        was_alone = not self._state.leechers
        self._dispatch(peer, message, now)
        if was_alone and self._state.leechers:
            self._fetching.share_origins(now)
        self._ban_if_due(peer, now)

    # -- downloads

    def receiving(self, peer_id: PeerId, first: int, count: int, *, now: float) -> bool:
        """Handles a data header. Returns False if the caller should read and discard the bytes.

        Raises:
            RemoteProtocolError: the blob has no such pieces.
        """
        run = self._state.check(first, count)
        peer = self._state.peers.get(peer_id)
        if peer is None:
            return False
        is_wanted = self._fetching.begun(peer, run, now)
        self._ban_if_due(peer, now)
        return is_wanted

    def progressed(self, peer_id: PeerId, size: int, *, now: float) -> None:
        """Counts bytes that cannot be verified yet, so that a slow peer does not time out."""
        peer = self._state.peers.get(peer_id)
        if peer is not None:
            self._fetching.progressed(peer, size, now)
            if self._importing is not None and peer is self._importing.origin:
                self._importing.progressed(size, now)

    def verified(self, peer_id: PeerId | None, first: int, count: int, *, now: float) -> None:
        """Records a verified, readable run or part of one. `peer_id` is None for pieces from this disk."""
        self.verified_many([(peer_id, first, count)], now=now)

    def verified_many(self, parts: Iterable[tuple[PeerId | None, int, int]], *, now: float) -> None:
        """Like `verified`, for a batch. Idle peers get new requests once, after the whole batch.

        Args:
            parts: sender (None for this disk), first piece and count, in order of arrival.
        """
        pieces, peers = self._state.pieces, self._state.peers
        was_complete = pieces.is_complete
        senders: dict[PeerId, Peer] = {}
        fresh: list[Run] = []
        awaited: list[Run] = []
        for peer_id, first, count in parts:
            run = Run(first, count)
            new = pieces.add(run)
            if peer_id is not None and (peer := peers.get(peer_id)) is not None:
                senders[peer_id] = peer
                is_settled = self._fetching.delivered(peer, run, size=pieces.bytes_of(run), new=new, now=now)
            else:
                is_settled = not pieces.asked(run)
            if new:
                fresh.append(run)
                if not is_settled:
                    awaited.append(run)
        self._fetching.settle(awaited, now)
        if self._importing is not None and self._came(senders, fresh, now):
            self._serving.go_on(now)
        else:
            self._news.add(fresh, rate=self._fetching.rate, fetch_s=self._fetching.expected_s(), now=now)
        if pieces.is_complete and not was_complete:
            self._complete(now)
            return
        for peer in senders.values():
            self._fetching.feed_if_idle(peer, now)

    def corrupt(self, peer_id: PeerId, pieces: Sequence[int], *, now: float) -> None:
        """Bans the sender of corrupt pieces, and no other peer."""
        peer = self._state.peers.get(peer_id)
        if peer is None:
            return
        peer.rejected += len(pieces)
        self._ban(peer, f"{len(pieces)} pieces with wrong bytes", now)

    def failed(self, peer_id: PeerId, first: int, count: int, *, now: float) -> None:
        """The rest of this run will not come: reset, time-out or refusal. It is wanted again."""
        peer = self._state.peers.get(peer_id)
        if peer is not None:
            self._fetching.failed(peer, Run(first, count), now)
            self._go_on(now)

    def interrupted(self, peer_id: PeerId, *, now: float) -> None:
        """Repeats all requests to a peer after a lane broke, since any of them may be lost."""
        peer = self._state.peers.get(peer_id)
        if peer is not None:
            self._fetching.interrupted(peer, now)

    # -- uploads

    def served(self, peer_id: PeerId, first: int, count: int, *, ok: bool, now: float) -> None:
        """An upload that `Serve` asked for has ended."""
        peer = self._state.peers.get(peer_id)
        self._serving.ended(peer, peer_id, Run(first, count), ok=ok, now=now)

    # -- pieces of this node

    def reserve(self, first: int, count: int) -> None:
        """A local source works on these pieces: peers are not asked for them."""
        self._state.pieces.reserve(Run(first, count))

    def release(self, first: int, count: int, *, now: float) -> None:
        """The local source could not produce them: peers are asked again."""
        self._state.pieces.release(Run(first, count))
        self._go_on(now)

    # -- order and timers

    def read_along(self, is_read: bool) -> None:
        """Sets whether a client reads the file while it arrives. Pieces are then requested in file order."""
        self._state.is_read = is_read

    def timeout(self, *, now: float) -> None:
        """Call when `next_timeout` has come; calling early or late does no harm."""
        self._news.flush(now=now)
        if self._fetching.due is not None and now >= self._fetching.due:
            self._fetching.check(now)
        self._serving.check(now)
        self._reconsider(now)

    def next_timeout(self) -> float | None:
        """When `timeout` should be called, or None when only events matter."""
        earliest = self._news.due
        importing_due = self._importing.due() if self._importing is not None else None
        for due in (self._fetching.due, self._serving.due, importing_due):
            if due is not None and (earliest is None or due < earliest):
                earliest = due
        return earliest

    def effects(self) -> list[Effect]:
        """The effects since the last call, in order."""
        drained = self._state.effects
        self._state.effects = []
        return drained

    # -- questions

    @property
    def manifest(self) -> ManifestId:
        """The manifest of this swarm."""
        return self._state.manifest

    @property
    def is_complete(self) -> bool:
        """Whether every piece is here."""
        return self._state.pieces.is_complete

    def spare(self, *, is_on: bool) -> None:
        """Sets whether the pieces travel as small differences. See `SwarmState.is_sparing`."""
        self._state.is_sparing = is_on

    @property
    def is_sparing(self) -> bool:
        """Whether small differences travel among several leechers."""
        return self._state.is_sparing and self._state.leechers > 0

    @property
    def is_granting(self) -> bool:
        """Whether this seeder chooses itself what it sends."""
        return self._serving.is_granting

    def is_granted_by(self, peer_id: PeerId) -> bool:
        """Whether a peer chooses itself what it sends."""
        peer = self._state.peers.get(peer_id)
        return peer is not None and peer.shows is GRANTS

    @property
    def have(self) -> Bitfield:
        """The local pieces. Do not modify them."""
        return self._state.pieces.have

    @property
    def missing_bytes(self) -> int:
        """Bytes not yet here."""
        return self._state.pieces.missing_bytes

    @property
    def leechers(self) -> int:
        """Connected nodes that lack something."""
        return self._state.leechers

    def rate_in(self, now: float) -> float:
        """Bytes per second arriving verified."""
        return self._fetching.rate.rate(now)

    def rate_out(self, now: float) -> float:
        """Bytes per second served."""
        return self._serving.rate.rate(now)

    def availability(self) -> AvailabilitySummary:
        """How many copies of the pieces are around."""
        counts = self._state.availability.counts(0, self._state.pieces.count)
        if not len(counts):
            return AvailabilitySummary(0, 0.0, None)
        full = self._state.availability.full + self._state.availability.granters
        rarest = int(counts.argmin())
        return AvailabilitySummary(int(counts[rarest]) + full, float(np.median(counts)) + full, rarest)

    def peers(self, now: float) -> list[PeerStatus]:
        """Every peer, as it is now."""
        return [self._status(peer, now) for peer in self._state.peers.values()]

    # -- inside

    def _dispatch(self, peer: Peer, message: SwarmMessage, now: float) -> None:
        match message:
            case HaveRuns(runs=runs):
                self._heard_runs(peer, runs, now)
            case Request(first=first, count=count):
                self._serving.requested(peer, self._state.check(first, count), now)
            case CancelRequest(first=first, count=count):
                self._serving.cancelled(peer, self._state.check(first, count))
            case Credit(count=count):
                self._serving.credited(peer, count, now)
            case Reject(first=first, count=count, reason=reason):
                self._heard_reject(peer, self._state.check(first, count), reason, now)
            case HaveAll():
                self._heard_state(peer, ALL, now)
            case Granting():
                self._heard_state(peer, GRANTS, now)
            case OriginReport():
                if self._importing is not None:
                    self._importing.heard(peer, message, now)
                self._reconsider(now)
            case Expecting(runs=runs):
                for run in runs:
                    self._state.promise(peer, self._state.check_run(run), now)
            case _:
                assert_never(message)

    def _heard_runs(self, peer: Peer, runs: tuple[Run, ...], now: float) -> None:
        for run in runs:
            self._state.check_run(run)
        was = peer.shows
        if was is NOTHING or was is GRANTS:
            peer.end_credit()
            self._state.show(peer, SOME, Bitfield(self._state.pieces.count))
        pieces = self._state.pieces
        is_news, is_wanted = not runs, False
        for run in runs:
            if peer.shows is SOME and self._state.gain(peer, run):
                is_news = True
                is_wanted = is_wanted or pieces.wants(run)
                self._serving.announced(peer, run, now)
        if peer.shows is not was:
            self._serving.introduced(now, newcomer=peer if was is NOTHING else None)
        elif not is_news:
            self._state.strike(peer, STALE_WEIGHT, "repeats its announcements")
        elif self._serving.is_granting:
            self._serving.go_on(now)
        if is_wanted or peer.shows is not was:
            self._fetching.feed_if_idle(peer, now)
        else:
            self._fetching.take_over_if_idle(peer, now)

    def _heard_state(self, peer: Peer, shows: Shows, now: float) -> None:
        was = peer.shows
        if was is shows:
            self._state.strike(peer, STALE_WEIGHT, "repeats its announcements")
        self._news.flush(now=now, everything=True)
        peer.end_credit()
        self._state.show(peer, shows)
        self._serving.introduced(now, newcomer=peer if was is NOTHING else None)
        if shows is GRANTS and not (self._state.pieces.is_complete or self._serving.is_granting):
            self._news.catch_up(peer)
        self._fetching.give_credit(peer)
        self._fetching.feed(peer, now)

    def _heard_reject(self, peer: Peer, run: Run, reason: RejectReason, now: float) -> None:
        if reason is RejectReason.RECALLED:
            self._fetching.recalled(peer, run, now)
            return
        if peer.flight_around(run) is None:
            return  # the reject crossed our cancel
        if reason is not RejectReason.BUSY:
            self._state.lose(peer, run)
        self._fetching.failed(peer, run, now)
        self._go_on(now)

    def _reconsider(self, now: float) -> None:
        """Starts or stops importing, and tells peers of the change."""
        importing = self._importing
        if importing is None:
            return
        if (origin := importing.next_origin()) is not None:
            self._hide_origin()
            importing.origin = origin
            self._show_origin(now)
        is_our_turn = importing.is_our_turn(now)
        if is_our_turn and not importing.is_on:
            self._start_importing(now)
        elif importing.is_on and not is_our_turn and not self._state.pieces.is_complete:
            self._stop_importing(now)
        elif importing.go_beside(now) is not self._state.is_beside:
            self._state.is_beside, self._state.is_spare = not self._state.is_beside, False
            self._show_origin(now)
        if importing.is_spare(now) is not self._state.is_spare:
            self._state.is_spare = not self._state.is_spare
            self._show_origin(now)
        self._tell_origin(now)

    def _tell_origin(self, now: float) -> None:
        assert self._importing is not None
        if (word := self._importing.word(now)) is not None:
            for peer in self._state.nodes():
                self._state.send(peer, word)

    def _start_importing(self, now: float) -> None:
        importing = self._importing
        assert importing is not None
        assert importing.origin is not None
        importing.begin(now)
        self._state.is_beside = self._state.is_spare = False
        self._tell_origin(now)
        self._news.drop()
        self._state.show(importing.origin, ALL)
        self._serving.begin_import()
        self._serving.go_on(now)
        self._fetching.feed(importing.origin, now)

    def _show_origin(self, now: float) -> None:
        """Starts or stops reading the origin. Requests in flight continue."""
        importing, state = self._importing, self._state
        assert importing is not None
        if importing.origin is not None:
            reads = importing.is_on or state.is_beside or state.is_spare
            state.show(importing.origin, ALL if reads else NOTHING)
            self._fetching.feed(importing.origin, now)

    def _hide_origin(self) -> None:
        """Stops reading the origin, and cancels its requests."""
        assert self._importing is not None
        if (origin := self._importing.origin) is not None:
            self._fetching.give_back(origin)
            self._state.show(origin, NOTHING)

    def _stop_importing(self, now: float) -> None:
        """Hands the import to another node, and announces our pieces like any leecher."""
        importing = self._importing
        assert importing is not None
        importing.is_on = False
        self._serving.stop_granting()
        self._hide_origin()
        for peer in self._state.nodes():
            self._news.introduce(peer)
        self._fetching.feed_all(now)

    def _came(self, senders: dict[PeerId, Peer], fresh: list[Run], now: float) -> bool:
        """Records arrived pieces of a growing blob. Returns True if they are granted instead of announced."""
        importing = self._importing
        assert importing is not None
        if fresh:
            importing.progress_at = now
        if importing.origin is not None and importing.origin.id in senders:
            importing.delivered(sum(map(self._state.pieces.bytes_of, fresh)), now)
        if importing.is_on:
            for run in fresh:
                self._serving.imported(run)
        return importing.is_on

    def _complete(self, now: float) -> None:
        self._news.flush(now=now, everything=True)
        self._fetching.finish()
        self._serving.completed()
        if self._importing is not None and self._importing.is_on:
            self._importing.is_on = False  # from here on a seeder like any other
            self._serving.introduced(now)
        else:
            for peer in self._state.nodes():
                self._serving.reveal(peer)
        self._reconsider(now)
        self._state.effects.append(Completed())

    def _go_on(self, now: float) -> None:
        self._serving.introduced(now)
        self._reconsider(now)
        self._fetching.feed_all(now)

    def _ban_if_due(self, peer: Peer, now: float) -> None:
        if peer.ban_reason is not None:
            self._ban(peer, peer.ban_reason, now)

    def _ban(self, peer: Peer, reason: str, now: float) -> None:
        self._drop(peer)
        self._state.effects.append(Ban(peer.id, reason))
        self._go_on(now)

    def _drop(self, peer: Peer) -> None:
        self._fetching.dropped(peer)
        self._state.forget(peer)
        self._serving.dropped(peer)
        if self._importing is not None and peer.kind is PeerKind.ORIGIN:
            self._importing.lost(peer)

    def _status(self, peer: Peer, now: float) -> PeerStatus:
        holds = peer.holds
        count = self._state.pieces.count if peer.shows in (ALL, GRANTS) else 0
        return PeerStatus(
            peer=peer.id,
            kind=peer.kind,
            tier=peer.tier,
            shows=peer.shows.value,
            pieces=count if holds is None else holds.count,
            rate_in=peer.down.rate(now),
            rate_out=peer.up.rate(now),
            bytes_in=peer.down.total,
            bytes_out=peer.up.total,
            bytes_wasted=peer.wasted_bytes,
            outstanding=len(peer.flights),
            uploading=self._serving.active_for(peer.id),
            is_paused=peer.is_paused,
            rejected=peer.rejected,
        )
