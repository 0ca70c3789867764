"""The aliases of a root, and the call `aliases`, with which the members of a cluster share them.

`core/leases.py` has the rules. The arbiter is the cluster's first tracker, or else the known member with the lowest
key. Only members may ask, and only their answers count.
"""

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from megalfs.catalogs.core.leases import (
    PAUSE_S_MIN,
    VOID,
    Answer,
    Arbiter,
    Known,
    Lessee,
    Question,
    uncontested,
)
from megalfs.catalogs.early import EarlyBytes
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import wait_at_most
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources, endpoint_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from aiohttp import web

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.root import Root
    from megalfs.engine.swarm.calls import Asker

log = logging.getLogger(__name__)

ALIASES = RemoteCall("aliases", Question, Answer, Callers.MEMBERS)
ASKED_MAX = 64  # members in one round, without a tracker
ANSWER_S = 3.0
REFUSAL_S_MAX = 1.0  # a tracker that fails sooner is down. One that fails later may only be busy
PAUSE_S_MAX = 20.0
_READS_LOG, _ALIASES_LOG = "reads-1.log", "aliases-1.log"

type Reads = Callable[[bytes], Oid | None]
"""The oid that this root has computed itself for a foreign id."""


class AliasLogs:
    """The files that this root has read itself, and the reports of members. A lost entry costs a second copy."""

    def __init__(self, root: Root) -> None:
        self._reads, self._reports = key_log(root.host, _READS_LOG), key_log(root.host, _ALIASES_LOG)

    def reads(self) -> Reads:
        """Looks at the log once, for many files."""
        words = self._reads.read()

        def own(foreign_id: bytes) -> Oid | None:
            word = words.get(foreign_id.hex(), "")
            return Oid(bytes.fromhex(word)) if len(word) == 64 else None

        return own

    def put_own(self, reads: Iterable[tuple[bytes, Oid]]) -> None:
        """Notes the results of reads."""
        with suppress(OSError):
            self._reads.put_all((foreign_id.hex(), str(oid)) for foreign_id, oid in reads)

    def heard(self, foreign_id: bytes) -> Oid | None:
        """The oid that a member has computed."""
        return None if (found := self.get(foreign_id)) is None or found == VOID else Oid(found)

    def put_heard(self, foreign_id: bytes, oid: Oid, key: NodeKey) -> None:
        """Notes an alias that has passed this node's sample, so that the next pull need not ask."""
        if self.get(foreign_id) is None:
            self.report(foreign_id, oid.raw, key.raw)

    def get(self, foreign_id: bytes) -> bytes | None:
        """As `leases.Aliases.get`."""
        if len(word := self._reports.read().get(foreign_id.hex(), "")) == 128:
            return bytes.fromhex(word[:64])
        return None if (own := self.reads()(foreign_id)) is None else own.raw

    def report(self, foreign_id: bytes, oid: bytes, key: bytes) -> None:
        """As `leases.Aliases.report`."""
        if (before := self.get(foreign_id)) in {oid, VOID}:
            return
        if before is not None:
            first = self._reports.read().get(foreign_id.hex(), "")[64:]
            log.warning(
                "%s and %s report two SHA-256s for one file, %s and %s; each machine now reads it itself",
                NodeKey(bytes.fromhex(first)) if first else "this machine", NodeKey(key), before.hex(), oid.hex(),
            )  # fmt: skip
        with suppress(OSError):
            self._reports.put(foreign_id.hex(), (oid if before is None else VOID).hex() + key.hex())


class AliasService:
    """Makes a node an arbiter. Implements `node.node.Service`; a pull gets it from `service_of`."""

    def __init__(self, node: PeerNode) -> None:
        self.logs = AliasLogs(node.store.root)
        self.early = EarlyBytes(node)
        self.arbiter = arbiter = Arbiter(self.logs)
        _services[node] = self

        async def answer(asker: Asker, question: Question) -> Answer:
            if not node.settings.aliases:
                raise NotFoundError(f"no service {ALIASES.name!r} here")
            return arbiter.answer(question, key=asker.key.raw, host=asker.host, now=node.now())

        node.calls.serve(ALIASES, answer)

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """None."""
        return ()

    async def start(self) -> None:
        """It has no tasks."""

    async def close(self) -> None:
        """It has no tasks."""


