"""Opens, accepts and replaces the lanes of all sessions, and passes their reports to the swarms.

The side that dialled a session opens all its lanes, and chooses their paths. Lanes are threads.
Everything else here runs on the event loop.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.limiter import TierLimits
from megalfs.engine.net.peer.encoded import EncodedLane, can_decode
from megalfs.engine.net.peer.lanes import Lane, ReceiveLane, SealedLane, SendLane
from megalfs.engine.net.peer.paths import PATHS_MAX, Path
from megalfs.engine.net.peer.sealed import Bulk, Mode, Ticket
from megalfs.engine.net.peer.session import LaneState, Session
from megalfs.engine.net.peer.sinks import LaneReporter, Sink
from megalfs.engine.net.sockets import SocketOptions, connect_from, ends_of, notice_death_soon, tune
from megalfs.engine.net.tasks import Tasks, abandon, wait_at_most
from megalfs.engine.net.threads import Pool
from megalfs.engine.protocol.codec import OPEN_DATA_MAX
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.messages import EndLane, OpenData
from megalfs.engine.protocol.topology import Labels, Tier, tier_between
from megalfs.engine.protocol.width import LANES_MAX
from megalfs.engine.swarm.reports import Part, Reports
from megalfs.engine.swarm.swarm_end import SwarmEnd
from megalfs.errors import (
    MegalfsError,
    RemoteProtocolError,
    TemporaryError,
)

log = logging.getLogger(__name__)

# A session ends after this many lane failures with no piece transferred in between. The retry delay doubles each time,
# and adds up to 1.4 s.
LANES_FAILED_MAX = 5
LANE_RETRY_S = 0.05
PATH_REST_S_MAX = 60.0  # after a failure; the rest doubles each time


class Lanes:
    """The lanes of one node."""

    def __init__(
        self,
        labels: Labels,
        options: SocketOptions,
        *,
        limits: TierLimits,
        tasks: Tasks,
        find_swarm: Callable[[ManifestId], SwarmEnd | None],
        find_session: Callable[[int], Session | None],
        ban: Callable[[Session, str], None],
    ) -> None:
        """
        Args:
            find_session: the incoming session that has a ticket's number.
        """
        self._labels = labels
        self._options = options
        self._limits = limits
        self._tasks = tasks
        self._find_swarm = find_swarm
        self._find_session = find_session
        self._ban = ban
        self._loop = asyncio.get_running_loop()
        self._starter = Pool(1, thread_name_prefix="megalfs-start")
        self._reports = Reports(self._verified)
        self._is_closed = False

    def close(self) -> None:
        """Starts no further lane. Each session ends its own."""
        self._is_closed = True
        self._starter.shutdown(wait=False)

    def take_first(self, session: Session, begun: asyncio.Task[socket.socket]) -> None:
        """Makes a connection that was dialled beside the handshake the first lane towards us."""
        session.lanes_wanted = 1
        self._dial_lane(session, Bulk.FROM_ANSWERER, session.paths[0], begun)

    def offer(self, session: Session, count: int) -> None:
        """Dials further lanes that a peer wants to receive on.

        Raises:
            RemoteProtocolError: the peer is the side that dials.
        """
        if not session.is_dialer:
            raise RemoteProtocolError("the dialling side asked us to open connections")
        session.lanes_asked = min(session.lanes_asked + count, OPEN_DATA_MAX)
        self.arrange(session)

    def want(self, session: Session, count: int) -> None:
        """Makes sure that each path has `count` lanes towards us, or that they are being opened."""
        missing = min(count, OPEN_DATA_MAX) - session.lanes_wanted
        if missing <= 0 or session.is_closed:
            return
        session.lanes_wanted += missing
        if not session.is_dialer:
            session.send(OpenData(missing))
        self.arrange(session)

    def add_path(self, session: Session, path: Path) -> None:
        """Uses a path on which the peer of a session has proven its key."""
        is_new = all(each.ends != path.ends for each in session.paths)
        if not (is_new and session.takes_paths and len(session.paths) < PATHS_MAX):
            return
        session.paths.append(Path(path.local, path.remote, path.port, path.is_plain))
        notice_death_soon(session.control.connection.socket, is_always_read=True)
        for state in session.receive_lanes.values():
            notice_death_soon(state.wire.sock)
        self.arrange(session)

    def seal(self, session: Session) -> None:
        """Replaces the plain lanes of a session with encrypted ones, unless the peer is on this machine."""
        if session.is_exposed and not session.is_sealed:
            session.is_sealed = True
            self._shut(session, lambda state: state.ticket.mode is Mode.PLAIN)

    def arrange(self, session: Session) -> None:
        """Opens and ends lanes until each path has the wanted number, if we dial. Tells the swarms of a change."""
        if session.is_closed:
            return
        if session.is_dialer:
            wanted, asked = session.widen_sent.lanes, session.widen_heard.lanes
            self._arrange(session, Bulk.FROM_ANSWERER, max(session.lanes_wanted, wanted))
            self._arrange(session, Bulk.FROM_DIALLER, max(session.lanes_asked, asked))
        pipe = session.pipe
        before = pipe.width, pipe.width_out, pipe.parallel(), pipe.parallel_out()
        ours = [state.path for state in session.receive_lanes.values() if not state.is_ending]
        theirs = [state.path for state in session.send_lanes.values() if not state.is_ending]
        pipe.connections, pipe.connections_out = max(1, session.lanes_wanted, len(ours)), max(1, len(theirs))
        if len(set(ours)) > pipe.path_count:
            pipe.path_added_at = self._loop.time()
        pipe.path_count = max(1, len(set(ours)))
        pipe.width = max(session.widen_sent.width, pipe.path_count)
        pipe.width_out = max(session.widen_heard.width, len(set(theirs)))
        if before != (pipe.width, pipe.width_out, pipe.parallel(), pipe.parallel_out()):
            for swarm in self._swarms_of(session):
                swarm.widened(session)

    def _arrange(self, session: Session, bulk: Bulk, each: int) -> None:
        now = self._loop.time()
        used = [path for path in session.paths if now >= path.rests_until] or session.paths[:1]
        states = (session.send_lanes if bulk is Bulk.FROM_DIALLER else session.receive_lanes).values()
        room = LANES_MAX - len(states) - sum(session.lanes_dialling[bulk, path] for path in session.paths)
        for path in session.paths:
            here = [state for state in states if state.path is path and not state.is_ending]
            wanted = min(each, LANES_MAX // len(used)) if path in used else 0
            for state in here[wanted:]:
                self._finish(session, state.ticket.count)
            for _ in range(min(wanted - len(here) - session.lanes_dialling[bulk, path], room)):
                room -= 1
                self._dial_lane(session, bulk, path)

    def end(self, session: Session, message: EndLane) -> None:
        """Ends a lane at the peer's request."""
        if message.is_broken:
            for lane, state in session.send_lanes.items():
                if state.ticket.count == message.count:
                    lane.shut()
        elif any(state.ticket.count == message.count for state in session.send_lanes.values()):
            self._finish(session, message.count)
            self.arrange(session)
        else:
            session.lanes_unneeded.append(message.count)

    def _finish(self, session: Session, count: int) -> None:
        """Ends the lane with a ticket count after its run. Only its sender knows when that is."""
        for lane, state in _lanes_of(session):
            if state.ticket.count == count:
                state.is_ending = True
                if isinstance(lane, SendLane):
                    lane.finish()
                else:
                    session.send(EndLane(count, is_broken=False))

    def _shut(self, session: Session, is_meant: Callable[[LaneState], bool]) -> None:
        for lane, state in _lanes_of(session):
            if is_meant(state):
                state.is_ending = state.is_shut = True
                lane.shut()

    def _dial_lane(
        self, session: Session, bulk: Bulk, path: Path, begun: asyncio.Task[socket.socket] | None = None
    ) -> None:
        async def dial() -> None:
            if session.lanes_failed > 1:
                await wait_at_most(LANE_RETRY_S * 2.0**session.lanes_failed, session.closed)
            if session.is_closed:
                abandon(begun)
                return
            dialled_at = self._loop.time()
            try:
                sock, ticket = await self._open(session, bulk, path, begun)
            except OSError as error:
                self._failed(session, path, dialled_at, f"no lane: {error.strerror or error}")
            else:
                if session.is_closed or (ticket.mode is Mode.PLAIN and not session.is_plain_on(path)):
                    sock.close()
                else:
                    self._start_lane(session, sock, ticket, path, dialled_at)
            session.lanes_dialling[bulk, path] -= 1
            self.arrange(session)

        session.lanes_dialling[bulk, path] += 1
        self._tasks.start(dial())

    async def _open(
        self, session: Session, bulk: Bulk, path: Path, begun: asyncio.Task[socket.socket] | None
    ) -> tuple[socket.socket, Ticket]:
        if path is session.paths[0]:
            sock = await (begun or session.control.connection.again())
        else:
            sock = await connect_from(path.local, path.remote, path.port)
        session.tickets_made += 1
        mode = Mode.PLAIN if session.is_plain_on(path) else Mode.SEALED
        ticket = Ticket(bulk, mode, session.hello.number, session.tickets_made)
        try:
            tune(sock, self._options)
            await self._loop.sock_sendall(sock, ticket.encode(session.root))
        except BaseException:
            sock.close()
            raise
        return sock, ticket

    def _failed(self, session: Session, path: Path, opened_at: float, reason: str) -> None:
        """Counts a broken lane. Only repeated failures end the session, as any middlebox can cut a lane.

        Lanes that break together count once. Further lanes are encrypted, because something may interfere. A path other
        than the control connection's only rests, and the slow ones are tried again.
        """
        now = self._loop.time()
        if path is session.paths[0]:
            session.is_sealed = True
            if opened_at >= session.lanes_failed_at:
                session.lanes_failed, session.lanes_failed_at = session.lanes_failed + 1, now
            if session.lanes_failed >= LANES_FAILED_MAX:
                session.close(reason)
            return
        path.is_plain = path.is_plain and not session.is_dialer
        self._shut(session, lambda state: state.path is path)
        if now >= path.rests_until or not path.failures:
            log.info("peer %s: the path from %s to %s has failed: %s", session.name, *path.ends, reason)
            path.failures += 1
            path.rests_until = now + min(2.0**path.failures, PATH_REST_S_MAX)
            for other in session.paths:
                other.rests_until = other.rests_until if other.failures else 0.0

    def accept(self, sock: socket.socket, octets: bytes) -> None:
        """Takes over a socket that begins with a ticket. Closes it without a reply if the ticket is invalid."""
        try:
            ticket = Ticket.parse(octets)
            session = self._find_session(ticket.number)
            if session is None or session.is_closed or not ticket.is_genuine(octets, session.root):
                raise RemoteProtocolError("the lane belongs to no session")
            if not session.counts.take(ticket.count):
                raise RemoteProtocolError("the ticket was already used")
            ends = ends_of(sock)
            path = next((each for each in session.paths if each.ends == ends), session.paths[0])
            if ticket.mode is Mode.PLAIN and not session.is_plain_on(path):
                raise RemoteProtocolError("a plain lane from another machine")
            if len(session.receive_lanes) + len(session.send_lanes) >= 2 * LANES_MAX:
                raise RemoteProtocolError("too many lanes")
            tune(sock, self._options)
        except (MegalfsError, OSError) as error:
            log.debug("a lane was refused: %s", error)
            sock.close()
            return
        self._start_lane(session, sock, ticket, path, self._loop.time())
        if ticket.count in session.lanes_unneeded:
            self._finish(session, ticket.count)
        self.arrange(session)

    def _start_lane(
        self, session: Session, sock: socket.socket, ticket: Ticket, path: Path, opened_at: float
    ) -> None:
        is_plain, sends = ticket.mode is Mode.PLAIN, (ticket.bulk is Bulk.FROM_DIALLER) is session.is_dialer
        if len(session.paths) > 1 and not sends:
            notice_death_soon(sock)
        lane = (
            Lane(sock, is_exposed=session.is_exposed)
            if is_plain
            else SealedLane(sock, session.root, ticket, sends=sends)
        )
        both_decode = session.hello.decodes and can_decode()
        decodes = session.hello.decodes if sends else can_decode()
        if (both_decode and lane.is_exposed) if is_plain else decodes:
            lane = EncodedLane(lane, encodes=not is_loopback(session.host))
        (self._start_sending if sends else self._start_receiving)(
            session, LaneState(lane, ticket, path, opened_at)
        )

    def _tier(self, session: Session) -> Tier:
        return tier_between(self._labels, session.hello.labels)

    def _start_sending(self, session: Session, state: LaneState) -> None:
        def closed(lane: SendLane, error: MegalfsError | None) -> None:
            self.post(self._lane_ended, session, lane, error)

        lane = SendLane(
            state.wire,
            session.uploads,
            limiter=self._limits.up(self._tier(session)),
            closed=closed,
        )
        session.send_lanes[lane] = state
        self._start(session, lane)

    def _start_receiving(self, session: Session, state: LaneState) -> None:
        reports = self._reports

        def closed(lane: ReceiveLane, error: MegalfsError | None) -> None:
            reports.put(partial(self._lane_ended, session, lane, error))

        # A run belongs to the swarm whose sink took it. A later pull of the same blob never gets its reports, since
        # that sink may have dropped the bytes.
        swarm: SwarmEnd

        def sink_of(manifest_id: ManifestId) -> Sink | None:
            nonlocal swarm
            if (found := self._find_swarm(manifest_id)) is None:
                return None
            swarm = found
            return swarm.sink()

        def with_swarm(
            call: Callable[[SwarmEnd], Callable[..., None]], *, may_wait: bool = False
        ) -> Callable[..., None]:
            return lambda _, *arguments: reports.put(
                partial(call(swarm), session, *arguments), may_wait=may_wait
            )

        def saved(manifest_id: ManifestId, size: int) -> None:
            if (found := self._find_swarm(manifest_id)) is not None:  # also called for discarded runs
                reports.put(partial(found.saved, session, size), may_wait=True)

        lane = ReceiveLane(
            state.wire,
            sink_of=sink_of,
            bases_of=lambda _: swarm.bases_for(session),
            arriving=with_swarm(lambda swarm: swarm.arriving, may_wait=True),
            saved=saved,
            misled=with_swarm(lambda swarm: swarm.misled),
            progress=LaneReporter(
                verified=lambda _, *run: reports.verified(swarm, session, *run),
                corrupt=with_swarm(lambda swarm: swarm.corrupt),
                progressed=with_swarm(lambda swarm: swarm.progressed, may_wait=True),
                verified_early=lambda _, *run: reports.verified(
                    swarm, session, *run, may_wait=not swarm.has_leechers
                ),
            ),
            limiter=self._limits.down(self._tier(session)),
            closed=closed,
        )
        session.receive_lanes[lane] = state
        self._start(session, lane)

    def _start(self, session: Session, lane: ReceiveLane | SendLane) -> None:
        """Starts a lane from a helper thread, because `Thread.start` blocks until the new thread runs.

        That takes 13 ms when 16 connecting nodes share two cores, and the event loop would wait for 30 such starts.
        """

        def started(done: Future[None]) -> None:
            if (error := done.exception()) is not None:
                self.post(self._lane_ended, session, lane, TemporaryError(f"no thread for a lane: {error}"))

        if self._is_closed:
            lane.shut()
        else:
            self._starter.submit(lane.start).add_done_callback(started)

    def _verified(self, swarm: SwarmEnd, parts: list[Part]) -> None:
        for session, _, _ in parts:
            session.lanes_failed = 0
        swarm.verified_many(parts)

    def _lane_ended(self, session: Session, lane: ReceiveLane | SendLane, error: MegalfsError | None) -> None:
        state = (
            session.send_lanes.pop(lane) if isinstance(lane, SendLane) else session.receive_lanes.pop(lane)
        )
        if session.is_closed:
            session.drop_uploads()  # the lane may have put one back
            return
        if isinstance(error, RemoteProtocolError):
            self._ban(session, f"broke the protocol: {error}")
            return
        if not (lane.is_finished or state.is_shut):
            self._failed(session, state.path, state.opened_at, str(error or "closed its lanes"))
        self.arrange(session)
        if isinstance(lane, ReceiveLane) and not lane.is_finished:
            # On a dead path, the sender would notice only after minutes.
            session.send(EndLane(state.ticket.count, is_broken=True))
            if not any(each.is_shut for each in session.receive_lanes.values()):
                for swarm in self._swarms_of(session):
                    swarm.interrupted(session)

    def _swarms_of(self, session: Session) -> list[SwarmEnd]:
        return [swarm for swarm in map(self._find_swarm, session.joined) if swarm is not None]

    def post(self, function: Callable[..., None], *arguments: object) -> None:
        """Schedules a call on the event loop from a thread. Does nothing after the loop has ended."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, *arguments)

    def report(self, function: Callable[..., None], *arguments: object, may_wait: bool = False) -> None:
        """As `post`, but batched with the lanes' reports. With `may_wait`, it does not wake the loop."""
        self._reports.put(partial(function, *arguments), may_wait=may_wait)

    def catch_up(self) -> None:
        """Processes the lane reports that did not wake the loop. Called when the loop is awake anyway."""
        self._reports.catch_up()


def _lanes_of(session: Session) -> list[tuple[ReceiveLane | SendLane, LaneState]]:
    return [*session.receive_lanes.items(), *session.send_lanes.items()]
