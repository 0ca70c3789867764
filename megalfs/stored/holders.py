"""Asks the machines that matter about one run: those of the job, the trackers, and the holders that these know."""

import asyncio
import hashlib
import math
import string
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.names.lookup import Names, WithdrawnError, newest
from megalfs.engine.names.members import Members
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.names import parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.revisions import step_of
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError
from megalfs.stored import messages
from megalfs.stored.answers import CheckpointAnswers
from megalfs.stored.core.freeing import Run, merged
from megalfs.stored.core.lineage import Named, newest_of
from megalfs.stored.core.placing import Holder
from megalfs.stored.messages import Book, Held, Note, Save, Survey, WantedHold, WantedTidy
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources, endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.node_key import NodeKey

SOURCES_MAX = 32  # that one machine is told for its files
SHOWN_MAX = 8


class Machine(Struct, frozen=True):
    """A member that has answered. `endpoint` is how this node reaches it."""

    endpoint: HostPort
    survey: Survey

    @property
    def address(self) -> str:
        """How the other members reach it."""
        return (is_loopback(self.endpoint.host) and self.survey.address) or str(self.endpoint)

    @property
    def name(self) -> str:
        """For messages."""
        return escape_for_terminal(self.survey.machine)

    @property
    def room(self) -> float:
        """The bytes that it may still take."""
        return math.inf if self.survey.room is None else self.survey.room

    def save(self, save: str) -> Save:
        """What it has of a save."""
        return self.survey.saves.get(save) or Save()


