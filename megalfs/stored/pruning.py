"""Removes stored versions on a person's word. A signed mark in the book tells the holders that are away."""

import asyncio
import time
from collections import Counter
from itertools import batched
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from megalfs.engine.protocol.names import named_by_hosts
from megalfs.engine.protocol.statements import sign_statement
from megalfs.errors import NotFoundError, PolicyError, TemporaryError
from megalfs.stored.core.freeing import SaveFate, pruned
from megalfs.stored.holders import NameHolders, shown
from megalfs.stored.messages import REMOVAL, REMOVED_AT_ONCE, Removal
from megalfs.stored.pinning import commit_meant
from megalfs.stored.records import mover_key
from megalfs.stored.tidying import tidy

if TYPE_CHECKING:
    from megalfs.stored.core.lineage import StoredCommit

PRUNE_PATH = "/v1/local/checkpoints/prune"


class WantedPrune(Struct):
    """One revision of a name, or all but the newest `keep` versions."""

    name: str
    revision: str = ""
    keep: Annotated[int, Meta(ge=0)] | None = None
    is_dry: bool = False


async def prune(holders: NameHolders, wanted: WantedPrune) -> dict[str, Any]:
    """Returns a JSON object with the fate of each version, and the bytes that the machines gain.

    Raises:
        NotFoundError: no such version is stored.
        PolicyError: this machine may not move the name.
        TemporaryError: the name's version is not certain, or no holder has stored the mark.
    """
    node, name = holders.node, holders.name
    await holders.look()
    run = await holders.look_at_all()
    if not run.commits:
        raise NotFoundError(
            f"no machine that answers has a stored version of '{name}'", hint=f"megalfs versions {name}"
        )
    if (key := await asyncio.to_thread(mover_key, node.rulings, node.settings, node.key, name)) is None:
        reason = (await asyncio.to_thread(node.rulings.of, name)).reason
        reason = named_by_hosts(reason, await holders.members.hosts(name))
        raise PolicyError(
            f"'{name}' {reason}, so this machine may not prune it", hint="ask its owner or an operator"
        )
    if run.outdated:
        raise PolicyError(f"{run.outdated} holds '{name}' with megalfs 0.3.0", hint="upgrade it")
    found = await _fates(holders, wanted)
    going = [run.commits[save] for save, fate in found.items() if not fate.stays]
    await holders.look_again(going=[each.save for each in going])
    freed = Counter[str]()
    for each in holders.machines.values():
        freed[each.name] += each.survey.freed
    answer = {
        "name": name,
        "versions": [_entry(holders, run.commits[save], fate) for save, fate in found.items()],
        "freed": {machine: size for machine, size in freed.items() if size},
        "silent": sorted(holders.silent),
        "dry_run": wanted.is_dry,
    }
    if going and not wanted.is_dry:
        marks = [sign_statement(key, REMOVAL, each).line for each in _removals(holders, going)]
        await tidy(holders, removals=marks)
        await holders.look_again()
        books = [each.survey.book for each in holders.machines.values() if each.survey.book]
        if not any(set(marks) <= set(each.removals) for each in books):
            names = shown(each.name for each in holders.machines.values())
            raise TemporaryError(f"no machine has stored the mark, of {names}", hint="repeat the command")
    return answer


async def _fates(holders: NameHolders, wanted: WantedPrune) -> dict[str, SaveFate]:
    if wanted.keep is None:
        oid = (await commit_meant(holders, wanted.revision)).oid
        return {
            save: SaveFate(False, "it is named")
            for save, each in holders.run.commits.items()
            if each.oid == oid
        }
    if isinstance(holders.absence, TemporaryError):
        raise TemporaryError(f"the version of '{holders.name}' is not certain: {holders.absence}")
    return pruned(holders.run, wanted.keep)


def _entry(holders: NameHolders, commit: StoredCommit, fate: SaveFate) -> dict[str, object]:
    named = holders.run.named
    return {
        "oid": commit.oid, "seq": commit.seq, "size": commit.size, "step": commit.step, "removed": not fate.stays,
        "why": fate.reason, "revision": holders.run.revisions.get(commit.oid, ""),
        "current": named is not None and not named.is_withdrawn and named.oid == commit.oid,
    }  # fmt: skip


def _removals(holders: NameHolders, going: list[StoredCommit]) -> list[Removal]:
    """Quick uploads have a `seq` that is ahead of the clock."""
    seqs = [each.record.seq for each in holders.records.values()]
    seq = max(int(time.time()), *seqs, *(each.seq for each in going))  # noqa: TID251 - compared with records
    return [
        Removal(holders.name, seq, {each.save: each.oid[:12] for each in some})
        for some in batched(going, REMOVED_AT_ONCE, strict=False)
    ]
