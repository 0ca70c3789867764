"""Passes each message of a control connection to the part of the node that it is for."""

from collections.abc import Callable

from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.messages import (
    Answer,
    Call,
    Data,
    EndLane,
    HaveBases,
    Hello,
    Join,
    Leave,
    Message,
    OpenData,
    PeerExchange,
    Ping,
    Pong,
    Refuse,
    Widen,
)
from megalfs.engine.swarm.calls import Calls
from megalfs.engine.swarm.lanes import Lanes
from megalfs.engine.swarm.swarm_end import SwarmEnd
from megalfs.engine.swarm.widening import Widening
from megalfs.errors import (
    RemoteProtocolError,
)
from megalfs.syntax.node_key import NodeKey


class Dispatcher:
    """The receivers of one node's messages. Use it on the event loop."""

    def __init__(
        self,
        calls: Calls,
        lanes: Lanes,
        widening: Widening,
        *,
        find_swarm: Callable[[ManifestId], SwarmEnd | None],
        open_swarm: Callable[[NodeKey, Join], SwarmEnd | None],
        exchange: Callable[[Session, PeerExchange], None],
        may_go_plain: Callable[[NodeKey, Oid], bool],
    ) -> None:
        """
        Args:
            open_swarm: the swarm that a key asks to join; None declines.
            may_go_plain: whether a blob may travel to or from a key unencrypted.
        """
        self._calls = calls
        self._lanes = lanes
        self._widening = widening
        self._find_swarm = find_swarm
        self._open_swarm = open_swarm
        self._exchange = exchange
        self._may_go_plain = may_go_plain

    def received(self, session: Session, message: Message) -> None:  # noqa: PLR0912 - an arm per message
        """Handles one message. Raises RemoteProtocolError."""
        self._lanes.catch_up()
        match message:
            case Ping(nonce=nonce):
                session.send(Pong(nonce))
            case Pong():
                pass
            case OpenData(count=count):
                self._lanes.offer(session, count)
            case Widen():
                self._widening.heard(session, message)
            case EndLane():
                self._lanes.end(session, message)
            case PeerExchange():
                self._exchange(session, message)
            case HaveBases(manifest=manifest, oids=oids):
                if (swarm := self._find_swarm(manifest)) is not None:
                    swarm.offered_bases(session, oids)
            case Call() | Answer() | Refuse():
                self._calls.received(session, message)
            case Join():
                self._joined(session, message)
            case Leave():
                session.joined.discard(message.manifest)
                if (swarm := self._find_swarm(message.manifest)) is not None:
                    swarm.left(session)
            case Hello() | Data():
                raise RemoteProtocolError(f"{type(message).__name__} on a control connection")
            case _:
                if (swarm := self._find_swarm(message.manifest)) is not None:
                    swarm.received(session, message)

    def left(self, session: Session) -> None:
        """Tells the calls and the swarms of a session that it has ended."""
        self._calls.left(session)
        for manifest_id in {*session.joined, *session.joins_sent}:
            if (swarm := self._find_swarm(manifest_id)) is not None:
                swarm.left(session)

    def _joined(self, session: Session, join: Join) -> None:
        swarm = self._open_swarm(session.key, join)
        if session.is_exposed and not session.is_sealed and not self._may_go_plain(session.key, join.oid):
            self._lanes.seal(session)  # before a private blob is transferred
        if swarm is None:
            session.send(Leave(join.manifest))
        else:
            session.joined.add(join.manifest)
            swarm.joined(session, join.piece_count)
