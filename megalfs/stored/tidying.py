"""Acts on the rules of `core/freeing.py`: it frees saves, spreads the book, and replaces lost copies."""

import asyncio
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.store.name_history import read_remarks
from megalfs.stored.copying import Copying, files_of, tree_of
from megalfs.stored.core.freeing import Pin, SaveFate, fates
from megalfs.stored.core.lineage import StoredCommit
from megalfs.stored.core.placing import SPARES, copies_of
from megalfs.stored.fetching import LOST_S
from megalfs.stored.holders import NameHolders, SurveyedMachine
from megalfs.stored.messages import PEERS_MAX, TREE, Book, StoredFile, WantedHold, WantedTidy
from megalfs.stored.records import followed_key
from megalfs.stored.saves import Saves

RECORDS_AT_ONCE = 200  # with their remarks and the book, they fit into a call; the next round sends more


def staying(holders: NameHolders) -> list[StoredCommit]:
    """The versions that must keep their copies, the newest first."""
    run = holders.run
    found = (run.commits[save] for save, fate in fates(run, run.commits).items() if fate.stays)
    return sorted(found, key=lambda each: each.order, reverse=True)


def is_short(holders: NameHolders, commit: StoredCommit) -> bool:
    """Whether a version lacks copies."""
    return copies_of(commit.files, holders.of_save(commit.save)) < commit.copies


async def tidy(
    holders: NameHolders,
    *,
    pins: Sequence[Pin] = (),
    removals: Sequence[bytes] = (),
    frees_killed: bool = False,
) -> None:
    """Frees what goes by the last `look`, and gives every holder the name's book.

    Args:
        pins, removals: new ones.
        frees_killed: a new save needs the room of those that have ended without a commit.
    """

    def going() -> set[str]:
        known = [*holders.book.pins, *pins]
        news = Book(
            holders.name, pins=[_with_record(holders, each) for each in known], removals=list(removals)
        )
        book = holders.book = holders.book.joined([news])
        holders.run = replace(holders.run, pins={each.save: each for each in book.pins}, removed=book.removed)
        saves = {save for each in holders.machines.values() for save in each.survey.saves}
        found = fates(holders.run, saves, frees_killed=frees_killed)
        return {save for save, fate in found.items() if not fate.stays}

    gone = going()
    if gone - holders.run.commits.keys() - holders.run.removed:
        await holders.look_again()  # such a save may have begun after its coordinator's machine had answered
        gone &= going()
    awaits_silent = any(is_short(holders, each) for each in staying(holders))
    await spread(holders, gone, awaits_silent=awaits_silent)


def _with_record(holders: NameHolders, pin: Pin) -> Pin:
    """The pin of a version in a bucket outlasts its commit."""
    note = holders.notes.get(pin.save)
    if note is None or not pin.bucket:
        return pin
    return replace(pin, record=note.records[0], branch=note.commit.branch)


async def spread(holders: NameHolders, gone: Collection[str] = (), *, awaits_silent: bool = True) -> None:
    """Gives the holders the book and the records that they lack, and asks them to free some saves.

    Args:
        awaits_silent: the holders that have not answered stay in the book, so that their return is noticed.
    """
    machines, run = holders.machines.values(), holders.run
    peers = {each.address for each in machines if each.ids.difference(gone)}
    if awaits_silent:
        peers |= holders.silent
    book = replace(holders.book, peers=sorted(peers)[:PEERS_MAX])
    noted = run.commits.keys() | run.staged | run.removed

    def remarks_of(records: Sequence[SignedName]) -> list[bytes]:
        root = holders.node.store.root
        return [remark.line for each in records for remark in read_remarks(root, each.record.name, last=1)]

    async def ask(machine: SurveyedMachine) -> None:
        known, has = machine.survey.book, set(machine.survey.records)
        assert known is not None
        if not machine.ids and known.removals == book.removals:
            return
        own = sorted(machine.survey.saves.keys() & gone)
        lacking = [each for each in holders.records.values() if each.encode() not in has]
        if own or lacking or known != book:
            wanted = WantedTidy(
                book,
                versions=[each for each in own if each in noted],
                killed=[each for each in own if each not in noted],
                records=[each.encode() for each in lacking[:RECORDS_AT_ONCE]],
                remarks=await asyncio.to_thread(remarks_of, lacking[:RECORDS_AT_ONCE]),
            )
            await holders.tidy(machine, wanted)

    await asyncio.gather(*map(ask, machines))


async def fates_here(holders: NameHolders, saves: Saves) -> dict[str, SaveFate]:
    """What `gc` does with this machine's saves of a name."""
    name = holders.name
    states = await asyncio.to_thread(lambda: {save: saves.state(name, save) for save in saves.ids(name)})
    run = await holders.look()
    busy = {save for save, each in states.items() if each.is_busy}
    staged = {save for save, each in states.items() if each.staged or each.note}
    return fates(replace(run, busy=run.busy | busy, staged=run.staged | staged), states, frees_killed=True)


async def may_grow(holders: NameHolders, copies: int) -> bool:
    """Whether more than `copies` machines answer. A cluster without them has nothing to repair with."""

    def hosts() -> int:
        return len({each.host for each in holders.of_save("")})

    while hosts() <= copies and await holders.widen(SPARES):
        pass
    return hosts() > copies


async def repair(holders: NameHolders, commit: StoredCommit, own: SurveyedMachine, *, may_move: bool) -> bool:
    """One round for one version. Returns whether a machine is fetching.

    Args:
        own: this node.
        may_move: the silent holders count as gone, so other machines get their copies.
    """
    save, note = commit.save, holders.notes[commit.save]
    is_damaged = any(each.save(save).damaged for each in holders.machines.values())
    copies = copies_of(commit.files, holders.of_save(save))
    may_copy = may_move and copies < commit.copies and await may_grow(holders, copies)
    is_working = False
    if (is_damaged or may_copy) and holders.sources_of(save, [TREE]):
        tree = await tree_of(holders, commit, own.endpoint, wait_s=LOST_S)
        files = files_of(Oid.parse(commit.oid), commit.tree_size, tree.entries)
        signer = note.signed.key
        if commit.is_upload:
            signer = await asyncio.to_thread(followed_key, holders.node.rulings, holders.name)
        holders = holders.of_one(save, files.values(), signer)
        await holders.look_again()
        is_working = await _replace_damaged(holders, save, files)
        if may_copy and not is_working:
            copying = Copying(holders, save, commit.copies, unchanged=files)
            await copying.find_takers()
            while not (is_working := await copying.copy(files) is not None) and await holders.widen(SPARES):
                pass
        await holders.look_again()
    machines = holders.machines.items()
    lacking = [key for key, each in machines if save in each.survey.saves and not each.save(save).note]
    await holders.tell(lacking, "follow", note)
    return is_working


async def _replace_damaged(holders: NameHolders, save: str, files: Mapping[str, StoredFile]) -> bool:
    """Lets each machine fetch its damaged files again. Returns whether one does."""
    is_working = False
    for machine in list(holders.machines.values()):
        wanted = [files[each] for each in machine.save(save).damaged if each in files]
        # The file of another version is a source too.
        sources = {each: holders.sources_of(save, [each.name]) or holders.with_equal(each) for each in wanted}
        if wanted := [each for each in wanted if sources[each]]:
            peers = list({peer for each in wanted for peer in sources[each]})
            held = await holders.hold(
                machine.endpoint, WantedHold(holders.name, save, wanted, peers, is_copy=False)
            )
            is_working |= not held.error
    return is_working
