"""Fetching many small blobs in one request: the wire format, and the choice of a peer for each blob.

    request   oid, oid, ...                32 bytes each
    answer    size, bytes, size, bytes ... in request order; u32 big-endian, NOT_HERE for a missing blob

An answer may end once it reaches `ANSWER_BYTES_MAX`. The remaining oids are then unanswered.

`BulkPlan` assigns blobs to peers in order. A peer that lacks a blob is not asked for it again. A peer with
nothing left to send repeats the rest of a request that lags at another peer.

A peer may refer us to a leecher that has asked it for the same blob (`referrals.py`). That blob is postponed: the
leecher may send it first. If it does not, the blob is requested as any other, so a referral can only cause a delay.
"""

import math
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from heapq import heappop, heappush

from msgspec import Struct

from megalfs.engine.formats.ids import DIGEST_BYTES, Oid
from megalfs.errors import RemoteProtocolError, UsageError

# A larger blob has several chunks, so a swarm gains more than the separate request costs.
BULK_BYTES_MAX = 1 << 20
OIDS_MAX = 256
ANSWER_BYTES_MAX = 4 << 20  # the last blob may exceed this limit by up to BULK_BYTES_MAX
SIZE_BYTES = 4
NOT_HERE = (1 << 32) - 1
# Other leechers wait for the blobs that a referring peer sends to us. So a request to it takes about DIRECT_S, plus
# DIRECT_DELAYS round trips. Shorter requests than DIRECT_BYTES_MIN would cost too much CPU time.
DIRECT_BYTES_MIN = 256 << 10
DIRECT_S = 0.25
DIRECT_DELAYS = 4
# A request lags if it is older than LAG_S, and arrives at less than LAG_SHARE of an idle peer's rate. A peer counts as
# UNKNOWN_BYTES_PER_S until it has sent an answer of DIRECT_BYTES_MIN: a shorter one measures only the round trip.
LAG_S, LAG_SHARE = 1.0, 1 / 4
UNKNOWN_BYTES_PER_S = 1 << 20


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


def direct_bytes(size: int, *, took_s: float, delay_s: float) -> int:
    """The size of the next request to a referring peer, after one of `size` bytes. It grows at most twofold."""
    wanted_s = DIRECT_S + DIRECT_DELAYS * delay_s
    return max(DIRECT_BYTES_MIN, int(size * wanted_s / max(took_s, wanted_s / 2)))


class _Request[Peer: Hashable](Struct, eq=False):
    peer: Peer
    oids: list[Oid]
    taken_at: float
    bytes_received: int = 0
    repeated_at: float = -math.inf


