"""What commands ask about stored versions: their copies for `ls`, `versions` and `fleet`, and what a revision means."""

import asyncio
from collections.abc import Collection
from itertools import batched
from typing import TYPE_CHECKING, Any

from msgspec import Struct, to_builtins

from megalfs.engine.names.steps import Step, WantedStep
from megalfs.engine.protocol.names import SignedName, parse_name
from megalfs.engine.protocol.revisions import step_of
from megalfs.engine.store.naming import known_records
from megalfs.errors import PolicyError
from megalfs.stored.core.freeing import RIVAL, fates, stranded
from megalfs.stored.core.lineage import StoredCommit, last_checkpoint, named_commit, overtaken, versions_meant
from megalfs.stored.core.placing import copies_of
from megalfs.stored.holders import NameHolders
from megalfs.stored.records import parsed_records

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker

CHECKPOINTS_PATH = "/v1/local/checkpoints"
NAMES_AT_ONCE = 4


class WantedNames(Struct):
    """No names means all."""

    names: list[str] = []


class Counted(Struct, frozen=True, kw_only=True):
    """One stored version.

    Attributes:
        copies: the machines that have its rarest file.
        asked, wanted: the `copies` of its save; the same, but 1 for an upload in a cluster of one machine.
        upload, channel: as in `StoredCommit`.
        best: its trainer holds it to be the best.
        raced: an upload has replaced it that had not seen it.
        machines: those that have any of its files.
        current, withdrawn: it is the name's version; the name is withdrawn.
        rival: it stays because another job has saved it at the same time.
        bucket: the URL of a bucket that has it.
        lacks_bucket: it is a milestone that waits for its bucket, and no job uploads it.
        cramped: the machines that have no room for their share of it once more.
    """

    name: str
    save: str
    oid: str
    seq: int
    size: int
    by: str
    copies: int
    asked: int
    wanted: int
    upload: bool
    channel: str
    best: bool
    raced: bool
    machines: list[str]
    step: int | None
    current: bool
    withdrawn: bool
    pinned: bool
    rival: bool
    bucket: str
    lacks_bucket: bool
    cramped: list[str]


def counted(holders: NameHolders) -> list[Counted]:
    """The versions that the last `look` has found, newest first."""
    run, machines = holders.run, holders.machines.values()
    current, found, raced = run.current, fates(run, run.commits), overtaken(run.commits.values())
    is_one_machine, waiting = holders.is_one_machine, stranded(run)

    def count(commit: StoredCommit) -> Counted:
        save = commit.save
        cramped = (
            [] if commit.is_upload else [each.name for each in machines if each.save(save).size > each.room]
        )
        return Counted(
            name=commit.name, save=save, oid=commit.oid, seq=commit.seq, size=commit.size, by=commit.by,
            copies=copies_of(commit.files, holders.of_save(save)), asked=commit.copies,
            wanted=1 if commit.is_upload and is_one_machine else commit.copies, step=commit.step,
            machines=sorted(each.name for each in machines if each.save(save).files),
            upload=commit.is_upload, channel=commit.channel, current=commit == current,
            best=current is not None and save == current.best, raced=save in raced and not run.is_pinned(save),
            withdrawn=run.named is not None and run.named.is_withdrawn, pinned=run.is_pinned(save),
            rival=found[save].reason == RIVAL, bucket=run.pins[save].bucket if save in run.pins else "",
            lacks_bucket=save in waiting, cramped=sorted(cramped),
        )  # fmt: skip

    return [count(each) for each in sorted(run.commits.values(), key=lambda each: each.order, reverse=True)]


async def look_at(node: PeerNode, name: str) -> NameHolders:
    """Asks all members about a name. One that this machine does not follow has no versions."""
    holders = NameHolders(node, name)
    try:
        await holders.look()
        await holders.look_at_all()
    except PolicyError:
        return NameHolders(node, name)
    return holders


def in_buckets(holders: NameHolders) -> list[tuple[StoredCommit, SignedName]]:
    """The milestones that only a bucket has. Their commits have no more than a revision needs. Blocks."""
    pins = [each for each in holders.run.pins.values() if each.bucket and each.save not in holders.notes]
    if not pins:
        return []
    records = parsed_records((each.record for each in pins), holders.name)
    # A pin of 0.4.0 has no record, but the name's history may.
    by_oid = {
        str(each.record.oid): each
        for each in [*known_records(holders.node.store, holders.name)[::-1], *records]
    }
    found = []
    for pin in pins:
        if (signed := by_oid.get(pin.oid)) is not None:
            commit = StoredCommit(
                name=holders.name, save=pin.save, oid=pin.oid, seq=signed.record.seq, tree_size=signed.record.size,
                files=1, size=0, copies=1, step=pin.step, branch=pin.branch,
            )  # fmt: skip
            found.append((commit, signed))
    return found


async def step_meant(node: PeerNode, _: Asker, wanted: WantedStep) -> Step:
    """Handles `checkpoint-step`."""
    holders = await look_at(node, parse_name(wanted.name))
    run, archived = holders.run, await asyncio.to_thread(in_buckets, holders)
    commits = [*run.commits.values(), *(commit for commit, _ in archived)]
    current = named_commit(run.named, commits)
    meant = versions_meant(wanted.revision, current, commits)
    if not meant and current is not None and (step := step_of(wanted.revision)) is not None:
        meant = [
            each for each, _ in archived if not each.branch and each.step == step and each.seq <= current.seq
        ]
    lines = {commit.save: [signed.encode()] for commit, signed in archived}
    lines |= {save: note.records for save, note in holders.notes.items()}
    answer = Step(
        last_checkpoint(commits) is not None, [line for each in meant[:2] for line in lines[each.save]]
    )
    if meant and meant[0].save in run.pins and not copies_of(meant[0].files, holders.of_save(meant[0].save)):
        answer.bucket = run.pins[meant[0].save].bucket
    return answer


async def all_counted(node: PeerNode, wanted: Collection[str]) -> dict[str, Any]:
    """The stored versions of some names of the cluster, or of all, as a JSON object."""
    holders = NameHolders(node, "")
    await holders.find()
    await holders.widen()
    names = {name for each in holders.machines.values() for name in each.survey.names}
    if wanted:
        names.intersection_update(wanted)
    found = []
    for some in batched(sorted(names), NAMES_AT_ONCE, strict=False):
        for each in await asyncio.gather(*(look_at(node, name) for name in some)):
            found += counted(each)
    return {"checkpoints": to_builtins(found)}
