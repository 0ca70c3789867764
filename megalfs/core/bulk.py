"""Fetching many small blobs in one request: the wire format, and the choice of a peer for each blob.

    request   oid, oid, ...                32 bytes each
    answer    size, bytes, size, bytes ... in request order; u32 big-endian, NOT_HERE for a missing blob

An answer may end once it reaches `ANSWER_BYTES_MAX`. The remaining oids are then unanswered.

`BulkPlan` assigns blobs to peers. A peer that pulls the same files has some of them now and more later. So it is asked
for a few blobs at a time, and is paused when it had none, while the other peers continue. A peer that lacks a blob is
not asked for it again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

from megalfs.errors import RemoteProtocolError, UsageError
from megalfs.formats.ids import DIGEST_BYTES, Oid

# A larger blob has several chunks, so a swarm gains more than the separate request costs.
BULK_BYTES_MAX = 1 << 20
OIDS_MAX = 256
ANSWER_BYTES_MAX = 4 << 20  # the last blob may exceed this limit by up to BULK_BYTES_MAX
SIZE_BYTES = 4
NOT_HERE = (1 << 32) - 1

Peer = TypeVar("Peer", bound=Hashable)


def encode_oids(oids: Sequence[Oid]) -> bytes:
    """The body of a request."""
    assert len(oids) <= OIDS_MAX
    return b"".join(oid.raw for oid in oids)


def decode_oids(body: bytes) -> list[Oid]:
    """Reads `encode_oids`; raises UsageError."""
    if not body or len(body) % DIGEST_BYTES or len(body) > OIDS_MAX * DIGEST_BYTES:
        raise UsageError(f"a request of {len(body)} bytes is not a list of 1 to {OIDS_MAX} oids")
    return [Oid(body[start : start + DIGEST_BYTES]) for start in range(0, len(body), DIGEST_BYTES)]


def encode_size(size: int | None) -> bytes:
    """Encodes the size field before a blob's bytes. None means that the blob is missing."""
    return (NOT_HERE if size is None else size).to_bytes(SIZE_BYTES, "big")


def read_size(field_bytes: bytes) -> int | None:
    """Reads `encode_size`.

    Raises:
        RemoteProtocolError: the blob is too large for a bulk answer.
    """
    size = int.from_bytes(field_bytes, "big")
    if size == NOT_HERE:
        return None
    if size > BULK_BYTES_MAX:
        raise RemoteProtocolError(f"a blob of {size} bytes is too large for a bulk answer")
    return size


class BulkPlan(Generic[Peer]):
    """Tracks the missing blobs and the peers that may have them. `sizes` are in bytes.

    Each blob is waiting, requested, left over, or received. A requested blob belongs to one request: the list that
    `take` returned. So a request that ends late cannot requeue a blob that has since been requested from another peer.
    """

    def __init__(self, sizes: Mapping[Oid, int], peers: Iterable[Peer]) -> None:
        self.sizes = sizes
        self.peers = set(peers)
        self.leftover: list[Oid] = []  # blobs that no peer has
        self._waiting: deque[Oid] = deque()
        self._refused: dict[Oid, set[Peer]] = {}
        self._asked: dict[Oid, tuple[Peer, list[Oid]]] = {}  # the peer and request of each requested blob
        self._put_back(sizes)

    @property
    def is_done(self) -> bool:
        """Whether every blob is received or left over."""
        return not self._waiting and not self._asked

    def take(self, peer: Peer) -> list[Oid]:
        """Returns the next oids to request from a peer; none if it is gone or lacks all waiting blobs."""
        taken: list[Oid] = []
        passed: list[Oid] = []
        size = 0
        while peer in self.peers and self._waiting and len(taken) < OIDS_MAX and size < ANSWER_BYTES_MAX:
            oid = self._waiting.popleft()
            if peer in self._refused.get(oid, ()):
                passed.append(oid)
            else:
                taken.append(oid)
                size += self.sizes[oid]
        self._waiting.extendleft(reversed(passed))
        self._asked.update(dict.fromkeys(taken, (peer, taken)))
        return taken

    def came(self, oid: Oid) -> None:
        """Records a verified blob. It may come from a peer that was already dropped."""
        if self._asked.pop(oid, None) is None:
            for others in (self._waiting, self.leftover):
                with suppress(ValueError):
                    others.remove(oid)

    def refused(self, peer: Peer, oid: Oid) -> None:
        """Records that the peer lacks the blob or sent wrong bytes."""
        self._refused.setdefault(oid, set()).add(peer)
        asked = self._asked.get(oid)
        if asked is not None and asked[0] == peer:
            self._put_back_asked([oid])

    def unanswered(self, taken: list[Oid]) -> None:
        """Ends a request. Its unanswered blobs go to the end of the queue, where other peers may be quicker.

        Args:
            taken: the same list object that `take` returned.
        """
        self._put_back_asked([oid for oid in taken if self._asked.get(oid, (None, None))[1] is taken])

    def gone(self, peer: Peer) -> None:
        """Drops a peer and requeues the blobs that were requested from it."""
        self.peers.discard(peer)
        waiting, self._waiting = self._waiting, deque()
        self._put_back(waiting)
        self._put_back_asked([oid for oid, (asked, _) in self._asked.items() if asked == peer])

    def _put_back_asked(self, oids: Sequence[Oid]) -> None:
        for oid in oids:
            del self._asked[oid]
        self._put_back(oids)

    def _put_back(self, oids: Iterable[Oid]) -> None:
        for oid in oids:
            is_hopeless = self.peers <= self._refused.get(oid, set())
            (self.leftover if is_hopeless else self._waiting).append(oid)
