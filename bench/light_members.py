"""Many members in one process, for `bench_members.py`. They have no disk and no port, and fetch nothing.

Each has its own key and TLS session, and makes a keeper's calls to the tracker: it waits for changes and orders, looks
changed names up, announces its files and names, and reports to the fleet. Once all have reached a goal, the process
prints the goal and the time.

    python bench/light_members.py TICKET_FILE COUNT NAMES
"""

import asyncio
import os
import random
import resource
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path

from msgspec import msgpack
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.names import orders
from megalfs.engine.names.histories import REMARKS, WantedRemarks
from megalfs.engine.names.record_questions import RecordQuestions
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import TierLimits
from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.tasks import Tasks, jittered, repeat, wait_at_most
from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.orders import ORDERS, OrderBook
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.ticket import ClusterTicket
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.engine.swarm import announcer
from megalfs.engine.swarm.last_answers import LastAnswers
from megalfs.engine.swarm.peers import Peers, PeersOptions
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.fleet.core.machines import MachineState
from megalfs.fleet.service import FLEET_AGAIN, FLEET_STATE
from megalfs.keep import following
from megalfs.keep.watching import Watches
from megalfs.syntax.sources import endpoint_of

FILES = 3  # of a name, with its list of files
parse = cache(SignedName.parse)  # real members check signatures on their own cores


@cache
def kept(record: bytes) -> Kept:
    """A name in a report."""
    signed = parse(record)
    name, seq, key, digits = (
        signed.record.name,
        signed.record.seq,
        str(signed.key),
        str(signed.record.oid)[:12],
    )
    return Kept(
        name=name, path=f"/var/lib/megalfs/models/{name}", seq=seq, have=seq, key=key, state="ready",
        version=digits, have_version=digits, signers=(key, key),
    )  # fmt: skip


@cache
def oids(record: bytes) -> bytes:
    """What a member announces for a name. Nobody wants these, since nobody could get them."""
    return b"".join(sha256(record + bytes([at])).digest() for at in range(FILES))


