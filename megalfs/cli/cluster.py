"""`megalfs cluster`: starts, joins and leaves a cluster, replaces its secret, and says which key owns a name."""

from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, add_many, host_port, kept_name, node_key
from megalfs.errors import NotFoundError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "cluster", "machines that share a secret, and follow each other's names")
    init = add_command(actions, "init", _init, "make this machine the first of a cluster; prints the ticket")
    text = "where the other machines reach the tracker (this machine's address on the network)"
    add_many(init, "--address", host_port, "HOST:PORT", text)
    text = "print a ticket that also has the private half of the operator's key"
    init.add_argument("--operator", action="store_true", help=text)
    text = "add a new secret to the cluster; the old one counts until cluster end-old-secret"
    init.add_argument("--new-secret", action="store_true", help=text)
    text = "serve the published directories OWNER/NAME to the Hub's clients, as models of that id"
    add_many(init, "--hub-owner", str, "OWNER", text)
    add_many(init, "--no-hub-owner", str, "OWNER", "give the ids OWNER/NAME back to the public Hub")
    join = add_command(actions, "join", _join, "make this machine a member, with the ticket")
    join.add_argument("file", metavar="FILE", help="a file with the ticket; - reads stdin")
    text = "leave another cluster; its files stay closed, and its secret stays in its file"
    join.add_argument("--force", action="store_true", help=text)
    leave = add_command(
        actions, "leave", _leave, "end this machine's membership; the cluster's files stay closed"
    )
    add_command(
        actions, "status", _status, "show the cluster, its trackers, and the members with an old secret"
    )
    add_command(actions, "end-old-secret", _end_old_secret, "remove all machines that lack the newest secret")
    for each in (init, join, leave):
        text = "write /etc/megalfs/config.toml instead, for the machine's service"
        each.add_argument("--system", action="store_true", help=text)
    owner = add_command(
        actions,
        "owner",
        _owner,
        "show or change the key that owns a name; an operator changes it on all members",
    )
    owner.add_argument(
        "name", nargs="?", type=_name_or_pattern, metavar="NAME", help="a name, or 'OWNER/*' (none: all)"
    )
    owner.add_argument("key", nargs="?", type=node_key, metavar="KEY", help="its new owner")
    owner.add_argument(
        "--shared", action="store_true", help="as an operator, let every member publish and upload NAME"
    )
    owner.add_argument("--forget", action="store_true", help="leave NAME without an owner")


def _init(context: Context) -> int:
    from megalfs.cli.tickets import init_cluster

    return init_cluster(context)


def _join(context: Context) -> int:
    from megalfs.cli.tickets import join_cluster

    return join_cluster(context)


def _leave(context: Context) -> int:
    from megalfs.cli.tickets import leave

    return leave(context)


def _status(context: Context) -> int:
    from megalfs.cli.cluster_status import show_status

    return show_status(context)


def _end_old_secret(context: Context) -> int:
    from megalfs.cli.cluster_status import end_old_secret

    return end_old_secret(context)


def _name_or_pattern(text: str) -> str:
    owner = text.removesuffix("/*")
    return kept_name(text) if owner == text or "/" in owner else f"{kept_name(owner)}/*"


def _share(context: Context) -> int:
    from megalfs.cli.orders import order_shared, order_unshared

    args = context.args
    if args.name is None or "@" in args.name or args.key is not None or args.shared == args.forget:
        raise UsageError("give NAME --shared, 'OWNER/*' --shared or 'OWNER/*' --forget, without a KEY")
    if args.forget:
        order_unshared(context, args.name)
        context.ui.note(
            f"a new name of {args.name} belongs to its first publisher; the present ones stay shared"
        )
        return 0
    for name in order_shared(context, args.name):
        context.ui.answer({"name": name, "shared": True}, name)
    context.ui.note(f"every member may now publish, label and prune {args.name}")
    return 0


def _owner(context: Context) -> int:
    from megalfs.cli.cluster_calls import asks_by_itself
    from megalfs.engine.store.name_owners import NameOwner, NameOwners
    from megalfs.engine.store.operator import operator_of

    args, ui, settings = context.args, context.ui, context.settings()
    if args.shared or (args.name or "").endswith("/*"):
        return _share(context)
    if args.forget and (args.name is None or args.key is not None):
        raise UsageError("--forget takes one NAME and no KEY")
    is_change = args.forget or args.key is not None
    if is_order := is_change and operator_of(settings) is not None:
        from megalfs.cli.orders import order_owner

        order_owner(context, args.name, args.key)
        ui.note(
            f"all members now {'leave the name to its next publisher' if args.forget else 'follow this key'}"
        )
    elif settings.operator_key is not None and asks_by_itself(context):
        from megalfs.cli.orders import refresh_orders

        refresh_orders(context)
    if is_change and settings.operator_key is not None and not is_order:
        ui.warn("this holds only on this machine, since it is no operator's")
    owners = NameOwners(context.root(create=args.key is not None))
    if args.key is not None and not is_order:
        owners.put(NameOwner.of(args.name, args.key))
    if args.forget and (owners.forget(args.name) or is_order):
        ui.note(f"{args.name} has no owner now")
        return 0
    found = owners.all() if args.name is None else list(filter(None, [owners.of(args.name)]))
    if args.name is not None and not found:
        raise NotFoundError(f"the name {args.name!r} has no owner here", hint="megalfs cluster owner")
    rows = []
    for each in found:
        cells = each.name, each.did, "as a member" if each.is_member else "accepted"
        rows.append(({"name": each.name, "key": each.did, "member": each.is_member}, "  ".join(cells), cells))
    ui.rows(("NAME", "OWNER", "HOW"), rows)
    if settings.trusted_keys:
        ui.warn("trusted_keys is set, so owners have no effect")
    return 0
