"""Tracks bases: other versions of a blob that both ends of a link have. Only a delta crosses the link.

The receiver announces its bases. A sender that has one of them sends deltas against it. A blob that the peer may not
read is never announced or used as a base, since a delta would reveal its bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.messages import HaveBases
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.engine.store.bases import Bases
from megalfs.engine.store.blobs import Store


class SwarmBases:
    """The bases of one swarm. Use it on the event loop; `sent_to` and `taken_from` are thread-safe.

    Attributes:
        here: during a pull, the versions on the local disk.
    """

    def __init__(self, store: Store, manifest: Manifest, may_read: Callable[[NodeKey, Oid], bool]) -> None:
        """
        Args:
            may_read: whether a node may read a blob.
        """
        self.here: Sequence[Oid] = ()
        self._store = store
        self._manifest = manifest
        self._may_read = may_read
        self._sent: dict[int, Bases] = {}  # bases of outgoing deltas, by session
        self._taken: dict[int, Bases] = {}  # bases of incoming deltas, by session

    def offer(self, session: Session) -> None:
        """Announces our bases to a peer."""
        self._put(self._taken, session, self.here)
        if (bases := self._taken.get(session.id)) is not None:
            session.send(HaveBases(self._manifest.id, bases.oids))

    def offered(self, session: Session, oids: Iterable[Oid]) -> None:
        """Records the bases that a peer announced."""
        self._put(self._sent, session, oids)

    def misled(self, session: Session) -> None:
        """Stops accepting deltas after one gave wrong bytes. The base may have changed at either end."""
        if session.id in self._taken:
            _close(self._taken, session.id)
            session.send(HaveBases(self._manifest.id, ()))

    def sent_to(self, session: Session) -> Bases | None:
        """The bases for deltas that we send to a peer."""
        return self._sent.get(session.id)

    def taken_from(self, session: Session) -> Bases | None:
        """The bases for deltas that a peer may send to us."""
        return self._taken.get(session.id)

    def left(self, session: Session) -> None:
        """The peer is gone."""
        _close(self._sent, session.id)
        _close(self._taken, session.id)

    def let_go_below(self, directory: Path) -> None:
        """Closes the files at a path or below it."""
        for bases in (*self._sent.values(), *self._taken.values()):
            bases.let_go_below(directory)

    def take_none(self) -> None:
        """Closes the bases of incoming deltas when the pull has ended."""
        self.here = ()
        for number in list(self._taken):
            _close(self._taken, number)

    def close(self) -> None:
        """Closes all bases."""
        self.take_none()
        for number in list(self._sent):
            _close(self._sent, number)

    def _put(self, where: dict[int, Bases], session: Session, oids: Iterable[Oid]) -> None:
        _close(where, session.id)
        if allowed := [oid for oid in oids if self._may_read(session.key, oid)]:
            where[session.id] = Bases(self._store, self._manifest, allowed)


def _close(where: dict[int, Bases], number: int) -> None:
    if (bases := where.pop(number, None)) is not None:
        bases.close()
