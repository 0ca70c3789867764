"""Acts on the rules of `core/freeing.py`: it frees saves, spreads pins, and replaces lost copies."""

import asyncio
import time
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.errors import NotFoundError, PolicyError, TemporaryError
from megalfs.stored.choosing import version_meant
from megalfs.stored.copying import Copying, files_of, tree_of
from megalfs.stored.core.freeing import Fate, Pin, Run, fates, merged
from megalfs.stored.core.lineage import Commit
from megalfs.stored.core.placing import SPARES, copies_of
from megalfs.stored.fetching import LOST_S
from megalfs.stored.holders import Holders, Machine, shown
from megalfs.stored.messages import PEERS_MAX, TREE, Book, WantedHold, WantedTidy
from megalfs.stored.saves import Saves


def fates_now(
    run: Run, saves: Iterable[str], *, frees_killed: bool = False, is_gc: bool = False
) -> dict[str, Fate]:
    """The fates of some saves at this moment."""
    now = time.time()  # noqa: TID251 - compared with the date of a withdrawal
    return fates(run, saves, now=now, frees_killed=frees_killed or is_gc, frees_withdrawn=is_gc)


def _saves(holders: Holders) -> set[str]:
    return {save for each in holders.machines.values() for save in each.survey.saves}


def staying(holders: Holders) -> list[Commit]:
    """The versions that must keep their copies. Those of a withdrawn name need not, unless they are pinned."""
    run = holders.run
    is_withdrawn = run.named is not None and run.named.is_withdrawn
    found = (save for save, fate in fates_now(run, run.commits).items() if fate.stays)
    return [run.commits[save] for save in found if run.is_pinned(save) or not is_withdrawn]


def is_short(holders: Holders, commit: Commit) -> bool:
    """Whether a version lacks copies."""
    return copies_of(commit.files, holders.of_save(commit.save)) < commit.copies


async def tidy(holders: Holders, *, pins: Sequence[Pin] = (), frees_killed: bool = False) -> None:
    """Frees what goes by the last `look`, and gives every holder the run's book.

    Args:
        pins: new ones.
        frees_killed: a new save needs the room of those that have ended without a commit.
    """

    def going() -> set[str]:
        holders.run = replace(holders.run, pins=merged([*holders.run.pins.values(), *pins]))
        found = fates_now(holders.run, _saves(holders), frees_killed=frees_killed)
        return {save for save, fate in found.items() if not fate.stays}

    if (gone := going()) - holders.run.commits.keys():
        await holders.look_again()  # such a save may have begun after its coordinator's machine had answered
        gone &= going()
    run, machines = holders.run, holders.machines.values()
    peers = {each.address for each in machines if each.survey.saves.keys() - gone}
    if any(
        is_short(holders, each) for each in staying(holders)
    ):  # the return of a silent holder is then awaited
        peers |= holders.peers - {
            address for each in machines for address in (each.address, str(each.endpoint))
        }
    book = Book(holders.name, sorted(peers)[:PEERS_MAX], list(run.pins.values()))

    async def ask(machine: Machine) -> None:
        own, known = sorted(gone & machine.survey.saves.keys()), machine.survey.book
        if (
            known is not None
            and machine.survey.saves
            and (own or (known.peers, merged(known.pins)) != (book.peers, run.pins))
        ):
            noted = run.commits.keys() | run.staged
            wanted = WantedTidy(
                book, [each for each in own if each in noted], [each for each in own if each not in noted]
            )
            await holders.tidy(machine, wanted)

    await asyncio.gather(*map(ask, machines))


async def fates_here(holders: Holders, saves: Saves) -> dict[str, Fate]:
    """What `gc` does with this machine's saves of a name."""
    name = holders.name
    states = await asyncio.to_thread(lambda: {save: saves.state(name, save) for save in saves.ids(name)})
    run = await holders.look()
    busy = {save for save, each in states.items() if each.is_busy}
    staged = {save for save, each in states.items() if each.staged or each.note}
    return fates_now(replace(run, busy=run.busy | busy, staged=run.staged | staged), states, is_gc=True)


async def set_pin(holders: Holders, revision: str, *, is_pinned: bool) -> Commit:
    """Pins a version on all holders, or unpins it. Without a revision it is the name's.

    Raises:
        NotFoundError: there is no such version.
        PolicyError: a holder would free it all the same.
        TemporaryError: the machines that have stored the pin lack some of its files.
    """
    await holders.look()
    run, name, revision = await holders.look_at_all(), holders.name, await holders.spelled(revision)
    commit = (
        version_meant(name, revision, run.current, list(run.commits.values())) if revision else run.current
    )
    if commit is None:
        raise NotFoundError(
            f"no machine that answers has the version of '{name}'", hint=f"megalfs versions {name}"
        )
    old = [
        each.name
        for each in holders.machines.values()
        if each.save(commit.save).files and not each.survey.book
    ]
    if is_pinned and old:
        raise PolicyError(
            f"{shown(old)} holds this version with megalfs 0.3.0, which would free it", hint="upgrade it"
        )
    if is_pinned and not copies_of(commit.files, holders.of_save(commit.save)):
        raise TemporaryError(f"this version of '{name}' is not whole", hint="start the nodes of its holders")
    now_s, known = int(time.time()), run.pins.get(commit.save)  # noqa: TID251 - other machines compare it
    pin = Pin(commit.save, commit.oid, max(now_s, known.seq + 1 if known else 0), is_pinned, commit.step)
    await tidy(holders, pins=[pin])
    await holders.look_again()
    books = {key: each.survey.book.pins for key, each in holders.machines.items() if each.survey.book}
    stored = [
        each
        for each in holders.of_save(commit.save)
        if any(one.seq >= pin.seq for one in books.get(each.key, ()) if one.save == pin.save)
    ]
    if is_pinned and not copies_of(commit.files, stored):
        raise TemporaryError(f"not all holders of '{name}' have stored the pin", hint="repeat the command")
    return commit


async def repair(holders: Holders, commit: Commit, own: Machine, *, may_move: bool) -> bool:
    """One round for one version. Returns whether a machine is fetching.

    Args:
        own: this node.
        may_move: the silent holders count as gone, so other machines get their copies.
    """
    save, note = commit.save, holders.notes[commit.save]
    is_damaged = any(each.save(save).damaged for each in holders.machines.values())
    is_working = False
    if (is_damaged or (may_move and is_short(holders, commit))) and holders.sources_of(save, [TREE]):
        tree = await tree_of(holders, commit, own.endpoint, wait_s=LOST_S)
        files = files_of(Oid.parse(commit.oid), commit.tree_size, tree.entries)
        for machine in list(holders.machines.values()):
            names = [
                each
                for each in machine.save(save).damaged
                if each in files and holders.sources_of(save, [each])
            ]
            if names:
                wanted = WantedHold(
                    commit.name,
                    save,
                    [files[each] for each in names],
                    holders.sources_of(save, names),
                    is_copy=False,
                )
                is_working |= not (await holders.hold(machine.endpoint, wanted)).error
        if may_move and not is_working:
            copying = Copying(holders, save, commit.copies, is_pinned=holders.run.is_pinned(save))
            await holders.look_again(note.signed.key)
            await copying.find_takers()
            while not (is_working := await copying.copy(files) is not None) and await holders.widen(SPARES):
                pass
        await holders.look_again()
    lacking = (
        key
        for key, each in holders.machines.items()
        if save in each.survey.saves and not each.save(save).note
    )
    await holders.tell(list(lacking), "follow", note)
    return is_working
