"""Follows names: looks up their newest records, at a change or by polling. Records why one cannot be followed.

Only this file knows the kinds of `Follower`, and which names each takes.
"""

import asyncio
import time
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from megalfs.engine.names.lookup import WithdrawnError
from megalfs.engine.names.refusal import UnsureError
from megalfs.engine.net.tasks import Tasks, jittered, repeat
from megalfs.errors import MegalfsError
from megalfs.hub.core.owners import is_reserved
from megalfs.keep.core.keep import HUB_NAMES, Version, has_publisher, without_channel
from megalfs.keep.kept_catalogs import CatalogNames
from megalfs.keep.kept_models import HubNames
from megalfs.keep.kept_names import PublishedNames, ReservedModels, published_name
from megalfs.keep.watching import Watches
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.names import SignedName
    from megalfs.hub.pull.target import HfAccess
    from megalfs.keep.follower import Follower
    from megalfs.keep.ledger import Ledger
    from megalfs.keep.stagings import Stagings


BUCKETS_S = 60.0  # poll interval for buckets, where each request costs money
LOOK_S = 4.0  # poll interval for the names whose sources tell of no changes
REST_SHARE = 10  # pause as a multiple of a poll's CPU time; 2,000 names take a second
REST_S_MAX = 20.0
AT_ONCE = 64
ASKED_S = 3.0  # a command asks for a name before it subscribes


