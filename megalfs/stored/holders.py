"""Asks the machines that matter about one name: those of the job, the trackers, and the holders that these know."""

import asyncio
import hashlib
import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.names.lookup import Names, WithdrawnError, newest, resolve_revision
from megalfs.engine.names.members import Members, Reply
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.names import SignedName, parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remote_calls import RemoteCall
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError
from megalfs.stored import messages
from megalfs.stored.core.freeing import NameState
from megalfs.stored.core.lineage import Named, StoredCommit, last_checkpoint
from megalfs.stored.core.placing import SaveHolder
from megalfs.stored.messages import (
    Book,
    CommitNote,
    HeldSave,
    Save,
    StoredFile,
    Survey,
    WantedHold,
    WantedSurvey,
    WantedTidy,
)
from megalfs.stored.records import accepts, family_of, named_by, newest_records, parsed_records, revisions_of
from megalfs.stored.saves import Saves
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources, endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.node_key import NodeKey

SOURCES_MAX = 32  # that one machine is told for its files
SHOWN_MAX = 8


class SurveyedMachine(Struct, frozen=True):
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

    @property
    def ids(self) -> set[str]:
        """All its saves of the name."""
        return {*self.survey.ids, *self.survey.saves}

    def save(self, save: str) -> Save:
        """What it has of a save."""
        return self.survey.saves.get(save) or Save()


