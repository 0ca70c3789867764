"""Finds the names that the operator's orders make one machine keep."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from megalfs.engine.protocol.orders import DROP, GC, KEEP, Machine, Order
from megalfs.errors import UsageError
from megalfs.keep.core.keep import Subscription, Version, has_publisher, parse_kept_name, without_channel

FORMER = (
    "former-cluster"  # the subscriber that holds what a machine has followed in a cluster which it has left
)


def ordered_names(orders: Iterable[Order], machine: Machine, before: Collection[str] = ()) -> list[str]:
    """The newest order that matches a machine decides about a name. A drop also ends the name's channels.

    Args:
        orders: oldest first.
        before: the last result. A name without any order stays, so that a new operator's key deletes no model.
    """
    is_kept: dict[str, bool] = dict.fromkeys(before, True)
    orders = [each for each in orders if each.verb in {KEEP, DROP}]
    is_kept |= {each.name: False for each in orders if each.verb == KEEP}
    for order in orders:
        if not machine.matches(order.pattern):
            continue
        if order.verb == DROP:
            is_kept |= {name: False for name in is_kept if order.name in {name, without_channel(name)}}
        with suppress(UsageError):  # only a later release knows that kind of name
            is_kept[parse_kept_name(order.name)] = order.verb == KEEP
    return sorted(name for name, has_it in is_kept.items() if has_it)


def not_covered(ordered: Iterable[str], own: Iterable[str]) -> list[str]:
    """The ordered names that need a subscription of their own. A channel stands for its main name."""
    names = {*ordered, *own}
    covered = {main for name in names if (main := without_channel(name)) != name}
    return [name for name in ordered if name not in covered]


def after_leaving(
    subscriptions: Iterable[Subscription],
    ordered: Collection[str],
    versions: Sequence[Version],
    closed: Collection[str],
) -> list[Subscription]:
    """Pins the ordered names and the cluster's own to their present versions, and ends their following.

    Args:
        closed: the oids that were the cluster's alone.
    """
    private = {each.location for each in versions if each.oid in closed and has_publisher(each.name)}
    staying, followed = [], {each.location for each in versions if each.name in ordered}
    for each in subscriptions:
        if each.location not in private:
            staying.append(each)
        elif each.who:
            staying.append(replace(each, follows=False, is_former=True, oid=each.oid or ""))
        else:
            followed.add(each.location)
    present = {
        each.location: each.oid
        for each in sorted(versions, key=lambda each: each.seq)
        if each.location in followed and (each.is_whole or each.is_damaged)
    }
    return staying + [
        Subscription(name=name, directory=directory, who=FORMER, oid=oid, is_former=True)
        for (directory, name), oid in present.items()
    ]


def is_ordered_now(orders: Iterable[Order], machine: Machine, version: Version) -> bool:
    """Whether an order with `--now` lets a path move to a version at once. A later record of that version must wait."""
    return any(
        each.verb == KEEP
        and each.now
        and version.oid.startswith(each.now)
        and version.seq <= (each.now_seq or version.seq)
        and without_channel(each.name) == without_channel(version.name)
        and machine.matches(each.pattern)
        for each in orders
    )


def is_dropped_by_force(orders: Iterable[Order], machine: Machine, version: Version) -> bool:
    """Whether the newest order about a version's name is a drop with `--force`. `orders` are oldest first."""
    names = {version.name, without_channel(version.name)}
    own = [
        each
        for each in orders
        if each.verb in {KEEP, DROP} and each.name in names and machine.matches(each.pattern)
    ]
    return bool(own) and own[-1].force and version.seq <= own[-1].seq


def last_gc(orders: Iterable[Order], machine: Machine) -> int:
    """The `seq` of the newest order to free a machine's replaced versions; 0 without one."""
    return max((each.seq for each in orders if each.verb == GC and machine.matches(each.pattern)), default=0)
