"""`megalfs cluster init`, `join` and `leave`: print a ticket, make a machine a member by one, and undo that."""

import asyncio
import os
import secrets
import shlex
import shutil
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from getpass import getpass
from io import UnsupportedOperation
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.cli.process import forget_cluster_source
from megalfs.cli.settings_file import editing, read_value
from megalfs.cli.ui import list_text
from megalfs.config import config_files, load, paths
from megalfs.config.values import parse_owner, with_owners
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net.interfaces import interfaces, ipv6_addresses
from megalfs.engine.net.peer.cluster import fingerprint, read_secrets, still_valid
from megalfs.engine.net.peer.sealed import SECRET_BYTES
from megalfs.engine.net.sockets import reachable_host
from megalfs.engine.protocol.orders import RELEASE, RESERVE, Order
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.ticket import TICKET_BYTES_MAX, TICKET_SCHEME, ClusterTicket
from megalfs.engine.store.joining import closed_text, cluster_id, id_file, leave_cluster, not_its_settings
from megalfs.engine.store.operator import HOW_TO_BECOME, operator_of, require_operator
from megalfs.errors import BusyError, ConfigError, MegalfsError, NotFoundError, PolicyError, UsageError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of
from megalfs.syntax.text import decode_text

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.config import Settings
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store

DEFAULT_PORT = 7427
SERVICE_USER = "megalfs"  # as in deploy/megalfs.sysusers
LAST_TICKET = "last-ticket.json"  # beside the settings: its trackers, and whether `init` chose them
TRY_S_MAX = 3.0
_OTHER_ADDRESS = "megalfs cluster init --address HOST:PORT"


def init_cluster(context: Context) -> int:
    """Makes the secret and the operator's key, unless the settings have them. Prints the ticket."""
    (path, settings), ui = _settings_file(context), context.ui
    known = _known_secrets(settings)
    if (is_new_secret := context.args.new_secret) and not known:
        raise NotFoundError("this machine has no secret to replace", hint="megalfs cluster init")
    if error := _foreign_root(context, cluster_id(settings) if known else None):
        raise error
    is_new_operator = settings.operator_key is None
    private = SigningKey(secrets.token_bytes(SECRET_BYTES)) if is_new_operator else None
    if context.args.operator and (private := private or operator_of(settings)) is None:
        hint = (
            f"{HOW_TO_BECOME}; if that key is lost, megalfs config unset operator_key lets init make another"
        )
        raise PolicyError("this machine has only the public half of the operator's key", hint=hint)
    last, was_own = _last_ticket(path, settings)
    is_member = bool(known and settings.follow_cluster and last)
    is_own = not context.args.address and (was_own or not is_member)
    trackers = _own_urls(context, settings) if is_own or context.args.address else last
    operator = private.public if private else settings.operator_key
    secret, *former = known if known and not is_new_secret else (secrets.token_bytes(SECRET_BYTES), *known)
    released = [parse_owner(each).lower() for each in context.args.no_hub_owner or ()]
    owners = tuple(
        each for each in _with_owners(settings, context.args.hub_owner or ()) if each.lower() not in released
    )
    orders = _owner_orders(context.args.hub_owner or (), released)
    if orders and not is_new_operator:
        require_operator(settings, "a change of the reserved owners")
    ticket = ClusterTicket(secret, trackers, operator, private, tuple(map(fingerprint, former)), owners)
    _write(context, path, settings, ticket, is_own=is_own)
    if released:
        with editing(path) as file:
            file.put("hub_owners", list(owners) or None)
        ui.note("a member whose ticket had that owner keeps it until: megalfs config unset hub_owners")
    if orders and known:  # the first ticket of a cluster has its owners
        _order_owners(context, orders)
    line = replace(ticket, operator_secret=private if context.args.operator else None).encode()
    _close_output(context)
    ui.answer(
        {"ticket": line, "trackers": list(trackers), "operator": str(operator), "settings": str(path)}, line
    )
    rights = " and the operator's key" if context.args.operator else ""
    ui.note(f"the ticket holds the cluster's secret{rights}; the tracker is {' and '.join(trackers)}")
    if is_own and (others := _other_addresses(trackers[0], settings)):
        ui.note(
            f"this machine also has {list_text(others)}; if members reach only one of these: {_OTHER_ADDRESS}"
        )
    for owner in context.args.hub_owner or ():
        ui.note(
            f"{owner}/* now hides that owner's repositories at the public Hub; any member may claim its free names"
        )
    if is_new_operator and known:
        ui.note(
            f"the cluster's new operator is {operator}; a member obeys once it has this ticket, or operator_key"
        )
    if is_new_operator and known and not is_new_secret:
        ui.warn(
            "an old ticket still reads the cluster's files; to end that: megalfs cluster init --new-secret"
        )
    which = "machine that stays" if is_new_secret else "other machine"
    ui.note(f"on each {which}, with the ticket in FILE: megalfs cluster join FILE")
    if is_new_secret:
        ui.note("the old secret counts until an operator types: megalfs cluster end-old-secret")
    if not (is_own or context.args.address):
        _try_trackers(context, trackers)
    _say_what_to_start(context, path, settings)
    return 0


