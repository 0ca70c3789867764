"""The other leechers of a bulk pull. A peer refers us to them for blobs that they have asked for before us.

Each leecher gets a thread that polls it for those blobs. The pull never depends on a leecher: after a short wait, its
peers are asked for the same blobs (`engine/protocol/bulk.py`).
"""

import asyncio
import logging
import math
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError
from itertools import accumulate
from typing import TYPE_CHECKING, Protocol

from megalfs.engine.net.threads import wait_for_loop
from megalfs.engine.protocol.bulk import DIRECT_BYTES_MIN, BulkPlan, direct_bytes
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.swarm.questions import AVOIDED_MAX, REFERRALS, WantedReferrals
from megalfs.errors import IntegrityError, MegalfsError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.web.bulk import BulkConnection
    from megalfs.engine.protocol.tally import Tally
    from megalfs.engine.swarm.calls import Calls

log = logging.getLogger(__name__)

THREADS_MAX = 64  # a referral to a further leecher is ignored
IDLE_S = 5.0  # a thread without blobs to request then ends
POLL_S_MIN, POLL_S_MAX = 0.25, 1.0  # the pause for a leecher that lacks its blobs
# A postponed blob waits this many times the duration of a request to a peer. Its first copy has reached a leecher by
# then. Passing it on takes about PATIENCE_S_MIN.
PATIENCE_FACTOR = 2
PATIENCE_S_MIN, PATIENCE_S_MAX = 1.0, 10.0


class Pulling(Protocol):
    """What the leechers need of their pull. `changed` guards the plan, and the state of `Leechers` too."""

    calls: Calls
    shares: bool
    plan: BulkPlan[HostPort]
    changed: threading.Condition
    stop: threading.Event
    tally: Tally

    def start(self, ask: Callable[[HostPort, BulkConnection], None], peer: HostPort) -> None: ...
    def introduce(self, peer: HostPort) -> None: ...
    def take_in(self, peer: HostPort, oid: Oid, content: bytes | None, readers: Sequence[str]) -> bool: ...


