"""The operator's orders on the command line: `keep --on`, `drop --on`, `gc --on` and `cluster owner`."""

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from megalfs.cli.cluster_calls import as_member
from megalfs.cli.ui import count_text, date_text, list_text
from megalfs.engine.cluster.errands import SignerErrands
from megalfs.engine.names.core.ruling import handed_over
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.names.member_signer import MemberSigner
from megalfs.engine.names.members import Members
from megalfs.engine.node.local_node import node_endpoints
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.orders import DROP, GC, KEEP, OWNER, SHARE, Machine, Order
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.revisions import split_revision
from megalfs.engine.store.operator import require_operator
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, TemporaryError
from megalfs.fleet.dropping import refuse_last_copies
from megalfs.fleet.inventory import cluster_inventory
from megalfs.fleet.versions import versions_of
from megalfs.fleet.view import fleet_document
from megalfs.keep.core.keep import has_publisher, typed_name, without_channel

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.names.orders import Orders
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import NameRecord
    from megalfs.syntax.node_key import NodeKey


async def _orders_of(node: PeerNode) -> Orders:
    if node.orders is None:
        raise ConfigError(
            "this user is no member of a cluster with an operator", hint="megalfs cluster join FILE"
        )
    await node.orders.refresh()
    return node.orders


async def give_orders(context: Context, node: PeerNode, orders: Sequence[Order], what: str) -> None:
    """Raises TemporaryError unless a member has taken the orders."""
    own = node_endpoints(node.store.root)
    results = await (await _orders_of(node)).give(require_operator(node.settings, what), orders, own)
    errors = [
        (endpoint, error) for endpoint, error in results.items() if error is not None and endpoint not in own
    ]
    why = "".join(f": {endpoint}: {error}" for endpoint, error in errors[-1:])
    is_other = any(isinstance(error, NotFoundError) for _, error in errors)
    hint = (
        "the tracker needs the present ticket too: megalfs cluster join FILE"
        if is_other
        else "megalfs doctor"
    )
    if None not in results.values():
        raise TemporaryError(f"no member has taken the order{why}", hint=hint)
    if errors and all(error is not None for endpoint, error in results.items() if endpoint not in own):
        context.ui.warn(f"only this machine's node has the order so far, and passes it on{why}")


async def _machines(node: PeerNode, patterns: Sequence[str]) -> list[dict[str, Any]] | None:
    """The listed machines that some patterns match; None if no tracker tells."""
    with suppress(MegalfsError):
        listed = (await fleet_document(node))["nodes"]
        machines = (
            (Machine(each["name"], each["host"], each["rack"], each["zone"]), each) for each in listed
        )
        return [
            each for machine, each in machines if each["can_keep"] and any(map(machine.matches, patterns))
        ]
    return None


def _tell(context: Context, orders: Sequence[Order], machines: list[dict[str, Any]] | None) -> None:
    for order in orders:
        context.ui.answer(_facts(order), _line(order))
    if machines:
        names = list_text([escape_for_terminal(each["name"]) for each in machines])
        context.ui.note(f"the order is for {count_text(len(machines), 'machine')} now: {names}")
    elif machines is not None:
        context.ui.warn("the order is for no machine so far; megalfs fleet lists the members")


def _facts(order: Order) -> dict[str, object]:
    return {"order": order.verb, "name": order.name, "on": order.pattern}


def _line(order: Order) -> str:
    words = [order.verb, *([typed_name(order.name)] if order.name else []), "--on", order.pattern]
    if order.now:
        words.append("--now")
    return escape_for_terminal(shlex.join(words))


def order_keep(context: Context, names: Sequence[str]) -> int:
    """Orders machines to keep names. It also fixes each name's owner, so that no later signer is elected."""

    async def work(node: PeerNode) -> None:
        book, owners, orders = (await _orders_of(node)).book, [], []
        for name in names:
            now, seq = await _newest_version(node, name) if context.args.now else ("", 0)
            orders += [Order(KEEP, name, pattern, now=now, now_seq=seq) for pattern in context.args.on]
        for name in dict.fromkeys(map(without_channel, filter(has_publisher, names))):
            if node.settings.follows_members and not book.owner_of(name):
                owners += await _present_owner(context, node, name)
        await give_orders(context, node, [*owners, *orders], "--on")
        _tell(context, orders, await _machines(node, context.args.on))

    require_operator(context.settings(), "--on")
    as_member(context, work)
    return 0


async def _newest_version(node: PeerNode, name: str) -> tuple[str, int]:
    """`Order.now` and `now_seq`. For a name without a publisher, the machines' reports tell the version."""
    if not has_publisher(name):
        kept = [each for machine in await _machines(node, ["*"]) or () for each in machine["kept"]]
        if not (known := [each for each in kept if each["name"] == name and each["version"]]):
            raise NotFoundError(f"no machine has a version of {typed_name(name)} yet", hint="leave out --now")
        return max(known, key=lambda each: each["seq"])["version"], 0
    names = Names(node.naming, node.settings.sources)
    try:
        signed = await resolve_revision(name, node.store, names)
    except WithdrawnError:  # the machines of a withdrawn channel go back to its main name
        signed = await resolve_revision(without_channel(name), node.store, names)
    return str(signed.record.oid), signed.record.seq


async def _present_owner(context: Context, node: PeerNode, name: str) -> list[Order]:
    members = Members.of(node.naming)
    signers, is_sure = await asyncio.gather(members.signers(name), members.has_settled_tracker())
    ruling = await asyncio.to_thread(node.rulings.of, name, signers)
    if is_sure and (ruling.latest is None or ruling.latest.record.is_withdrawn):
        context.ui.warn(f"no member publishes {name} now; the machines wait for it")
    if ruling.owner and is_sure:
        return [Order(OWNER, name, owner=str(ruling.owner))]
    return []