def _with_owners(settings: Settings, more: Sequence[str]) -> tuple[str, ...]:
    """A ticket takes no owner away, since its ids would then go upstream."""
    return with_owners(settings.hub_owners, tuple(map(parse_owner, more)))


def _owner_orders(reserved: Sequence[str], released: Sequence[str]) -> list[Order]:
    orders = [Order(RESERVE, each) for each in reserved if each.lower() not in released]
    return orders + [Order(RELEASE, each) for each in released]


def _order_owners(context: Context, orders: Sequence[Order]) -> None:
    """Tells the members which owners are reserved. Those that are off learn it at their start."""
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.node.local_node import node_endpoints

    settings = _settings_file(context)[1]
    private = require_operator(settings, "--hub-owner")

    async def decree(node: PeerNode) -> None:
        if node.orders is not None:
            await node.orders.decree(private, orders, node_endpoints(node.store.root))

    with _scratch_store() if context.args.system else context.store(create=True) as store:
        run_errand(store, settings, decree)


@contextmanager
def _scratch_store() -> Iterator[Store]:
    """`--system` must not create a root for the user who types it."""
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root

    with (
        TemporaryDirectory(prefix="megalfs-") as directory,
        Store(Root.open(Path(directory), create=True)) as store,
    ):
        yield store


def join_cluster(context: Context) -> int:
    """Writes a ticket into the settings, and tries its trackers."""
    ticket = _read_ticket(context.args.file)
    path, settings = _settings_file(context)
    is_other = (known := _known_secrets(settings)) and not _is_of(ticket, known)
    if is_other and not context.args.force:
        raise BusyError(
            f"this machine has the secret of another cluster: {settings.cluster_secret!r}",
            hint=f"megalfs cluster join --force {shlex.quote(context.args.file)}",
        )
    if known and not context.args.system:
        context.store(create=True).close()  # the root notes the cluster that it is in so far
    if error := _foreign_root(context, cluster_id(settings) if _is_of(ticket, known) else _id_of(ticket)):
        if not context.args.force:
            raise BusyError(
                str(error),
                hint=f"use those settings, or: megalfs cluster join --force {shlex.quote(context.args.file)}",
            )
        with context.store(create=False) as store:
            context.ui.warn(closed_text(_leave_root(context, store)))
    _write(context, path, settings, ticket, is_own=False)
    role = ", as an operator" if ticket.operator_secret else ""
    context.ui.note(f"joined the cluster whose tracker is {' and '.join(ticket.trackers)}{role}")
    if settings.operator_key not in {None, ticket.operator} and not is_other:
        context.ui.warn(
            f"this machine obeys {ticket.operator or 'no operator'} now, and not {settings.operator_key}"
        )
    answering = _try_trackers(context, ticket.trackers)
    if context.ui.is_json:
        context.ui.record({"trackers": list(ticket.trackers), "answering": answering, "settings": str(path)})
    _say_what_to_start(context, path, settings)
    return 0


