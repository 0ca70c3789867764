"""Which nodes take part in one swarm, which were invited, and which wait for an answer to their Join."""

import asyncio
from collections.abc import Iterable

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.messages import (
    Join,
    Leave,
    SwarmMessage,
)
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.syntax.node_key import NodeKey

DEFERRED_MESSAGES_MAX = 8  # per peer; then it must join again


class Members:
    """The nodes of one swarm. Use it on the event loop.

    Attributes:
        sessions: the nodes that take part.
        deferred: the peers whose Join awaits our answer, with the messages that they have sent meanwhile.
    """

    def __init__(self, manifest: Manifest, *, is_pull: bool) -> None:
        self.sessions: dict[PeerId, Session] = {}
        self.deferred: dict[Session, list[SwarmMessage]] = {}
        self._manifest = manifest
        self._is_pull = is_pull
        self._invited: set[NodeKey] = set()
        self._unlisted: set[NodeKey] = set()

    def invite(self, session: Session, *, is_complete: bool) -> asyncio.Event:
        """Sends our Join. Returns an event that is set when the peer leaves or declines."""
        manifest = self._manifest
        if self._is_pull:
            self._invited.add(session.key)
        end = session.joins_sent[manifest.id] = asyncio.Event()
        session.send(Join(manifest.id, manifest.oid, manifest.parts.count, is_complete))
        return end

    def admit(self, key: NodeKey, *, may_read: bool, is_needed: bool) -> bool:
        """Whether a peer may join. A seeder that our pull has invited may send, even if it may not read our copy.

        Args:
            is_needed: it is a seeder, and we lack pieces.
        """
        if may_read:
            self._unlisted.discard(key)
            return True
        if is_source := is_needed and key in self._invited:
            self._unlisted.add(key)
        return is_source

    def is_unlisted(self, key: NodeKey) -> bool:
        """Whether a key has joined as a seeder that may not read our copy."""
        return key in self._unlisted

    def hold(self, session: Session, message: SwarmMessage) -> bool:
        """Keeps a message of a deferred peer, and drops any other. False if the peer has sent too many."""
        messages = self.deferred.get(session, [])
        messages.append(message)
        return len(messages) <= DEFERRED_MESSAGES_MAX

    def remove(self, session: Session) -> bool:
        """Forgets a peer. Returns whether it took part."""
        self.deferred.pop(session, None)
        if (end := session.joins_sent.pop(self._manifest.id, None)) is not None:
            end.set()
        return self.sessions.pop(PeerId(session.id), None) is not None

    def leave(self, sessions: Iterable[Session]) -> None:
        """Sends Leave to those of the node's sessions that know of this swarm, even if they have not answered yet."""
        for session in sessions:
            if session.joins_sent.pop(self._manifest.id, None) is not None or session in self.deferred:
                session.send(Leave(self._manifest.id))
        self.sessions.clear()
