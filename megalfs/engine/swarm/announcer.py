"""The tracker client and server: announces this node's blobs, looks up peers, and answers other nodes.

A node sends all its blobs and names after a change, and otherwise only their digest once per interval. The table is in
`engine/protocol/tracker.py`. An announcement that exceeds one call is sent in several parts. Blobs that peers request
first are announced first.
"""

import asyncio
import contextlib
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from functools import partial
from hashlib import sha256
from typing import Annotated

from msgspec import Meta, Struct, msgpack
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.tasks import Tasks, jittered, wait_at_most
from megalfs.engine.net.threads import for_asker, for_waiting_asker
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.tracker import (
    BLOBS_PER_PART_MAX,
    ENTRIES_MAX,
    INTERVAL_S,
    NAMES_PER_PART_MAX,
    PARTS_MAX,
    Listing,
    NameTable,
    TrackedPeer,
    TrackerAnnouncement,
    TrackerTable,
)
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.published_paths import marks_version
from megalfs.engine.store.state import FileState
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, Digest32, OwnNodeError
from megalfs.engine.swarm.events import tell, warn
from megalfs.engine.swarm.last_answers import LastAnswers
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.swarms import Swarms
from megalfs.engine.swarm.troubles import Troubles
from megalfs.errors import MegalfsError, NotAuthorisedError, TemporaryError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of

log = logging.getLogger(__name__)

STORE_POLL_S = 1.0
REST_SHARE = 10  # pause as a multiple of the scan time; scanning 50,000 files takes half a second
RETRY_S = 5.0
LEAVE_S_MAX = 3.0  # a silent tracker must not delay the end of a node
PEERS_PER_ANSWER_MAX = 50
# Trackers are asked about this many blobs. A peer with a directory's tree or some of its files likely has them all.
SAMPLE_BLOBS = 4


class _Announced(Struct):
    """A tracker's response to an announcement.

    Attributes:
        parts_max: how many parts it accepts.
        is_full: it had no room for these blobs, or for some of the names.
        is_renewable: it has taken everything, so the digest is enough from now on.
    """

    interval: float
    parts_max: int
    is_full: bool = False
    is_renewable: bool = False


class PeersQuery(Struct):
    """Requests the peers that have a blob."""

    oid: Digest32


class _ListedPeer(Struct):
    host: str
    port: int
    instance: bytes


class _Listed(Struct):
    """The response to `PeersQuery`. `is_here` means that the tracker itself has pieces of the blob, or has the id."""

    peers: Annotated[list[_ListedPeer], Meta(max_length=PEERS_PER_ANSWER_MAX)]
    is_here: bool


ANNOUNCE = RemoteCall("announce", TrackerAnnouncement, _Announced, Callers.ANYONE)
PEERS = RemoteCall("peers", PeersQuery, _Listed, Callers.ANYONE)


class Provider(Struct, frozen=True, kw_only=True):
    """A part of the node that has ids to announce beside the store's blobs. Any thread may call its functions.

    Attributes:
        services: ids that stand for a service of this node. They are public.
        found: files of models on this disk, hashed or not.
        for_members: ids that only the cluster may see. It may block.
        scoped: further trackers, such as those that a repository names, with the only ids that each may see.
    """

    services: Callable[[], Set[Oid]] = frozenset
    found: Callable[[], Set[Oid]] = frozenset
    for_members: Callable[[], Set[Oid]] = frozenset
    scoped: Callable[[], Mapping[str, Set[Oid]]] = dict