def leave(context: Context) -> int:
    """Takes the cluster out of the settings, stops the node, and closes the cluster's files for good."""
    path, ui = paths.SYSTEM_FILE if context.args.system else config_files(context.environ)[0], context.ui
    try:
        is_set = _remove_ticket(path)
    except ConfigError as error:  # the root can leave all the same
        ui.warn(f"the settings stay as they are: {error}")
        is_set = False
    if context.args.system:
        ui.note(f"{path} names no cluster now; as the service's user, type: megalfs cluster leave")
        return 0
    count, source = None, ""
    with suppress(NotFoundError), context.store(create=False) as store:
        if is_set or store.access.is_member:
            source = store.access.membership.joined().source
            count = _leave_root(context, store)
    if count is None and not is_set:
        raise NotFoundError("this machine is in no cluster")
    ui.answer({"closed": count or 0}, f"left the cluster; {closed_text(count or 0)}")
    if source not in {"", str(path)}:
        ui.warn(f"remove cluster_secret from {source} too, or the next command with it joins again")
    return 0


def _leave_root(context: Context, store: Store) -> int:
    _stop_node(context)
    count = leave_cluster(store)
    forget_cluster_source(store.root)
    return count


def _foreign_root(context: Context, cluster: str | None) -> ConfigError | None:
    """The refusal, if the root is a member's, and a cluster's id is not that of its own. None is a new cluster."""
    if not context.args.system:
        with suppress(NotFoundError), context.store(create=False) as store:
            if store.access.is_member and cluster not in {"", store.access.membership.joined().cluster}:
                return not_its_settings(store, "this would move it to another cluster")
    return None


def _id_of(ticket: ClusterTicket) -> str:
    """A cluster's id is the fingerprint of its first secret."""
    return (fingerprint(ticket.secret), *ticket.former)[-1]


def _remove_ticket(path: Path) -> bool:
    """Undoes `_write`. The secrets' files stay. Returns whether the settings file had a cluster."""
    if not on_disk.exists(path) or not (written := load(flags={}, environ={}, files=[path])).cluster_secret:
        return False
    with editing(path) as file:
        file.put(
            "trackers",
            [each for each in written.trackers if each not in _last_ticket(path, written)[0]] or None,
        )
        for name in ("cluster_secret", "follow_cluster", "operator_key", "operator_secret"):
            file.put(name, None)
    return True


def _stop_node(context: Context) -> None:
    """A node that went on would fetch more of the former cluster's files."""
    from megalfs.cli.serve import stop_server

    with suppress(NotFoundError):
        stop_server(context)


def _is_of(ticket: ClusterTicket, known: Sequence[bytes]) -> bool:
    """Whether a ticket is of the cluster that has some secrets."""
    return ticket.secret in known or any(fingerprint(each) in ticket.former for each in known)


def _known_secrets(settings: Settings) -> tuple[bytes, ...]:
    return read_secrets(settings.cluster_secret) if os.path.lexists(settings.cluster_secret) else ()


def _last_ticket(path: Path, settings: Settings) -> tuple[tuple[str, ...], bool]:
    """The listed trackers that the last ticket has named, and whether they were this machine's own choice."""
    match read_json(path.with_name(LAST_TICKET)):
        case {"trackers": list(noted), "is_own": bool(is_own)} if any(
            each in noted for each in settings.trackers
        ):
            return tuple(each for each in settings.trackers if each in noted), is_own
        case _:  # a ticket's tracker comes first in the list
            return settings.trackers[:1] if settings.cluster_secret and settings.follow_cluster else (), False


def _own_urls(context: Context, settings: Settings) -> tuple[str, ...]:
    listen = settings.listen or HostPort("0.0.0.0", DEFAULT_PORT)  # noqa: S104 - as in `node start`
    chosen = context.args.address or [
        settings.advertise or HostPort(reachable_host(listen.host), listen.port)
    ]
    if not all(each.port or listen.port for each in chosen):
        raise UsageError("a tracker needs a fixed port", hint="megalfs config set listen 0.0.0.0:7427")
    return tuple(dict.fromkeys(f"http://{HostPort(each.host, each.port or listen.port)}" for each in chosen))


