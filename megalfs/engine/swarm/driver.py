"""Drives one swarm: passes events to the core, performs the returned effects, and runs the timer.

The core makes all decisions, synchronously. Nothing is awaited between reading its state and changing it. Everything
here runs on the event loop. Lane threads report through `Lanes`, which posts to the loop. The members, the peer
exchange, the origins and the uploads each have a part.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Protocol, assert_never

from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.growing import Growing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.limiter import Limiter
from megalfs.engine.net.peer.lanes import UploadFile
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.peer.sinks import BaseReader, Sink
from megalfs.engine.net.web.http import shown_url
from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.protocol.codec import encode
from megalfs.engine.protocol.messages import (
    CancelRequest,
    Leave,
    Request,
    SwarmMessage,
)
from megalfs.engine.protocol.pipe import FIRST_RATE
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.protocol.topology import Labels, tier_between
from megalfs.engine.swarm.bases import SwarmBases
from megalfs.engine.swarm.core.effects import Ban, Cancel, Completed, Effect, Fetch, PeerId, Send, Serve
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.core.peer import PeerKind
from megalfs.engine.swarm.core.swarm import Swarm
from megalfs.engine.swarm.exchange import Exchange
from megalfs.engine.swarm.members import Members
from megalfs.engine.swarm.origins import OriginEvents, Origins
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.reports import Part
from megalfs.engine.swarm.uploads import Uploads
from megalfs.errors import RemoteProtocolError, StoreError
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

SPARING_SHARE = 0.1  # leechers pass on a difference this small quickly, even with slow uplinks


class Arrival(Protocol):
    """The pull that a leeching swarm belongs to."""

    def stored(self, first: int, count: int) -> None:
        """Pieces are verified and in the partial."""

    def completed(self) -> None:
        """Every piece is in the partial."""

    def source_lost(self) -> None:
        """A source went away; perhaps none is left."""

    def defers(self, session: Session) -> bool:
        """Whether the pull answers an uninvited peer later, with `SwarmDriver.answer`."""


class SwarmDriver:
    """One blob under one manifest on this node: leeching into a sink, serving from a source, or both."""

    def __init__(
        self,
        peers: Peers,
        manifest: Manifest,
        *,
        have: Bitfield,
        source: UploadFile,
        bases: SwarmBases,
        may_read: Callable[[NodeKey, Oid], bool],
        labels: Labels,
        params: SwarmParams,
        rng: Random,
        sink: Sink | None = None,
        arrival: Arrival | None = None,
        withdrawn: Callable[[Manifest], None] | None = None,
        exchanges: bool = True,
    ) -> None:
        self.manifest = manifest
        self.bases = bases
        self.parts = manifest.parts
        """The pieces of this swarm."""
        self.totals = Tally()
        self.differing: Counter[str] = Counter()
        """Pieces that differ from the unproven manifest, by origin. An origin never offered it, and may be right."""
        self._is_proven = False
        self.names: dict[PeerId, str] = {}
        self._peers = peers
        self._source = source
        self._may_read = may_read
        self._labels = labels
        self._params = params
        self._sink = sink
        self._arrival = arrival
        self._withdrawn = withdrawn
        self._loop = asyncio.get_running_loop()
        self._members = Members(manifest, is_pull=sink is not None)
        self._sessions = self._members.sessions
        self._spoiled: set[NodeKey] = set()  # the members that have sent wrong bytes
        self._timer: asyncio.TimerHandle | None = None
        self._expected_count = 0
        self._is_closed = False
        self._is_draining = False
        self._encoded_message: SwarmMessage | None = None
        self._encoded = b""
        self.swarm = Swarm(
            manifest.id,
            self.parts.lengths,
            instance=peers.instance,
            have=have,
            chunk_starts=self.parts.chunk_starts,
            params=params,
            rng=rng,
            now=self._loop.time(),
            is_growing=isinstance(manifest, Growing),
        )
        self.exchange = Exchange(peers, manifest, self._members, is_on=exchanges)
        proofs = ChunkProofs(manifest) if sink is None else sink.proofs
        self._uploads = Uploads(
            manifest, source, proofs, members=self._members, totals=self.totals, may_read=may_read
        )
        events = OriginEvents(
            self._arriving, self._progressed, self._verified, self._corrupt, self._source_lost, self._step
        )
        self.origins = Origins(peers, self.swarm, self._members, events)
        self._step()

    # --- sessions ------------------------------------------------------------------------------------

    @property
    def source_count(self) -> int:
        """Sessions and web seeds that take part."""
        return len(self._sessions) + len(self.origins.seeds)

    @property
    def session_count(self) -> int:
        """Nodes that take part."""
        return len(self._sessions)

    @property
    def has_leechers(self) -> bool:
        """Whether a peer waits for pieces. Any thread may ask."""
        return bool(self.swarm.leechers)

    def sessions(self) -> list[Session]:
        """The nodes that take part."""
        return list(self._sessions.values())

    def join(self, session: Session) -> asyncio.Event:
        """Sends Join to a peer. The peer answers with its own Join if it takes part too.

        Returns:
            An event that is set when the peer leaves or declines.
        """
        if session.is_closed:
            return session.closed
        end = session.joins_sent.get(self.manifest.id)
        if end is None:
            end = self._members.invite(session, is_complete=self.swarm.is_complete)
            if session in self._members.deferred:
                self._accept_deferred(session)
        return end

    def join_seeder(self, session: Session) -> asyncio.Event:
        """As `join`, for a peer that has offered the whole blob. A request follows at once.

        That saves two round trips. It is done only if the link holds a whole run, since other leechers may request
        the same one.
        """
        is_new = self.manifest.id not in session.joins_sent
        end = self.join(session)
        is_worth_it = session.pipe.window_bytes(FIRST_RATE) >= self._params.run_bytes_initial
        if is_new and is_worth_it and not end.is_set() and self._may_read(session.key, self.manifest.oid):
            self.joined(session, self.parts.count)
            self.swarm.presume_seeder(PeerId(session.id), now=self._loop.time())
            self._step()
        return end

    def _accept_deferred(self, session: Session) -> None:
        messages = self._members.deferred.pop(session)
        self.joined(session, self.parts.count)
        try:
            for message in messages:
                self.received(session, message)
        except RemoteProtocolError as error:
            self._peers.admission.ban(session, f"broke the protocol: {error}")

    def answer(self, session: Session, *, is_accepted: bool) -> None:
        """Answers a deferred Join, if it still waits."""
        if session in self._members.deferred and not self._is_closed:
            (self.join if is_accepted else self._dismiss)(session)

    def _dismiss(self, session: Session) -> None:
        session.send(Leave(self.manifest.id))
        self.left(session)

    def admit(self, key: NodeKey, *, may_read: bool, is_complete: bool) -> bool:
        """Whether a peer may join, as `Members.admit` says."""
        lacks_pieces = not (self.swarm.is_complete or isinstance(self.manifest, Growing))
        return self._members.admit(key, may_read=may_read, is_needed=is_complete and lacks_pieces)

    def joined(self, session: Session, piece_count: int) -> None:
        """Adds a peer to the core's swarm, once the peer has joined.

        Raises:
            RemoteProtocolError: it has another piece count, so its piece numbers would not match ours.
        """
        if piece_count != self.parts.count:
            raise RemoteProtocolError(
                f"it counts {piece_count} pieces of {self.manifest.oid}, not {self.parts.count}"
            )
        if session in self._members.deferred:
            return
        if session.key in self._spoiled and not self.swarm.is_complete:
            self._dismiss(session)
            return
        if self.manifest.id not in session.joins_sent and self._arrival and self._arrival.defers(session):
            self._members.deferred[session] = []
            return
        self.join(session)
        peer = PeerId(session.id)
        if peer in self._sessions:
            return
        self.exchange.introduce(session)
        self.bases.offer(session)
        self._sessions[peer] = session
        self.names[peer] = session.name
        if self._sink is not None and not self.swarm.is_complete:
            self._want_lanes(session)
        tier = tier_between(self._labels, session.hello.labels)
        self.swarm.connected(
            peer,
            kind=PeerKind.NODE,
            tier=tier,
            instance=session.hello.instance,
            now=self._loop.time(),
            is_stranger=not self._peers.cluster.relies_on(session.key),
            # A node with several peers starts with short runs, because they may join and exchange pieces.
            link_rate=session.down.rate(self._loop.time()) if len(self._peers.sessions) == 1 else 0.0,
            link=session.down,
            pipe=session.pipe,
        )
        self._step()

    def expect(self, count: int) -> None:
        """Sets the number of peers that have joined or are about to. A single peer gets a second lane."""
        self._expected_count = count
        for session in self._sessions.values():
            self._want_lanes(session)

    def _want_lanes(self, session: Session) -> None:
        sources, rate = max(self._expected_count, len(self._sessions)), session.down.rate(self._loop.time())
        self._peers.lanes.want(session, session.pipe.lanes(rate, sources=sources))

    def left(self, session: Session) -> None:
        """Removes a peer whose session ended or that left the swarm."""
        peer = PeerId(session.id)
        if not self._members.remove(session):
            return
        self._uploads.log(peer)
        self.bases.left(session)
        self.swarm.disconnected(peer, now=self._loop.time())
        self._step()
        self._source_lost()

    def _source_lost(self) -> None:
        if self._arrival is not None and not self._is_closed:
            self._arrival.source_lost()

    def received(self, session: Session, message: SwarmMessage) -> None:
        """Handles a control message of this swarm; raises RemoteProtocolError."""
        peer = PeerId(session.id)
        if peer not in self._sessions:
            if not self._members.hold(session, message):
                self._dismiss(session)
            return
        session.measure()
        self.swarm.received(peer, message, now=self._loop.time())
        self._step()

    def offered_bases(self, session: Session, oids: tuple[Oid, ...]) -> None:
        """A node has other versions of the blob."""
        if PeerId(session.id) in self._sessions:
            self.bases.offered(session, oids)

    def add_origin(
        self, url: str, *, proxies: Mapping[str, str], limiter: Limiter, headers: Mapping[str, str]
    ) -> None:
        """Adds a plain HTTP server that has the whole blob. `headers` are sent only to that server."""
        assert self._sink is not None
        peer = self._peers.next_peer_id()
        self.names[peer] = shown_url(url)
        self.origins.add(peer, url, self._sink, proxies=proxies, limiter=limiter, headers=headers)

    # --- what lanes and local sources report -----------------------------------------------------------

    def sink(self) -> Sink | None:
        """Where lanes put pieces; None for a swarm that only serves."""
        return self._sink

    def bases_for(self, session: Session) -> BaseReader | None:
        """The bases for deltas that a peer may send to us."""
        return self.bases.taken_from(session)

    def arriving(self, session: Session, first: int, count: int) -> None:
        """A DATA header arrived."""
        self._arriving(PeerId(session.id), first, count)

    def verified_many(self, parts: Sequence[Part]) -> None:
        """Pieces from nodes are verified and in the partial."""
        for session, first, count in parts:
            # A peer that has not joined yet may still send what an earlier pull requested.
            self.names.setdefault(PeerId(session.id), session.name)
            size = self.parts.extent(first, count)[1]
            session.totals.bytes_in += size
            session.pipe.heard_at = now = self._loop.time()
            session.down.add(size, now)
            is_granted, bases = self.swarm.is_granted_by(PeerId(session.id)), self.bases_for(session)
            self._peers.widening.received(
                session, is_granted=is_granted, has_bases=bases is not None, is_sparing=self.swarm.is_sparing
            )
            if session.pipe.connections_for(session.down.rate(now)) > session.pipe.connections:
                self._want_lanes(session)
        self._verified_many([(PeerId(session.id), first, count) for session, first, count in parts])

    def corrupt(self, session: Session, pieces: list[int]) -> None:
        """A peer sent wrong bytes."""
        if not self._is_closed:
            self.names.setdefault(PeerId(session.id), session.name)
            self._corrupt(PeerId(session.id), pieces)

    def interrupted(self, session: Session) -> None:
        """A lane from a node broke."""
        if not self._is_closed:
            self.swarm.interrupted(PeerId(session.id), now=self._loop.time())
            self._step()

    def widened(self, session: Session) -> None:
        """The lanes of a node have changed."""
        if not self._is_closed:
            self.swarm.widened(PeerId(session.id), now=self._loop.time())
            self._step()

    def progressed(self, session: Session, size: int) -> None:
        """A slow peer sent part of a granule, and will not complete it soon."""
        if size >= self._params.progress_bytes_min:
            session.pipe.heard_at = self._loop.time()
        self._progressed(PeerId(session.id), size)

    def saved(self, session: Session, size: int) -> None:
        """Counts bytes from a peer that did not have to cross the link."""
        session.totals.bytes_saved += size
        self.totals.bytes_saved += size

    def misled(self, session: Session) -> None:
        """A delta from a peer gave wrong bytes. The peer is not blamed."""
        log.info("peer %s: a delta against another version gave wrong bytes", session.name)
        if not self._is_closed:
            self.bases.misled(session)

    def _progressed(self, peer: PeerId, size: int) -> None:
        if not self._is_closed:
            self.swarm.progressed(peer, size, now=self._loop.time())  # no effects; only extends deadlines

    def have_chunks(self) -> Bitfield:
        """The chunks that are complete here."""
        return self.parts.whole_chunks(self.swarm.have)

    def found(self, first: int, count: int) -> None:
        """Pieces were found on this disk and are in the partial."""
        if self._is_closed:  # the partial may belong to another manifest by now
            return
        self.totals.bytes_reused += self.parts.extent(first, count)[1]
        self.swarm.verified(None, first, count, now=self._loop.time())
        self._stored(first, count)
        self._step()

    def not_found(self, first: int, count: int) -> None:
        """Releases pieces that a local source failed to supply."""
        if self._is_closed:
            return
        self.swarm.release(first, count, now=self._loop.time())
        self._step()

    def _arriving(self, peer: PeerId, first: int, count: int) -> None:
        if peer in self.names and not self._is_closed:
            self.swarm.receiving(peer, first, count, now=self._loop.time())
            self._step()

    def _verified(self, peer: PeerId, first: int, count: int) -> None:
        self._verified_many([(peer, first, count)])

    def _verified_many(self, parts: Sequence[tuple[PeerId, int, int]]) -> None:
        if self._is_closed:
            return
        for peer, first, count in parts:
            size = self.parts.extent(first, count)[1]
            name = self.names[peer]
            is_origin = name in self.origins.names
            if is_origin:
                self.origins.delivered()
            self.totals.fetched(name, size, is_origin=is_origin)
        self.swarm.verified_many(parts, now=self._loop.time())
        for _, first, count in parts:
            self._stored(first, count)
        self._step()

    def _corrupt(self, peer: PeerId, pieces: list[int]) -> None:
        name = self.names[peer]
        if name in self.origins.names and not self._is_proven:
            self.differing[name] += len(pieces)
            log.info("piece %d from %s differs from an unproven manifest", pieces[0], name)
        else:
            self.totals.refused(name, len(pieces))
            log.warning("%s sent wrong bytes for piece %d", name, pieces[0])
        self.swarm.corrupt(peer, pieces, now=self._loop.time())
        self._step()

    def proven(self, earlier: Counter[str]) -> None:
        """The manifest is proven: rejects the pieces that differed from it, in this swarm or `earlier`."""
        self._is_proven = True
        for name, count in (self.differing + earlier).items():
            self.totals.refused(name, count)
            log.warning("%s sent wrong bytes of %s", name, self.manifest.oid)
        self.differing.clear()

    def _stored(self, first: int, count: int) -> None:
        if self._arrival is not None:
            self._arrival.stored(first, count)

    # --- effects -----------------------------------------------------------------------------------------

    def _step(self) -> None:
        """Performs all effects of the core, then sets the timer for its next deadline."""
        if self._is_draining or self._is_closed:
            return
        self._is_draining = True
        try:
            while effects := self.swarm.effects():
                for effect in effects:
                    self._perform(effect)
        finally:
            self._is_draining = False
        deadline = self.swarm.next_timeout()
        if deadline is not None and not self._is_closed:
            self._wake_at(deadline)

    def _wake_at(self, deadline: float) -> None:
        # Most deadlines only move later. Waking early is harmless, since the timer is set again when it fires.
        if self._timer is not None:
            if self._timer.when() <= deadline:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(deadline, self._timed_out)

    def _timed_out(self) -> None:
        self._timer = None
        self._peers.lanes.catch_up()  # a deferred report may show that a peer is alive
        if not self._is_closed:
            self.swarm.timeout(now=self._loop.time())
            self._step()

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(peer, message):
                if (session := self._sessions.get(peer)) is not None:
                    if message is not self._encoded_message:
                        self._encoded_message, self._encoded = message, encode(message)
                    session.send_encoded(self._encoded)
            case Fetch(peer, first, count):
                self._fetch(peer, first, count)
            case Cancel(peer, first, count):
                if (session := self._sessions.get(peer)) is not None:
                    session.send(CancelRequest(self.manifest.id, first, count))
                elif (seed := self.origins.seeds.get(peer)) is not None:
                    seed.cancel(Run(first, count))
            case Serve(peer, first, count):
                self._serve(peer, first, count)
            case Ban(peer, reason):
                self._ban(peer, reason)
            case Completed():
                if self._arrival is not None:
                    self._arrival.completed()
            case _:
                assert_never(effect)

    def _fetch(self, peer: PeerId, first: int, count: int) -> None:
        if (session := self._sessions.get(peer)) is not None:
            session.send(Request(self.manifest.id, first, count))
        elif (seed := self.origins.seeds.get(peer)) is not None:
            seed.fetch(Run(first, count))

    def _serve(self, peer: PeerId, first: int, count: int) -> None:
        session = self._sessions.get(peer)
        if session is None:
            return
        if not self._uploads.still_reads(session):
            self._dismiss(session)
            return
        run, bases = Run(first, count), self.bases.sent_to(session)
        self._peers.widening.sent(
            session,
            is_granted=self.swarm.is_granting,
            has_bases=bases is not None,
            is_sparing=self.swarm.is_sparing,
        )

        def served(is_sent: bool, saved: int) -> None:
            if not self._is_closed:
                self._peers.lanes.report(self._served, peer, run, is_sent, saved)

        self._uploads.begin(session, run, bases, served)

    def _served(self, peer: PeerId, run: Run, is_sent: bool, saved: int) -> None:
        if self._is_closed:
            return
        self._uploads.end(peer, run, is_sent=is_sent, saved=saved)
        if is_sent:
            self.swarm.spare(is_on=self.totals.bytes_sent_wire < SPARING_SHARE * self.totals.bytes_sent)
        elif self._has_changed():
            return
        self.swarm.served(peer, *run, ok=is_sent, now=self._loop.time())
        self._step()

    def _has_changed(self) -> bool:
        """Whether the served file has changed. If so, this swarm ends."""
        try:
            self._source.check()
        except StoreError:
            if self._withdrawn is not None:
                self._withdrawn(self.manifest)
            return True
        return False

    def _ban(self, peer: PeerId, reason: str) -> None:
        session = self._sessions.pop(peer, None)
        if session is not None:
            # A member's disk may have damaged this one file. It is still needed for all others, and as a tracker.
            is_member = not self._peers.cluster.is_alone and self._peers.cluster.has(session.key)
            self._spoiled |= {session.key} if is_member else set()
            self._peers.admission.ban(session, reason, for_s=0.0 if is_member else None)
            self._uploads.log(peer)
        elif peer in self.origins.seeds:
            if self.names[peer] not in self.differing:
                log.warning("origin %s is dropped: %s", self.names[peer], reason)
            self.origins.drop(peer)
            return
        if self._arrival is not None:
            self._arrival.source_lost()

    def close(self) -> None:
        """Leaves the swarm: notifies the peers and closes the web seeds. The sessions stay open."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._members.leave(self._peers.sessions.values())
        self.origins.close()
        self.bases.close()
