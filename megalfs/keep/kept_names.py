"""Subscriptions to published names: asks the nodes and buckets for the newest record of a trusted key."""

import asyncio
import time
from collections.abc import Collection, Set
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.names.core.ruling import Ruling, follows
from megalfs.engine.names.lookup import Names, WithdrawnError, newest, refuse_few_digits, resolve_revision
from megalfs.engine.names.refusal import ContestedError, UnsureError
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.protocol.revisions import chooses_version, without_main
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError, NotFoundError, SpaceError, StoreError, UsageError
from megalfs.keep.core.keep import HUB_NAMES, Version, without_channel
from megalfs.keep.core.resting import Resting
from megalfs.keep.follower import Follower, Silence
from megalfs.keep.remark_copies import RemarkCopies
from megalfs.keep.watching import Watches
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import endpoint_of
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import SignedName
    from megalfs.keep.ledger import Ledger


RULED_S = 600.0  # a record may expire while nothing else changes

_did = lru_cache(256)(str)  # base58 is slow


class PublishedNames(Follower):
    """One for each node."""

    def __init__(self, node: PeerNode, ledger: Ledger, watches: Watches) -> None:
        self._node = node
        self._ledger = ledger
        self._watches = watches
        self.resting = Resting()
        self._ruled_with: object = None  # what `_rulings` were last compared with
        self.remarks = RemarkCopies(node.store.root, node.settings, node.peers)
        self._names: Collection[str] = ()
        self._trusted: Set[NodeKey] = frozenset()  # as of the last `follow_only`
        self._has_all_keys = True  # a request has room for them
        self._rulings: dict[str, Ruling] = {}  # as of each name's last lookup
        self._chosen: dict[str, SignedName] = {}  # for digits and steps, which are resolved once
        self._no_digits: set[str] = set()  # channels that begin no version

    async def newest(self, name: str, *, asks_buckets: bool) -> SignedName:
        """The newest record of a name. A channel that is not open stands for its main name."""
        failed, is_settled = set[HostPort](), False
        self.resting.begin(name)
        try:
            # A program need not wait for silent sources if the record is stored.
            if not self.was_published(name):
                await self._note_ruling(name)
            signed = await self._newest(name, self._sources(failed, asks_buckets=asks_buckets))
            is_settled = True
        except MegalfsError as error:
            is_settled = self._is_settled(name, error)
            raise
        finally:
            self.resting.end(name, is_settled=is_settled, failed=failed)
            await self._note_ruling(name)
        if signed.record.name == name:
            await self._is_label(name, signed)
        elif chooses_version(name):
            self._note_fixed(name)
        self.remarks.want(name, signed)
        return signed

    def _is_settled(self, name: str, error: MegalfsError) -> bool:
        """Whether an error lasts until the name changes. Only members are told of a record under an unknown key."""
        is_unpublished = type(error) is NotFoundError and not chooses_version(name)
        is_told = self._node.settings.follows_members and not self._has_buckets
        return isinstance(error, WithdrawnError) or (is_unpublished and is_told)

    @property
    def _has_buckets(self) -> bool:
        return any(each.startswith(S3_SCHEME) for each in self._node.settings.sources.origins)

    async def due(self, names: Set[str], *, asks_buckets: bool) -> Set[str]:
        """Leaves out the names whose changes all sources tell, unless this root rules otherwise on them now."""
        if not names:
            return names
        self._watches.watch_at(await self._endpoints())
        if not self._watches.tell_all or not self._has_all_keys:
            return names
        if asks_buckets and self._has_buckets:
            return names
        if overruled := await asyncio.to_thread(self._overruled, dict(self._rulings)):
            self.resting.wake(overruled)
        return names - self.resting.names(self._watches.answers)

    async def _endpoints(self) -> list[HostPort]:
        """The nodes that a lookup asks."""
        node, sources = self._node, self._node.settings.sources
        found = [*sources.peers, *map(endpoint_of, sources.trackers), *await node.naming.stand_ins.members()]
        if node.settings.discover and not sources:
            found += node.neighbours.endpoints()
        return list(dict.fromkeys(found))

    def _overruled(self, rulings: dict[str, Ruling]) -> set[str]:
        """The names for which a command, an order, a setting or the clock has changed the ruling. Blocks."""
        node, period = self._node, time.time() // RULED_S  # noqa: TID251 - as the records' dates
        try:
            version = node.rulings.version(), node.orders and node.orders.book.digest, period
            if version == self._ruled_with:
                return set()
            found = {name for name, ruling in rulings.items() if node.rulings.of(name) != ruling}
        except MegalfsError:  # the lookups report it
            return set(rulings)
        self._ruled_with = version
        return found

    async def _is_label(self, name: str, signed: SignedName) -> bool:
        if (
            without_channel(name) != name
            and name not in self._ledger.notes.fixed
            and await self.remarks.is_label(signed)
        ):
            self._note_fixed(name)
        return name in self._ledger.notes.fixed

    def _note_fixed(self, name: str) -> None:
        notes = self._ledger.notes
        if name not in notes.fixed:
            used = {*self._names, *(each.name for each in notes.versions)}
            used |= {each.name for each in self._ledger.subscriptions()}
            notes.fixed = {name, *(notes.fixed & used)}
            self._ledger.write_later()

    def silence(self, version: Version) -> Silence | None:
        """None for a name that this node publishes itself."""
        since = self._node.last_answers.silent_since
        is_own = version.key == str(self._node.key.public)
        return None if is_own or since is None else Silence(since, "no tracker or publisher has")

    def is_unanswered(self, version: Version) -> bool:
        """False for a name that this node publishes itself."""
        return version.key != str(self._node.key.public) and self._node.last_answers.is_unanswered

    def follow_only(self, names: Collection[str]) -> None:
        """Asks the sources to tell of changes to these names."""
        keys = self._node.settings.trusted_keys
        if (names, keys) == (self._names, self._trusted):
            return
        self._names, self._trusted = names, keys
        self.resting.keep_only(names)
        watched = {*names, *map(without_channel, names)}
        self._rulings = {name: each for name, each in self._rulings.items() if name in watched}
        self._chosen = {
            name: each for name, each in self._chosen.items() if name in names and each.record.name != name
        }
        self._watch()

    def trusts(self, name: str, key: NodeKey) -> bool:
        """Whether a key's records of a name count, as of its last lookup."""
        return follows(self._rulings.get(name), self._node.rulings.trust(name), key)

    def was_published(self, name: str) -> bool:
        """As of the name's last lookup."""
        if without_channel(name) in {name, without_main(name)} or chooses_version(name):
            return True
        ruling = self._rulings.get(name)
        return ruling is not None and ruling.latest is not None

    def signers(self, name: str) -> tuple[str, ...]:
        """The owner and the operator, if both count."""
        ruling, operator = self._rulings.get(name), self._node.settings.followed_operator
        return (_did(ruling.owner), _did(operator)) if ruling and ruling.owner and operator else ()

    async def close(self) -> None:
        """Ends the requests for remarks."""
        await self.remarks.close()

    def _sources(self, failed: set[HostPort], *, asks_buckets: bool) -> Names:
        settings = self._node.settings
        sources = settings.sources
        uses_lan = settings.discover and not sources
        # Only configured keys are trusted. Listing a peer in the settings does not make it trusted.
        strangers = frozenset(map(str, sources.peers))
        return Names(
            self._node.naming,
            replace(sources, strangers=strangers, origins=sources.origins if asks_buckets else ()),
            neighbours=self._node.neighbours.heard if uses_lan else no_neighbours,
            doubts=self._ledger.troubles.say,
            asked=partial(self._asked, failed),
        )

    async def _newest(self, name: str, names: Names) -> SignedName:
        if chooses_version(name):
            if name not in self._chosen:
                self._chosen[name] = await resolve_revision(name, self._node.store, names, is_polling=True)
            return self._chosen[name]
        store, main = self._node.store, without_channel(name)
        try:
            return await newest(name, store, names, is_polling=True, has_fallback=main != name)
        except MegalfsError as error:
            if main == name or isinstance(error, SpaceError | StoreError | ContestedError):
                raise
            # The main name stands only for a channel that is withdrawn, or that is known not to be published.
            latest = (await self._note_ruling(name)).latest
            if latest is not None and (not latest.record.is_withdrawn or await self._is_label(name, latest)):
                raise
            try:
                signed = await resolve_revision(main, store, names, is_polling=True)
            finally:
                await self._note_ruling(main)
            if latest is None and isinstance(error, UnsureError) and signed.key != self._node.key.public:
                raise
        if latest is None and name not in self._no_digits:
            await refuse_few_digits(name, signed, store, names)
            self._no_digits.add(name)
        return signed

    def _asked(self, failed: set[HostPort], endpoint: HostPort | str, error: MegalfsError | None) -> None:
        self._node.last_answers.record(endpoint, error)
        if isinstance(endpoint, HostPort) and not isinstance(error, OwnNodeError | None):
            failed.add(endpoint)

    async def _note_ruling(self, name: str) -> Ruling:
        before = self._rulings.get(name)
        ruling = self._rulings[name] = await asyncio.to_thread(self._node.rulings.of, name)
        if (before.keys if before else frozenset()) != ruling.keys:
            self._watch()
        return ruling

    def _keys(self) -> tuple[set[NodeKey], set[NodeKey]]:
        """The keys that a request must name, and the members' keys. By the latter, a publisher finds its followers."""
        settings, named, members = self._node.settings, set[NodeKey](), set[NodeKey]()
        for each in self._rulings.values():
            if each.is_by_membership:
                members |= each.keys
            else:
                named |= each.keys
        named = set(settings.trusted_keys or named)
        if settings.followed_operator:
            named.add(settings.followed_operator)
        return named, members

    def _watch(self) -> None:
        named, members = self._keys()
        self._has_all_keys, keys = len(named) <= NAMES_PER_ANSWER_MAX, [*sorted(named), *sorted(members)]
        self._watches.watch_for(self, {*self._names, *map(without_channel, self._names)}, keys)


