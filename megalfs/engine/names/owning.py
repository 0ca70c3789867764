"""Gathers from a root what `core/ruling.py` needs, and stores the owners that it finds."""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from megalfs.engine.names.core.ruling import Evidence, Ruling, Signers, Trust, decide
from megalfs.engine.protocol.names import main_name, owner_command
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.store.name_owners import NameOwner, NameOwners
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

_UNASKED = Signers()


class Rulings:
    """Decides about names with the knowledge of one root. Methods block, and raise MegalfsError."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        cluster: Cluster,
        ordered: Callable[[str], NodeKey | None] = lambda _: None,
    ) -> None:
        """
        Args:
            ordered: the owner of a main name in the operator's orders. A root that can be written also stores it.
        """
        self._store = store
        self._settings = settings
        self._cluster = cluster
        self._ordered = ordered
        self._owners = NameOwners(store.root)

    def of(
        self,
        name: str,
        signers: Signers = _UNASKED,
        *,
        records: Sequence[SignedName] | None = None,
        chosen: frozenset[NodeKey] = frozenset(),
        believed: Iterable[NodeKey] = (),
    ) -> Ruling:
        """The ruling on a name. See `Evidence` and `Trust` for the arguments.

        Args:
            records: instead of the stored ones.
        """
        owner = None if chosen or self._settings.trusted_keys else self._owners.of(name)
        records = self._store.names.all(name) if records is None else records
        return self._decide(name, owner, records, signers, chosen, frozenset(believed))

    def trust(self, name: str, chosen: frozenset[NodeKey] = frozenset()) -> Trust:
        """What this machine's settings say about a name. Does not block."""
        settings = self._settings
        return Trust(
            own=self._cluster.own,
            chosen=chosen,
            trusted=settings.trusted_keys,
            operator=settings.operator_key,
            follows_members=settings.follows_members,
            shared=frozenset(self._cluster.shared_keys(name)),
        )

    def version(self) -> object:
        """A value that changes when a ruling may have changed, except by an order or by the clock."""
        return (
            self._store.version(),
            self._owners.version(),
            self._settings.trusted_keys,
            self._cluster.secrets,
        )

    def keep_owner(self, name: str, ruling: Ruling, *, replaces: NodeKey | None = None) -> None:
        """Stores an owner that membership has chosen, unless the name has another than `replaces`."""
        may_store = ruling.is_by_membership and not self._store.root.is_read_only
        if ruling.owner and may_store and replaces not in {None, ruling.owner}:
            self._owners.put(NameOwner.of(name, ruling.owner, is_member=True))
        elif ruling.owner and may_store and self._owners.of(name) is None:
            self._owners.put_first(NameOwner.of(name, ruling.owner, is_member=True))

    def passed_on(self) -> list[tuple[SignedName, Ruling]]:
        """The stored records that this machine tells others, each with the ruling on its name."""
        settings, by_name = self._settings, dict[str, list["SignedName"]]()
        for signed in self._store.names.all():
            by_name.setdefault(signed.record.name, []).append(signed)
        owners = {each.name: each for each in self._owners.all()} if settings.follows_members else {}
        found = []
        for name, records in by_name.items():
            ruling = self._decide(
                name, owners.get(main_name(name)), records, _UNASKED, frozenset(), frozenset()
            )
            keys = {*ruling.keys, self._cluster.own, settings.operator_key, *self._cluster.shared_keys(name)}
            found += [(each, ruling) for each in records if each.key in keys or self.is_shared(each)]
        former = self._store.access.membership.of_former_cluster(each.record.oid for each, _ in found)
        return [each for each in found if each[0].record.oid not in former]

    def is_shared(self, signed: SignedName) -> bool:
        """Whether a record is a shared name's. It is passed on even after the secret that has signed it has ended."""
        return self._settings.follows_members and signed.record.is_shared and not signed.record.is_echo

    def _decide(
        self,
        name: str,
        owner: NameOwner | None,
        records: Sequence[SignedName],
        signers: Signers,
        chosen: frozenset[NodeKey],
        believed: frozenset[NodeKey],
    ) -> Ruling:
        evidence = Evidence(
            records=records,
            accepted=owner.key if owner and not owner.is_member else None,
            elected=owner.key if owner and owner.is_member else None,
            ordered=self._ordered(main_name(name)),
            signers=signers,
            believed=believed,
        )
        return decide(name, self.trust(name, chosen), evidence, now=time.time())  # noqa: TID251 - compared with the publishers' dates


def remember(store: Store, settings: Settings, signed: SignedName, *, is_chosen: bool) -> None:
    """Makes a key that the user has accepted the owner. Blocks.

    One pull does not change what a member follows. Elsewhere, only the key of `--key` replaces an owner.
    """
    name, owners = signed.record.name, NameOwners(store.root)
    owner, shown = NameOwner.of(name, signed.key), escape_for_terminal(name)
    accepted = {*settings.trusted_keys, settings.operator_key, store.root.identity.public_key()}
    if store.root.is_read_only or signed.key in accepted:
        return
    try:
        if (before := owners.put_first(owner)).key == signed.key:
            if before.is_member and not settings.follows_members:
                owners.put(owner)
            return
        if settings.follows_members or not is_chosen:
            command = owner_command(name, signed.key)
            log.warning("'%s' still belongs to %s here; to change that: %s", shown, before.did, command)
        else:
            owners.put(owner)
            log.warning("'%s' now belongs to %s here, and not to %s", shown, owner.did, before.did)
    except MegalfsError as error:
        log.warning("cannot remember the key of '%s': %s", shown, error.line)