class Holders:
    """The members, as they last answered about one name. Methods raise MegalfsError.

    Attributes:
        machines: by key.
        run, notes: the result of the last `look`; the notes are by save.
        absence: why that has found no record of the name.
    """

    def __init__(
        self, node: PeerNode, name: str, own: CheckpointAnswers | None = None, *, job: Iterable[str] = ()
    ) -> None:
        """
        Args:
            own: answers for this node in its rounds.
            job: the addresses of the job's machines. They are preferred, and are awaited even if they are slow.
        """
        self.node, self.name = node, name
        self.machines: dict[str, Machine] = {}
        self.run, self.notes = Run(named=None, commits={}), dict[str, Note]()
        self.absence: MegalfsError | None = None
        self._own, self._question = (
            own or CheckpointAnswers(node),
            messages.WantedSurvey(name, None, bool(own)),
        )
        self._job = set(endpoints_of(job))
        self._preferred: set[str] = set()
        self._asked: set[HostPort] = set()
        self._listed: list[HostPort] | None = None
        self._book = Book(name)

    @property
    def sources(self) -> Sources:
        """The machines that have answered, and the sources of the settings."""
        having = sorted(self.machines.values(), key=lambda each: not each.survey.saves)
        endpoints = dict.fromkeys([*(each.endpoint for each in having), *self._job])
        return Sources(peers=tuple(endpoints)[:SOURCES_MAX]) | self.node.settings.sources

    @property
    def members(self) -> Members:
        """Asks those sources."""
        return Members(self.node.naming, self.sources)

    @property
    def peers(self) -> set[str]:
        """The addresses of the holders that any machine knows."""
        found = set(self._book.peers)
        for each in self.machines.values():
            notes = (save.note for save in each.survey.saves.values() if save.note)
            found.update(
                each.survey.book.peers if each.survey.book else (at for note in notes for at in note.peers)
            )
        return found

    async def look(self) -> Run:
        """Asks the machines, and looks the name up. It asks all members if none has the name's version."""
        await self.find()
        named = await self._named()
        await self._conclude(named)
        if named is not None and not named.is_withdrawn and self.run.current is None and await self.widen():
            await self._conclude(named)
        return self.run

    async def look_at_all(self) -> Run:
        """Adds the answers of all other members to the last `look`."""
        await self.widen()
        await self._conclude(self.run.named)
        return self.run

    async def look_again(self, signer: NodeKey | None = None) -> Run:
        """Asks the known machines again, but not for the name. One that does not answer is left out.

        Args:
            signer: whose commits the machines are asked to accept from now on; at first it is this node.
        """
        if signer is not None:
            self._question = replace(self._question, signer=signer.raw)
        endpoints, self.machines = [each.endpoint for each in self.machines.values()], {}
        await asyncio.gather(*(self._survey([each]) for each in endpoints))
        await self._conclude(self.run.named)
        return self.run

    async def find(self) -> None:
        """Asks the job's machines, the sources of the settings, and the holders that any of these knows."""
        known = [each.endpoint for each in self.machines.values()]
        self.machines, self._asked, self._listed = {}, set(), None
        await asyncio.gather(*(self._survey([each]) for each in self._job))
        self._preferred, settings = set(self.machines), self.node.settings
        with suppress(MegalfsError):  # keep_dir may be another user's
            self._book = await asyncio.to_thread(self._own.saves.book, self.name)
        await self._ask_on(
            [*self.node.own_addresses()[:1], *map(endpoint_of, settings.trackers), *settings.peers, *known]
        )

    async def widen(self, count: int | None = None) -> bool:
        """Asks so many more members, or all. Each run has its own order of them. False if none is left."""
        if self._listed is None:
            listed, _ = await self.members.everyone()
            self._listed = sorted(
                listed, key=lambda each: hashlib.sha256(f"{self.name} {each}".encode()).digest()
            )
        if more := [each for each in self._listed if each not in self._asked][:count]:
            await self._ask_on(more)
        return bool(more)

    async def _ask_on(self, first: Iterable[HostPort]) -> None:
        wanted = set(first)
        while wanted := wanted.union(endpoints_of(self.peers)) - self._asked:
            await self._survey(wanted, is_optional=bool(self.machines))

    async def _survey(self, endpoints: Collection[HostPort], *, is_optional: bool = False) -> None:
        self._asked.update(endpoints)
        for reply in await Members.of(self.node.naming).ask_each(
            endpoints, messages.SURVEY, self._question, self._own.survey, is_optional=is_optional
        ):
            known = self.machines.get(str(reply.key))
            if (
                known is None or reply.found.is_lasting > known.survey.is_lasting
            ):  # a root's tracker has its key too
                self.machines[str(reply.key)] = Machine(reply.endpoint, reply.found)

    async def _named(self) -> Named | None:
        """The name's record, as a pull finds it."""
        node, self.absence = self.node, None
        sources = replace(self.sources, strangers=frozenset(map(str, self.sources.peers)))
        try:
            record = (
                await newest(self.name, node.store, Names(node.naming, sources), is_polling=True)
            ).record
        except WithdrawnError:
            latest = (await asyncio.to_thread(node.rulings.of, self.name)).latest
            assert latest is not None
            record = latest.record
        except (NotFoundError, TemporaryError) as error:
            self.absence = error
            return None
        return Named(record.seq, str(record.oid), record.is_rollback, record.is_withdrawn)

    async def spelled(self, revision: str) -> str:
        """A step or digits as they are, and for a label or a channel its oid."""
        if step_of(revision) is not None or not revision.strip(string.hexdigits):
            return revision
        names = Names(self.node.naming, self.node.settings.sources)
        return str((await newest(parse_name(f"{self.name}@{revision}"), self.node.store, names)).record.oid)

    async def _conclude(self, named: Named | None) -> None:
        """Joins the answers with what this root has, whose node may not run."""
        states = [pair for each in self.machines.values() for pair in each.survey.saves.items()]
        notes = await asyncio.to_thread(self._accepted, [state.note for _, state in states], with_own=True)
        staged = await asyncio.to_thread(
            self._accepted, [state.staged for _, state in states], with_own=False
        )
        notes += [
            each for each in staged if named and (each.commit.seq, each.commit.oid) == (named.seq, named.oid)
        ]
        self.notes = {each.commit.save: each for each in notes}
        last = newest_of(each.commit for each in notes)
        if last is not None and (named is None or (last.seq, last.oid) > (named.seq, named.oid)):
            named = Named(last.seq, last.oid)
        books = [self._book, *(each.survey.book for each in self.machines.values() if each.survey.book)]
        self.run = Run(
            named=named,
            commits={save: each.commit for save, each in self.notes.items()},
            pins=merged(pin for each in books for pin in each.pins),
            busy=frozenset(save for save, state in states if state.is_busy and not state.is_pinned),
            staged=frozenset(save for save, state in states if state.staged or state.note),
        )

    def _accepted(self, notes: list[Note | None], *, with_own: bool) -> list[Note]:
        accepts, found = cache(partial(self._own.accepts, self.name)), []
        with suppress(MegalfsError):
            notes += self._own.saves.notes(self.name) if with_own else []
        for note in filter(None, notes):
            with suppress(MegalfsError):
                if note.commit.name == self.name and accepts(note.signed.key):
                    found.append(note)
        return found

    def of_save(self, save: str, *, with_coming: bool = False) -> list[Holder]:
        """The machines, as the rules of placing see them."""
        return [
            Holder(
                key=key,
                host=each.survey.host or key,
                rack=each.survey.rack,
                files=frozenset([*each.save(save).files, *(each.save(save).coming if with_coming else ())]),
                takes=each.survey.accepts and (each.survey.is_lasting or key in self._preferred),
                is_preferred=key in self._preferred or (not self._job and save in each.survey.saves),
                room=each.room,
            )
            for key, each in self.machines.items()
        ]

    def sources_of(self, save: str, files: Collection[str]) -> list[str]:
        """The addresses of the machines that have any of some files."""
        having = (each for each in self.machines.values() if not set(each.save(save).files).isdisjoint(files))
        return [each.address for each in having][:SOURCES_MAX]

    async def hold(self, endpoint: HostPort, wanted: WantedHold) -> Held:
        """Asks one machine to fetch files. A machine that does not answer counts as an error."""
        replies = await Members.of(self.node.naming).ask_each(
            [endpoint], messages.HOLD, wanted, self._own.hold
        )
        silence = Held(len(wanted.files), 0, f"{endpoint} does not answer", TemporaryError.exit_code)
        return replies[0].found if replies else silence

    async def tell(self, keys: Iterable[str], step: Literal["stage", "follow"], note: Note) -> set[str]:
        """Sends one step of a commit to some machines. Returns those that have done it."""
        members, wanted = Members.of(self.node.naming), messages.WantedCommit(step, note)
        asked = (
            members.ask_each([self.machines[key].endpoint], messages.COMMIT, wanted, self._own.commit)
            for key in keys
        )
        return {str(reply.key) for replies in await asyncio.gather(*asked) for reply in replies}

    async def tidy(self, machine: Machine, wanted: WantedTidy) -> None:
        """Asks one machine to store a book and to free saves. One that misses it is asked in the next round."""
        await Members.of(self.node.naming).ask_each([machine.endpoint], messages.TIDY, wanted, self._own.tidy)


def shown(names: Iterable[str]) -> str:
    """Some file names, for a message."""
    listed = [escape_for_terminal(each) for each in sorted(names)]
    more = f" and {len(listed) - SHOWN_MAX} more" if len(listed) > SHOWN_MAX else ""
    return ", ".join(listed[:SHOWN_MAX]) + more


def endpoints_of(addresses: Iterable[str]) -> Sequence[HostPort]:
    """The valid ones among the addresses that other machines have named."""
    found = []
    for address in addresses:
        with suppress(UsageError):
            found.append(HostPort.parse(address))
    return found