def order_drop(context: Context, names: Sequence[str]) -> int:
    """Ends the ordered subscriptions of some machines."""
    orders = [
        Order(DROP, name, pattern, force=context.args.force) for name in names for pattern in context.args.on
    ]

    async def work(node: PeerNode) -> None:
        machines = await _machines(node, context.args.on)
        known = {each.name for each in (await _orders_of(node)).book.orders if each.verb in {KEEP, DROP}}
        known |= {kept["name"] for each in machines or () for kept in each["kept"]}
        if unknown := set(names) - known - set(map(without_channel, known)):
            raise NotFoundError(f"no order keeps {list_text(sorted(unknown))}", hint="megalfs keep --on '*'")
        if not context.args.force:
            book, listed = (await _orders_of(node)).book.orders, await _machines(node, ["*"])
            await refuse_last_copies(
                names, [*book, *orders], listed, partial(versions_of, node), node.settings.origins
            )
        await give_orders(context, node, orders, "--on")
        _tell(context, orders, machines)
        context.ui.note("a machine's own subscriptions stay; megalfs fleet shows what is still kept")

    require_operator(context.settings(), "--on")
    as_member(context, work)
    return 0


def order_gc(context: Context) -> int:
    """Orders machines to free their replaced versions, once."""
    orders = [Order(GC, pattern=pattern) for pattern in context.args.on]

    async def work(node: PeerNode) -> None:
        if not context.args.dry_run:
            await give_orders(context, node, orders, "--on")
        _tell(context, orders, await _machines(node, context.args.on))

    require_operator(context.settings(), "--on")
    as_member(context, work)
    if context.args.dry_run:
        context.ui.note("no order was given")
    else:
        context.ui.note(
            "versions stay that a job, an open file or keep_versions holds; megalfs gc there says which"
        )
    return 0


def list_orders(context: Context) -> int:
    """Prints the orders to keep and to drop whose patterns match those of `--on`, oldest first."""

    async def work(node: PeerNode) -> list[Order]:
        return (await _orders_of(node)).book.orders

    rows = [
        (_facts(order) | {"at": order.seq}, "  ".join(cells), cells)
        for order in as_member(context, work)
        if order.verb in {KEEP, DROP} and any(map(Machine(order.pattern).matches, context.args.on))
        for cells in [(date_text(order.seq), _line(order))]
    ]
    context.ui.rows(("DATE", "ORDER"), rows)
    return 0


def refresh_orders(context: Context) -> None:
    """Brings the owners in this root up to date."""
    as_member(context, _orders_of)


def order_owner(context: Context, name: str, key: NodeKey | None) -> None:
    """Gives a name to a key on all members, or to its next publisher.

    The name then has that key's version. If the key has none, the operator signs the present one.
    """
    name, operator = main_name(name), context.settings().operator_key

    async def work(node: PeerNode) -> NameRecord | None:
        await _orders_of(node)
        signers = await Members.of(node.naming).signers(name)
        before = await asyncio.to_thread(node.rulings.of, name, signers)
        await give_orders(
            context, node, [Order(OWNER, name, owner=str(key or ""))], "an owner for all members"
        )
        return None if key is None else handed_over(key, before, operator, signers.records)

    if (record := as_member(context, work)) is not None:
        with context.store(create=False) as store:
            MemberSigner(
                settings := context.settings(), message=f"given to {key}", outside=SignerErrands(settings)
            ).sign(store, record)


def order_shared(context: Context, pattern: str) -> list[str]:
    """Lets every member sign a name, or all of `OWNER/*`. Returns the names that had an owner.

    A former owner's records stop counting, so the operator first signs their versions, channels and labels again.
    """
    settings, is_pattern = context.settings(), pattern.endswith("/*")
    require_operator(settings, "--shared")

    def is_meant(name: str) -> bool:
        return name.startswith(pattern.removesuffix("*")) if is_pattern else main_name(name) == pattern

    async def owned(node: PeerNode) -> dict[str, NameRecord | None]:
        book, rows = (await _orders_of(node)).book, (await cluster_inventory(node))["rows"]
        names = {each["name"] for each in rows} | {each.name for each in book.orders if each.verb == OWNER}
        found = {}
        for name in sorted(filter(is_meant, names if is_pattern else {*names, pattern})):
            ruling = await asyncio.to_thread(
                node.rulings.of, name, await Members.of(node.naming).signers(name)
            )
            if not ruling.is_shared:
                found[name] = ruling.published
        return found

    async def share(node: PeerNode) -> None:
        await _orders_of(node)
        orders = [Order(OWNER, name, owner=str(min(node.cluster.shared_keys(name)))) for name in names]
        if is_pattern:
            orders.append(Order(SHARE, pattern, owner="members"))
        await give_orders(context, node, orders, "--shared")

    records = as_member(context, owned)
    names = sorted(set(map(main_name, records)))
    for record in filter(None, records.values()):
        _sign_again(context, record)
    as_member(context, share)
    return names


def _sign_again(context: Context, record: NameRecord) -> None:
    settings = context.settings()
    signer = partial(MemberSigner, settings, as_operator=True, outside=SignerErrands(settings))
    with context.store(create=True) as store:
        if signer().is_label(store, record.name):
            signer(label=split_revision(record.name)[1]).give_label(store, record)
        else:
            signer().sign(store, record)


def order_unshared(context: Context, pattern: str) -> None:
    """Leaves the new names of `OWNER/*` to their first publishers again."""
    as_member(context, lambda node: give_orders(context, node, [Order(SHARE, pattern)], "--forget"))
