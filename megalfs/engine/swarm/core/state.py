"""The state that the scheduler's parts share: pieces, peers, and pending effects."""

from random import Random

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.protocol.bitfield import Bitfield, Run
from megalfs.engine.protocol.messages import SwarmMessage
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.availability import Availability
from megalfs.engine.swarm.core.effects import Effect, PeerId, Send
from megalfs.engine.swarm.core.gateways import Gateways
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.core.peer import ALL, GRANTS, NODE, SOME, Peer, Shows
from megalfs.engine.swarm.core.pieces import Pieces
from megalfs.engine.swarm.core.promises import Promises
from megalfs.errors import RemoteProtocolError


class SwarmState:
    """One swarm's state on this node; it keeps itself consistent and decides nothing."""

    def __init__(
        self,
        manifest: ManifestId,
        pieces: Pieces,
        availability: Availability,
        promises: Promises,
        gateways: Gateways,
        params: SwarmParams,
        rng: Random,
        *,
        is_growing: bool,
    ) -> None:
        self.manifest = manifest
        self.pieces = pieces
        self.availability = availability
        self.promises = promises
        self.gateways = gateways
        self.params = params
        self.rng = rng
        self.is_growing = is_growing
        """Possibly no node has the whole blob yet, and one node reads it from the origin."""
        self.peers: dict[PeerId, Peer] = {}
        self.effects: list[Effect] = []
        self.leechers = 0
        """Connected nodes known to lack something; this node does not count."""
        self.leechers_at = dict.fromkeys(Tier, 0)
        """The number of leechers in each tier."""
        self.is_read = False
        """A client reads the file while it arrives."""
        self.is_beside = False
        """This node reads the blob's end from the origin, beside the importer."""
        self.is_spare = False
        """A seeder supplies the growing blob. The origin is then used as under a manifest: if it is far faster."""
        self.is_sparing = False
        """Pieces travel as small differences. Relayed runs are then longer, and a seeder sends each piece only once."""

    @property
    def needs_importer(self) -> bool:
        """Whether one node reads the origin for all."""
        return self.is_growing and not self.is_spare

    def send(self, peer: Peer, message: SwarmMessage) -> None:
        """Sends a message to a node. Origins get none."""
        if peer.kind is NODE:
            self.effects.append(Send(peer.id, message))

    def nodes(self) -> list[Peer]:
        """The peers that are nodes, not origins."""
        return [peer for peer in self.peers.values() if peer.kind is NODE]

    def has_leecher_nearer(self, tier: Tier) -> bool:
        """Whether a leecher is nearer than `tier`."""
        return any(count and nearer < tier for nearer, count in self.leechers_at.items())

    def check(self, first: int, count: int) -> Run:
        """Validates a run.

        Raises:
            RemoteProtocolError: the blob has no such pieces.
        """
        return self.check_run(Run(first, count))

    def check_run(self, run: Run) -> Run:
        """Like `check`, for a `Run` from a message."""
        first, count = run
        if count < 1 or first < 0 or first > self.pieces.count - count:
            raise RemoteProtocolError(f"{count} pieces from {first}, of {self.pieces.count}")
        return run

    def show(self, peer: Peer, shows: Shows, holds: Bitfield | None = None) -> None:
        """Records the pieces that a peer has announced."""
        self._count_out(peer)
        peer.shows, peer.holds = shows, holds
        self._count_in(peer)

    def pause(self, peer: Peer, until: float) -> None:
        """Stops requests to the peer, and ignores its pieces, until the given time."""
        if peer.is_paused:
            peer.paused_until = until
            return
        self._count_out(peer)
        peer.paused_until = until
        self._count_in(peer)

    def resume(self, peer: Peer) -> None:
        """Ends the peer's pause."""
        if peer.is_paused:
            self._count_out(peer)
            peer.paused_until = None
            self._count_in(peer)

    def meet(self, peer: Peer) -> None:
        """Adds a peer."""
        self.peers[peer.id] = peer
        if peer.kind is NODE:
            self.gateways.joined(peer.tier, peer.instance)

    def forget(self, peer: Peer) -> None:
        """Removes a peer."""
        self._count_out(peer)
        self.promises.forget(peer)
        if peer.kind is NODE:
            self.gateways.left(peer.tier, peer.instance)
        del self.peers[peer.id]

    def gain(self, peer: Peer, run: Run) -> bool:
        """A partial holder announces a run; returns whether it is news."""
        holds = peer.holds
        assert holds is not None
        if peer.promises:
            self.promises.keep(peer, run)
        if run.count == 1:  # the usual case on slow links
            if not holds.add_one(run.first):
                return False
            if not peer.is_paused:
                self.availability.gain_one(peer.tier, run.first)
        elif not holds.has_any(*run):
            holds.fill(*run)
            if not peer.is_paused:
                self.availability.gain_all(peer.tier, *run)
        else:
            new = ~holds.bits[run.first : run.end]
            if not holds.add(*run):
                return False
            if not peer.is_paused:
                self.availability.gain(peer.tier, run.first, new)
        if holds.is_full:
            self.show(peer, ALL)
        return True

    def lose(self, peer: Peer, run: Run) -> None:
        """A peer no longer holds a run."""
        if peer.shows is ALL:
            self.show(peer, SOME, Bitfield.full(self.pieces.count))
        holds = peer.holds
        if holds is None:
            return
        gone = holds.bits[run.first : run.end].copy()
        if holds.remove(run.first, run.count) and not peer.is_paused:
            self.availability.lose(peer.tier, run.first, gone)

    def promise(self, peer: Peer, run: Run, now: float) -> None:
        """Records that a leecher will soon get a run from a farther source."""
        if run.count == 1 or self.pieces.bytes_of(run) <= self.params.run_bytes_max:
            self.promises.add(peer, run, until=now + self.params.promise_s)

    def strike(self, peer: Peer, weight: int, reason: str) -> None:
        """Counts an invalid message. Too many get the peer banned."""
        peer.strikes += weight
        if peer.strikes > self.params.strikes_max and peer.ban_reason is None:
            peer.ban_reason = reason

    def _count_in(self, peer: Peer) -> None:
        if peer.is_leecher:
            self.leechers += 1
            self.leechers_at[peer.tier] += 1
        if peer.is_paused:
            return
        if peer.holds is not None:
            self.availability.add_holder(peer.tier, peer.holds.bits)
        elif peer.shows is ALL:
            self.availability.add_full(peer.tier)
        elif peer.shows is GRANTS:
            self.availability.add_granter(peer.tier)

    def _count_out(self, peer: Peer) -> None:
        if peer.is_leecher:
            self.leechers -= 1
            self.leechers_at[peer.tier] -= 1
        if peer.is_paused:
            return
        if peer.holds is not None:
            self.availability.remove_holder(peer.tier, peer.holds.bits)
        elif peer.shows is ALL:
            self.availability.remove_full(peer.tier)
        elif peer.shows is GRANTS:
            self.availability.remove_granter(peer.tier)
