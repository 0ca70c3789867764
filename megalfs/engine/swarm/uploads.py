"""Hands the runs of one swarm to the lanes, checks the readers again meanwhile, and counts what each peer got."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from msgspec import Struct

from megalfs.engine.chunk.chunk_proofs import ChunkProofs
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.lanes import LaneUpload, UploadFile, proof_of_run
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.peer.sinks import BaseReader
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.store.open_blob import OpenBlob
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.members import Members
from megalfs.errors import MegalfsError
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

MIB = 1 << 20


class _UploadCount(Struct):
    """The bytes sent to one peer, and the number of runs still being sent."""

    key: NodeKey
    name: str
    size: int = 0
    open_count: int = 0
    check_at: float = 0.0  # when to check the peer's access again


class Uploads:
    """The uploads of one swarm. Use it on the event loop."""

    def __init__(
        self,
        manifest: Manifest,
        source: UploadFile,
        proofs: ChunkProofs,
        *,
        members: Members,
        totals: Tally,
        may_read: Callable[[NodeKey, Oid], bool],
    ) -> None:
        self._manifest = manifest
        self._source = source
        self._proofs = proofs
        self._members = members
        self._totals = totals
        self._may_read = may_read
        self._loop = asyncio.get_running_loop()
        self._sent: dict[PeerId, _UploadCount] = {}

    def still_reads(self, session: Session) -> bool:
        """Whether a peer may get more pieces. Any process of the root can change the readers during an upload."""
        if self._members.is_unlisted(session.key):
            return False
        sent, now = (
            self._sent.setdefault(PeerId(session.id), _UploadCount(session.key, session.name)),
            self._loop.time(),
        )
        if now >= sent.check_at:
            try:
                if not self._may_read(session.key, self._manifest.oid):
                    return False
            except MegalfsError as error:
                log.warning("cannot check the readers of %s: %s", self._manifest.oid, error)
                return False
            sent.check_at = now + ACCESS_CHECK_S
        return True

    def begin(
        self, session: Session, run: Run, bases: BaseReader | None, served: Callable[[bool, int], None]
    ) -> None:
        """Queues a run for a peer that `still_reads`. A lane's thread calls `served` with the arguments of `end`."""
        offset, size = self._manifest.parts.extent(*run)
        proof = partial(proof_of_run, self._manifest, self._proofs, *run)
        self._sent[PeerId(session.id)].open_count += 1
        session.upload(
            LaneUpload(
                self._manifest.id, run.first, run.count, offset, size, self._source, proof, served, bases
            )
        )

    def end(self, peer: PeerId, run: Run, *, is_sent: bool, saved: int) -> None:
        """Counts a run that a lane has finished. `saved` bytes of it did not have to cross the link."""
        sent = self._sent[peer]
        sent.open_count -= 1
        if is_sent:
            size = self._manifest.parts.extent(*run)[1]
            sent.size += size
            self._totals.bytes_sent += size
            self._totals.bytes_sent_wire += size - saved
            if (session := self._members.sessions.get(peer)) is not None:
                session.totals.bytes_out += size
                session.lanes_failed = 0
        self.log(peer)

    def log(self, peer: PeerId) -> None:
        """Logs the upload to a peer, once the peer has left and no lane sends to it."""
        sent = self._sent.get(peer)
        if sent is None or sent.open_count or peer in self._members.sessions:
            return
        del self._sent[peer]
        if sent.size and isinstance(self._source, OpenBlob):
            name, to, size = self._source.path.name, sent.name, self._manifest.size / MIB
            what = f"{sent.size / MIB:.1f} of {size:.1f} MiB of {name}" if size > 0.1 else name
            # a tree means nothing to people
            text = "" if name == str(self._manifest.oid) else f"sent {what} to {to}"
            tell(
                "sent",
                text,
                file=name,
                oid=str(self._manifest.oid),
                to=to,
                key=str(sent.key),
                bytes=sent.size,
            )