class Announcer:
    """Both sides of the tracker for one node."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        swarms: Swarms,
        peers: Peers,
        *,
        is_tracker: bool,
        readable: Callable[[NodeKey | None, Iterable[Oid]], list[Oid]],
        open_names: Callable[[Sequence[SignedName]], list[SignedName]],
        passed_on: Callable[[], list[SignedName]],
        last_answers: LastAnswers,
        elsewhere: Callable[[HostPort], tuple[HostPort, HostPort] | None],
        stand_ins: Callable[[], Awaitable[list[HostPort]]],
        on_new_name: Callable[[SignedName], None],
        on_foreign_name: Callable[[], None],
    ) -> None:
        """
        Args:
            readable: the blobs that a node may read. Private blobs are announced only to trackers in our cluster.
            open_names: the records that anyone may get. Blocks.
            passed_on: the name records to announce. Blocks.
            is_tracker: also accept names and pass them on. Other nodes answer only from their own records.
            elsewhere: for a tracker that cannot dial us, our relayed address and our address in the local network.
            stand_ins: the members to ask while a tracker is silent.
            on_new_name: a thread calls it when a tracker accepts a name.
            on_foreign_name: likewise, if another node has announced the name.
        """
        self._store = store
        self._settings = settings
        self._swarms = swarms
        self._peers = peers
        self._readable = readable
        self._open_names = open_names
        self._passed_on = passed_on
        self._loop = asyncio.get_running_loop()
        self._wake = swarms.has_news
        self._lock = threading.Lock()  # guards both tables, since threads answer the requests
        # The key is True for the table that only our cluster may read. It is first, so strangers cannot fill an answer.
        self._tables = {is_private: TrackerTable(rng=swarms.make_rng()) for is_private in (True, False)}
        self._names = {is_private: NameTable() for is_private in (False, True)} if is_tracker else {}
        self._elsewhere = elsewhere
        self._stand_ins = stand_ins
        self._on_new_name = on_new_name
        self._on_foreign_name = on_foreign_name
        self._providers: tuple[Provider, ...] = ()
        self.request_count = 0
        self.names_version = 0  # changes when a table has taken a record
        self._sessions: dict[str, Session] = {}  # by tracker. A closed one may mean that it has restarted
        self._version: object = None  # of the store
        self._renewable: dict[tuple[str, bool], bytes] = {}  # digests, by tracker and `is_private`
        self._due_at: dict[str, float] = {}  # by tracker. A change empties it
        self._updating: dict[str, asyncio.Task[None]] = {}
        self._updates = Tasks()
        self._scan_s = 0.0
        self._troubles = Troubles(self._loop.time)
        self._table_troubles = Troubles(self._loop.time)  # used by threads, under the lock
        self.last_answers = last_answers
        peers.calls.serve(ANNOUNCE, self._announced)
        peers.calls.serve(PEERS, self._listed)

    # --- as a client ---------------------------------------------------------------------------------------

    def add(self, provider: Provider) -> None:
        """Announces a provider's ids from now on. The provider calls `wake` when they change."""
        self._providers += (provider,)

    @property
    def found(self) -> set[Oid]:
        """The found files of all providers."""
        return set[Oid]().union(*(each.found() for each in self._providers))

    def _trackers(self) -> list[str]:
        scoped = (tracker for each in self._providers for tracker in each.scoped())
        return list(dict.fromkeys([*self._settings.trackers, *scoped]))

    def wake(self) -> None:
        """Something changed: announce soon. Thread-safe."""
        with contextlib.suppress(RuntimeError):  # the node has stopped, and this thread has outlived it
            self._loop.call_soon_threadsafe(self._wake.set)

    async def run(self) -> None:
        """Announces to every tracker after each change, once per interval, and when a tracker hangs up."""
        try:
            while True:
                while not self._trackers():
                    self._wake.clear()
                    await self._wake.wait()
                await self._notice_changes()
                await self._update_until(self._updates.start(wait_at_most(STORE_POLL_S, self._wake)))
        finally:
            await self._updates.close()

    async def _notice_changes(self) -> None:
        version = await asyncio.to_thread(lambda: (self._store.version(), marks_version(self._store.root)))
        if version != self._version or self._wake.is_set():
            self._version = version
            self._wake.clear()
            self._due_at.clear()

    async def _update_until(self, pause: asyncio.Task[bool]) -> None:
        """Updates the trackers that are due. One that has missed a change is due when its running update ends."""
        while True:
            trackers = self._trackers()
            self._sessions = {key: each for key, each in self._sessions.items() if key in trackers}
            self._renewable = {key: each for key, each in self._renewable.items() if key[0] in trackers}
            if due := list(filter(self._is_due, trackers)):
                await self._start_updates(due)
                await asyncio.sleep(min(REST_SHARE * self._scan_s, INTERVAL_S))
            if not any(map(self._is_due, trackers)):
                await asyncio.wait({pause, *self._updating.values()}, return_when=asyncio.FIRST_COMPLETED)
            if pause.done():
                return

    def _is_due(self, tracker: str) -> bool:
        has_hung_up = tracker in self._sessions and self._sessions[tracker].is_closed
        is_time = self._loop.time() >= self._due_at.get(tracker, -math.inf)
        return tracker not in self._updating and (has_hung_up or is_time)

    async def _start_updates(self, trackers: Sequence[str]) -> None:
        """Scans the store once. Each tracker gets its own task, so a silent one delays no other."""

        def scan() -> tuple[list[TrackerAnnouncement], list[TrackerAnnouncement]]:
            began = time.thread_time()  # waits for a lock or a core must not lengthen the pause
            found = self._announcements()
            self._scan_s = time.thread_time() - began
            return found

        public, private = await asyncio.to_thread(scan)
        self._due_at |= dict.fromkeys(trackers, self._loop.time() + RETRY_S)
        self._updating |= {
            each: self._updates.start(self._update(each, public, private)) for each in trackers
        }

    async def _update(
        self, tracker: str, public: Sequence[TrackerAnnouncement], private: Sequence[TrackerAnnouncement]
    ) -> None:
        """Sends a tracker what it may know, and sets the time of its next update."""
        before, intervals = self._sessions.pop(tracker, None), []
        try:
            if tracker in self._settings.trackers:
                intervals.append(await self._announce(tracker, public))
                if await self._is_ours(tracker):
                    intervals.append(await self._announce(tracker, private))
            if scopes := [each.scoped()[tracker] for each in self._providers if tracker in each.scoped()]:
                oids = set[Oid]().union(*scopes)
                intervals.append(await self._announce(tracker, _only(public, oids)))
        finally:
            del self._updating[tracker]
        if tracker in self._due_at:  # otherwise something has changed meanwhile
            self._due_at[tracker] = self._loop.time() + jittered(min(intervals, default=RETRY_S))
        after = self._sessions.get(tracker)
        if before and before.is_closed and after and after.hello.instance == before.hello.instance:
            # It closed its session without a restart, so it is busy and would evict this one too.
            del self._sessions[tracker]

    async def _announce(self, tracker: str, parts: Sequence[TrackerAnnouncement]) -> float:
        """Sends a tracker as many parts as it accepts. Returns the seconds until the next announcement."""
        sent, key = parts[:PARTS_MAX], (tracker, parts[0].is_private)
        digest = sha256(msgpack.encode(sent)).digest()
        send = partial(self._send, tracker, digest=digest, parts=len(sent))
        answer, is_renewable = _Announced(RETRY_S, PARTS_MAX), True
        try:
            if self._renewable.pop(key, None) == digest:
                answer = await send(replace(sent[0], whole=b"", partial=b"", names=[], is_renewal=True))
            for number, announcement in enumerate(() if answer.is_renewable else sent):
                answer = await send(replace(announcement, part=number))
                is_renewable &= answer.is_renewable
                if answer.is_full:
                    break
        except MegalfsError as error:
            self._note_result(tracker, error)
            return RETRY_S
        self._note_result(tracker, None)
        if is_renewable:
            self._renewable[key] = digest
        self._warn_if_incomplete(tracker, parts, answer)
        return min(max(answer.interval, RETRY_S), 3600.0)

    async def _send(
        self, tracker: str, announcement: TrackerAnnouncement, *, digest: bytes, parts: int
    ) -> _Announced:
        announcement = replace(announcement, digest=digest, parts=parts)
        if (found := self._elsewhere(endpoint_of(tracker))) is not None:
            relayed, own = found
            announcement = replace(announcement, host=relayed.host, port=relayed.port, within=str(own))
        return (await self._ask(tracker, ANNOUNCE, announcement, self._announced))[1]

    def _note_result(self, tracker: str, error: MegalfsError | None) -> None:
        """Warns once per outage of a tracker, and reports when it answers again."""
        topic = "silent", tracker
        if error is not None:
            log.info("tracker %s: %s", tracker, error)
            if self._troubles.begins(topic):
                warn(
                    "tracker silent",
                    f"cannot announce to {tracker}, retrying: {error}",
                    tracker=tracker,
                    why=str(error),
                )
        elif self._troubles.end(topic):
            tell("tracker answers", f"{tracker} answers again", tracker=tracker)

    def _warn_if_incomplete(
        self, tracker: str, parts: Sequence[TrackerAnnouncement], answer: _Announced
    ) -> None:
        """Warns if a tracker accepted only some blobs or names. Peers must find the rest by other means."""
        topic, count = ("left out", tracker, parts[0].is_private), sum(len(each.listing) for each in parts)
        if answer.is_full:
            text = f"{tracker} has no room for all of this node's {count} files and its names"
        elif answer.parts_max < len(parts):
            names = sum(len(each.names) for each in parts)
            accepted = parts[: max(1, answer.parts_max)]
            text = (
                f"{tracker} accepts only {sum(len(each.listing) for each in accepted)} of {count} files"
                " (directories and named files first)"
                f" and {sum(len(each.names) for each in accepted)} of {names} names"
            )
        else:
            self._troubles.end(topic)
            return
        self._troubles.say(text, topic=topic)

    async def _is_ours(self, tracker: str) -> bool:
        """Whether a tracker has proven that it belongs to our cluster."""
        if self._peers.cluster.is_alone:
            return False
        endpoint = endpoint_of(tracker)
        try:
            return self._peers.cluster.has((await self._peers.connect(endpoint.host, endpoint.port)).key)
        except OwnNodeError:
            return True
        except MegalfsError:
            return False

    def _announcements(self) -> tuple[list[TrackerAnnouncement], list[TrackerAnnouncement]]:
        """Builds the public announcement and the one for our cluster, each in parts. Blocks."""
        states = self._store.states().items()
        held = {oid for oid, state in states if state in {FileState.WHOLE, FileState.SUSPECT}}
        # Include followed names, so that a name stays known while any machine with its blob is up.
        names = self.shareable(self._passed_on())
        names.sort(key=lambda each: (each.key != self._peers.key.public, -each.record.seq))
        # Start with the blobs that peers request first. The files of directories follow.
        services = set[Oid]().union(*(each.services() for each in self._providers))
        blobs = dict.fromkeys(services, True)
        blobs |= {
            oid: True for oid in (*(each.record.oid for each in names), *self._store.trees()) if oid in held
        }
        for driver in self._swarms.drivers():
            blobs.setdefault(driver.manifest.oid, driver.swarm.is_complete or driver.manifest.oid in held)
        blobs |= dict.fromkeys(held, True)
        for oid in self.found:
            blobs.setdefault(oid, True)
        private = {*blobs, *(each.record.oid for each in names)} - services
        private.difference_update(self._readable(None, private))
        if former := self._store.access.membership.of_former_cluster(private):
            blobs = {oid: is_whole for oid, is_whole in blobs.items() if oid not in former}
        ids = set[Oid]().union(*(each.for_members() for each in self._providers))
        blobs = dict.fromkeys(ids, True) | blobs
        private |= ids
        advertise = self._settings.advertise

        def make(*, is_private: bool) -> list[TrackerAnnouncement]:
            chosen = [each for each in blobs.items() if (each[0] in private) is is_private]
            # Members follow only what members have announced, so their table gets all names.
            named = [each.encode() for each in (names if is_private else self._open_names(names))]
            count = max(-(-len(chosen) // BLOBS_PER_PART_MAX), -(-len(named) // NAMES_PER_PART_MAX), 1)
            parts = []
            for part in range(count):
                part_listing = Listing.of(dict(chosen[part * BLOBS_PER_PART_MAX :][:BLOBS_PER_PART_MAX]))
                parts.append(
                    TrackerAnnouncement(
                        host=advertise.host if advertise else "",
                        port=(advertise.port or self._peers.port) if advertise else self._peers.port,
                        labels=self._swarms.labels,
                        whole=part_listing.whole,
                        partial=part_listing.partial,
                        names=named[part * NAMES_PER_PART_MAX :][:NAMES_PER_PART_MAX],
                        is_private=is_private,
                    )
                )
            return parts

        return make(is_private=False), make(is_private=True)

    def shareable(self, names: Sequence[SignedName]) -> list[SignedName]:
        """Leaves out followed names whose blobs have not begun to arrive, since they may be private. Blocks."""
        unknown = {each.record.oid for each in names} - self.found
        unknown -= {oid for oid, _ in self._store.index.places_of(unknown)}
        unknown -= {driver.manifest.oid for driver in self._swarms.drivers()}
        own = self._peers.key.public
        return [
            each
            for each in names
            if each.key == own or each.record.is_withdrawn or each.record.oid not in unknown
        ]

    async def leave(self) -> None:
        """Notifies the trackers that this node is leaving."""
        trackers = self._trackers()
        if not trackers or not self._peers.port:
            return
        announcement = TrackerAnnouncement(
            host="", port=self._peers.port, labels=self._swarms.labels, is_leaving=True
        )

        say_goodbye = partial(self._announce, parts=[announcement])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S_MAX):
                await ask_all(self._peers, trackers, say_goodbye, is_optional=True)

    async def ask(self, tracker: str, oid: Oid, *, is_secret: bool = False) -> list[HostPort]:
        """Returns the peers that one tracker lists for a blob. While none answers, the members on the LAN count.

        Args:
            is_secret: the blob is of a gated or private model. Only a tracker that may read it is asked.

        Raises:
            TemporaryError, RemoteProtocolError: the tracker did not answer, or its response is invalid.
        """
        try:
            if is_secret and not await self._may_hear_secrets(tracker):
                return []
            sender, listed = await self._ask(tracker, PEERS, PeersQuery(oid.raw), self._listed)
        except TemporaryError:
            if tracker in self._settings.trackers and (members := await self._stand_ins()):
                return members
            raise
        peers = [endpoint_of(tracker)] if listed.is_here else []
        for each in listed.peers:
            if each.instance != self._peers.instance:
                with contextlib.suppress(UsageError):
                    peers.append(HostPort.parse(str(HostPort(host_named_by(sender, each.host), each.port))))
        return peers

    async def listed_peers(
        self,
        trackers: Iterable[str],
        oids: Iterable[Oid],
        *,
        is_optional: bool = False,
        is_secret: bool = False,
    ) -> list[HostPort]:
        """The peers that trackers list for a sample of the blobs. The sample starts with the first blob.

        A tracker that fails or may not be asked lists no peer.

        Args:
            is_optional: another source may have the blobs, so an overdue tracker is never awaited.
        """
        distinct = list(dict.fromkeys(oids))
        sample = distinct[:: max(1, len(distinct) // SAMPLE_BLOBS)]

        async def listed(tracker: str, oid: Oid) -> list[HostPort]:
            try:
                return await self.ask(tracker, oid, is_secret=is_secret)
            except MegalfsError as error:
                log.info("tracker %s: %s", tracker, error)
                return []

        async def lists(tracker: str) -> list[list[HostPort]]:
            return await asyncio.gather(*(listed(tracker, oid) for oid in sample))

        answers = await ask_all(self._peers, trackers, lists, is_enough=any, is_optional=is_optional)
        by_blob = zip(*(each for each in answers.values() if isinstance(each, list)), strict=True)
        return list(dict.fromkeys(peer for of_blob in by_blob for peers in of_blob for peer in peers))

    async def _may_hear_secrets(self, tracker: str) -> bool:
        """Raises MegalfsError if the tracker does not answer, so that its key is unknown."""
        endpoint = endpoint_of(tracker)
        try:
            key = (await self._peers.connect(endpoint.host, endpoint.port)).key
        except OwnNodeError:
            return True
        except TemporaryError as error:
            self._note_answer(tracker, error)
            raise
        return self._peers.cluster.has(key) or key in self._settings.allow_keys

    async def _ask[Question: Struct, Found: Struct](
        self,
        tracker: str,
        service: RemoteCall[Question, Found],
        question: Question,
        answer: Callable[[Asker, Question], Awaitable[Found]],
    ) -> tuple[str, Found]:
        """Asks a tracker, and returns its IP address and its answer.

        Calls `answer` if this node is the tracker, as when all machines share one list.
        """
        endpoint = endpoint_of(tracker)
        try:
            if isinstance(question, TrackerAnnouncement) and not question.host:
                session = await self._peers.connect(endpoint.host, endpoint.port)
                if own := self._peers.unseen_address(session.control.connection):
                    question = replace(question, host=own.host)
            session, found = await self._peers.calls.ask_with_session(endpoint, service, question)
        except MegalfsError as error:
            self._note_answer(tracker, error)
            if not isinstance(error, OwnNodeError):
                raise
            return "", await answer(
                Asker(self._peers.key.public, self._peers.instance, endpoint.host), question
            )
        self._note_answer(tracker, None)
        if isinstance(question, TrackerAnnouncement):
            self._sessions[tracker] = session
        return session.host, found

    def _note_answer(self, tracker: str, error: MegalfsError | None) -> None:
        if tracker in self._settings.trackers:  # a repository's tracker knows no names
            self.last_answers.record(endpoint_of(tracker), error)

    # --- as a tracker ----------------------------------------------------------------------------------------

    async def _announced(self, asker: Asker, announcement: TrackerAnnouncement) -> _Announced:
        """Handles an announcement. The response says when to announce again."""
        self.request_count += 1
        return await for_waiting_asker(self._record, asker, announcement)

    def _record(self, asker: Asker, announcement: TrackerAnnouncement) -> _Announced:
        is_member = not self._peers.cluster.is_alone and self._peers.cluster.has(asker.key)
        peer = announcement.peer(asker.key, asker.instance, source=asker.host, is_member=is_member)
        blobs, now = announcement.listing, self._loop.time()
        if announcement.is_private and not self._peers.cluster.has(asker.key):
            raise NotAuthorisedError("private announcements are accepted only from cluster members")
        names, table = self._names.get(announcement.is_private), self._tables[announcement.is_private]
        if announcement.is_renewal:
            with self._lock:
                records = table.renew(peer, announcement.digest, parts=announcement.parts, now=now)
                is_renewed = records is not None and not (names is not None and names.renew(records, now=now))
            return _Announced(INTERVAL_S, PARTS_MAX, is_renewable=is_renewed)
        with self._lock:
            evictions = table.evictions
            has_room = table.announce(
                peer,
                blobs,
                now=now,
                is_leaving=announcement.is_leaving,
                part=announcement.part,
                parts=announcement.parts,
            )
            if table.evictions != evictions:
                self._table_troubles.say(
                    f"the tracker is full at {ENTRIES_MAX:,} entries: it lists fewer holders of some files"
                )
            if announcement.is_leaving:
                self._tables[True].announce(peer, blobs, now=now, is_leaving=True)
            unknown = names.renew(announcement.names, now=now) if names is not None else []
        signed = []
        for record in unknown:
            with contextlib.suppress(MegalfsError):
                signed.append(SignedName.parse(record))
        if names is not None:
            with self._lock:
                has_room &= not names.put(signed, sender=peer.sender, now=now)
                for each in signed:
                    if each in names.find(each.record.name, keys={each.key}, is_any=False, now=now):
                        self.names_version += 1
                        self._on_new_name(each)
            if signed and asker.key != self._peers.key.public:
                self._on_foreign_name()
        with self._lock:
            records = [] if names is None else names.shared(announcement.names)
            if not has_room:
                self._table_troubles.say(
                    f"the tracker has no room for all announcements of {asker.host}",
                    topic=("full", asker.host),
                )
            elif records is not None:
                table.allow_renewal(peer, announcement.part, announcement.digest, records)
        is_renewable = has_room and records is not None
        return _Announced(INTERVAL_S, PARTS_MAX, is_full=not has_room, is_renewable=is_renewable)

    async def _listed(self, asker: Asker, wanted: PeersQuery) -> _Listed:
        """Lists the peers of a blob, and says whether this node has pieces of it."""
        oid = Oid(wanted.oid)
        known = await for_waiting_asker(self.peers_of, oid, asker.key)
        peers = [
            _ListedPeer(endpoint.host, endpoint.port, peer.instance)
            for peer, _ in known
            for endpoint in peer.endpoints(asker.host)
        ][:PEERS_PER_ANSWER_MAX]
        is_service = any(oid in each.services() for each in self._providers)
        if not is_service and not await for_asker(self._readable, asker.key, [oid]):
            return _Listed(peers, is_here=False)
        # This node is in its own table only if it names itself as a tracker.
        is_found = any(oid in each.found() for each in self._providers)
        is_announced = asker.instance != self._peers.instance and (is_found or is_service)
        return _Listed(peers, is_announced or bool(await for_asker(self._swarms.offers, oid)))

    def names(
        self,
        name: str,
        *,
        keys: Set[NodeKey],
        is_any: bool,
        asker: NodeKey | None = None,
        of_members: bool = False,
    ) -> list[SignedName]:
        """The announced records of a name that `asker` may see. Empty unless this node is a tracker."""
        now = self._loop.time()
        tables = [
            table
            for is_private, table in self._names.items()
            if self._tells(asker, is_private=is_private) and (is_private or not of_members)
        ]
        with self._lock:
            return [each for table in tables for each in table.find(name, keys=keys, is_any=is_any, now=now)]

    def names_at(self, mark: bytes, *, is_private: bool) -> list[SignedName]:
        """The records that one table has of the names with a mark."""
        if not self._names:
            return []
        with self._lock:
            return self._names[is_private].at(mark, now=self._loop.time())

    def peers_of(self, oid: Oid, asker: NodeKey | None = None) -> list[tuple[TrackedPeer, bool]]:
        """Lists some nodes that announced a blob, and whether each has all of it. Omits nodes hidden from `asker`."""
        self.request_count += 1
        now = self._loop.time()
        tables = [
            table for is_private, table in self._tables.items() if self._tells(asker, is_private=is_private)
        ]
        with self._lock:
            found = [
                each for table in tables for each in table.peers(oid, now=now, limit=PEERS_PER_ANSWER_MAX)
            ]
        return found[:PEERS_PER_ANSWER_MAX]

    def members(self, host: str) -> list[HostPort]:
        """The addresses of the members that announce themselves here, for a client from `host`."""
        with self._lock:
            return [peer.endpoints(host)[0] for peer in self._tables[True].nodes(now=self._loop.time())]

    def is_announced_by_member(self, oid: Oid) -> bool:
        """Whether an id is in the table that only our cluster may write to."""
        with self._lock:
            return bool(self._tables[True].peers(oid, now=self._loop.time(), limit=1))

    def _tells(self, asker: NodeKey | None, *, is_private: bool) -> bool:
        return not is_private or self._peers.cluster.has(asker)


def _only(parts: Sequence[TrackerAnnouncement], oids: set[Oid]) -> list[TrackerAnnouncement]:
    """Filters an announcement for a repository's tracker, which must not see other blobs or any names."""
    blobs = [(oid, is_whole) for part in parts for oid, is_whole in part.listing.blobs() if oid in oids]
    starts = range(0, max(1, len(blobs)), BLOBS_PER_PART_MAX)
    listings = (Listing.of(dict(blobs[at : at + BLOBS_PER_PART_MAX])) for at in starts)
    return [replace(parts[0], whole=each.whole, partial=each.partial, names=[]) for each in listings]