class Following:
    """The newest records of the names that one node keeps."""

    def __init__(self, node: PeerNode, access: HfAccess, ledger: Ledger, stagings: Stagings) -> None:
        self.newest: dict[str, SignedName] = {}
        self.unknown: dict[str, MegalfsError] = {}  # why a name cannot be followed
        self._node = node
        self._ledger = ledger
        self._stagings = stagings
        self._watches = Watches(node.peers, node.last_answers, self._have_changed)
        self._published = PublishedNames(node, ledger, self._watches)
        self.remarks = self._published.remarks
        self._reserved = ReservedModels(node, ledger, self._watches)
        self._hub = HubNames(node, access, ledger, stagings)
        self._catalogs = CatalogNames(node, access.hub.proxies, ledger, stagings)
        followers: list[Follower] = [self._published, self._reserved, self._hub, self._catalogs]
        self._turns = {each: asyncio.Semaphore(AT_ONCE) for each in followers}
        self._is_running = False
        self._wake = asyncio.Event()
        self._given: dict[Follower, set[str]] = {}  # the names that each follower has
        self._buckets_at = -BUCKETS_S
        self._asked_at: dict[str, float] = {}  # by commands
        self._polled: set[str] = set()  # the names whose poll is still running
        self._lookups = Tasks()
        self._latest: dict[str, object] = {}  # a token for each name's latest running lookup
        self._changed_names: dict[str, bool] = {}  # being looked up; True if it has changed again since
        node.names.changes.listeners.append(lambda signed: self._have_changed([signed.record.name]))

    def look_at_new(self) -> None:
        """Looks up the names that an order has added, or has given another owner."""
        self._have_changed(self._subscribed() - self.newest.keys())
        self._wake.set()

    def of(self, name: str) -> Follower:
        """The follower of a name."""
        if has_publisher(name):
            return self._published
        if not name.startswith(HUB_NAMES):
            return self._catalogs
        owner = (
            name.removeprefix(HUB_NAMES)
            .removeprefix("datasets/")
            .removeprefix("spaces/")
            .removeprefix("kernels/")
        )
        return self._reserved if is_reserved(self._node.hub_owners, owner) else self._hub

    @property
    def withdrawn(self) -> set[str]:
        """The names that their publishers have withdrawn."""
        return {name for name, error in self.unknown.items() if isinstance(error, WithdrawnError)}

    def was_published(self, name: str) -> bool:
        """Whether a program may get a version of a name. Only a standing subscription waits for a new channel."""
        return self.of(name).was_published(name)

    def for_pins(self) -> dict[str, SignedName]:
        """The newest records of the names that have a subscriber without a pin, if that one may take them."""
        names = {each.name for each in self._ledger.notes.subscriptions if each.who and each.oid is None}
        return {name: self.newest[name] for name in names & self.newest.keys() if self.was_published(name)}

    def distrusted(self, versions: Iterable[Version]) -> set[str]:
        """The names that are no longer followed, because the key of an incomplete version was removed."""
        lost = self.unknown.keys() - self.newest.keys()
        waiting = (each for each in versions if each.name in lost and not each.is_whole)
        return {
            each.name for each in waiting if not self.of(each.name).trusts(each.name, NodeKey.parse(each.key))
        }

    async def run(self) -> None:
        """Polls until cancelled."""
        self._is_running = True
        await repeat(self._poll, LOOK_S, wake=self._wake)

    async def close(self) -> None:
        """Stops all lookups."""
        self._is_running = False
        await self._watches.close()
        await self._lookups.close()
        for follower in self._turns:
            await follower.close()

    async def look_again(self, names: Collection[str]) -> None:
        """Asks the sources for the newest record of each name, for a command."""
        self._asked_at |= dict.fromkeys(names, self._node.now())
        for name in names:
            self.of(name).ask_again(name)
        self._tell_followers(self._subscribed())
        await self._look(names, asks_buckets=True)

    def _subscribed(self) -> set[str]:
        return {each.name for each in self._ledger.subscriptions() if not each.is_former}

    def _tell_followers(self, subscribed: set[str]) -> None:
        """Gives each follower its names. It stops the work for all others."""
        now = self._node.now()
        self._asked_at = {name: at for name, at in self._asked_at.items() if now < at + ASKED_S}
        names = subscribed | self._asked_at.keys()
        given: dict[Follower, set[str]] = {each: set() for each in self._turns}
        for name in names:
            given[self.of(name)].add(name)
        if given != self._given:
            self._ledger.wake.set()
        for follower, own in given.items():
            follower.follow_only(own)
        self._given = given
        self._stagings.keep_only(names)

    def _have_changed(self, names: Collection[str]) -> None:
        if not (changed := set(names)):
            return
        self._published.resting.wake(changed)
        self._reserved.resting.wake(changed)
        if not self._is_running:
            return
        for name in self._subscribed():
            main = published_name(name) if name in self._given.get(self._reserved, ()) else name
            if name in changed or main in changed or without_channel(main) in changed:
                if name not in self._changed_names:
                    self._lookups.start(self._look_at_changed(name))
                self._changed_names[name] = True

    async def _look_at_changed(self, name: str) -> None:
        try:
            while self._changed_names[name]:
                self._changed_names[name] = False
                await self._look([name], asks_buckets=False)
        finally:
            del self._changed_names[name]

    async def _poll(self) -> float:
        """Looks up the subscribed names that are due. Returns the pause before the next poll."""
        cpu_s, subscribed = time.thread_time(), self._subscribed()
        self._tell_followers(subscribed)
        for name in self.newest.keys() - subscribed:
            del self.newest[name]
        for name in self.unknown.keys() - subscribed:
            del self.unknown[name]
        asks_buckets = self._node.now() >= self._buckets_at + BUCKETS_S
        due = subscribed - self.newest.keys() - self.unknown.keys()
        for follower, own in self._given.items():
            due |= await follower.due(own & subscribed, asks_buckets=asks_buckets)
        # A large data set or a hanging Hub can hold up one name for minutes. The others are polled meanwhile.
        if free := due - self._polled:
            self._polled |= free
            look = self._lookups.start(self._look(free, asks_buckets=asks_buckets))
            await asyncio.wait({look}, timeout=LOOK_S)
        rest_s = min(REST_S_MAX, REST_SHARE * (time.thread_time() - cpu_s))
        if not (self._given[self._hub] or self._given[self._catalogs] or self._node.settings.sources.origins):
            return rest_s + jittered(LOOK_S)
        # All machines ask these at the same moment. A late one would fetch from the origin what its peers have.
        return rest_s + LOOK_S - (time.time() + rest_s) % LOOK_S  # noqa: TID251

    async def _look(self, names: Collection[str], *, asks_buckets: bool) -> None:
        if asks_buckets:
            self._buckets_at = self._node.now()
        known = self.newest.keys() | self.withdrawn
        await asyncio.gather(
            *(self._follow(name, asks_buckets=asks_buckets or name not in known) for name in names)
        )
        self._ledger.wake.set()

    async def _follow(self, name: str, *, asks_buckets: bool) -> None:
        follower, troubles = self.of(name), self._ledger.troubles
        async with self._turns[follower]:
            self._latest[name] = token = object()
            try:
                found = await follower.newest(name, asks_buckets=asks_buckets)
            except MegalfsError as error:
                if self._latest.get(name) is not token:
                    return  # a later lookup may have stored a newer record, so that this one seems to go back
                last = self.newest.get(name)
                if isinstance(error, UnsureError) and error.is_starting:
                    return  # the name may be known in a moment
                if last and (isinstance(error, WithdrawnError) or not follower.trusts(name, last.key)):
                    del self.newest[name]
                self.unknown[name] = error
                troubles.say(f"{name} is not followed: {error.line}", topic=("follow", name, error.exit_code))
                return
            finally:
                self._polled.discard(name)
                if not (is_overtaken := self._latest.get(name) is not token):
                    del self._latest[name]
        if is_overtaken and (last := self.newest.get(name)) and last.record.seq > found.record.seq:
            return
        if (before := self.unknown.pop(name, None)) is not None:
            troubles.end(("follow", name, before.exit_code))
        if self.newest.get(name) != found:
            self.newest[name] = found
            self._node.names.changes.tell(found)
            self._ledger.wake.set()
