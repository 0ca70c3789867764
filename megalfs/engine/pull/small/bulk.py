"""Pulls many small blobs from peers. One request asks for hundreds, and files are written in groups.

Each connection has a thread that requests blobs, checks every SHA-256 and queues the bytes. One writer thread writes
the queued files as a group (engine/writing/write_group.py), and adds files to the index while it is idle.

Before a request, a peer may refer us to other leechers for some blobs (`leechers.py`).
"""

import asyncio
import logging
import math
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import in_daemon_thread, wait_for_loop
from megalfs.engine.net.web.bulk import BULK_PATH, BulkConnection
from megalfs.engine.net.web.http import BYTES_PER_S_MIN, TIMEOUT_S
from megalfs.engine.node.access import parse_readers
from megalfs.engine.protocol.bulk import ANSWER_BYTES_MAX, BULK_BYTES_MAX, BulkPlan
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.offers import node_url
from megalfs.engine.pull.small.leechers import Leechers
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import IntegrityError, MegalfsError, SpaceError, TemporaryError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.disk.target import Directory
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.reasons import Reasons
    from megalfs.engine.store.records import HashedFile

log = logging.getLogger(__name__)

# Two connections hide the time that a peer needs to read the blobs. More peers share the work.
CONNECTIONS_MIN = 2
CONNECTIONS_MAX = 8
# A group is written once it is large enough to justify a disk sync, or its first blob has waited for GATHER_S.
GROUP_FILES_MIN = 512
# The limits of the queue, so memory holds two groups. Each file of a group takes about 1.5 kB besides its bytes.
GROUP_FILES_MAX, GROUP_BYTES_MAX = 2048, 6 << 20
GATHER_S = 0.3
RECORDED_LATE_MAX = 8192  # files written but not indexed; after a kill they are hashed again
# The share of time spent on indexing. Transactions are slower in a large index, so each then covers more files.
RECORDING_SHARE = 0.1
# The backoff for a peer that had none of the requested blobs, or did not answer.
REST_S_MIN = 0.25
REST_S_MAX = 2.0
LAG_POLL_S = 0.25  # an idle connection looks this often for a request that lags
CUT_S_MAX = 0.5  # a thread that is still connecting cannot be interrupted, and ends by itself
# The duration of the slowest answer that a connection accepts. After this much silence, no answer will come.
SILENCE_S_MAX = TIMEOUT_S + (ANSWER_BYTES_MAX + BULK_BYTES_MAX) / BYTES_PER_S_MIN


class BulkTarget(Struct, frozen=True):
    """One destination of a blob.

    `done` is called with the sending peer, with "" if another destination already has the blob, or with an error.
    """

    path: Path
    reasons: Reasons  # as in `PullRequest`
    is_executable: bool
    below: Directory | None
    may_replace: Callable[[], bool]
    done: Callable[[str | MegalfsError], None]


