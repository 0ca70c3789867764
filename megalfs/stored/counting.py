"""What commands ask about checkpoints: the copies of each version for `ls`, `versions` and `fleet`, and pins."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from msgspec import Struct, to_builtins

from megalfs.engine.names.steps import Step, WantedStep
from megalfs.engine.protocol.names import parse_name
from megalfs.errors import PolicyError
from megalfs.stored.core.freeing import RIVAL
from megalfs.stored.core.lineage import versions_meant
from megalfs.stored.core.placing import copies_of
from megalfs.stored.holders import Holders
from megalfs.stored.tidying import fates_now, set_pin

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker
    from megalfs.stored.core.lineage import Commit

CHECKPOINTS_PATH, PIN_PATH = "/v1/local/checkpoints", "/v1/local/checkpoints/pin"


class WantedNames(Struct):
    """No names means all."""

    names: list[str] = []


class WantedPin(Struct):
    """Without a revision, it is for the name's version."""

    name: str
    revision: str
    is_pinned: bool


class Counted(Struct, frozen=True, kw_only=True):
    """One version of a checkpoint.

    Attributes:
        copies: the machines that have its rarest file.
        wanted: the `copies` of its save.
        machines: those that have any of its files.
        current, withdrawn: it is the name's version; the name is withdrawn.
        rival: it stays because another job has saved it at the same time.
        bucket: the URL of a bucket that has it.
        cramped: the machines that have no room for their share of it once more.
    """

    name: str
    save: str
    oid: str
    seq: int
    size: int
    by: str
    copies: int
    wanted: int
    machines: list[str]
    step: int | None
    current: bool
    withdrawn: bool
    pinned: bool
    rival: bool
    bucket: str
    cramped: list[str]


def counted(holders: Holders) -> list[Counted]:
    """The versions that the last `look` has found, newest first."""
    run, machines = holders.run, holders.machines.values()
    current, fates = run.current, fates_now(run, run.commits)

    def count(commit: Commit) -> Counted:
        save = commit.save
        return Counted(
            name=commit.name, save=save, oid=commit.oid, seq=commit.seq, size=commit.size, by=commit.by,
            copies=copies_of(commit.files, holders.of_save(save)), wanted=commit.copies, step=commit.step,
            machines=sorted(each.name for each in machines if each.save(save).files),
            current=commit == current,
            withdrawn=run.named is not None and run.named.is_withdrawn, pinned=run.is_pinned(save),
            rival=fates[save].reason == RIVAL, bucket=run.pins[save].bucket if save in run.pins else "",
            cramped=sorted(each.name for each in machines if each.save(save).size > each.room),
        )  # fmt: skip

    return [count(each) for each in sorted(run.commits.values(), key=lambda each: each.order, reverse=True)]


async def look_at(node: PeerNode, name: str) -> Holders:
    """Asks all members about a name. One that this machine does not follow has no versions."""
    holders = Holders(node, name)
    try:
        await holders.look()
        await holders.look_at_all()
    except PolicyError:
        return Holders(node, name)
    return holders


async def step_meant(node: PeerNode, _: Asker, wanted: WantedStep) -> Step:
    """Handles `checkpoint-step`."""
    holders = await look_at(node, parse_name(wanted.name))
    meant = versions_meant(wanted.revision, holders.run.current, holders.run.commits.values())
    return Step(
        bool(holders.notes), [line for each in meant[:2] for line in holders.notes[each.save].records]
    )


async def pin(node: PeerNode, wanted: WantedPin) -> dict[str, Any]:
    """Pins or unpins a version, and describes it as a JSON object. Raises as `set_pin`."""
    commit = await set_pin(
        Holders(node, parse_name(wanted.name)), wanted.revision, is_pinned=wanted.is_pinned
    )
    return {"name": commit.name, "oid": commit.oid, "step": commit.step, "pinned": wanted.is_pinned}


async def all_counted(node: PeerNode, wanted: Collection[str]) -> dict[str, Any]:
    """The versions of some checkpoints of the cluster, or of all, as a JSON object."""
    await (holders := Holders(node, "")).find()
    await holders.widen()
    names = sorted(
        {
            name
            for each in holders.machines.values()
            for name in each.survey.names
            if not wanted or name in wanted
        }
    )
    return {
        "checkpoints": to_builtins([each for name in names for each in counted(await look_at(node, name))])
    }
