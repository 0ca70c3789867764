"""Asks the other members of a cluster. A node that has not proven its membership is not asked."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from random import SystemRandom
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.core.ruling import Signers
from megalfs.engine.names.histories import HISTORY, History, WantedHistory
from megalfs.engine.names.member_answers import (
    MEMBER_NAMES,
    MEMBERS,
    PUBLISHED,
    WantedOfMembers,
)
from megalfs.engine.names.steps import STEP, Step, WantedStep
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.protocol.endpoints import host_named_by
from megalfs.engine.protocol.names import SignedName, main_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.protocol.remote_calls import RemoteCall
from megalfs.engine.store.name_history import read_remarks
from megalfs.engine.store.published_paths import NamedBlob, id_of_file_name
from megalfs.engine.swarm.announcer import STORE_POLL_S
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker, OwnNodeError
from megalfs.errors import MegalfsError, NotAuthorisedError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources, endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.names.service import NameService

ANNOUNCED_S, AGAIN_S = 2 * STORE_POLL_S, 0.25
SIGNERS_MAX = 20  # of the last remarks, which name their machines
AT_ONCE = 32  # members that are asked; a node has few sessions


class Reply[Found: Struct](Struct, frozen=True):
    """The answer of one member."""

    endpoint: HostPort
    key: NodeKey
    found: Found


class MembersFile(Struct, frozen=True):
    """A file or directory, and the member that has published it."""

    blob: NamedBlob
    machine: str
    endpoint: HostPort
    key: NodeKey


class Members:
    """The members that one node can reach through some sources."""

    def __init__(
        self,
        naming: NameService,
        sources: Sources,
        neighbours: Callable[[], AsyncIterator[Sequence[HostPort]]] = no_neighbours,
    ) -> None:
        self._naming = naming
        self._sources = sources
        self._neighbours = neighbours
        self._trackers = list(map(endpoint_of, sources.trackers))

    @classmethod
    def of(cls, naming: NameService) -> Members:
        """The members that a node's settings lead to."""
        return cls(naming, naming.settings.sources)

    async def signers(self, name: str) -> Signers:
        """Asks which members have signed a name."""
        own, wanted = self._naming.members.signed, WantedOfMembers(name)
        async with self._naming.members.turns:
            replies = await self._ask_sources([], MEMBER_NAMES, wanted, own)
            answers = [await own(self._self, wanted), *(each.found for each in replies)]
        found = []
        for record in {record for answer in answers for record in answer.records}:
            with suppress(MegalfsError):
                found.append(SignedName.parse(record))
        records = [each for each in found if each.record.name in {name, main_name(name)}]
        followed = {NodeKey(key) for answer in answers for key in answer.followed}
        return Signers(records, followed & {each.key for each in records})

    async def has_settled_tracker(self) -> bool:
        """Whether a tracker answers that all members have had the time to announce themselves to."""
        return await self._naming.settling.is_any_settled(self._trackers)

    async def files(self, name: str) -> list[MembersFile]:
        """What members have published under a file name. A file that is new takes a moment to reach the trackers."""
        until = asyncio.get_running_loop().time() + ANNOUNCED_S
        while True:
            found = await self._files(name)
            if found or not self._sources.trackers or asyncio.get_running_loop().time() >= until:
                return found
            await asyncio.sleep(AGAIN_S)

    async def _files(self, name: str) -> list[MembersFile]:
        naming = self._naming
        listed = await naming.announcer.listed_peers(self._sources.trackers, [id_of_file_name(name)])
        wanted = WantedOfMembers(name)
        return [
            MembersFile(
                NamedBlob(Oid(each.oid), each.kind, each.size),
                escape_for_terminal(reply.found.machine),
                reply.endpoint,
                reply.key,
            )
            for reply in await self._ask_sources(listed, PUBLISHED, wanted, naming.members.published)
            for each in reply.found.files
        ]

    async def histories(self, wanted: WantedHistory) -> list[Reply[History]]:
        """Asks the trackers and peers about a name's history, and gives them a new record."""
        return await self._ask_sources([], HISTORY, wanted, self._naming.histories.answer)

    async def hosts(self, name: str) -> dict[NodeKey, str]:
        """The host names of the keys that have signed a name, by their remarks. So those machines may be away."""
        remarks = await asyncio.to_thread(
            read_remarks, self._naming.store.root, main_name(name), last=SIGNERS_MAX
        )
        for reply in await self.histories(WantedHistory(main_name(name), last=SIGNERS_MAX)):
            with suppress(MegalfsError):  # a forged remark counts as none
                remarks += map(read_remark, reply.found.remarks)
        return {each.key: each.content.by.rpartition("@")[2] for each in remarks}

    async def all_histories(self, name: str, *, is_polling: bool = False) -> list[Reply[History]]:
        """Asks every member about a name's history. A tracker that has lost its root knows only the newest record.

        Args:
            is_polling: all members may repeat this, so each round asks a few at random.
        """
        endpoints, _ = await self.everyone()
        if is_polling and len(endpoints) > AT_ONCE:
            endpoints = SystemRandom().sample(endpoints, AT_ONCE)
        return await self.ask_each(endpoints, HISTORY, WantedHistory(name), self._naming.histories.answer)

    async def steps(self, wanted: WantedStep) -> list[Step]:
        """Asks the trackers, the peers and this root's node about a version of a checkpoint."""
        own = self._naming.calls.handler_of(STEP)
        return [
            each.found
            for each in await self._ask_sources(self._naming.own_addresses()[:1], STEP, wanted, own)
        ]

    async def everyone(self) -> tuple[list[HostPort], bool]:
        """The addresses of all members that run, and whether a tracker has listed them."""
        replies = await self._ask_sources([], MEMBERS, WantedOfMembers(""), self._naming.members.listed)
        found = [each.endpoint for each in replies]
        for reply in replies:
            for host, port in reply.found.endpoints:
                with suppress(UsageError):
                    found.append(
                        HostPort.parse(str(HostPort(host_named_by(reply.endpoint.host, host), port)))
                    )
        return list(dict.fromkeys(found)), any(each.endpoint in self._trackers for each in replies)

    async def ask_each[Question: Struct, Found: Struct](
        self,
        endpoints: Iterable[HostPort],
        service: RemoteCall[Question, Found],
        wanted: Question,
        own: Callable[[Asker, Question], Awaitable[Found]],
        *,
        is_optional: bool = False,
    ) -> list[Reply[Found]]:
        """The answers of the members among some nodes. It does not wait long for a silent one.

        Args:
            own: answers for this node, if it is among them.
        """
        naming, endpoints = self._naming, list(dict.fromkeys(endpoints))

        async def ask(endpoint: HostPort) -> Reply[Found]:
            try:
                session = await naming.peers.connect(endpoint.host, endpoint.port)
            except OwnNodeError:
                return Reply(endpoint, naming.cluster.own, await own(self._self, wanted))
            if not naming.cluster.has(session.key):
                raise NotAuthorisedError(f"{endpoint} is not a member of this cluster")
            return Reply(endpoint, session.key, await naming.calls.ask_session(session, service, wanted))

        replies: list[Reply[Found]] = []
        for some in batched(endpoints, AT_ONCE, strict=False):
            has_enough = is_optional or bool(replies)
            for endpoint, answer in (await ask_all(naming.peers, some, ask, is_optional=has_enough)).items():
                if not isinstance(answer, MegalfsError):
                    replies.append(answer)
                if endpoint in self._trackers and (isinstance(answer, Reply) or answer.is_retryable):
                    naming.announcer.last_answers.record(
                        endpoint, None if isinstance(answer, Reply) else answer
                    )
        return replies

    @property
    def _self(self) -> Asker:
        return Asker(self._naming.cluster.own, self._naming.peers.instance, "")

    async def _ask_sources[Question: Struct, Found: Struct](
        self,
        more: Sequence[HostPort],
        service: RemoteCall[Question, Found],
        wanted: Question,
        own: Callable[[Asker, Question], Awaitable[Found]],
    ) -> list[Reply[Found]]:
        """As `ask_each`, for the peers, the trackers and the neighbours."""
        first = [*self._sources.peers, *more, *self._trackers]
        replies = await self.ask_each(first, service, wanted, own)
        others = [each for each in await self._naming.stand_ins.members() if each not in first]
        replies += await self.ask_each(others, service, wanted, own, is_optional=True)
        async for heard in self._neighbours():
            replies += await self.ask_each(heard, service, wanted, own, is_optional=True)
        return replies