class BulkPlan[Peer: Hashable]:
    """Tracks the missing blobs and the peers that may have them. `sizes` are in bytes.

    Each blob is waiting, requested, postponed, left over, or received. A requested blob belongs to one request: the
    list that `take` returned. So a request that ends late cannot requeue a blob that has since been requested from
    another peer.
    """

    def __init__(self, sizes: Mapping[Oid, int], peers: Iterable[Peer]) -> None:
        self.sizes = sizes
        self.peers = set(peers)
        self.leftover: list[Oid] = []  # blobs that no peer has
        self._waiting: set[Oid] = set()
        # Nodes that pull together keep one order, so that referrals come early. A referred blob gets its second rank:
        # after all others, and in reverse, since leechers send the oldest first.
        self._ranked = [*sizes, *reversed(list(sizes))]
        self._rank = {oid: rank for rank, oid in enumerate(sizes)}
        self._heaps: dict[Peer, list[int]] = {peer: [] for peer in self.peers}  # ranks, with stale entries
        self._refused: dict[Oid, set[Peer]] = {}
        self._asked: dict[Oid, _Request[Peer]] = {}
        self._requests: list[_Request[Peer]] = []  # until they end, oldest first
        self._rates: dict[Peer, float] = {}
        self._postponed: set[Oid] = set()
        self._referred_at: deque[tuple[float, Oid]] = deque()  # oldest first, with stale entries
        self._leechers: dict[Peer, deque[Oid]] = {}  # the blobs to request from each, with stale entries
        self._received: set[Oid] = set()
        self._put_back(sizes)

    @property
    def is_done(self) -> bool:
        """Whether every blob is received or left over."""
        return not self._waiting and not self._asked and not self._postponed

    def take(self, peer: Peer, now: float = 0.0) -> list[Oid]:
        """Returns the next oids to request from a peer; none if it is gone or lacks all waiting blobs."""
        taken = self._one_request(self._waiting_for(peer)) if peer in self.peers else []
        if taken:
            self._requests.append(request := _Request(peer, taken, now))
            self._asked.update(dict.fromkeys(taken, request))
        return taken

    def take_lagging(self, peer: Peer, now: float) -> list[Oid]:
        """Returns the rest of another peer's request that lags, from its end. The blobs stay with that request."""
        rate_min = LAG_SHARE * self._rates.get(peer, UNKNOWN_BYTES_PER_S)
        for request in self._requests:
            if request.peer == peer or now < max(request.taken_at, request.repeated_at) + LAG_S:
                continue
            missing = [oid for oid in request.oids if self._asked.get(oid) is request]
            oids = [oid for oid in reversed(missing) if peer not in self._refused.get(oid, ())]
            # The next blob may have almost arrived.
            if oids and request.bytes_received + self.sizes[missing[0]] < rate_min * (now - request.taken_at):
                request.repeated_at = now
                return oids
        return []

    def measured(self, peer: Peer, size: int, *, took_s: float) -> None:
        """Records that a peer has sent an answer of `size` bytes."""
        if size >= DIRECT_BYTES_MIN and took_s > 0:
            self._rates[peer] = size / took_s

    def _waiting_for(self, peer: Peer) -> Iterator[Oid]:
        heap = self._heaps[peer]
        while heap:
            oid = self._ranked[rank := heappop(heap)]
            if oid in self._waiting and self._rank[oid] == rank and peer not in self._refused.get(oid, ()):
                self._waiting.remove(oid)
                yield oid

    def _one_request(self, oids: Iterator[Oid]) -> list[Oid]:
        taken, size = [], 0
        for oid in oids:
            taken.append(oid)
            size += self.sizes[oid]
            if len(taken) == OIDS_MAX or size >= ANSWER_BYTES_MAX:
                break
        return taken

    def came(self, oid: Oid) -> bool:
        """Records a verified blob. It may come from a peer that was already dropped. False if it came before."""
        if oid in self._received:
            return False
        self._received.add(oid)
        if (request := self._asked.pop(oid, None)) is not None:
            request.bytes_received += self.sizes[oid]
        elif oid not in self._waiting and oid not in self._postponed:
            with suppress(ValueError):
                self.leftover.remove(oid)
        self._waiting.discard(oid)
        self._postponed.discard(oid)
        return True

    def refused(self, peer: Peer, oid: Oid) -> None:
        """Records that the peer lacks the blob or sent wrong bytes."""
        self._refused.setdefault(oid, set()).add(peer)
        if (request := self._asked.get(oid)) is None:
            if oid in self._waiting and self._is_hopeless(oid):  # the refused request was a repeat
                self._waiting.remove(oid)
                self.leftover.append(oid)
        elif request.peer == peer:
            self._put_back_asked([oid])
        else:
            request.repeated_at = -math.inf  # the next idle peer need not wait for this one

    def unanswered(self, taken: list[Oid], *, besides: Collection[Oid] = ()) -> None:
        """Ends a request, or shortens it to `besides`. Its other unanswered blobs wait for any peer again.

        Args:
            taken: the same list object that `take` returned.
        """
        if (request := next((each for each in self._requests if each.oids is taken), None)) is None:
            return
        self._put_back_asked([oid for oid in taken if self._asked.get(oid) is request and oid not in besides])
        if not besides:
            self._requests.remove(request)

    def gone(self, peer: Peer) -> None:
        """Drops a peer and requeues the blobs that were requested from it."""
        self.peers.discard(peer)
        self._heaps.pop(peer, None)
        hopeless = [oid for oid in self._waiting if self._is_hopeless(oid)]
        self._waiting.difference_update(hopeless)
        self.leftover += hopeless
        self._put_back_asked([oid for oid, request in self._asked.items() if request.peer == peer])
        if not self.peers:
            self.resume(math.inf)

    # --- referrals ---------------------------------------------------------------------------------------------

    def unreferred(self, oids: Iterable[Oid]) -> list[Oid]:
        """The blobs that may still get a referral. A second one could make two leechers wait for each other."""
        return [oid for oid in oids if self._rank[oid] < len(self.sizes)]

    def refer(self, oid: Oid, leecher: Peer, now: float) -> None:
        """Postpones a requested blob, because a leecher is about to have it."""
        if self._asked.pop(oid, None) is not None:
            self._rank[oid] = len(self._ranked) - 1 - self._rank[oid]
            self._postponed.add(oid)
            self._referred_at.append((now, oid))
            self._leechers.setdefault(leecher, deque()).append(oid)

    @property
    def postponed_at(self) -> float | None:
        """When the oldest postponed blob was referred."""
        while self._referred_at and self._referred_at[0][1] not in self._postponed:
            self._referred_at.popleft()
        return self._referred_at[0][0] if self._referred_at else None

    def resume(self, before: float) -> None:
        """Requeues the blobs that were referred until this time."""
        overdue = []
        while (at := self.postponed_at) is not None and at <= before:
            overdue.append(oid := self._referred_at.popleft()[1])
            self._postponed.remove(oid)
        self._put_back(overdue)

    def take_referred(self, leecher: Peer) -> list[Oid]:
        """Returns the next oids to request from a leecher. Peers may be asked for them meanwhile."""
        queue = self._leechers.get(leecher, deque())
        oids = (queue.popleft() for _ in range(len(queue)))
        return self._one_request(oid for oid in oids if oid not in self._received)

    def not_yet(self, leecher: Peer, taken: Iterable[Oid]) -> None:
        """Ends a request to a leecher. It is asked again for the blobs that are still missing, after its others."""
        self._leechers[leecher].extend(oid for oid in taken if oid not in self._received)

    def leecher_gone(self, leecher: Peer) -> None:
        """Requeues the blobs that wait for a leecher. Its last request must have ended."""
        lost = [oid for oid in self._leechers.pop(leecher, ()) if oid in self._postponed]
        self._postponed.difference_update(lost)
        self._put_back(lost)

    # --- inside ------------------------------------------------------------------------------------------------

    def _put_back_asked(self, oids: Sequence[Oid]) -> None:
        for oid in oids:
            del self._asked[oid]
        self._put_back(oids)

    def _put_back(self, oids: Iterable[Oid]) -> None:
        for oid in oids:
            if self._is_hopeless(oid):
                self.leftover.append(oid)
                continue
            self._waiting.add(oid)
            for heap in self._heaps.values():
                heappush(heap, self._rank[oid])
                if len(heap) > 2 * len(self._ranked):  # an unreachable peer takes nothing out
                    heap[:] = sorted(set(heap))

    def _is_hopeless(self, oid: Oid) -> bool:
        return self.peers.issubset(self._refused.get(oid, ()))
