"""Keeps a node's entries in the DHT current, and answers the nodes that find it there.

All entries are derived from the disk, so a node that crashed publishes them when it starts again.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import for_asker
from megalfs.errors import MegalfsError, PolicyError, TemporaryError
from megalfs.forge.dht import dht_calls as calls
from megalfs.forge.dht.core.cards import Card
from megalfs.forge.dht.core.dht import (
    ANNOUNCE_S,
    STORE_S,
    TARGETS_MAX,
    DhtItem,
    Renewals,
    next_item,
    target_of,
)
from megalfs.forge.dht.dht_calls import AnnounceFor, AtTarget, HeldRepo, HeldRepos
from megalfs.forge.dht.dht_listing import Listed, chosen_targets, in_turns, listing, open_states
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.swarm.calls import Asker
    from megalfs.forge.dht.finder import Finder
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

SETTLE_S = 5.0  # changes that follow each other are published together
WRITES_AT_ONCE = 4
STATES_BYTES_MAX = 768 << 10  # of one answer


class DhtPublisher:
    """Publishes this node's card, the cards of keys whose repositories it keeps, and its announcements."""

    def __init__(self, node: PeerNode, repos: Repos, p2p: P2p, finder: Finder) -> None:
        self._node = node
        self._repos = repos
        self._p2p = p2p
        self._finder = finder
        self._listed: list[Listed] = []
        self._by_target: dict[bytes, list[Listed]] = {}
        self._targets: list[bytes] = []
        self._guests: dict[NodeKey, tuple[bytes, ...]] = {}  # the targets of nodes that wait here
        self._card: list[bytes] = []
        self._own_card, self._other_cards = Renewals(STORE_S), Renewals(STORE_S)
        self._announcements, self._relays = Renewals(ANNOUNCE_S), Renewals(ANNOUNCE_S)
        self._problems: dict[Renewals, str] = {}
        self._is_busy = True
        self._changed = asyncio.Event()
        self._has_run = False
        self._tasks = Tasks()
        node.calls.serve(calls.ABOUT, self._about)
        node.calls.serve(calls.COMMITS, self._commits)
        node.calls.serve(calls.ANNOUNCE_FOR, self._announce_for)
        node.reached.listeners.append(self._moved)

    @property
    def is_on(self) -> bool:
        """Whether the settings allow publishing. `allow_keys` may change while the node runs."""
        return self._finder.is_on and not self._node.settings.allow_keys

    def start(self) -> None:
        """Begins to publish, if the settings allow it."""
        if self._finder.is_on:
            self._tasks.keep_running(self._run)

    async def close(self) -> None:
        """Stops. The entries expire by themselves."""
        await self._tasks.close()

    def wake(self) -> None:
        """Repositories or mirrors changed."""
        self._is_busy = True
        self._changed.set()

    def _moved(self) -> None:
        """This node's addresses have changed, so all announcements are due."""
        self._announcements, self._relays, self._problems = Renewals(ANNOUNCE_S), Renewals(ANNOUNCE_S), {}
        self.wake()

    @property
    def problem(self) -> str:
        """Why the entries are not current; empty if they are."""
        try:
            self._finder.check_on()
        except MegalfsError as error:
            return f"not published: {error}"
        if not self.is_on:
            return "not published: the setting allow_keys is set"
        return next(filter(None, self._problems.values()), "being published" if self._is_busy else "")

    def left_out(self) -> dict[str, int]:
        """For each published repository, how many of its targets are beyond this node's limit."""
        chosen = set(self._targets)
        return {str(each.repo): len(each.targets - chosen) for each in self._listed}

    # --- publishing ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        await self._node.reached.settle()
        await repeat(self._publish, lambda: self._node.settings.sync_interval_s, wake=self._changed)

    async def _publish(self) -> float | None:
        """Writes the entries that are due. Returns the seconds until the next one is."""
        if not self.is_on:
            self._listed = []
            return None
        if self._is_busy and self._has_run:  # changes come in bursts
            await asyncio.sleep(min(SETTLE_S, self._node.settings.sync_interval_s))
            self._changed.clear()
        self._has_run = True
        try:
            await self._plan()
            while self.is_on and await self._write_due() and not self._changed.is_set():
                pass
        except MegalfsError as error:
            log.warning("the DHT: %s", error)
            self._changed.set()
        await self._finder.save()
        self._is_busy = self._changed.is_set()
        return min(renewals.pause_s(self._node.now()) for renewals, _ in self._jobs())

    async def _plan(self) -> None:
        """Derives the wanted entries from the disk."""
        own, settings, reached = self._p2p.key, self._node.settings, self._node.reached
        owners = await asyncio.to_thread(
            lambda: {signed.state.creator for _, signed in open_states(self._repos)}
        )
        self._listed = await asyncio.to_thread(listing, self._repos, own, self._finder.card_of)
        self._other_cards.want(key.raw for key in sorted(owners - {own}))
        self._by_target = {}
        for each in self._listed:
            for target in each.targets:
                self._by_target.setdefault(target, []).append(each)

        states = [
            each.signed.state for each in self._listed if each.signed and each.signed.state.creator == own
        ]
        card = (
            Card.of(self._p2p.options.alias, settings.email, self._p2p.own_addresses(), states)
            if states
            else Card()
        )
        self._card = card.encode()
        is_to_be_emptied = self._finder.card_of(own) not in (None, Card())
        self._own_card.want(self._card[:1] if states or is_to_be_emptied else ())

        before, self._targets = self._targets, chosen_targets(self._listed)
        if before != self._targets:
            self._relays.want(())
        self._relays.want(str(relay).encode() for relay in reached.relays if before or self._targets)
        self._guests = {
            key: targets for key, targets in self._guests.items() if self._node.relay.is_waiting(key)
        }
        is_dialled = not reached.relays or reached.addresses != reached.relayed
        wanted = [*self._targets, *in_turns(list(self._guests.values()))] if is_dialled else []
        self._announcements.want(list(dict.fromkeys(wanted))[:TARGETS_MAX])

    def _jobs(self) -> list[tuple[Renewals, Callable[[bytes], Awaitable[bool]]]]:
        return [
            (self._own_card, self._store_own_card),
            (self._relays, self._ask_relay),
            (self._announcements, self._announce),
            (self._other_cards, self._store_card_of),
        ]

    async def _write_due(self) -> bool:
        """Writes a few due entries of each kind. Returns whether there were any."""

        async def write(renewals: Renewals, job: Callable[[bytes], Awaitable[bool]], entry: bytes) -> None:
            try:
                is_ok, problem = await job(entry), ""
            except MegalfsError as error:
                is_ok, problem = False, str(error)
                if problem not in self._problems.values():
                    log.warning("%s", problem)
            renewals.done(self._node.now(), entry, is_ok=is_ok)
            is_unsolved = not problem and renewals is self._announcements and renewals.is_failing
            if renewals in dict(self._jobs()) and not is_unsolved:
                self._problems[renewals] = problem

        due = [
            write(renewals, job, entry)
            for renewals, job in self._jobs()
            for entry in renewals.due(self._node.now())[:WRITES_AT_ONCE]
        ]
        return bool(await asyncio.gather(*due))

    async def _store_own_card(self, value: bytes) -> bool:
        finder, target = self._finder, self._p2p.key.sha1
        more = [DhtItem(each) for each in self._card[1:]]
        for item in more:  # first, so that no card names a missing item
            await finder.dht.put(item)
        search = await finder.dht.get(target)
        card = next_item(self._node.key, value, [*finder.cache.card(target)[:1], *search.items])
        await finder.dht.put(card, search)
        finder.cache.put_card([card, *more])
        log.info("card %d is in the DHT", card.seq)
        return True

    async def _store_card_of(self, raw: bytes) -> bool:
        """Keeps an owner's card alive with the owner's signature, and follows the changes that it shows."""
        finder, key = self._finder, NodeKey(raw)
        before = finder.card_of(key)
        items = await finder.read_card(target_of(raw))
        for item in reversed(items):
            await finder.dht.put(item)
        card = finder.card_of(key)
        if card != before:
            self.wake()
        for state in [
            each.signed.state for each in self._listed if each.signed and each.signed.state.creator == key
        ]:
            if card and not {*card.repos.get(state.name, {}).values()} <= {*state.refs.values()}:
                await finder.locate(key, str(state.repo))
        return bool(items)

    async def _announce(self, target: bytes) -> bool:
        await self._finder.dht.announce(target, self._node.link_port)
        return True

    async def _ask_relay(self, entry: bytes) -> bool:
        relay = HostPort.parse(entry.decode())
        try:
            await self._node.calls.ask(relay, calls.ANNOUNCE_FOR, AnnounceFor(tuple(self._targets)))
        except MegalfsError as error:
            raise TemporaryError(
                f"the relay {relay} does not announce this node's commits: {error}"
            ) from error
        return True

    # --- answering -------------------------------------------------------------------------------------------

    async def _announce_for(self, asker: Asker, wanted: AnnounceFor) -> AnnounceFor:
        if not self.is_on:
            raise PolicyError("it does not use a DHT")
        if not self._node.relay.is_waiting(asker.key):
            raise PolicyError("it announces only for nodes that use it as their relay")
        if self._guests.get(asker.key) != wanted.targets:
            self._guests[asker.key] = wanted.targets
            self.wake()
        return AnnounceFor()

    async def _about(self, _: Asker, wanted: AtTarget) -> HeldRepos:
        held, room = [], STATES_BYTES_MAX
        for each in await self._listed_at(wanted.target):
            if each.signed is not None:
                state = each.signed.encode() if room > 0 else b""
                room -= len(state)
                held.append(HeldRepo(each.repo.digest, each.signed.state.name, state if room >= 0 else b""))
        return HeldRepos(tuple(held), self._waiting_at(wanted.target))

    async def _commits(self, _: Asker, wanted: AtTarget) -> HeldRepos:
        """Answers with the one repository that has most of the wanted ids."""
        held = [
            HeldRepo(
                each.repo.digest,
                commits=tuple({*each.heads, *each.tags}.intersection(wanted.commits)),
                heads=each.heads[: calls.HEADS_MAX],
            )
            for each in await self._listed_at(wanted.target)
        ]
        held.sort(key=lambda each: -len(each.commits))
        return HeldRepos(tuple(held[:1]), self._waiting_at(wanted.target))

    async def _listed_at(self, target: bytes) -> list[Listed]:
        """Checks access again: a repository may have become private since the last plan."""
        found, may_read = (
            self._by_target.get(target, [])[: calls.REPOS_MAX],
            partial(self._repos.access.may_read, None),
        )
        return await for_asker(lambda: [each for each in found if may_read(each.repo)])

    def _waiting_at(self, target: bytes) -> tuple[bytes, ...]:
        keys = [
            key.raw
            for key, targets in self._guests.items()
            if target in targets and self._node.relay.is_waiting(key)
        ]
        keys.sort(key=lambda raw: target_of(raw) != target)
        return tuple(keys[: calls.WAITING_MAX])
