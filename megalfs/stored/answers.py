"""A node's part in checkpoints: it says what it has, fetches copies, stores commits and pins, and frees saves."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.names.core.ruling import would_follow
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.names import SignedName, parse_name
from megalfs.engine.protocol.remarks import read_remark
from megalfs.engine.store.name_history import remember_remarks
from megalfs.errors import MegalfsError, NotFoundError, PolicyError
from megalfs.stored import messages
from megalfs.stored.core.freeing import Run
from megalfs.stored.fetching import Fetches
from megalfs.stored.messages import Book, Done, Held, Note, Survey
from megalfs.stored.saves import Saves
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker


class CheckpointAnswers:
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
        self._fetches = Fetches(node, self.saves)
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

    def accepts(self, name: str, signer: NodeKey) -> bool:
        """Whether this machine would follow a key's version of a name. Blocks."""
        rulings = self._node.rulings
        return would_follow(rulings.of(name), rulings.trust(name), signer)

    async def survey(self, asker: Asker, wanted: messages.WantedSurvey) -> Survey:
        """Handles `checkpoint-survey`."""
        node, name = self._node, wanted.name
        survey = Survey(
            machine=host_name()[:255],
            address=str(next(iter(node.own_addresses()), "")),
            host=node.settings.host,
            rack=node.settings.rack,
            accepts=False,
            is_lasting=node.keeps_names,
        )
        if not name:
            survey.names = sorted(each.name for each in await for_asker(self.saves.books))
            return survey
        is_tended = wanted.is_round and asker.key != node.key.public and name in self.tended_at
        if is_tended and await for_asker(self.accepts, name, asker.key):
            self.tended_at[name] = node.now()
        signer = asker.key if wanted.signer is None else NodeKey(wanted.signer)
        coming = {
            save: self._fetches.coming(name, save)
            for save in await for_asker(self.saves.ids, parse_name(name))
        }
        await for_asker(self._fill, survey, name, signer)
        for save, state in survey.saves.items():
            state.coming = sorted(coming.get(save, set()).difference(state.files))
            if node.swarms.is_sending_below(self.saves.folder(name, save)):
                state.is_busy, state.is_pinned = True, False
        return survey

    def _fill(self, survey: Survey, name: str, signer: NodeKey) -> None:
        saves = self.saves
        survey.accepts, survey.book, survey.room = self.accepts(name, signer), saves.book(name), 0
        with suppress(MegalfsError):  # a tracker may have no usable keep_dir
            survey.room = saves.room(self._node.settings.keep_quota)
        survey.saves = {save: saves.state(name, save) for save in saves.ids(name)}
        run = _run_of(survey.book, [each.note for each in survey.saves.values() if each.note])
        for save, state in survey.saves.items():
            if run.is_pinned(save) and not state.is_busy:  # a holder of 0.3.0 spares what is busy anywhere
                state.is_busy = state.is_pinned = True

    async def hold(self, _: Asker, wanted: messages.WantedHold) -> Held:
        """Handles `checkpoint-hold`."""
        sources = Sources(peers=tuple(map(HostPort.parse, wanted.peers)))
        self.changes += 1
        return await self._fetches.hold(
            parse_name(wanted.name),
            wanted.save,
            wanted.files,
            sources,
            wait_s=wanted.wait_s,
            is_copy=wanted.is_copy,
        )

    async def commit(self, _: Asker, wanted: messages.WantedCommit) -> Done:
        """Handles `checkpoint-commit`."""
        note, has_moved = wanted.note, wanted.step == "follow"
        if not await for_asker(self.accepts, parse_name(note.commit.name), note.signed.key):
            raise PolicyError(f"{host_name()} does not follow {note.signed.key} for this name")
        async with self._changing:
            is_here = await for_asker(lambda: self.saves.put(note, has_moved=has_moved))
        self.changes += 1
        if not (has_moved or is_here):
            raise NotFoundError(f"{host_name()} no longer has its files of this save")
        for signed in await for_asker(self._follow, note) if has_moved else ():
            self._node.names.changes.tell(signed)
        return Done()

    def _follow(self, note: Note) -> list[SignedName]:
        """Stores the records of a note, and returns the new ones. That makes nobody the name's owner."""
        name, store, new = note.commit.name, self._node.store, []
        keys = {note.signed.key, *self._node.cluster.shared_keys(name)}
        if note.remark and (remark := read_remark(note.remark)).key in keys:
            remember_remarks(store.root, name, [remark])
        for signed in (SignedName.parse(each, name=name) for each in note.records):
            if signed.key in keys and store.names.get(signed.key, name) != signed:
                with suppress(PolicyError):  # a newer one is here
                    store.names.put(signed)
                    new.append(signed)
        return new

    async def tidy(self, asker: Asker, wanted: messages.WantedTidy) -> Done:
        """Handles `checkpoint-tidy`. The caller has decided, but this machine may have heard more since.

        Any member may pin. One that could not move the name frees nothing here; this node's own round does that.
        """
        name, saves = parse_name(wanted.book.name), self.saves
        may_free = asker.key == self._node.key.public or await for_asker(self.accepts, name, asker.key)
        async with self._changing:
            run = await for_asker(lambda: _run_of(saves.put_book(wanted.book), saves.notes(name)))
            self.changes += 1
            for save in (*wanted.versions, *wanted.killed) if may_free else ():
                state = await for_asker(saves.state, name, save)
                has_committed = save in wanted.killed and (state.note or state.staged)
                if not (state.is_busy or has_committed or run.is_pinned(save)):
                    await self._fetches.cancel(name, save)
                    await asyncio.to_thread(saves.remove, name, save)
                    # A deleted file keeps its space while it is open, in its swarm or as the next save's base.
                    self._node.swarms.let_go_below(saves.folder(name, save), ())
                    self._node.swarms.close_lost()
        return Done()


def _run_of(book: Book, notes: list[Note]) -> Run:
    """A run as this machine alone knows it."""
    commits = {each.commit.save: each.commit for each in notes}
    return Run(named=None, commits=commits, pins={each.save: each for each in book.pins})
