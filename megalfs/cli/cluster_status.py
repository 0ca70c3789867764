"""`megalfs cluster status` and `end-old-secret`. Both connect to each member, whose proofs show its secrets."""

from contextlib import suppress
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.cli.cluster_calls import as_member
from megalfs.cli.orders import give_orders
from megalfs.cli.ui import count_text, list_text
from megalfs.engine.cluster.signers import is_member
from megalfs.engine.names.members import AT_ONCE, Members
from megalfs.engine.net.peer.cluster import fingerprint, read_secrets
from megalfs.engine.node.local_node import node_endpoints
from megalfs.engine.protocol.orders import END_SECRET, Order
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.store.joining import cluster_id
from megalfs.engine.store.operator import operator_of, require_operator
from megalfs.engine.swarm.asking import ask_all
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, PolicyError
from megalfs.fleet.view import fleet_document
from megalfs.hub.private.owners import OWNERS, Owners, tell_owners
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey

ANSWERS, SILENT, OLD, OTHER = "answers", "does not answer", "has only an old secret", "lacks this secret"


class _Survey(Struct, frozen=True):
    """Who has answered.

    Attributes:
        trackers: the state of each.
        behind: the running members that lack the newest secret.
        has_old_secret: this machine still accepts one.
        lacking: for each owner that some member has reserved, the running members that have not.
        is_node_behind: this machine's node lacks the newest secret.
    """

    trackers: dict[str, str]
    members: int
    behind: list[str]
    has_old_secret: bool
    lacking: dict[str, list[str]]
    is_node_behind: bool


async def _survey(node: PeerNode) -> _Survey:
    async def key_at(endpoint: HostPort) -> NodeKey:
        return (await node.peers.connect(endpoint.host, endpoint.port)).key

    def state_of(key: NodeKey | None) -> str:
        if key is None or not node.cluster.has(key):
            return SILENT if key is None else OTHER
        proven = node.cluster.proven_by(key)
        return OLD if proven and fingerprint(node.cluster.secrets[0]) not in proven else ANSWERS

    if node.orders is not None:
        await node.orders.refresh()
    trackers = {each: endpoint_of(each) for each in node.settings.trackers}
    endpoints = list(dict.fromkeys([*trackers.values(), *(await Members.of(node.naming).everyone())[0]]))
    keys: dict[HostPort, NodeKey] = {}
    for batch in batched(endpoints, AT_ONCE, strict=False):
        answers = await ask_all(node.peers, batch, key_at)
        keys |= {endpoint: key for endpoint, key in answers.items() if not isinstance(key, MegalfsError)}
    members = {key: str(endpoint) for endpoint, key in keys.items() if node.cluster.has(key)}
    names: dict[str, str] = {}
    with suppress(MegalfsError):
        names = {each["key"]: each["name"] for each in (await fleet_document(node))["nodes"]}
    behind = [names.get(str(key), address) for key, address in members.items() if state_of(key) == OLD]
    own = await ask_all(node.peers, node_endpoints(node.store.root)[:1], key_at)
    newest = fingerprint(node.cluster.secrets[0])
    return _Survey(
        {url: state_of(keys.get(endpoint)) for url, endpoint in trackers.items()},
        len(members),
        sorted(map(escape_for_terminal, behind)),
        len(node.cluster.secrets) > 1,
        await _lacking(node, {each: key for each, key in keys.items() if key in members}, names),
        node.key.public in own.values() and newest not in node.cluster.proven_by(node.key.public),
    )


async def _lacking(
    node: PeerNode, keys: dict[HostPort, NodeKey], names: dict[str, str]
) -> dict[str, list[str]]:
    """An older node gives no answer, and lacks all owners. Nor does a mere tracker answer, but it has no clients."""
    own = partial(tell_owners, lambda: node.hub_owners)
    replies = await Members.of(node.naming).ask_each(keys, OWNERS, Owners(), own)
    told = {each.key: set(map(str.lower, each.found.names)) for each in replies}
    trackers = {keys.get(endpoint_of(each)) for each in node.settings.trackers}
    shown = {
        key: names.get(str(key), str(at)) for at, key in keys.items() if key in told or key not in trackers
    }
    lacking = {
        owner: sorted(
            escape_for_terminal(name) for key, name in shown.items() if owner not in told.get(key, ())
        )
        for owner in sorted(set(map(str.lower, node.hub_owners)).union(*told.values()))
    }
    return {escape_for_terminal(owner): members for owner, members in lacking.items() if members}


def _require_member(context: Context) -> None:
    if is_member(settings := context.settings()):
        return
    if settings.cluster_secret:
        raise ConfigError(f"cannot read {settings.cluster_secret!r}", hint="run this as the node's user")
    with suppress(NotFoundError), context.store(create=False) as store:
        if store.access.is_member:
            source = store.access.membership.joined().source or "other settings"
            raise ConfigError(f"this root is a member's by {source}, but cluster_secret is not set here")
    raise ConfigError("this machine is in no cluster", hint="megalfs cluster join FILE")


def show_status(context: Context) -> int:
    """Prints the cluster, this machine's role, the trackers and the members."""
    _require_member(context)
    settings, found = context.settings(), as_member(context, _survey)
    name = (cluster_id(settings) or fingerprint(read_secrets(settings.cluster_secret)[-1]))[:12]
    is_operator = operator_of(settings) is not None
    lines = [f"cluster {name}; this machine is {'an operator' if is_operator else 'a member'}"]
    lines += [f"tracker {url} {state}" for url, state in found.trackers.items()]
    lines.append(f"{count_text(found.members, 'member')} running")
    if found.behind:
        lines.append(f"with only an old secret: {list_text(found.behind)}")
    if found.is_node_behind:
        lines.append("this machine's node lacks the newest secret: megalfs node reload")
    if found.has_old_secret:
        lines.append("an old secret still counts; an operator ends it: megalfs cluster end-old-secret")
    for owner, members in found.lacking.items():
        lines.append(f"without {owner} in hub_owners, so its ids go to the public Hub: {list_text(members)}")
    facts = {"cluster": name, "operator": is_operator, "trackers": found.trackers, "members": found.members}
    facts |= {"old_secret": found.has_old_secret, "members_with_old_secret": found.behind}
    facts |= {"members_without_hub_owner": found.lacking, "node_lacks_secret": found.is_node_behind}
    if context.ui.is_json:
        context.ui.record(facts)
    else:
        context.ui.prose(*lines)
    return 0


def end_old_secret(context: Context) -> int:
    """Orders all members to accept only the newest secret."""
    _require_member(context)
    require_operator(settings := context.settings(), "end-old-secret")
    if not (old := read_secrets(settings.cluster_secret)[1:]):
        raise NotFoundError("this machine has only one secret", hint="megalfs cluster init --new-secret")

    async def work(node: PeerNode) -> list[str]:
        found = await _survey(node)
        if late := [url for url, state in found.trackers.items() if state == OLD]:
            hint = "there, with the new ticket: megalfs cluster join FILE"
            raise PolicyError(f"the tracker {list_text(late)} lacks the new secret", hint=hint)
        ended = node.orders.book.ended_secrets if node.orders else set()  # such an order keeps its date
        orders = [Order(END_SECRET, each) for each in map(fingerprint, old) if each not in ended]
        await give_orders(context, node, orders, "end-old-secret")
        return found.behind

    removed = as_member(context, work)
    text = f"; removed: {list_text(removed)}" if removed else ""
    context.ui.answer({"removed": removed}, f"the old secret has ended{text}")
    return 0
