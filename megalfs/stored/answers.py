"""A holder's part: it says what it has, fetches copies, stores commits and pins, and frees saves."""

import asyncio
import hashlib
import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import batched
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from megalfs.engine.disk.owner import Owner
from megalfs.engine.names.core.ruling import Signers
from megalfs.engine.names.members import Members
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import SignedName, main_name, parse_name
from megalfs.engine.protocol.orders import OWNER, Order
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.protocol.revisions import is_waiting
from megalfs.engine.store.name_history import remember_remarks
from megalfs.errors import MegalfsError, NotFoundError, PolicyError
from megalfs.stored import messages
from megalfs.stored.core.freeing import NameState, own_fate
from megalfs.stored.equal_files import EqualFiles
from megalfs.stored.fetching import SaveFetches
from megalfs.stored.messages import PAGE_BYTES, Book, EmptyAnswer, HeldSave, Save, Survey
from megalfs.stored.records import accepts, family_of, named_by, newest_records, parsed_records, revisions_of
from megalfs.stored.saves import Saves
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker

FREED_AT_ONCE = 128  # saves; a job may begin to read one between its check and its removal


class HolderAnswers:
    """Use it on the event loop.

    Attributes:
        tended_at: when another node last did a round for each name, by the node's clock.
        changes: counts the calls that may have changed a book.
    """

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self.saves = Saves(node.store, node.settings)
        self.tended_at: dict[str, float] = {}
        self.changes = 0
        self._fetches = SaveFetches(node, self.saves)
        self._changing = asyncio.Lock()  # a save is not freed while its note or its pin is stored

    def serve(self) -> None:
        """Registers the handlers."""
        self._node.calls.serve(messages.SURVEY, self.survey)
        self._node.calls.serve(messages.HOLD, self.hold)
        self._node.calls.serve(messages.COMMIT, self.commit)
        self._node.calls.serve(messages.TIDY, self.tidy)

    async def close(self) -> None:
        """Stops the fetches."""
        await self._fetches.close()

    async def survey(self, asker: Asker, wanted: messages.WantedSurvey) -> Survey:
        """Handles `checkpoint-survey`."""
        node, name = self._node, wanted.name
        survey = Survey(
            machine=host_name()[:255],
            address=str(next(iter(node.own_addresses()), "")),
            host=node.settings.host,
            boot=_boot(),
            rack=node.settings.rack,
            accepts=False,
            is_lasting=node.keeps_names,
        )
        if not name:
            survey.names = sorted(each.name for each in await for_asker(self.saves.books))
            return survey
        is_tended = wanted.is_round and asker.key != node.key.public and name in self.tended_at
        if is_tended and await for_asker(accepts, node.rulings, name, asker.key):
            self.tended_at[name] = node.now()
        ids = sorted(await for_asker(self.saves.ids, parse_name(name)))
        coming = {save: self._fetches.coming(name, save) for save in ids}
        if not wanted.start:
            survey.ids = ids
            await for_asker(self._fill_head, survey, wanted, asker.key)
        await for_asker(self._fill_page, survey, wanted, ids)
        is_sending = node.swarms.is_sending_below(self.saves.folder(name))
        for save, state in survey.saves.items():
            state.coming = sorted(coming[save].difference(state.files))
            state.is_busy |= is_sending and node.swarms.is_sending_below(self.saves.folder(name, save))
        return survey

    def _fill_head(self, survey: Survey, wanted: messages.WantedSurvey, asker: NodeKey) -> None:
        node, saves, name = self._node, self.saves, wanted.name
        survey.accepts = accepts(
            node.rulings, name, asker if wanted.signer is None else NodeKey(wanted.signer)
        )
        survey.book, survey.room = saves.book(name), 0
        with suppress(MegalfsError):  # a tracker may have no usable keep_dir
            survey.room = saves.room(node.settings.keep_quota)
        survey.equal = EqualFiles(node.store, saves).among(wanted.oids)
        survey.records = [each.encode() for each in family_of(node.store, name)]
        if wanted.going:
            survey.freed = saves.freed_by(name, wanted.going)

    def _fill_page(self, survey: Survey, wanted: messages.WantedSurvey, ids: Sequence[str]) -> None:
        size = len(msgspec.msgpack.encode(survey))
        for save in ids:
            if wanted.only not in {None, save} or save < (wanted.start or ""):
                continue
            if wanted.start is not None and size > PAGE_BYTES:
                survey.next = save
                return
            survey.saves[save] = self.saves.state(wanted.name, save)
            size += len(msgspec.msgpack.encode(survey.saves[save]))

    async def hold(self, _: Asker, wanted: messages.WantedHold) -> HeldSave:
        """Handles `checkpoint-hold`."""
        name, sources = parse_name(wanted.name), Sources(peers=tuple(map(HostPort.parse, wanted.peers)))
        if wanted.is_copy and wanted.save in (await for_asker(self.saves.book, name)).removed:
            return HeldSave(len(wanted.files), 0, "this version is pruned", NotFoundError.exit_code)
        self.changes += 1
        return await self._fetches.hold(
            name,
            wanted.save,
            wanted.files,
            sources,
            wait_s=wanted.wait_s,
            is_copy=wanted.is_copy,
            unchanged=set(wanted.unchanged),
        )

    async def commit(self, asker: Asker, wanted: messages.WantedCommit) -> EmptyAnswer:
        """Handles `checkpoint-commit`. Any member may store a version, but only an accepted key moves the name."""
        note, has_moved = wanted.note, wanted.step == "follow"
        name, signer = parse_name(note.commit.name), note.signed.key
        is_accepted = await for_asker(accepts, self._node.rulings, name, signer)
        if not (is_accepted or note.commit.is_upload):
            raise PolicyError(f"{host_name()} does not follow {signer} for this name")
        async with self._changing:
            is_here = await for_asker(lambda: self.saves.put(note, has_moved=has_moved))
        self.changes += 1
        if has_moved:
            also = [signer] if is_accepted and not note.commit.is_upload else []
            await self._follow({asker.key}, name, note.records, [note.remark], also)
        elif not is_here:
            raise NotFoundError(f"{host_name()} no longer has its files of this save")
        return EmptyAnswer()

    async def recall(self, name: str) -> None:
        """Learns a name from the uploads that lie here, since the machine that has made them may be gone for good."""
        node = self._node
        records = await asyncio.to_thread(self._uploaded_records, name)
        is_ordered = node.orders is not None and node.orders.book.decides(Order(OWNER, name))
        members = set() if is_ordered else {each.key for each in records}
        await self._follow(members, name, [each.encode() for each in records], (), ())

    def _uploaded_records(self, name: str) -> list[SignedName]:
        """The newest record of a name and of each branch. It leaves out what this root has given up."""
        store, newest = self._node.store, dict[str, SignedName]()
        known = {each.key: each.record.seq for each in store.names.all(name)}
        uploads = [each for each in self.saves.notes(name) if each.commit.is_upload]
        for note in sorted(uploads, key=lambda each: each.commit.order):
            for signed in parsed_records(note.records, name):
                is_newer = signed.record.name == name and signed.record.seq > known.get(signed.key, 0)
                if signed.key in known and not (is_newer or is_waiting(note.commit.channel)):
                    newest[signed.record.name] = signed
        former = store.access.membership.of_former_cluster(each.record.oid for each in newest.values())
        return [each for each in newest.values() if each.record.oid not in former]

    async def _follow(
        self,
        members: Collection[NodeKey],
        name: str,
        lines: Sequence[bytes],
        remarks: Sequence[bytes],
        also: Iterable[NodeKey],
    ) -> None:
        """Stores the records and remarks whose keys count. So a name outlasts the machine that owns it.

        Args:
            members: keys that are known to be members', and so may own a name that has no owner here.
        """
        node = self._node
        records = [
            each for each in map(SignedName.parse, lines) if main_name(each.record.name) == main_name(name)
        ]
        keys = {*also, *node.cluster.shared_keys(name), *(await for_asker(node.rulings.of, name)).keys}
        if any(each.key not in keys for each in records) and node.settings.follows_members:
            keys |= await self._elect(name, [each for each in records if each.key in members])

        def store() -> list[SignedName]:
            for remark in map(read_remark, filter(None, remarks)):
                if remark.key in keys and main_name(remark.content.name) == main_name(name):
                    remember_remarks(node.store.root, remark.content.name, [remark])
            new = []
            for signed in records:
                if signed.key in keys and node.store.names.get(signed.key, signed.record.name) != signed:
                    with suppress(PolicyError):  # a newer one is here
                        node.store.names.put(signed)
                        new.append(signed)
            return new

        for signed in await for_asker(store):
            node.names.changes.tell(signed)

    async def _elect(self, name: str, of_members: Sequence[SignedName]) -> frozenset[NodeKey]:
        """Learns a name's owner as a lookup does, and returns its keys. No tracker may have the records yet."""
        rulings = self._node.rulings
        heard = await Members.of(self._node.naming).signers(name)
        ruling = await for_asker(rulings.of, name, Signers([*heard.records, *of_members], heard.followed))
        await for_asker(rulings.keep_owner, name, ruling)
        return frozenset() if ruling.rivals else ruling.keys

    async def tidy(self, asker: Asker, wanted: messages.WantedTidy) -> EmptyAnswer:
        """Handles `checkpoint-tidy`. The caller has decided, but this machine checks that against its own rule.

        Any member may pin, and may pass a mark on. One that could not move the name frees only what a mark names.
        """
        node, name, saves = self._node, parse_name(wanted.book.name), self.saves
        if wanted.records:
            await self._follow({asker.key}, name, wanted.records, wanted.remarks, ())
        may_free = asker.key == node.key.public or await for_asker(accepts, node.rulings, name, asker.key)

        def going(run: NameState, asked: Iterable[str]) -> list[str]:
            found = []
            for save in asked:
                state = saves.state(name, save)
                is_wanted = may_free and not (save in wanted.killed and (state.note or state.staged))
                fate = own_fate(_with_save(run, save, state), save)
                if is_wanted if fate is None else not fate.stays:
                    found.append(save)
            return found

        async with self._changing:
            run = await for_asker(self._take_book, wanted.book)
            self.changes += 1
            for some in batched((*wanted.versions, *wanted.killed), FREED_AT_ONCE, strict=False):
                await self._free(name, await for_asker(going, run, some))
        return EmptyAnswer()

    async def _free(self, name: str, going: Sequence[str]) -> None:
        for save in going:
            await self._fetches.cancel(name, save)
        await asyncio.to_thread(self.saves.remove, name, *going)
        # A deleted file keeps its space while it is open, in its swarm or as the next save's base.
        for save in going:
            self._node.swarms.let_go_below(self.saves.folder(name, save), ())
        self._node.swarms.close_lost()

    def _take_book(self, book: Book) -> NameState:
        """Stores a book, without the marks that this machine does not obey. Returns what it then knows of the name."""
        node, name = self._node, book.name
        is_obeyed = cache(lambda key: accepts(node.rulings, name, key))
        book = self.saves.put_book(
            replace(book, removals=[each.line for each in book.marks if is_obeyed(each.key)])
        )
        records = newest_records(node.rulings, family_of(node.store, name))
        return NameState(
            named=named_by(records[name].record) if name in records else None,
            commits={},
            pins={each.save: each for each in book.pins},
            removed=book.removed,
            revisions=revisions_of(records),
        )


def _with_save(run: NameState, save: str, state: Save) -> NameState:
    commits = {}
    if state.note is not None:
        commits[save] = state.note.commit
    elif state.staged is not None and state.staged.commit.is_upload:
        commits[save] = state.staged.commit
    return replace(run, commits=commits, busy=frozenset([save] if state.is_busy else []))


@cache
def _boot() -> str:
    """Containers share a kernel's boot id, and cloned machines a host name. Only both together mean one machine."""
    return hashlib.sha256(f"{Owner.here('').boot} {socket.gethostname()}".encode()).hexdigest()[:16]
