"""Pulls many small blobs from peers. One request asks for hundreds, and files are written in groups.

Each connection has a thread that requests blobs, checks every SHA-256 and queues the bytes. One writer thread writes
the queued files as a group (store/write_group.py), and adds files to the index while it is idle.

Before a request, a peer may refer us to other leechers for some blobs. Each such leecher gets a thread too.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import cache
from itertools import accumulate, islice
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.core.bulk import ANSWER_BYTES_MAX, BULK_BYTES_MAX, DIRECT_BYTES_MIN, BulkPlan, direct_bytes
from megalfs.core.node_key import NodeKey
from megalfs.core.tally import Tally
from megalfs.errors import IntegrityError, MegalfsError, SpaceError, TemporaryError
from megalfs.formats.hostport import HostPort
from megalfs.formats.ids import Oid
from megalfs.net.bulk import BULK_PATH, BulkConnection
from megalfs.net.http import BYTES_PER_S_MIN, TIMEOUT_S
from megalfs.node.pull.offers import node_url
from megalfs.node.questions import AVOIDED_MAX, Referrals, WantedReferrals
from megalfs.node.threads import in_daemon_thread, wait_for_loop
from megalfs.store.write_group import NewFile, record_group, write_group

if TYPE_CHECKING:
    from megalfs.node.node import PeerNode
    from megalfs.store.blobs import HashedFile
    from megalfs.store.target import Directory

log = logging.getLogger(__name__)

# Two connections hide the time that a peer needs to read the blobs. More peers share the work.
CONNECTIONS_MIN = 2
CONNECTIONS_MAX = 8
LEECHERS_MAX = 64  # with a thread at one time; a referral to a further one is ignored
LEECHER_REST_S_MAX = 1.0
LEECHER_IDLE_S = 5.0  # its thread then ends
# An idle peer is asked for a postponed blob after this many times the duration of a request. First copies that are
# on their way to other leechers have arrived by then. Passing them on takes about PATIENCE_S_MIN.
PATIENCE_FACTOR = 2
PATIENCE_S_MIN = 1.0
# A group is written once it is large enough to justify a disk sync, or its first blob has waited for GATHER_S.
GROUP_FILES_MIN = 512
GROUP_BYTES_MIN = 8 << 20  # also the limit of the queue, so memory holds two groups
GATHER_S = 0.3
RECORDED_LATE_MAX = 8192  # files written but not indexed; after a kill they are hashed again
# The share of time spent on indexing. Transactions are slower in a large index, so each then covers more files.
RECORDING_SHARE = 0.1
# The backoff for a peer that had none of the requested blobs, or did not answer.
REST_S_MIN = 0.25
REST_S_MAX = 2.0
CUT_S_MAX = 0.5  # a thread that is still connecting cannot be interrupted, and ends by itself
# The duration of the slowest answer that a connection accepts. After this much silence, no answer will come.
SILENCE_S_MAX = TIMEOUT_S + (ANSWER_BYTES_MAX + BULK_BYTES_MAX) / BYTES_PER_S_MIN


class BulkTarget(Struct, frozen=True):
    """One destination of a blob.

    `done` is called with the sending peer, with "" if another destination already has the blob, or with an error.
    """

    path: Path
    is_executable: bool
    below: Directory | None
    may_replace: Callable[[], bool]
    done: Callable[[str | MegalfsError], None]


class BulkPull:
    """Pulls blobs from `peers`. `wanted` maps each blob to its destinations."""

    def __init__(
        self,
        node: PeerNode,
        peers: Sequence[HostPort],
        sizes: Mapping[Oid, int],
        wanted: Mapping[Oid, Sequence[BulkTarget]],
        wait_s: float,
        *,
        files_min: int = GROUP_FILES_MIN,
        names_first: bool = False,
        has_origins: bool = False,
        referrers: Iterable[HostPort] = (),
    ) -> None:
        """
        Args:
            sizes: the size of each blob in bytes.
            wait_s: how long to retry a peer that does not answer.
            files_min: the smallest group that is written while more files arrive.
            names_first: the caller waits for the files and keeps its own copies, so syncing and indexing come later.
            has_origins: a server has the blobs too.
            referrers: the peers that may refer us to other leechers.
        """
        self._has_origins = has_origins
        self._names_first = names_first
        self._files_min = files_min
        self._loop = asyncio.get_running_loop()
        self.node = node
        self.peers = peers
        self._name_of = cache(str)
        self.sizes = sizes
        self.wanted = wanted
        self.wait_s = wait_s
        self.tally = Tally()
        self._plan = BulkPlan(sizes, peers[:CONNECTIONS_MAX])
        self._changed = threading.Condition()
        self._ready: list[tuple[Oid, bytes, HostPort]] = []
        self._ready_bytes = 0
        self._ready_at = 0.0  # of the first ready blob
        self._stop = threading.Event()
        self._threads: dict[BulkConnection, threading.Thread] = {}
        self._referrers = dict.fromkeys(referrers, DIRECT_BYTES_MIN)  # with the size of the next request
        self._leechers: dict[HostPort, threading.Event] = {}  # with a thread; set by each referral
        self._avoided: set[HostPort] = set()  # leechers that have failed
        self._public: set[Oid] = set()  # referred blobs that have no access list at the peer
        self._request_s = 0.0  # the duration of the last request that a peer answered with blobs
        self._asking: Counter[HostPort] = Counter()  # connections to each peer
        self._sent_at: dict[HostPort, float] = {}  # the time of each peer's last blob
        self._full: SpaceError | None = None
        self._lost: dict[HostPort, TemporaryError] = {}

    @property
    def desertion(self) -> TemporaryError | None:
        """The error to report if all peers have stopped answering, else None."""
        if len(self._lost) < min(len(self.peers), CONNECTIONS_MAX):
            return None
        error = next(iter(self._lost.values()))
        return TemporaryError(f"no peer for {len(self._plan.leftover)} small files: {error}")

    async def run(self) -> list[Oid]:
        """Returns the blobs that no peer had. If cancelled, it ends its threads first."""
        work = asyncio.ensure_future(in_daemon_thread(self._run))
        try:
            await asyncio.shield(work)
        finally:
            if not work.done():
                self._end()
                await asyncio.gather(work, return_exceptions=True)
        return self._plan.leftover

    def _end(self) -> None:
        self._stop.set()
        with self._changed:
            for connection in self._threads:
                connection.cut()
            for referred in self._leechers.values():
                referred.set()
            self._changed.notify_all()

    def _run(self) -> None:
        """The writer thread. Writes groups until all request threads have ended."""
        each = max(1, CONNECTIONS_MIN // max(1, len(self._plan.peers)))
        with self._changed:
            for peer in list(self._plan.peers) * each:
                self._asking[peer] += 1
                self._start(self._ask_all, peer)
        named: list[HashedFile] = []
        record_at = 0.0
        try:
            while group := self._next_group():
                named += self._write(group)
                is_idle = not self._names_first and not self._is_worth_writing()
                now = time.monotonic()
                if (is_idle and now >= record_at) or len(named) >= RECORDED_LATE_MAX:
                    self._record(named)
                    record_at = now + (time.monotonic() - now) / RECORDING_SHARE
        finally:
            self._record(named)
            self._end()
            until = time.monotonic() + CUT_S_MAX
            with self._changed:
                threads = list(self._threads.values())
            for thread in threads:
                thread.join(max(0.0, until - time.monotonic()))
        if self._full is not None:
            self._fail_rest(self._full)

    def _start(self, ask: Callable[[HostPort, BulkConnection], None], peer: HostPort) -> None:
        """Runs `ask` in a thread with a new connection. The caller holds the lock."""
        connection = BulkConnection(node_url(peer, BULK_PATH), self.node.key, self.node.limits.all_down)

        def run() -> None:
            try:
                ask(peer, connection)
            finally:
                connection.close()
                with self._changed:
                    del self._threads[connection]

        self._threads[connection] = thread = threading.Thread(target=run, name="megalfs-bulk", daemon=True)
        thread.start()

    # --- asking --------------------------------------------------------------------------------------------

    def _ask_all(self, peer: HostPort, connection: BulkConnection) -> None:
        rest_s, patient_until_s = REST_S_MIN, time.monotonic() + self.wait_s
        try:
            while self._is_wanted(peer):
                try:
                    connection.open()  # connect first, so that an unreachable peer reserves no blobs
                    self._introduce(peer)
                    has_progressed = bool(oids := self._take(peer)) and self._ask(peer, connection, oids)
                except TemporaryError as error:
                    log.info("%s: %s", peer, error)
                    if time.monotonic() > patient_until_s:
                        self._give_up(peer, error)
                        return
                    has_progressed = False
                if has_progressed:
                    rest_s, patient_until_s = REST_S_MIN, time.monotonic() + self.wait_s
                else:
                    self._rest(rest_s)
                    rest_s = min(2 * rest_s, REST_S_MAX)
        except IntegrityError as error:
            log.warning("%s", error)
            self.tally.refused(str(peer))
            self._leave(peer)
        except MegalfsError as error:  # an older node, or one that refuses us
            log.info("%s: %s", peer, error)
            self._leave(peer)
        finally:
            with self._changed:
                self._asking[peer] -= 1
                if not self._asking[peer]:
                    self._leave(peer)

    def _introduce(self, peer: HostPort) -> None:
        """Opens a session if there is none. Only that proves our cluster's secret to the peer."""
        if not self.node.cluster.is_alone:
            with suppress(MegalfsError, RuntimeError, CancelledError):  # the node may be closing
                wait_for_loop(self._loop, self.node.hub.connect(peer.host, peer.port), is_in_no_pool=True)

    def _leave(self, peer: HostPort) -> None:
        """Stops sending requests to a peer, on all its connections."""
        with self._changed:
            self._plan.gone(peer)
            self._changed.notify_all()

    def _give_up(self, peer: HostPort, error: TemporaryError) -> None:
        """Notes why a peer is lost, if this was the last connection to it."""
        with self._changed:
            if self._asking[peer] == 1:
                self._lost[peer] = error

    def _is_wanted(self, peer: HostPort) -> bool:
        with self._changed:
            return not self._stop.is_set() and not self._plan.is_done and peer in self._plan.peers

    def _take(self, peer: HostPort) -> list[Oid]:
        """The blobs to request next. Empty if the pull is done or no longer needs this peer."""
        with self._changed:
            while self._is_wanted(peer):
                if oids := self._plan.take(peer):
                    return oids
                due = time.monotonic() - max(PATIENCE_S_MIN, PATIENCE_FACTOR * self._request_s)
                if (referred_at := self._plan.postponed_at) is None:
                    if not self._changed.wait(SILENCE_S_MAX):
                        raise TemporaryError(f"no peer answered within {SILENCE_S_MAX:.0f} s")
                elif referred_at <= due:
                    self._plan.resume(due)
                    self._changed.notify_all()
                else:
                    self._changed.wait(referred_at - due)
        return []

    def _ask(self, peer: HostPort, connection: BulkConnection, taken: list[Oid]) -> bool:
        """Sends one request. Returns whether the next one may follow at once."""
        answered = came = 0
        try:
            began = time.monotonic()
            if not (oids := self._without_referred(peer, taken)):
                return True
            sent_at = time.monotonic()
            for oid, content in connection.ask(oids):
                answered += 1
                came += content is not None
                if not self._take_in(peer, oid, content, connection.readers):
                    with self._changed:
                        self._plan.refused(peer, oid)
            if came and peer in self._referrers:
                self._request_s = time.monotonic() - sent_at
                size = sum(map(self.sizes.__getitem__, oids[:answered]))
                self._referrers[peer] = direct_bytes(size, took_s=self._request_s, delay_s=sent_at - began)
        finally:
            with self._changed:
                self._plan.unanswered(taken)
                self._changed.notify_all()
        return bool(came or (answered and self._delays_origin(peer)))

    def _delays_origin(self, peer: HostPort) -> bool:
        """Whether a pause would only delay the origin: no other peer sends blobs that this one could fetch."""
        since = time.monotonic() - REST_S_MAX
        with self._changed:
            return self._has_origins and all(
                at < since for other, at in self._sent_at.items() if other != peer
            )

    def _take_in(self, peer: HostPort, oid: Oid, content: bytes | None, readers: Sequence[str]) -> bool:
        """Queues a blob for the writer. False if it is missing, or has a size that the ordinary pull must explain."""
        if content is None or len(content) != self.sizes[oid]:
            return False
        if readers:
            self.node.inherit_readers(map(NodeKey.parse, readers), oid)
        with self._changed:
            while self._ready_bytes >= GROUP_BYTES_MIN and not self._stop.is_set():
                self._changed.wait()
            self._sent_at[peer] = now = time.monotonic()
            if not self._plan.came(oid):
                return True
            was_worth_writing = self._is_worth_writing()
            if not self._ready:
                self._ready_at = now
            self._ready.append((oid, content, peer))
            self._ready_bytes += len(content)
            if self._plan.is_done or (not was_worth_writing and self._is_worth_writing()):
                self._changed.notify_all()
        return True

    def _rest(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._stop.is_set() or self._plan.is_done, seconds)

    # --- other leechers ------------------------------------------------------------------------------------

    def _without_referred(self, peer: HostPort, taken: list[Oid]) -> list[Oid]:
        """Asks a peer for referrals, and shortens the request. Returns the blobs to request from the peer itself."""
        if (size := self._referrers.get(peer)) is None:
            return taken
        count = max(1, bisect_right(list(accumulate(map(self.sizes.__getitem__, taken))), size))
        with self._changed:
            oids = self._plan.unreferred(taken)
            avoided = [str(each) for each in islice(self._avoided, AVOIDED_MAX)]
        wanted = WantedReferrals([oid.raw for oid in oids], self.node.settings.share, count, avoided)
        try:
            call = self.node.calls.ask(peer, "referrals", wanted, Referrals)
            found = wait_for_loop(self._loop, call, is_in_no_pool=True)
            leechers = {each: HostPort.parse(each) for each in set(found.leechers) if each}
        except (MegalfsError, RuntimeError, CancelledError) as error:  # an older peer, or ours is closing
            log.info("%s makes no referrals: %s", peer, error)
            self._referrers.pop(peer, None)
            return taken
        referred = set()
        with self._changed:
            now = time.monotonic()
            for oid, address in zip(oids, found.leechers, strict=False):
                if address and self._wake_leecher(leechers[address]):
                    self._plan.refer(oid, leechers[address], now)
                    referred.add(oid)
            if found.is_public:
                self._public |= referred
            direct = [oid for oid in taken if oid not in referred][:count]
            self._plan.unanswered(taken, besides=set(direct))
            self._changed.notify_all()
        return direct

    def _wake_leecher(self, leecher: HostPort) -> bool:
        """Wakes or starts the thread for a leecher. False if it gets none. The caller holds the lock."""
        if leecher not in self._leechers:
            if leecher in self._avoided or len(self._leechers) >= LEECHERS_MAX or self._stop.is_set():
                return False
            self._leechers[leecher] = threading.Event()
            self._start(self._follow, leecher)
        self._leechers[leecher].set()
        return True

    def _follow(self, leecher: HostPort, connection: BulkConnection) -> None:
        """Requests the referred blobs until they have arrived. After any error, they are left to the peers."""
        rest_s = REST_S_MIN
        try:
            self._introduce(leecher)
            while oids := self._take_referred(leecher):
                came = self._ask_leecher(leecher, connection, oids)
                rest_s = REST_S_MIN if came else min(2 * rest_s, LEECHER_REST_S_MAX)
                self._stop.wait(rest_s * (1 - came / len(oids)))
        except MegalfsError as error:
            is_wrong = isinstance(error, IntegrityError)
            log.log(logging.WARNING if is_wrong else logging.INFO, "leecher %s: %s", leecher, error)
            with self._changed:
                if is_wrong:
                    self.tally.refused(str(leecher))
                self._avoided.add(leecher)
                del self._leechers[leecher]
                self._plan.leecher_gone(leecher)
                self._changed.notify_all()

    def _ask_leecher(self, leecher: HostPort, connection: BulkConnection, oids: list[Oid]) -> int:
        """Sends one request. Returns how many blobs came."""
        came = 0
        try:
            for oid, content in connection.ask(oids):
                # A leecher must not be able to make our copy of a public blob private.
                readers = () if oid in self._public else connection.readers
                came += self._take_in(leecher, oid, content, readers)
        finally:
            with self._changed:
                self._plan.not_yet(leecher, oids)
        return came

    def _take_referred(self, leecher: HostPort) -> list[Oid]:
        """The blobs to request next from a leecher. Empty if its thread should end."""
        referred, is_awaited = self._leechers[leecher], True
        while True:
            with self._changed:
                referred.clear()
                oids = [] if self._stop.is_set() else self._plan.take_referred(leecher)
                if oids:
                    return oids
                if self._stop.is_set() or not is_awaited:
                    del self._leechers[leecher]
                    return []
            is_awaited = referred.wait(LEECHER_IDLE_S)

    # --- writing -------------------------------------------------------------------------------------------

    def _is_worth_writing(self) -> bool:
        return len(self._ready) >= self._files_min or self._ready_bytes >= GROUP_BYTES_MIN

    def _next_group(self) -> list[tuple[Oid, bytes, HostPort]]:
        """Waits until enough blobs are queued, and returns them. Empty if no more will arrive."""
        with self._changed:
            while not self._is_worth_writing() and not self._stop.is_set():
                left_s = GATHER_S - (time.monotonic() - self._ready_at if self._ready else 0.0)
                if self._plan.is_done or left_s <= 0:
                    break
                self._changed.wait(left_s)
            group, self._ready, self._ready_bytes = self._ready, [], 0
            self._changed.notify_all()
        return [] if self._stop.is_set() else group

    def _write(self, group: Sequence[tuple[Oid, bytes, HostPort]]) -> list[HashedFile]:
        files, targets = [], []
        for oid, content, peer in group:
            for index, target in enumerate(self.wanted[oid]):
                files.append(
                    NewFile(target.path, oid, content, target.is_executable, target.may_replace, target.below)
                )
                targets.append((target, "" if index else self._name_of(peer)))
            self.node.swarms.totals.bytes_received += len(content)
        durable = self.node.settings.durable and not self._names_first
        named, errors = write_group(self.node.store, files, durable=durable)
        for target, name in targets:
            why = errors.get(target.path) if errors else None
            target.done(name if why is None else why)
            if isinstance(why, SpaceError):
                self._full = why
                self._stop.set()
        return named

    def _record(self, named: list[HashedFile]) -> None:
        """Adds written files to the index, and clears the list."""
        record_or_warn(self.node, named, syncs=self.node.settings.durable and self._names_first)
        named.clear()

    def _fail_rest(self, error: SpaceError) -> None:
        """Fails all remaining files because the disk is full. No other source needs to be asked."""
        for targets in self.wanted.values():
            for target in targets:
                target.done(error)
        self._plan.leftover.clear()


def record_or_warn(node: PeerNode, named: Sequence[HashedFile], *, syncs: bool) -> None:
    """As `record_group`, but a failure is only logged, since the files are there."""
    try:
        record_group(node.store, named, syncs=syncs)
    except MegalfsError as error:
        log.warning("%d small files were written, but are not served: %s", len(named), error)