class NameHolders:
    """The members, as they last answered about one name. Methods raise MegalfsError.

    Attributes:
        machines: by key.
        run, notes: the result of the last `look`; the notes are by save.
        book, records: what all of them know together. The records are those of the name and its revisions, by name.
        absence: why that has found no record of the name.
        outdated: the machines of 0.3.0, which are not used, and whether each has saves.
    """

    def __init__(self, node: PeerNode, name: str, *, job: Iterable[str] = (), is_round: bool = False) -> None:
        """
        Args:
            job: the addresses of the job's machines. They are preferred, and are awaited even if they are slow.
            is_round: as in `WantedSurvey`.
        """
        self.node, self.name = node, name
        self.machines: dict[str, SurveyedMachine] = {}
        self.run, self.notes = NameState(named=None, commits={}), dict[str, CommitNote]()
        self.book, self.records = Book(name), dict[str, SignedName]()
        self.absence: MegalfsError | None = None
        self.outdated: dict[str, bool] = {}
        self._saves = Saves(node.store, node.settings)
        self._question = WantedSurvey(name, is_round=is_round, start="")
        self._files: Collection[StoredFile] = ()
        self._job = set(endpoints_of(job))
        self._preferred: set[str] = set()
        self._asked: set[HostPort] = set()
        self._listed: list[HostPort] | None = None
        self._own_book = Book(name)

    def of_one(self, save: str, files: Collection[StoredFile], signer: NodeKey) -> NameHolders:
        """The same machines, to be asked only about one save. Call `find` or `look_again` next, and never `look`.

        Args:
            signer: whose versions a machine must accept, if it takes copies.
        """
        one = NameHolders(self.node, self.name)
        one.machines, one._asked, one._listed = dict(self.machines), set(self._asked), self._listed
        one._own_book, one._files = self._own_book, files
        one._question = replace(
            self._question, only=save, oids=list({each.oid for each in files}), signer=signer.raw
        )
        return one

    def prefer(self, keys: Iterable[str]) -> None:
        """Gives the copies to some machines first."""
        self._preferred = set(keys)

    @property
    def sources(self) -> Sources:
        """The machines that have answered, and the sources of the settings."""
        having = sorted(self.machines.values(), key=lambda each: not each.ids)
        endpoints = dict.fromkeys([*(each.endpoint for each in having), *self._job])
        return Sources(peers=tuple(endpoints)[:SOURCES_MAX]) | self.node.settings.sources

    @property
    def members(self) -> Members:
        """Asks those sources."""
        return Members(self.node.naming, self.sources)

    @property
    def peers(self) -> set[str]:
        """The addresses of the holders that any machine knows."""
        return {peer for each in self._books() for peer in each.peers}

    @property
    def silent(self) -> set[str]:
        """Those of the `peers` that have not answered."""
        return self.peers - {
            at for each in self.machines.values() for at in (each.address, str(each.endpoint))
        }

    @property
    def is_one_machine(self) -> bool:
        """Whether one machine has answered, and no other holder is missed."""
        return len({each.host for each in self.of_save("")}) == 1 and not self.silent

    @property
    def removed(self) -> set[str]:
        """The saves that any machine knows to be pruned."""
        return {save for each in self._books() for save in each.removed}

    def _books(self) -> list[Book]:
        return [self._own_book, *(each.survey.book for each in self.machines.values() if each.survey.book)]

    async def look(self) -> NameState:
        """Asks the machines, and looks the name up. It asks all members if none has the name's version."""
        await self.find()
        named = await self._named()
        await self._conclude(named)
        if named is not None and not named.is_withdrawn and self.run.current is None and await self.widen():
            await self._conclude(named)
        return self.run

    async def look_at_all(self) -> NameState:
        """Adds the answers of all other members to the last `look`."""
        await self.widen()
        await self._conclude(self.run.named)
        return self.run

    async def look_again(self, *, going: Sequence[str] = ()) -> NameState:
        """Asks the known machines again, but not for the name. One that does not answer is left out.

        Args:
            going: as in `WantedSurvey`.
        """
        self._question = replace(self._question, going=list(going))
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
            self._own_book = await asyncio.to_thread(self._saves.book, self.name)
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

    async def _ask[Question: Struct, Found: Struct](
        self,
        endpoints: Iterable[HostPort],
        call: RemoteCall[Question, Found],
        wanted: Question,
        *,
        is_optional: bool = False,
    ) -> list[Reply[Found]]:
        members, own = Members.of(self.node.naming), self.node.calls.handler_of(call)
        return await members.ask_each(endpoints, call, wanted, own, is_optional=is_optional)

    async def _survey(self, endpoints: Collection[HostPort], *, is_optional: bool = False) -> None:
        self._asked.update(endpoints)
        replies = await self._ask(endpoints, messages.SURVEY, self._question, is_optional=is_optional)
        await asyncio.gather(*map(self._take, replies))

    async def _take(self, reply: Reply[Survey]) -> None:
        """Adds a machine, once it has sent all pages."""
        survey = reply.found
        if self.name and survey.book is None:
            self.outdated[escape_for_terminal(survey.machine)] = bool(survey.saves)
            return
        while survey.next:
            question = replace(self._question, start=survey.next, oids=[], going=[])
            pages = await self._ask([reply.endpoint], messages.SURVEY, question)
            if not pages or "" < pages[0].found.next <= survey.next:
                return
            survey.saves |= pages[0].found.saves
            survey.next = pages[0].found.next
        known = self.machines.get(str(reply.key))
        # A root's tracker has its node's key.
        if known is None or (survey.is_lasting and not known.survey.is_lasting):
            self.machines[str(reply.key)] = SurveyedMachine(reply.endpoint, survey)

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
        return named_by(record)

    async def spelled(self, revision: str) -> str:
        """A step or digits as they are, and for a label or a channel its oid."""
        name = f"{self.name}@{revision}"
        if not revision or chooses_version(name):
            return revision
        names = Names(self.node.naming, self.node.settings.sources)
        return str((await resolve_revision(parse_name(name), self.node.store, names)).record.oid)

    async def _conclude(self, named: Named | None) -> None:
        """Joins the answers with what this root has, whose node may not run."""
        states = [pair for each in self.machines.values() for pair in each.survey.saves.items()]
        self.book = await asyncio.to_thread(Book(self.name).joined, self._books())
        self.records = await asyncio.to_thread(self._newest_records)
        notes = await asyncio.to_thread(self._accepted, [state.note for _, state in states], with_own=True)
        staged = await asyncio.to_thread(
            self._accepted, [state.staged for _, state in states], with_own=False
        )

        def has_committed(commit: StoredCommit) -> bool:
            return commit.is_upload or (
                named is not None and (commit.seq, commit.oid) == (named.seq, named.oid)
            )

        removed = self.book.removed
        notes = [*(each for each in staged if has_committed(each.commit)), *notes]
        self.notes = {each.commit.save: each for each in notes if each.commit.save not in removed}
        last = last_checkpoint(each.commit for each in self.notes.values())
        if last is not None and (named is None or (last.seq, last.oid) > (named.seq, named.oid)):
            named = Named(last.seq, last.oid)
        self.run = NameState(
            named=named,
            commits={save: each.commit for save, each in self.notes.items()},
            pins={each.save: each for each in self.book.pins},
            busy=frozenset(save for save, state in states if state.is_busy and not state.is_pinned),
            staged=frozenset(save for save, state in states if state.staged or state.note),
            removed=removed,
            revisions=revisions_of(self.records),
            outdated=shown(name for name, has_saves in self.outdated.items() if has_saves),
        )

    def _newest_records(self) -> dict[str, SignedName]:
        lines = {line for each in self.machines.values() for line in each.survey.records}
        heard = parsed_records(lines, self.name)
        return newest_records(self.node.rulings, [*heard, *family_of(self.node.store, self.name)])

    def _accepted(self, notes: list[CommitNote | None], *, with_own: bool) -> list[CommitNote]:
        """An upload's note counts under any key, since it chooses no version. So it outlasts a change of the owner."""
        is_accepted, found = cache(partial(accepts, self.node.rulings, self.name)), []
        if with_own and str(self.node.key.public) not in self.machines:
            with suppress(MegalfsError):  # keep_dir may be another user's
                notes += self._saves.notes(self.name)
        for note in filter(None, notes):
            with suppress(MegalfsError):  # a forged note counts as none
                if note.commit.name == self.name and (note.commit.is_upload or is_accepted(note.signed.key)):
                    found.append(note)
        return found

    def of_save(self, save: str, *, with_coming: bool = False) -> list[SaveHolder]:
        """The machines, as the rules of placing see them."""

        def holder(key: str, machine: SurveyedMachine) -> SaveHolder:
            survey, state, equal = machine.survey, machine.save(save), set(machine.survey.equal)
            return SaveHolder(
                key=key,
                host=survey.host or survey.boot or key,
                rack=survey.rack,
                files=frozenset([*state.files, *state.coming] if with_coming else state.files),
                equal=frozenset(each.name for each in self._files if each.oid in equal),
                takes=survey.accepts and (survey.is_lasting or key in self._preferred),
                is_preferred=key in self._preferred or (not self._job and save in survey.saves),
                room=machine.room,
            )

        return [holder(*each) for each in self.machines.items()]

    def sources_of(self, save: str, files: Collection[str]) -> list[str]:
        """The addresses of the machines that have any of some files."""
        having = (each for each in self.machines.values() if not set(each.save(save).files).isdisjoint(files))
        return [each.address for each in having][:SOURCES_MAX]

    def with_equal(self, file: StoredFile) -> list[str]:
        """The addresses of the machines that have one of the files of `of_one`, for any version."""
        return [each.address for each in self.machines.values() if file.oid in each.survey.equal][
            :SOURCES_MAX
        ]

    async def hold(self, endpoint: HostPort, wanted: WantedHold) -> HeldSave:
        """Asks one machine to fetch files. A machine that does not answer counts as an error."""
        replies = await self._ask([endpoint], messages.HOLD, wanted)
        machine = next((each.name for each in self.machines.values() if each.endpoint == endpoint), endpoint)
        silence = HeldSave(len(wanted.files), 0, f"{machine} does not answer", TemporaryError.exit_code)
        return replies[0].found if replies else silence

    async def tell(self, keys: Iterable[str], step: Literal["stage", "follow"], note: CommitNote) -> set[str]:
        """Sends one step of a commit to some machines. Returns those that have done it."""
        wanted = messages.WantedCommit(step, note)
        asked = (self._ask([self.machines[key].endpoint], messages.COMMIT, wanted) for key in keys)
        return {str(reply.key) for replies in await asyncio.gather(*asked) for reply in replies}

    async def tidy(self, machine: SurveyedMachine, wanted: WantedTidy) -> None:
        """Asks one machine to store a book and to free saves. One that misses it is asked in the next round."""
        await self._ask([machine.endpoint], messages.TIDY, wanted)


def shown(names: Iterable[str]) -> str:
    """Some file names, for a message."""
    listed = [escape_for_terminal(each) for each in sorted(names)]
    more = f" and {len(listed) - SHOWN_MAX} more" if len(listed) > SHOWN_MAX else ""
    return ", ".join(listed[:SHOWN_MAX]) + more


def endpoints_of(addresses: Iterable[str]) -> Sequence[HostPort]:
    """The valid ones among the addresses that other machines have named."""
    found = []
    for address in addresses:
        with suppress(UsageError):  # it is left out
            found.append(HostPort.parse(address))
    return found