def _other_addresses(tracker: str, settings: Settings) -> list[str]:
    """The further addresses at which this machine's node would listen."""
    if settings.listen is not None and settings.listen.host not in {"0.0.0.0", "::"}:  # noqa: S104 - compared
        return []
    hosts = [*(each.host for each in interfaces() if each.is_external), *ipv6_addresses()]
    return [each for each in hosts if each != endpoint_of(tracker).host]


def _try_trackers(context: Context, trackers: Sequence[str]) -> list[str]:
    """Warns of each tracker that does not answer as a member. Returns the others."""
    from megalfs.engine.cluster.errands import run_errand

    async def ask(node: PeerNode, tracker: str) -> bool:
        endpoint = endpoint_of(tracker)
        try:
            async with asyncio.timeout(TRY_S_MAX):
                key = (await node.peers.connect(endpoint.host, endpoint.port)).key
        except (MegalfsError, TimeoutError) as error:
            context.ui.warn(
                f"the tracker {tracker} does not answer: {str(error) or 'timed out'};"
                f" start its node, or make a ticket with another address: {_OTHER_ADDRESS}"
            )
            return False
        if not node.cluster.has(key):
            context.ui.warn(
                f"the tracker {tracker} lacks this secret; restart its node, or check the address"
            )
        return node.cluster.has(key)

    async def ask_all(node: PeerNode) -> list[bool]:
        return await asyncio.gather(*map(partial(ask, node), trackers))

    with _scratch_store() as store:
        answers = run_errand(store, _settings_file(context)[1], ask_all)
    return [tracker for tracker, answers_well in zip(trackers, answers, strict=True) if answers_well]


def _write(context: Context, path: Path, settings: Settings, ticket: ClusterTicket, *, is_own: bool) -> None:
    """Puts a ticket into a settings file, in place of the last one. A new secret gets a file beside it."""
    files = [path] if context.args.system else config_files(context.environ)
    with editing(path) as file:
        written = load(flags={}, environ={}, files=files)
        own = [each for each in written.trackers if each not in _last_ticket(path, written)[0]]
        file.put("hub_owners", list(_with_owners(written, ticket.hub_owners)) or None)
        file.put("trackers", list(dict.fromkeys([*ticket.trackers, *own])))
        secret_file, known = settings.cluster_secret, _known_secrets(settings)
        if not _is_of(ticket, known):
            secret_file = _write_secret(path.with_name("cluster-secret"), ticket.secret)
            write_atomic(id_file(secret_file), _id_of(ticket).encode(), mode=0o644)
            _give_to_service(context, secret_file)
        elif ticket.secret not in known:
            _add_secret(Path(secret_file).resolve(), (ticket.secret, *known))
        file.put("cluster_secret", secret_file)
        file.put("follow_cluster", True)
        file.put("operator_key", str(ticket.operator) if ticket.operator else None)
        if (private := ticket.operator_secret) is not None and private != _operator_here(written):
            file.put("operator_secret", _write_secret(path.with_name("operator-secret"), private.seed))
        elif ticket.operator != written.operator_key:
            file.put("operator_secret", None)
        write_json(path.with_name(LAST_TICKET), {"trackers": list(ticket.trackers), "is_own": is_own})
    if not context.args.system:
        context.store(create=True).close()  # the root notes its cluster
        if _is_of(ticket, known) and ticket.secret not in known:
            _catch_up(context, known)
            _reload_node(context)
    if settings.trusted_keys:
        context.ui.warn(
            "trusted_keys is set, so only its keys are followed; for the members' names: "
            f"megalfs config unset trusted_keys{' --system' if context.args.system else ''}"
        )
    for name in ("trackers", "cluster_secret", "follow_cluster", "operator_key", "hub_owners"):
        if f"MEGALFS_{name.upper()}" in context.environ:
            context.ui.warn(f"{path} is changed, but MEGALFS_{name.upper()} overrides it")