_services: WeakKeyDictionary[PeerNode, AliasService] = WeakKeyDictionary()


def service_of(node: PeerNode) -> AliasService:
    """The node's service; the first pull that needs it creates it."""
    return _services.get(node) or AliasService(node)


class Asking:
    """Asks the cluster for one pull, round after round. Use it on the event loop."""

    def __init__(self, node: PeerNode, sources: Sources, *, uses_lan: bool) -> None:
        self._node = node
        self._sources = sources
        self._uses_lan = uses_lan
        self._service = service_of(node)
        self._serves = node.settings.share and bool(node.port)
        self.lessee = Lessee(secrets.token_bytes(16), port=node.port if self._serves else 0, now=node.now())
        self.wake = asyncio.Event()
        """Set it to ask at once."""
        self.is_awaited = False
        self.on_lost: dict[bytes, Callable[[], None]] = {}
        """Ends the read of a file, if the arbiter says that another member has its lease."""
        self._readers: dict[bytes, asyncio.Future[HostPort]] = {}
        self._waiting: dict[bytes, asyncio.Future[Known | None]] = {}
        self._trackers = list(map(endpoint_of, sources.trackers))
        self._is_tracker_down = False

    def alias(self, foreign_id: bytes) -> asyncio.Future[Known | None]:
        """Waits for a file's alias. None means that this pull reads it. Call `end` afterwards."""
        self.lessee.want([foreign_id])
        self._waiting[foreign_id] = asyncio.get_running_loop().create_future()
        self.wake.set()
        return self._waiting[foreign_id]

    def reader(self, foreign_id: bytes) -> asyncio.Future[HostPort]:
        """Waits until another member reads a file that `alias` waits for. Gives its endpoint."""
        self._readers[foreign_id] = asyncio.get_running_loop().create_future()
        return self._readers[foreign_id]

    def end(self, foreign_id: bytes, oid: Oid | None) -> None:
        """As `Lessee.ended`, and tells the arbiter at once."""
        self._waiting.pop(foreign_id, None)
        self._readers.pop(foreign_id, None)
        self.lessee.ended(foreign_id, None if oid is None else oid.raw)
        self.wake.set()

    async def run(self) -> None:
        """Asks until it is cancelled."""
        while True:
            self.wake.clear()
            await wait_at_most(await self.round(), self.wake)

    async def round(self) -> float:
        """Asks once, and hands out what is decided. Returns the seconds until the next round."""
        answers = await self._ask_trackers()
        is_cut_off = self.lessee.is_cut_off(self._node.now(), has_arbiter=answers != [])
        if answers == []:  # the members find each other meanwhile
            await self._node.naming.stand_ins.members(is_cut_off=True)
        if answers is None or (is_cut_off and not answers):
            answers = await self._ask_members()
        for foreign_id in self.lessee.heard(answers, self._node.now()):
            if not (waiting := self._waiting.pop(foreign_id)).done():
                waiting.set_result(self.lessee.known.get(foreign_id))
        for foreign_id in answers[-1].lost if answers else ():
            self.on_lost.get(foreign_id, lambda: None)()
        for each in (each for answer in answers for each in answer.readers if each.host and each.port):
            if (reader := self._readers.pop(each.id, None)) is not None and not reader.done():
                reader.set_result(HostPort(each.host, each.port))
        self.is_awaited = any(each.is_awaited for each in answers)
        pause_s = max([PAUSE_S_MIN * (1 + len(answers)), *(each.pause_s for each in answers)])
        return min(pause_s, PAUSE_S_MAX)

    async def _ask_trackers(self) -> list[Answer] | None:
        """The answers of this node and of the first tracker that is a member. Empty while one may yet answer."""
        own, is_silent = self._ask_self(self.lessee.question(self._node.now())), False
        self._is_tracker_down = False
        for endpoint in self._trackers:
            asked_at = self._node.now()
            try:
                _, answer = await self._ask(endpoint, self._leasing([own]))
            except OwnNodeError:
                return [self._ask_self(self._leasing([]))]
            except TemporaryError:
                self._is_tracker_down = True
                is_silent |= self._node.now() > asked_at + REFUSAL_S_MAX
            except MegalfsError:  # a stranger, an older version, or a pull that is only starting
                continue
            else:
                return [own, answer]
        return [] if is_silent else None

    async def _ask_members(self) -> list[Answer]:
        """The answers of all known members. Here too, the arbiter's comes last."""
        node = self._node
        neighbours = await node.neighbours.wait(is_optional=True) if self._uses_lan else []
        neighbours += await node.naming.stand_ins.members(is_cut_off=self._is_tracker_down)
        endpoints = list(dict.fromkeys([*self._sources.peers, *neighbours]))[:ASKED_MAX]
        question = self.lessee.question(node.now())
        members = await self._ask_each(endpoints, question)
        answers = [self._ask_self(question), *(answer for _, answer in members.values())]
        leasing, asked = self._leasing(answers), set(question.unknown)
        # The members may know a file that this pull has begun to want since.
        leasing = replace(leasing, unknown=[each for each in leasing.unknown if each in asked])
        if not self._serves or min([node.key.public.raw, *members]) == node.key.public.raw:
            granted = self._ask_self(leasing)
        else:
            found = await self._try(members[min(members)][0], leasing)
            granted = Answer() if found is None else found[1]
        if granted.yours:
            claim = self.lessee.claim(node.now(), granted)
            own = self._ask_self(claim)
            members = await self._ask_each([endpoint for endpoint, _ in members.values()], claim)
            granted = uncontested(granted, [own, *(answer for _, answer in members.values())])
        return [*answers, granted]

    async def _ask_each(
        self, endpoints: Sequence[HostPort], question: Question
    ) -> dict[bytes, tuple[HostPort, Answer]]:
        """The members that answer, by their keys."""
        results = await asyncio.gather(*(self._try(endpoint, question) for endpoint in endpoints))
        return {
            found[0].raw: (endpoint, found[1])
            for endpoint, found in zip(endpoints, results, strict=True)
            if found
        }

    def _leasing(self, answers: Sequence[Answer]) -> Question:
        """The question for the arbiter, after those answers."""
        return self.lessee.question(self._node.now(), after=answers)

    def _ask_self(self, question: Question) -> Answer:
        node = self._node
        return self._service.arbiter.answer(question, key=node.key.public.raw, host="", now=node.now())

    async def _try(self, endpoint: HostPort, question: Question) -> tuple[NodeKey, Answer] | None:
        with suppress(MegalfsError):
            return await self._ask(endpoint, question)
        return None

    async def _ask(self, endpoint: HostPort, question: Question) -> tuple[NodeKey, Answer]:
        """Raises NotFoundError for a stranger, which must not see the question either."""
        node = self._node
        try:
            async with asyncio.timeout(ANSWER_S):
                session = await node.peers.connect(endpoint.host, endpoint.port)
                if not node.cluster.has(session.key):
                    raise NotFoundError(f"{endpoint} is no member of this cluster")
                answer = await node.calls.ask_session(session, ALIASES, question)
        except TimeoutError as error:
            raise TemporaryError(f"{endpoint} did not answer") from error

        def located(files: Sequence[Known]) -> list[Known]:
            return [
                replace(each, host=host_named_by(session.host, each.host or endpoint.host)) for each in files
            ]

        return session.key, replace(answer, known=located(answer.known), readers=located(answer.readers))