class ReservedModels(PublishedNames):
    """Follows `hf://OWNER/NAME` of an owner in `hub_owners`, which is the published name `OWNER/NAME`."""

    async def newest(self, name: str, *, asks_buckets: bool) -> SignedName:
        """Raises UsageError for a part of a model."""
        if (published := published_name(name)).count("/") != 1:
            raise UsageError(f"a model of the cluster is kept whole, and '{published}' is a part of one")
        return await super().newest(published, asks_buckets=asks_buckets)

    async def due(self, names: Set[str], *, asks_buckets: bool) -> Set[str]:
        """As for the published names."""
        due = await super().due(set(map(published_name, names)), asks_buckets=asks_buckets)
        return {name for name in names if published_name(name) in due}

    def follow_only(self, names: Collection[str]) -> None:
        """As for the published names."""
        super().follow_only(set(map(published_name, names)))

    def trusts(self, name: str, key: NodeKey) -> bool:
        """As for the published name."""
        return super().trusts(published_name(name), key)

    def was_published(self, name: str) -> bool:
        """As for the published name."""
        return super().was_published(published_name(name))


def published_name(name: str) -> str:
    """The name under which a model of an owner in `hub_owners` is published."""
    return name.removeprefix(HUB_NAMES).removesuffix("@main")
