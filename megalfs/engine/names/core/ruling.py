"""Decides about a name: who owns it, whose records count, and which version it means now.

The first of these that applies gives the keys:

1. the keys of `--key`, or of `trusted_keys`;
2. the owner that the user has accepted, that an operator has ordered, or that this machine has followed before;
3. the owner that other members follow, even if it has withdrawn the name;
4. the only member that publishes the name.

An owner that this machine has only followed gives way if it has withdrawn the name, and other members follow a key that
still publishes it. So a name that a partition has split ends with one owner.

The operator's records count beside an owner's. Any member may sign a shared name, under any secret of the cluster.

If no rule decides between two members, a machine follows neither, and names both. An operator's `keep --on`, and
each version that an operator signs for another member, fix the owner by an order.
"""

from collections.abc import Iterable, Sequence, Set

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.protocol.names import NameRecord, SignedName, main_name
from megalfs.syntax.node_key import NodeKey


class Trust(Struct, frozen=True, kw_only=True):
    """What a machine's settings and a command's options say about one name.

    Attributes:
        chosen: the keys of `--key`.
        shared: the keys that the cluster's secrets give for the name.
    """

    own: NodeKey
    chosen: frozenset[NodeKey] = frozenset()
    trusted: frozenset[NodeKey] = frozenset()
    operator: NodeKey | None = None
    follows_members: bool = False
    shared: frozenset[NodeKey] = frozenset()

    @property
    def has_expiry(self) -> bool:
        """Whether records expire. In a cluster a name lives until it is withdrawn, except under `--key`."""
        return bool(self.chosen) or not self.shared


class Signers(Struct, frozen=True):
    """What the other members say of a name.

    Attributes:
        records: those of members and of the operator, also for the main name of a channel.
        followed: the keys among them that some member has as the name's owner.
    """

    records: Sequence[SignedName] = ()
    followed: Set[NodeKey] = frozenset()


class Evidence(Struct, frozen=True, kw_only=True):
    """What a machine knows of a name.

    Attributes:
        accepted, elected: the stored owner, if the user or if membership has chosen it.
        ordered: the owner in the operator's orders.
        believed: the keys of a peer that the user has named. They count for a name without an owner.
    """

    records: Sequence[SignedName] = ()
    accepted: NodeKey | None = None
    elected: NodeKey | None = None
    ordered: NodeKey | None = None
    signers: Signers = Signers()
    believed: frozenset[NodeKey] = frozenset()


class Ruling(Struct, frozen=True, kw_only=True):
    """The decision.

    Attributes:
        reason: completes the sentence "The name ...".
        keys: their records count, wherever they come from. Empty if nothing speaks for any key.
        rivals: several keys with an equal claim. No machine follows the name then.
        latest: the record that prevails among those that count. It may be withdrawn or expired.
        is_by_membership: the keys count because they are the cluster's. So only members may bring their records.
        is_shared: any member may sign the next version.
        is_expired: `latest` is too old to be followed.
    """

    reason: str
    keys: frozenset[NodeKey] = frozenset()
    owner: NodeKey | None = None
    rivals: frozenset[NodeKey] = frozenset()
    latest: SignedName | None = None
    is_by_membership: bool = False
    is_shared: bool = False
    is_expired: bool = False

    @property
    def current(self) -> SignedName | None:
        """The record that machines follow."""
        return None if self.rivals else self.latest

    @property
    def published(self) -> NameRecord | None:
        """The version that machines follow. None if there is none, or if it is withdrawn."""
        return None if self.current is None or self.current.record.is_withdrawn else self.current.record

    @property
    def claimants(self) -> frozenset[NodeKey]:
        """The owner, or the rivals."""
        return frozenset([self.owner]) if self.owner else self.rivals


def decide(name: str, trust: Trust, evidence: Evidence, *, now: float) -> Ruling:
    """The one rule for names. `now` is in seconds since 1970."""
    ruling = _ruling(name, trust, evidence)
    is_old = ruling.latest is not None and ruling.latest.record.is_expired(now)
    return replace(ruling, is_expired=is_old and trust.has_expiry)


def follows(ruling: Ruling | None, trust: Trust, key: NodeKey) -> bool:
    """Whether a key's records count now. A name without a ruling has no owner."""
    if ruling is not None and ruling.owner is not None:
        return key in ruling.keys
    return key == trust.own or key in trust.trusted


def would_follow(ruling: Ruling, trust: Trust, member: NodeKey) -> bool:
    """Whether a member's next record would count. Any member may sign a shared name, or one without an owner."""
    is_open = ruling.is_shared or (ruling.owner is None and trust.follows_members)
    return is_open or follows(ruling, trust, member)


def replaced_by(
    signer: NodeKey, ruling: Ruling, trust: Trust, records: Iterable[SignedName]
) -> NameRecord | None:
    """The version that a signer's next record would replace. None if there is none, or if it is withdrawn."""
    keys = {signer, trust.operator}
    if trust.follows_members or signer in trust.shared:
        keys |= ruling.keys
    return _published_by(keys, records, trust.operator)


def handed_over(
    heir: NodeKey, before: Ruling, operator: NodeKey | None, records: Sequence[SignedName]
) -> NameRecord | None:
    """The version that the operator must sign when it gives a name to another key. None if it need sign nothing.

    The name then has that key's version. It keeps the present one if the key has none, or was a claimant.
    """
    if heir not in before.claimants and any(each.key == heir for each in records):
        wanted = _published_by({heir}, records, operator)
    else:
        wanted = before.published if before.owner else None
    return None if wanted == _published_by({heir, operator}, records, operator) else wanted