class Leechers:
    """Methods block, and run in the threads of the pull.

    Attributes:
        sent_at: when a leecher last sent a blob.
    """

    def __init__(self, pull: Pulling, referrers: Iterable[HostPort]) -> None:
        self.sent_at = -math.inf
        self._loop = asyncio.get_running_loop()
        self._pull = pull
        self._referrers = dict.fromkeys(referrers, DIRECT_BYTES_MIN)  # with the size of the next request
        self._request_s = 0.0
        self._running: dict[HostPort, threading.Event] = {}  # each referral sets the leecher's event
        self._avoided: set[HostPort] = set()  # they have failed
        self._spellings: dict[HostPort, str] = {}  # how the peers name the leechers
        self._public: set[Oid] = set()  # referred blobs that have no access list at the peer

    @property
    def patience_s(self) -> float:
        """How long a referred blob is left to its leecher."""
        return max(PATIENCE_S_MIN, min(PATIENCE_FACTOR * self._request_s, PATIENCE_S_MAX))

    def refer(self, peer: HostPort, taken: list[Oid]) -> list[Oid]:
        """Asks a peer for referrals, and shortens the request. Returns the blobs to request from the peer itself."""
        pull, plan = self._pull, self._pull.plan
        if (size := self._referrers.get(peer)) is None:
            return taken
        count = max(1, bisect_right(list(accumulate(plan.sizes[oid] for oid in taken)), size))
        with pull.changed:
            oids = plan.unreferred(taken)
            avoided = [self._spellings[each] for each in self._avoided][:AVOIDED_MAX]
        wanted = WantedReferrals([oid.raw for oid in oids], pull.shares, count, avoided)
        try:
            call = pull.calls.ask_with_session(peer, REFERRALS, wanted)
            session, found = wait_for_loop(self._loop, call, is_in_no_pool=True)
            named = {each: HostPort.parse(each) for each in set(found.leechers) if each}
        except (MegalfsError, RuntimeError, CancelledError) as error:  # an older peer, or our node is closing
            log.info("%s makes no referrals: %s", peer, error)
            self._referrers.pop(peer, None)
            return taken
        leechers = {
            text: HostPort(host_named_by(session.host, at.host), at.port) for text, at in named.items()
        }
        referred = set()
        with pull.changed:
            now = time.monotonic()
            for oid, address in zip(oids, found.leechers, strict=False):
                if address and self._wake(leechers[address]):
                    self._spellings[leechers[address]] = address
                    plan.refer(oid, leechers[address], now)
                    referred.add(oid)
            if found.is_public:
                self._public |= referred
            direct = [oid for oid in taken if oid not in referred][:count]
            plan.unanswered(taken, besides=set(direct))
            pull.changed.notify_all()
        return direct

    def answered(self, peer: HostPort, size: int, *, took_s: float, delay_s: float) -> None:
        """Sizes the next request to a peer that has sent `size` bytes. `delay_s` is the duration of `refer`."""
        if peer in self._referrers:
            self._request_s = took_s
            self._referrers[peer] = direct_bytes(size, took_s=took_s, delay_s=delay_s)

    def wake_all(self) -> None:
        """Lets idle threads see that the pull has ended. The caller holds the lock."""
        for referred in self._running.values():
            referred.set()

    def _wake(self, leecher: HostPort) -> bool:
        """Wakes or starts the thread for a leecher. False if it gets none. The caller holds the lock."""
        if leecher not in self._running:
            is_full = len(self._running) >= THREADS_MAX or len(self._avoided) >= AVOIDED_MAX
            if is_full or leecher in self._avoided or self._pull.stop.is_set():
                return False
            self._running[leecher] = threading.Event()
            self._pull.start(self._ask_all, leecher)
        self._running[leecher].set()
        return True

    def _ask_all(self, leecher: HostPort, connection: BulkConnection) -> None:
        """Requests the referred blobs until they have arrived. After any error, they are left to the peers."""
        pull, poll_s = self._pull, POLL_S_MIN
        try:
            pull.introduce(leecher)
            while oids := self._take(leecher):
                came = self._ask(leecher, connection, oids)
                poll_s = POLL_S_MIN if came else min(2 * poll_s, POLL_S_MAX)
                pull.stop.wait(poll_s * (1 - came / len(oids)))
        except MegalfsError as error:
            is_wrong = isinstance(error, IntegrityError)
            log.log(logging.WARNING if is_wrong else logging.INFO, "leecher %s: %s", leecher, error)
            with pull.changed:
                if is_wrong:
                    pull.tally.refused(str(leecher))
                self._avoided.add(leecher)
                del self._running[leecher]
                pull.plan.leecher_gone(leecher)
                pull.changed.notify_all()

    def _take(self, leecher: HostPort) -> list[Oid]:
        """The blobs to request next. Empty if the thread should end."""
        pull, referred, is_awaited = self._pull, self._running[leecher], True
        while True:
            with pull.changed:
                referred.clear()
                if not pull.stop.is_set() and (oids := pull.plan.take_referred(leecher)):
                    return oids
                if pull.stop.is_set() or not is_awaited:
                    del self._running[leecher]
                    return []
            is_awaited = referred.wait(IDLE_S)

    def _ask(self, leecher: HostPort, connection: BulkConnection, oids: list[Oid]) -> int:
        """Sends one request. Returns how many blobs came."""
        came = 0
        try:
            for oid, content in connection.ask(oids):
                # A leecher must not be able to make our copy of a public blob private.
                readers = () if oid in self._public else connection.readers
                if self._pull.take_in(leecher, oid, content, readers):
                    came, self.sent_at = came + 1, time.monotonic()
        finally:
            with self._pull.changed:
                self._pull.plan.not_yet(leecher, oids)
        return came