class Member:
    """One light member."""

    def __init__(
        self, ticket: ClusterTicket, names: list[str], reached: Callable[[Member, str], None]
    ) -> None:
        key = SigningKey(os.urandom(32))
        self.peers = Peers(
            key, PeersOptions(), limits=TierLimits(Settings()), find_swarm=lambda _: None,
            open_swarm=lambda *_: None, exchange=lambda *_: None, may_go_plain=lambda *_: False,
            cluster=Cluster(key.public, [ticket.secret]), is_allowed=lambda _: True,
        )  # fmt: skip
        self.tracker, self.book = endpoint_of(ticket.trackers[0]), OrderBook(ticket.operator)
        self.names, self.reached, self.tasks = names, reached, Tasks()
        self.records: dict[str, bytes] = {}
        self.failed: set[str] = set()  # lookups
        self.questions = RecordQuestions(self.peers.calls)
        self.watches = Watches(self.peers, LastAnswers([]), self.look_up)
        self.watches.watch_for(self, names, [ticket.operator])
        self.to_announce, self.to_report = asyncio.Event(), asyncio.Event()
        self.announced: dict[bool, bytes] = {}
        self.reported: tuple[Kept, ...] | None = None

    async def run(self) -> None:
        """Runs a keeper's loops, with their pauses."""
        await asyncio.sleep(random.uniform(0, following.LOOK_S))
        await asyncio.gather(
            repeat(self.poll, lambda: jittered(following.LOOK_S)),
            self.loop(self.swap, asyncio.Event(), orders.LOOK_S),
            self.loop(self.announce, self.to_announce, announcer.RETRY_S),
            self.loop(self.report, self.to_report, announcer.RETRY_S),
        )

    async def loop(self, work: Callable[[], Awaitable[float]], wake: asyncio.Event, retry_s: float) -> None:
        """A node notices the cause of a wake at its next look, within a second."""
        while True:
            wake.clear()
            try:
                pause_s = await work()
            except MegalfsError:
                pause_s = retry_s
            if await wait_at_most(jittered(pause_s), wake):
                await asyncio.sleep(random.uniform(0, announcer.STORE_POLL_S))

    async def poll(self) -> None:
        """Renews a failed watch, and repeats failed lookups."""
        self.watches.watch_at([self.tracker])
        failed, self.failed = self.failed, set()
        self.look_up(failed)

    def look_up(self, names: Collection[str]) -> None:
        """Gets the records of changed names."""
        for name in names:
            self.tasks.start(self.find(name))

    async def find(self, name: str) -> None:
        """As a keeper, it then asks for the version's remarks and peers."""
        known, calls = self.records.get(name), self.peers.calls
        try:
            found = await self.questions.ask(
                self.tracker, name, keys=frozenset([self.book.operator]), is_any=True, of_members=True
            )
        except MegalfsError:
            return self.failed.add(name)
        if not found or (known and parse(found[0]).record.seq <= parse(known).record.seq):
            return None
        self.records[name], record = found[0], parse(found[0]).record
        if known:
            self.reached(self, f"version {record.oid}")
            with suppress(MegalfsError):
                await calls.ask(self.tracker, REMARKS, WantedRemarks(name, record.oid.raw))
                await calls.ask(self.tracker, announcer.PEERS, announcer.PeersQuery(record.oid.raw))
        self.to_announce.set()
        return self.to_report.set()

    async def swap(self) -> float:
        """Waits for orders."""
        (request := self.book.swap()).waits = True
        while True:
            answer = await self.peers.calls.ask(self.tracker, ORDERS, request, held_s=orders.HELD_S)
            self.book = self.book.merged(answer.orders)
            if answer.digest == self.book.digest:
                self.reached(self, f"orders {len(self.book.orders)}")
                return orders.REST_S
            request = self.book.swap(answer)

    async def announce(self) -> float:
        """Sends the public announcement, which is empty, and the private one."""
        empty, ask = TrackerAnnouncement(host="", port=7427, labels=Labels("", "", "")), self.peers.calls.ask
        records = list(self.records.values())
        for whole in (
            empty,
            replace(empty, is_private=True, names=records, whole=b"".join(map(oids, records))),
        ):
            digest, answer = sha256(msgpack.encode(whole)).digest(), None
            if self.announced.pop(whole.is_private, None) == digest:
                renewal = replace(empty, is_private=whole.is_private, digest=digest, is_renewal=True)
                answer = await ask(self.tracker, announcer.ANNOUNCE, renewal)
            if not (answer and answer.is_renewable):
                answer = await ask(self.tracker, announcer.ANNOUNCE, replace(whole, digest=digest))
            if answer.is_renewable:
                self.announced[whole.is_private] = digest
        session = await self.peers.connect(self.tracker.host, self.tracker.port)
        if len(records) == len(self.names):
            self.reached(self, f"announced {session.hello.instance.hex()}")
        self.tasks.start(self.notice_end(session.closed))
        return answer.interval

    async def notice_end(self, closed: asyncio.Event) -> None:
        """A node announces again when its tracker hangs up."""
        if await wait_at_most(announcer.INTERVAL_S, closed):
            self.to_announce.set()

    async def report(self) -> float:
        """Reports to the fleet."""
        names, answer = tuple(map(kept, self.records.values())), None
        state = MachineState(
            name=self.peers.instance.hex(),
            at="",
            disk=Disk(path="/var/lib", total=1 << 40, free=1 << 39, ours=0),
        )
        before, self.reported = self.reported, None
        if before == names:
            with suppress(NotFoundError):
                answer = await self.peers.calls.ask(self.tracker, FLEET_AGAIN, state)
        answer = answer or await self.peers.calls.ask(self.tracker, FLEET_STATE, replace(state, kept=names))
        self.reported = names
        return answer.interval


async def main(ticket: ClusterTicket, count: int, names: int) -> None:
    """Runs until it is killed."""
    there: defaultdict[str, set[Member]] = defaultdict(set)

    def reached(member: Member, goal: str) -> None:
        if member not in there[goal]:
            there[goal].add(member)
            if len(there[goal]) == count:
                print(goal, time.time(), flush=True)

    reach.name([endpoint_of(ticket.trackers[0])])
    kept_names = [f"model{at}" for at in range(names)]
    await asyncio.gather(*(Member(ticket, kept_names, reached).run() for _ in range(count)))


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    asyncio.run(main(ClusterTicket.parse(Path(sys.argv[1]).read_text().strip()), *map(int, sys.argv[2:])))
