"""Tracks bases: other versions of a blob that both ends of a link have. Only a difference crosses the link.

The receiver announces its bases. A sender that has one of them sends differences to it. A blob that the peer may not
read is never announced or used as a base, since a difference would reveal its bytes. Only our cluster gets a base that
was never hashed, since its name may be wrong. A base that is not public makes the session's lanes encrypted.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.protocol.codec import BASES_MAX
from megalfs.engine.protocol.messages import HaveBases
from megalfs.engine.store.bases import Bases
from megalfs.engine.store.catalogue import Catalogue
from megalfs.errors import MegalfsError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.swarm.peers import Peers


class SwarmBases:
    """The bases of one swarm. Use it on the event loop; `taken_from` is thread-safe.

    Attributes:
        here: during a pull, the versions on the local disk.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        manifest: Manifest,
        peers: Peers,
        may_be_base: Callable[[NodeKey, Oid, bool], bool],
    ) -> None:
        """
        Args:
            may_be_base: see this method of `NodeAccess`.
        """
        self.here: Sequence[Oid] = ()
        self._catalogue = catalogue
        self._manifest = manifest
        self._peers = peers
        self._may_be_base = may_be_base
        self._now = asyncio.get_running_loop().time
        self._sent: dict[int, Bases] = {}  # bases of outgoing differences, by session
        self._taken: dict[int, Bases] = {}  # bases of incoming differences, by session
        self._checked_at: dict[int, float] = {}  # when a session's access to its `_sent` was checked

    def offer(self, session: Session) -> None:
        """Announces our bases to a peer."""
        self._put(self._taken, session, self.here)
        if (bases := self._taken.get(session.id)) is not None:
            session.send(HaveBases(self._manifest.id, bases.oids))

    def offered(self, session: Session, oids: Iterable[Oid]) -> None:
        """Records the bases that a peer announced."""
        self._put(self._sent, session, oids)
        self._checked_at[session.id] = self._now()

    def misled(self, session: Session) -> None:
        """Stops accepting differences after one gave wrong bytes. The base may have changed at either end."""
        if session.id in self._taken:
            _close(self._taken, session.id)
            session.send(HaveBases(self._manifest.id, ()))

    def sent_to(self, session: Session) -> Bases | None:
        """The bases for differences that we send to a peer. Any process of the root can change their readers."""
        bases = self._sent.get(session.id)
        if bases is not None and self._now() >= self._checked_at[session.id] + ACCESS_CHECK_S:
            self._checked_at[session.id], oids = self._now(), bases.oids
            if self._allowed(session, oids, is_sent=True) != (oids, bases.is_public):
                self._put(self._sent, session, oids)
        return self._sent.get(session.id)

    def taken_from(self, session: Session) -> Bases | None:
        """The bases for differences that a peer may send to us."""
        return self._taken.get(session.id)

    def left(self, session: Session) -> None:
        """The peer is gone."""
        _close(self._sent, session.id)
        _close(self._taken, session.id)
        self._checked_at.pop(session.id, None)

    def let_go_below(self, directory: Path) -> None:
        """Closes the files at a path or below it."""
        for bases in (*self._sent.values(), *self._taken.values()):
            bases.let_go_below(directory)

    def let_go_deleted(self, directory: Path) -> None:
        """Closes the deleted files below a path that were bases of our differences."""
        for bases in self._sent.values():
            bases.let_go_deleted(directory)

    def take_none(self) -> None:
        """Closes the bases of incoming differences when the pull has ended."""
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
        allowed, is_public = self._allowed(session, oids, is_sent=where is self._sent)
        if not allowed:
            return
        if not is_public:
            self._peers.lanes.seal(session)
        is_ours = self._peers.cluster.has(session.key)
        where[session.id] = Bases(
            self._catalogue,
            self._manifest,
            allowed,
            is_public=is_public,
            may_be_foreign=is_ours and not is_public,
        )

    def _allowed(
        self, session: Session, oids: Iterable[Oid], *, is_sent: bool
    ) -> tuple[tuple[Oid, ...], bool]:
        """Those of the blobs that may serve as bases with a peer, and whether all of them may travel unencrypted."""
        others = [oid for oid in oids if oid != self._manifest.oid]
        try:
            recorded, foreign = self._catalogue.known(
                others, may_be_foreign=self._peers.cluster.has(session.key)
            )
            here = (oid for oid in others if oid in recorded or oid in foreign)
            allowed = [oid for oid in here if self._may_be_base(session.key, oid, is_sent)]
            del allowed[BASES_MAX:]
            return tuple(allowed), all(
                oid in recorded and self._peers.may_go_plain(session.key, oid) for oid in allowed
            )
        except MegalfsError:
            return (), False


def _close(where: dict[int, Bases], number: int) -> None:
    if (bases := where.pop(number, None)) is not None:
        bases.close()
