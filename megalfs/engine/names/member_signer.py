"""Signs names on a member of a cluster, with a key that the other members follow.

That is this machine's key for its own names and for new ones, the shared key for a shared name, and the operator's key
for any other. The cluster is asked once for each name. While no member answers, the owners in this root decide.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import wait
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.names.core.ruling import Ruling, Signers, replaced_by
from megalfs.engine.names.histories import WantedHistory
from megalfs.engine.names.members import Members
from megalfs.engine.names.owning import Rulings
from megalfs.engine.net.peer.cluster import Cluster, secrets_in_force, shared_key
from megalfs.engine.net.threads import start_daemon
from megalfs.engine.protocol.names import (
    NameRecord,
    SignedName,
    main_name,
    named_by_hosts,
    owner_command,
)
from megalfs.engine.protocol.orders import OWNER, Order
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import Remark, read_remark
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.membership import Membership
from megalfs.engine.store.naming import Signer, next_record, not_published, store_signed
from megalfs.engine.store.operator import HOW_TO_BECOME, operator_of
from megalfs.errors import PolicyError, TemporaryError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.names.service import NameService
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.root import Root
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

HAND_IN_S = 2.0


class _Learned(Struct, frozen=True):
    """What the cluster has said of a name.

    Attributes:
        is_sure: a tracker has answered that has heard from all members.
        hosts: the host names of the name's signers, if it is another machine's.
    """

    signers: Signers
    is_sure: bool
    is_ordered_shared: bool
    hosts: dict[NodeKey, str] = {}


async def _heard_history(name: str, naming: NameService) -> tuple[list[SignedName], list[Remark]]:
    heard = [each.found for each in await Members.of(naming).histories(WantedHistory(name))]
    records = [signed for each in heard for signed in each.signed(name)]
    return records, [read_remark(line).content for each in heard for line in each.remarks]


class Outside(Protocol):
    """How a command reaches its cluster. Methods block."""

    def run[T](self, store: Store, work: Callable[[NameService], Awaitable[T]]) -> T:
        """Runs work on a node that does not listen."""

    def own_node(self, store: Store) -> Sequence[HostPort]:
        """The addresses of the node that runs on the root, if any."""


class MemberSigner(Signer):
    """Methods block, and raise MegalfsError."""

    def __init__(
        self,
        settings: Settings,
        *,
        message: str = "",
        label: str = "",
        shares: bool = False,
        as_operator: bool = False,
        outside: Outside | None = None,
    ) -> None:
        """
        Args:
            shares: a name that has no owner becomes a shared one.
            as_operator: the operator's key also signs this machine's own names.
            outside: None for a caller that runs a node, and calls `learn` before all other methods.
        """
        super().__init__(message=message, label=label)
        self._shares, self._as_operator = shares, as_operator
        self._is_silent = threading.Event()  # no tracker has taken the last step
        self._outside = outside
        self._settings = settings
        self._learned: dict[str, _Learned] = {}
        self._handed_in: set[str] = set()
        self._histories: dict[str, tuple[list[SignedName], list[Remark]]] = {}

    @cached_property
    def _operator(self) -> SigningKey | None:
        return operator_of(self._settings)

    def check(self, store: Store, name: str) -> None:
        """Raises PolicyError if the other members would ignore this machine's version."""
        self._check_revision(store, name)
        if self._key_for(store, name).public in self._shared_keys(store, name) and not self._is_meant_shared(
            name
        ):
            log.warning("'%s' is shared: any member can replace this version", escape_for_terminal(name))

    def current(self, store: Store, name: str) -> NameRecord:
        """The record that the cluster follows now."""
        self._learned.pop(name, None)
        return self.known(store, name)

    def known(self, store: Store, name: str) -> NameRecord:
        """As `current`, by what the cluster has last said."""
        signer, ruling = self._key_for(store, name).public, self._ruling(store, name)
        record = replaced_by(signer, ruling, self._rulings(store).trust(name), store.names.all(name))
        if record is None:
            raise not_published(name)
        return record

    def history(self, store: Store, name: str) -> tuple[list[SignedName], list[Remark]]:
        """Adds what the cluster knows."""
        if name not in self._histories:
            self._histories[name] = self._run(store, partial(_heard_history, name))
        (records, remarks), heard = super().history(store, name), self._histories[name]
        return [*records, *heard[0]], [*remarks, *heard[1]]

    def _sign(
        self,
        store: Store,
        meaning: NameRecord,
        *,
        is_withdrawn: bool,
        send: Callable[[SignedName], None] | None,
    ) -> SignedName:
        """Signs the record that follows all known ones. The first one of a name also goes to the trackers at once."""
        name, private = meaning.name, self._key_for(store, meaning.name)
        store_signed(store, records := self.next_records(store, meaning, is_withdrawn=is_withdrawn), send)
        if name not in self._handed_in:
            self._handed_in.add(name)
            remark = self._remark(store, private, records[0], is_wanted=True)
            self._run(store, partial(self._hand_in, records[0], remark))
        elif self._has_remark:
            self._hand_in_soon(
                store.root, records[0], self._remark(store, private, records[0], is_wanted=True)
            )
        return records[-1]

    def _hand_in_soon(self, root: Root, signed: SignedName, remark: bytes) -> None:
        """Gives a later step to the trackers. Silent ones delay one step of a training, and not the following."""
        wanted = WantedHistory(signed.record.name, last=1, record=signed.encode(), remark=remark)

        def hand_in() -> None:
            with Store(root) as store:
                if self._run(store, lambda naming: Members.of(naming).histories(wanted)):
                    self._is_silent.clear()

        was_silent = self._is_silent.is_set()
        self._is_silent.set()
        wait([start_daemon(hand_in)], 0.0 if was_silent else HAND_IN_S)

    def next_records(
        self, store: Store, meaning: NameRecord, *, is_withdrawn: bool = False
    ) -> list[SignedName]:
        """The record that follows all known ones, and for a shared name its echo. Stores nothing."""
        name, private = meaning.name, self._key_for(store, meaning.name)
        own, is_shared = (
            store.root.identity.load_or_create_key(),
            private.public in self._shared_keys(store, name),
        )
        rivals = {*self._ruling(store, name).keys, self._settings.operator_key}
        rivals |= {private.public, own.public, *self._settings.trusted_keys} if is_shared else set()
        after = max((each.record.seq for each in store.names.all(name) if each.key in rivals), default=0)
        signed = next_record(
            store, meaning, private, is_withdrawn=is_withdrawn, after=after, is_shared=is_shared
        )
        if not is_shared:
            return [signed]
        echo = replace(signed.record, is_echo=not is_withdrawn)
        return [signed, SignedName.sign(own, echo)]

    async def learn(self, name: str, naming: NameService, members: Members | None = None) -> None:
        """Asks the cluster now, through a node of the caller. No other method then needs the network."""
        if naming.orders is not None:
            await naming.orders.refresh()
        members, operator = members or Members.of(naming), self._settings.operator_key
        signers, is_sure = await asyncio.gather(members.signers(name), members.has_settled_tracker())
        is_ordered_shared = naming.orders is not None and naming.orders.book.shares(name)
        self._learned[name] = _Learned(signers, is_sure, is_ordered_shared)
        ruling = await asyncio.to_thread(self._ruling, naming.store, name)
        if ruling.claimants - {naming.cluster.own} and not (ruling.is_shared or self._operator):
            self._learned[name] = replace(self._learned[name], hosts=await members.hosts(name))
        # The next `seq` must be higher than those of the records that it replaces.
        replaced = {operator, *naming.cluster.shared_keys(name)}
        replaced |= ruling.keys if self._operator or ruling.is_shared else set()
        for signed in signers.records:
            if signed.key in replaced or signed.record.is_echo:
                with suppress(PolicyError):  # a newer one is here
                    await asyncio.to_thread(naming.store.names.put, signed)

    def _run[T](self, store: Store, work: Callable[[NameService], Awaitable[T]]) -> T:
        assert self._outside is not None
        return self._outside.run(store, work)

    def _own_node(self, store: Store) -> Sequence[HostPort]:
        return () if self._outside is None else self._outside.own_node(store)

    def _secrets(self, store: Store) -> tuple[bytes, ...]:
        return secrets_in_force(self._settings.cluster_secret, Membership(store.root).ended())

    def _shared_keys(self, store: Store, name: str) -> dict[NodeKey, SigningKey]:
        """The oldest comes first, since all members know it."""
        return {key.public: key for each in self._secrets(store)[::-1] for key in [shared_key(each, name)]}

    def _ruling(self, store: Store, name: str) -> Ruling:
        if name not in self._learned:
            self._run(store, partial(self.learn, name))
        return self._rulings(store).of(name, self._learned[name].signers)

    def _rulings(self, store: Store) -> Rulings:
        return Rulings(store, self._settings, Cluster(store.root.identity.public_key(), self._secrets(store)))

    def _is_meant_shared(self, name: str) -> bool:
        return self._shares or self._learned[name].is_ordered_shared

    def _key_for(self, store: Store, name: str) -> SigningKey:
        own, operator, ruling = (
            store.root.identity.load_or_create_key(),
            self._operator,
            self._ruling(store, name),
        )
        owners, shared = ruling.claimants, self._shared_keys(store, name)
        signed = shared.keys() & {each.key for each in self._learned[name].signers.records}
        if ruling.is_shared or (
            not owners and (self._is_meant_shared(name) or (signed and self._settings.trusted_keys))
        ):
            return next(iter(shared.values()))
        if trusted := self._settings.trusted_keys:
            return operator if operator and operator.public in trusted and own.public not in trusted else own
        if operator is not None and (self._as_operator or owners - {own.public}):
            return operator
        if own.public in owners or not owners:
            return own
        command = owner_command(name, next(iter(shared)) if self._shares else own.public)
        reason = named_by_hosts(ruling.reason, self._learned[name].hosts)
        raise PolicyError(
            f"'{escape_for_terminal(main_name(name))}' {reason},"
            " so the cluster would ignore this machine's version",
            hint=f"an operator gives it to this machine with: {command}; or {HOW_TO_BECOME}"
            if self._settings.operator_key
            else f"choose another name, or type on each machine: {command}",
        )

    async def fix_owner(self, signed: SignedName, naming: NameService) -> None:
        """Makes the signer of a new name its owner, so that no later signer is elected."""
        name, learned = signed.record.name, self._learned[signed.record.name]
        is_operators = signed.key == self._settings.operator_key
        if is_operators and self._operator is not None and naming.orders is not None:
            await naming.orders.refresh()
            owners = (await asyncio.to_thread(self._ruling, naming.store, name)).claimants
            if learned.is_sure and not naming.orders.book.owner_of(main_name(name)):
                order = Order(
                    OWNER, main_name(name), owner=str(min(owners) if len(owners) == 1 else signed.key)
                )
                await naming.orders.give(self._operator, [order], self._own_node(naming.store))
        elif learned.is_sure and self._settings.follows_members:
            signers = Signers([*learned.signers.records, signed], learned.signers.followed)
            ruling = await asyncio.to_thread(naming.rulings.of, name, signers)
            await asyncio.to_thread(naming.rulings.keep_owner, name, ruling)

    async def _hand_in(self, signed: SignedName, remark: bytes, naming: NameService) -> None:
        """Gives a record to the trackers."""
        await self.fix_owner(signed, naming)
        name, is_operators = signed.record.name, signed.key == self._settings.operator_key
        wanted = WantedHistory(name, last=1, record=signed.encode(), remark=remark)
        if (
            not await Members.of(naming).histories(wanted)
            and is_operators
            and not self._own_node(naming.store)
        ):
            raise TemporaryError(
                f"no member has taken the new version of '{escape_for_terminal(name)}'",
                hint="repeat the command when a tracker answers, or start a node here",
            )