class BulkPull:
    """Pulls blobs from `peers`. `targets_of` returns the destinations of a blob."""

    def __init__(
        self,
        node: PeerNode,
        peers: Sequence[HostPort],
        sizes: Mapping[Oid, int],
        targets_of: Callable[[Oid], Sequence[BulkTarget]],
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
        self._targets_of = targets_of
        self.wait_s = wait_s
        self.tally = Tally()
        self.plan = BulkPlan(sizes, peers[:CONNECTIONS_MAX])
        self.changed = threading.Condition()
        self._ready: list[tuple[Oid, bytes, HostPort]] = []
        self._lists: dict[Oid, frozenset[str]] = {}  # of the ready blobs that are private
        self._notes: list[Path] = []  # the lists of the files that have no record yet
        self._ready_bytes = 0
        self._ready_at = 0.0  # of the first ready blob
        self.stop = threading.Event()
        self._threads: dict[BulkConnection, threading.Thread] = {}
        self.calls, self.shares = node.calls, node.settings.share
        self._leechers = Leechers(self, referrers)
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
        return TemporaryError(f"no peer for {len(self.plan.leftover)} small files: {error}")

    async def run(self) -> list[Oid]:
        """Returns the blobs that no peer had. If cancelled, it ends its threads first."""
        work = asyncio.ensure_future(in_daemon_thread(self._run))
        try:
            await asyncio.shield(work)
        finally:
            if not work.done():
                self._end()
                await asyncio.gather(work, return_exceptions=True)
        return self.plan.leftover

    def _end(self) -> None:
        self.stop.set()
        with self.changed:
            for connection in self._threads:
                connection.cut()
            self._leechers.wake_all()
            self.changed.notify_all()

    def _run(self) -> None:
        """The writer thread. Writes groups until all request threads have ended."""
        each = max(1, CONNECTIONS_MIN // max(1, len(self.plan.peers)))
        with self.changed:
            for peer in list(self.plan.peers) * each:
                self._asking[peer] += 1
                self.start(self._ask_all, peer)
        named: list[HashedFile] = []
        record_at, wake_at = 0.0, math.inf
        try:
            while (group := self._next_group(wake_at)) is not None:
                named += self._write(group)
                group.clear()  # frees the bytes before the index takes memory
                is_idle = not self._names_first and not self._is_worth_writing()
                now = time.monotonic()
                if (is_idle and now >= record_at) or len(named) >= RECORDED_LATE_MAX:
                    self._record(named)
                    record_at = now + (time.monotonic() - now) / RECORDING_SHARE
                # Other leechers may wait for the written files, so those are recorded even if no more arrive.
                wake_at = record_at if named and not self._names_first else math.inf
        finally:
            self._record(named)
            self._end()
            until = time.monotonic() + CUT_S_MAX
            with self.changed:
                threads = list(self._threads.values())
            for thread in threads:
                thread.join(max(0.0, until - time.monotonic()))
        if self._full is not None:
            self._fail_rest(self._full)

    def start(self, ask: Callable[[HostPort, BulkConnection], None], peer: HostPort) -> None:
        """Runs `ask` in a thread with a new connection. The caller holds the lock."""
        connection = BulkConnection(node_url(peer, BULK_PATH), self.node.key, self.node.limits.all_down)

        def run() -> None:
            try:
                ask(peer, connection)
            finally:
                connection.close()
                with self.changed:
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
                    self.introduce(peer)
                    opened_at, (oids, is_repeat) = time.monotonic(), self._take(peer)
                    if time.monotonic() - opened_at > REST_S_MIN:
                        connection.close()  # the peer may have closed it, and a POST is not repeated
                    has_progressed = bool(oids) and self._ask(peer, connection, oids, is_repeat=is_repeat)
                except TemporaryError as error:
                    log.info("%s: %s", peer, error)
                    if time.monotonic() > max(patient_until_s, self._leechers.sent_at + self.wait_s):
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
            with self.changed:
                self._asking[peer] -= 1
                if not self._asking[peer]:
                    self._leave(peer)

    def introduce(self, peer: HostPort) -> None:
        """Opens a session if there is none. Only that proves our cluster's secret to the peer."""
        if not self.node.cluster.is_alone:
            with suppress(MegalfsError, RuntimeError, CancelledError):  # the node may be closing
                wait_for_loop(self._loop, self.node.peers.connect(peer.host, peer.port), is_in_no_pool=True)

    def _leave(self, peer: HostPort) -> None:
        """Stops sending requests to a peer, on all its connections."""
        with self.changed:
            self.plan.gone(peer)
            self.changed.notify_all()

    def _give_up(self, peer: HostPort, error: TemporaryError) -> None:
        """Notes why a peer is lost, if this was the last connection to it."""
        with self.changed:
            if self._asking[peer] == 1:
                self._lost[peer] = error

    def _is_wanted(self, peer: HostPort) -> bool:
        with self.changed:
            return not self.stop.is_set() and not self.plan.is_done and peer in self.plan.peers

    def _take(self, peer: HostPort) -> tuple[list[Oid], bool]:
        """The blobs to request next, and whether another peer has that request too. Empty if the peer is not needed."""
        with self.changed:
            changed_at = time.monotonic()
            while self._is_wanted(peer):
                now = time.monotonic()
                if oids := self.plan.take(peer, now):
                    return oids, False
                if oids := self.plan.take_lagging(peer, now):
                    return oids, True
                due = now - self._leechers.patience_s
                if (referred_at := self.plan.postponed_at) is None:
                    if self.changed.wait(LAG_POLL_S):
                        changed_at = time.monotonic()
                    elif now > changed_at + SILENCE_S_MAX:
                        raise TemporaryError(f"no peer answered within {SILENCE_S_MAX:.0f} s")
                elif referred_at <= due:
                    self.plan.resume(due)
                    self.changed.notify_all()
                else:
                    self.changed.wait(referred_at - due)
        return [], False

    def _ask(self, peer: HostPort, connection: BulkConnection, taken: list[Oid], *, is_repeat: bool) -> bool:
        """Sends one request. Returns whether the next one may follow at once."""
        answered = came = 0
        try:
            began = time.monotonic()
            if not (oids := taken if is_repeat else self._leechers.refer(peer, taken)):
                return True
            sent_at = time.monotonic()
            for oid, content in connection.ask(oids):
                answered += 1
                came += content is not None
                if not self.take_in(peer, oid, content, connection.readers):
                    with self.changed:
                        self.plan.refused(peer, oid)
            if came:
                size, took_s = sum(self.sizes[oid] for oid in oids[:answered]), time.monotonic() - sent_at
                self._leechers.answered(peer, size, took_s=took_s, delay_s=sent_at - began)
                self.plan.measured(peer, size, took_s=took_s)
        finally:
            with self.changed:
                self.plan.unanswered(taken)
                self.changed.notify_all()
        return bool(came or (answered and self._delays_origin(peer)))

    def _delays_origin(self, peer: HostPort) -> bool:
        """Whether a pause would only delay the origin: no other peer sends blobs that this one could fetch."""
        since = time.monotonic() - REST_S_MAX
        with self.changed:
            return self._has_origins and all(
                at < since for other, at in self._sent_at.items() if other != peer
            )

    def take_in(self, peer: HostPort, oid: Oid, content: bytes | None, readers: Sequence[str]) -> bool:
        """Queues a blob for the writer. False if it is missing, or has a size that the ordinary pull must explain."""
        if content is None or len(content) != self.sizes[oid]:
            return False
        keys = parse_readers(tuple(readers))
        with self.changed:
            while self._is_queue_full() and not self.stop.is_set():
                self.changed.wait()
            self._sent_at[peer] = now = time.monotonic()
            if not self.plan.came(oid):
                return True
            was_worth_writing = self._is_worth_writing()
            if not self._ready:
                self._ready_at = now
            if keys:
                self._lists[oid] = keys
            self._ready.append((oid, content, peer))
            self._ready_bytes += len(content)
            if self.plan.is_done or (not was_worth_writing and self._is_worth_writing()):
                self.changed.notify_all()
        return True

    def _rest(self, seconds: float) -> None:
        with self.changed:
            self.changed.wait_for(lambda: self.stop.is_set() or self.plan.is_done, seconds)

    # --- writing -------------------------------------------------------------------------------------------

    def _is_worth_writing(self) -> bool:
        return len(self._ready) >= self._files_min or self._is_queue_full()

    def _is_queue_full(self) -> bool:
        return len(self._ready) >= GROUP_FILES_MAX or self._ready_bytes >= GROUP_BYTES_MAX

    def _next_group(self, until: float) -> list[tuple[Oid, bytes, HostPort]] | None:
        """Waits until enough blobs are queued, and returns them. Empty at `until`, and None if no more will arrive."""
        with self.changed:
            while not (self._is_worth_writing() or self.stop.is_set() or self.plan.is_done):
                left_s = (self._ready_at + GATHER_S if self._ready else until) - time.monotonic()
                if left_s <= 0:
                    break
                self.changed.wait(min(left_s, GATHER_S))
            if self.stop.is_set() or (self.plan.is_done and not self._ready):
                return None
            group, self._ready, self._ready_bytes = self._ready, [], 0
            self.changed.notify_all()
        return group

    def _write(self, group: Sequence[tuple[Oid, bytes, HostPort]]) -> list[HashedFile]:
        with self.changed:
            lists = {oid: self._lists.pop(oid) for oid, _, _ in group if oid in self._lists}
        asked, blobs, targets, private = [], [], [], defaultdict(list)
        for oid, content, peer in group:
            for index, target in enumerate(self._targets_of(oid)):
                asked.append((oid, target.reasons, keys := lists.get(oid)))
                blobs.append((oid, content))
                if keys is not None:
                    private[keys].append((oid, target.path.absolute()))
                targets.append((target, "" if index else self._name_of(peer)))
            self.node.swarms.totals.bytes_received += len(content)
        self._notes += [self.node.store.access.notes.put(keys, each) for keys, each in private.items()]
        files = [
            NewFile(
                target.path, oid, content, reasons, target.is_executable, target.may_replace, target.below
            )
            for (target, _), (oid, content), reasons in zip(
                targets, blobs, self.node.access.for_all(asked), strict=True
            )
        ]
        durable = self.node.settings.durable and not self._names_first
        named, errors = write_group(self.node.store, files, durable=durable)
        for target, name in targets:
            why = errors.get(target.path) if errors else None
            target.done(name if why is None else why)
            if isinstance(why, SpaceError):
                self._full = why
                self.stop.set()
        return named

    def _record(self, named: list[HashedFile]) -> None:
        """Adds written files to the index, and clears the list."""
        if record_or_warn(self.node, named, syncs=self.node.settings.durable and self._names_first):
            for note in self._notes:
                with suppress(OSError):
                    note.unlink()
        named.clear()
        self._notes.clear()

    def _fail_rest(self, error: SpaceError) -> None:
        """Fails all remaining files because the disk is full. No other source needs to be asked."""
        for oid in self.sizes:
            for target in self._targets_of(oid):
                target.done(error)
        self.plan.leftover.clear()


def warn_unserved(count: int, error: MegalfsError) -> None:
    """Says that files could not be recorded."""
    log.warning("%d small files were written, but are not served: %s", count, error)


def record_or_warn(node: PeerNode, named: Sequence[HashedFile], *, syncs: bool) -> bool:
    """As `record_group`, but a failure only gives a warning and False, since the files are there."""
    try:
        record_group(node.store, named, syncs=syncs)
    except MegalfsError as error:
        warn_unserved(len(named), error)
        return False
    return True
