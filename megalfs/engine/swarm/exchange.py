"""Peer exchange: tells the peers of one swarm where to dial each other."""

import asyncio
from collections.abc import Iterable, Sequence
from itertools import batched

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.messages import (
    PeerAddress,
    PeerExchange,
)
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.members import Members
from megalfs.engine.swarm.peers import Peers
from megalfs.syntax.hostport import HostPort

EXCHANGED_PEERS_MAX = 50
# New peers are announced in batches. Otherwise 16 nodes that start together would each get 200 messages with one
# address each.
NEWCOMERS_S = 0.02
RELAYS_MAX = 2  # per peer


class Exchange:
    """The introductions of one swarm. Use it on the event loop."""

    def __init__(self, peers: Peers, manifest: Manifest, members: Members, *, is_on: bool) -> None:
        self._peers = peers
        self._manifest = manifest
        self._members = members
        self._is_on = is_on
        self._loop = asyncio.get_running_loop()
        self._newcomers: list[Session] = []  # not yet announced to the other peers

    def introduce(self, session: Session) -> None:
        """Introduces a new peer and the existing peers to each other."""
        if not self._is_on:
            return
        self._tell(session, self._members.sessions.values())
        self.tell_relays([session])
        self._announce(session)

    def _announce(self, session: Session) -> None:
        """Schedules the announcement of a peer to the other peers."""
        if not self._newcomers:
            self._loop.call_later(NEWCOMERS_S, self._announce_newcomers)
        self._newcomers.append(session)

    def _announce_newcomers(self) -> None:
        newcomers, self._newcomers = self._newcomers, []
        for session in self._members.sessions.values():
            # A new peer already knows the peers that joined before it.
            later = newcomers[newcomers.index(session) + 1 :] if session in newcomers else newcomers
            here = [other for other in later if PeerId(other.id) in self._members.sessions]
            for batch in batched(here, EXCHANGED_PEERS_MAX, strict=False):
                self._tell(session, batch)

    def _tell(self, session: Session, others: Iterable[Session]) -> None:
        """Sends a peer the addresses of other dialable peers, up to the limit of one message."""
        addresses = tuple(address for other in others for address in _dialable_addresses(other))
        if addresses and not self._members.is_unlisted(session.key):
            session.send(PeerExchange(self._manifest.id, addresses[:EXCHANGED_PEERS_MAX]))

    def tell_relays(self, sessions: Iterable[Session]) -> None:
        """Sends peers this node's relayed addresses."""
        addresses = [PeerAddress(each.host, each.port, self._peers.instance) for each in self._peers.relayed]
        if addresses and self._is_on:
            for session in sessions:
                session.send(PeerExchange(self._manifest.id, tuple(addresses)))

    def update_addresses(self, session: Session, relayed: Sequence[PeerAddress]) -> None:
        """Records the relayed addresses that a peer reports for itself, and passes them on."""
        found = [HostPort(peer.host, peer.port) for peer in relayed[:RELAYS_MAX]]
        addresses = list(dict.fromkeys([*session.addresses[:1], *found]))
        if addresses != session.addresses:
            session.addresses = addresses
            self._announce(session)


def _dialable_addresses(session: Session) -> list[PeerAddress]:
    """A peer's addresses for peer exchange. Empty if it cannot be dialled."""
    return [PeerAddress(each.host, each.port, session.hello.instance) for each in session.addresses]