def offered(ruling: Ruling, records: Iterable[SignedName]) -> list[SignedName]:
    """The record that machines follow, or else the newest one of each rival."""
    if ruling.current is not None:
        return [ruling.current]
    return sorted((each for each in _newest(records) if each.key in ruling.rivals), key=lambda each: each.key)


def _prevailing(records: Iterable[SignedName], operator: NodeKey | None) -> SignedName:
    """The record that counts, among those of a name's owner and of the operator: the newest, or the operator's."""
    return max(records, key=lambda each: (each.record.seq, each.key == operator, each.record.order))


def _published_by(
    keys: Set[NodeKey | None], records: Iterable[SignedName], operator: NodeKey | None
) -> NameRecord | None:
    counting = [each for each in records if each.key in keys]
    if not counting:
        return None
    record = _prevailing(counting, operator).record
    return None if record.is_withdrawn else record


def _ruling(name: str, trust: Trust, evidence: Evidence) -> Ruling:
    known = _newest([*evidence.records, *evidence.signers.records])
    records = [each for each in known if each.record.name == name]
    if trust.chosen or trust.trusted:
        own = () if trust.chosen else (trust.own, *evidence.believed)
        reason = f"follows the keys of {'--key' if trust.chosen else 'trusted_keys'}"
        return _among(trust.chosen or trust.trusted, own, records, trust, reason)
    owners, why = _owners(name, trust, evidence, records, known)
    if not owners:
        return _among(frozenset(), (trust.own, *evidence.believed), records, trust, "has no owner")
    is_shared = trust.follows_members and owners <= _shared(trust, known)
    keys = owners | (_shared(trust, ()) if is_shared else frozenset())
    keys |= {trust.operator} if trust.operator and trust.follows_members else set()
    counting = [each for each in records if each.key in keys]
    is_contested = len(owners) > 1 and not is_shared
    owner = None if is_contested else min(owners & trust.shared or owners)
    return Ruling(
        reason="is signed by several members, so none is followed"
        if is_contested
        else "is shared by the members"
        if is_shared
        else f"belongs to {owner}, {why}",
        keys=keys,
        owner=owner,
        rivals=owners if is_contested else frozenset(),
        latest=_prevailing(counting, trust.operator) if counting else None,
        is_by_membership=evidence.accepted is None,
        is_shared=is_shared,
    )


def _owners(
    name: str, trust: Trust, evidence: Evidence, records: Sequence[SignedName], known: Sequence[SignedName]
) -> tuple[frozenset[NodeKey], str]:
    """The keys with the best claim, and why."""
    signers = {each.key for each in evidence.signers.records}
    live = frozenset(
        each.key
        for each in known
        if each.key in signers and not (each.record.is_withdrawn or each.record.is_echo)
    )
    withdrawn = {
        each.key for each in known if each.record.is_withdrawn and each.record.name == main_name(name)
    }
    gives_way = evidence.elected in withdrawn and (live & evidence.signers.followed) - withdrawn
    stated = [(evidence.accepted, "whose key was accepted here")]
    if trust.follows_members:
        stated.append((evidence.ordered, "by an operator's order"))
        stated.append(
            (None if gives_way else evidence.elected, "the member that this machine has followed first")
        )
    elif any(each.key == trust.own and not each.record.is_withdrawn for each in records):
        stated = []  # outside a cluster, a publisher follows itself
    for key, why in stated:
        if key is not None:
            return frozenset([key]), why
    if not trust.follows_members:
        return frozenset(), ""
    if followed := frozenset(evidence.signers.followed):
        return followed & live or followed, "whom the other members follow"
    return live - {trust.operator} or live, "the only member that publishes it"


def _shared(trust: Trust, records: Iterable[SignedName]) -> frozenset[NodeKey]:
    """The shared keys of the present secrets, and those of ended secrets that have signed a record."""
    return trust.shared | {each.key for each in records if each.record.is_shared and not each.record.is_echo}


def _among(
    keys: frozenset[NodeKey],
    more: Iterable[NodeKey],
    records: Sequence[SignedName],
    trust: Trust,
    reason: str,
) -> Ruling:
    """The ruling without an owner. Keys of equal rank must agree, unless the operator has the last word."""
    counted = {*keys, *more}
    if not (counting := [each for each in records if each.key in counted]):
        return Ruling(reason=reason, keys=keys)
    if (last := _prevailing(counting, trust.operator)).key == trust.operator:
        return Ruling(reason=reason, keys=keys, latest=last)
    counting = [each for each in counting if each.key != trust.operator]
    # A publisher that has withdrawn the name leaves it to the other keys.
    counting = [each for each in counting if not each.record.is_withdrawn] or counting
    last = _prevailing(counting, None)
    if len({each.record.oid for each in counting if not each.record.is_echo}) > 1:
        rivals = frozenset(each.key for each in counting)
        return Ruling(
            reason="is signed by several keys, for different blobs", keys=keys, rivals=rivals, latest=last
        )
    return Ruling(reason=reason, keys=keys, latest=last)


def _newest(records: Iterable[SignedName]) -> list[SignedName]:
    """The newest record of each key and name."""
    ordered = sorted(records, key=lambda each: each.record.order)
    return list({(each.key, each.record.name): each for each in ordered}.values())