def _add_secret(path: Path, known: Sequence[bytes]) -> None:
    before = path.stat()
    write_atomic(
        path,
        "".join(f"{each.hex()}\n" for each in known).encode(),
        mode=stat.S_IMODE(before.st_mode),
        durable=True,
    )
    os.chown(path, before.st_uid, before.st_gid)


def _catch_up(context: Context, known: Sequence[bytes]) -> None:
    """Asks the members whether the earlier secrets have ended, before the node or another command relies on them."""
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.names.outsiders import forget_outsiders

    async def ask(node: PeerNode) -> None:
        if node.orders is not None:
            await node.orders.refresh()
            await asyncio.to_thread(forget_outsiders, node.store, node.orders.book, in_force)

    with context.store(create=True) as store:
        in_force = still_valid(known, store.access.membership.ended())
        run_errand(store, context.settings(), ask)


def _reload_node(context: Context) -> None:
    from megalfs.engine.node.control import reload_node
    from megalfs.engine.node.local_node import running_server

    try:
        reload_node(root := context.root(create=False), running_server(root))
    except NotFoundError:
        return
    except MegalfsError as error:
        context.ui.warn(f"the node lacks the new secret until its restart: {error}")


def _operator_here(settings: Settings) -> SigningKey | None:
    with suppress(ConfigError):
        return operator_of(settings)
    return None


def _write_secret(path: Path, secret: bytes) -> str:
    """Never replaces a file, since it may have the only copy of another secret."""
    free = (path.with_name(path.name + (f"-{number}" if number > 1 else "")) for number in count(1))
    return str(next(each for each in free if write_new(each, f"{secret.hex()}\n".encode())).absolute())


def _give_to_service(context: Context, path: str) -> None:
    if context.args.system:
        try:
            shutil.chown(path, SERVICE_USER)
        except LookupError:
            context.ui.warn(
                f"the user {SERVICE_USER} does not exist; the node's user must be able to read {path}"
            )


def _close_output(context: Context) -> None:
    """Gives a file to which stdout is redirected mode 600. A shell makes it readable by all users."""
    try:
        if stat.S_ISREG(os.fstat(output := context.ui.out.fileno()).st_mode):
            os.fchmod(output, 0o600)
    except UnsupportedOperation:  # stdout is in memory
        return
    except OSError as error:
        context.ui.warn(f"other users may be able to read the file with the ticket: {error.strerror}")


def _read_ticket(file: str) -> ClusterTicket:
    if TICKET_SCHEME in file:
        raise UsageError(
            "give the ticket in a file or on stdin, since all users of a machine can read arguments",
            hint="megalfs cluster join -",
        )
    shown = "stdin" if file == "-" else repr(file)
    with map_os_errors(f"cannot read {shown}"):
        if file != "-":
            with Path(file).open("rb") as opened:
                content = opened.read(TICKET_BYTES_MAX)
        elif sys.stdin.isatty():
            content = getpass("ticket: ").encode()
        else:
            content = sys.stdin.buffer.read(TICKET_BYTES_MAX)
    try:
        ticket = ClusterTicket.parse(decode_text(content, name="it"))
        read_value("trackers", list(ticket.trackers))
    except UsageError as error:
        raise UsageError(f"cannot join with {shown}: {error}", hint=error.hint) from error
    return ticket


def _settings_file(context: Context) -> tuple[Path, Settings]:
    """The file to write, and the settings that its node has now."""
    if context.args.system:
        return paths.SYSTEM_FILE, load(flags={}, environ={}, files=[paths.SYSTEM_FILE])
    return config_files(context.environ)[0], context.settings()


def _say_what_to_start(context: Context, path: Path, before: Settings) -> None:
    is_running = False
    with suppress(NotFoundError):
        is_running = context.root(create=False).processes.read_node() is not None
    if context.args.system:
        how = "(re)start the node: systemctl restart megalfs"
    elif not is_running:
        how = "start the node: megalfs node start --detach"
    elif before == replace(
        _settings_file(context)[1], hub_owners=before.hub_owners
    ):  # those travel as orders
        how = "the node runs already"
    else:
        how = "restart the node: megalfs node stop && megalfs node start --detach"
    context.ui.note(f"the settings are in {path}; {how}")
