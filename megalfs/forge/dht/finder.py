"""Finds keys, repositories and commits through the DHT.

The DHT only names addresses. A node there proves its key by TLS, and a repository by its owner's signed state.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.net import socks
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.relaying import at_relay, split_relayed
from megalfs.engine.protocol.remote_calls import RemoteCall
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.forge.dht.client import DhtClient
from megalfs.forge.dht.core.cards import MORE_MAX, Card, next_target
from megalfs.forge.dht.core.dht import PEERS_MAX, DhtItem, commit_target, newest_item
from megalfs.forge.dht.dht_cache import DhtCache
from megalfs.forge.dht.dht_calls import ABOUT, AtTarget, HeldRepos
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.forge.repos.core.repoid import RepoId, RepoUrl, key_hash_in
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.swarm.peers import Peers
    from megalfs.forge.bitcoin.resolver import NameResolver
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.sync import RepoSync
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

DIALS_AT_ONCE = 8
VISIT_S_MAX = 10.0
OTHERS_S = 3.0  # how long the other nodes are waited for after the first useful answer
NO_DHT = 'set dht = ["HOST:PORT"] to any node of a BitTorrent DHT, then restart the node'
_NEWEST = 10**17  # a request for the states after this number returns only the newest


class Visit(Struct, frozen=True):
    """A node that answered, with its proven key."""

    key: NodeKey
    address: HostPort
    answer: HeldRepos


Judge = Callable[[Visit], Awaitable[float | None]]
"""Takes an answer. Returns how much longer other nodes are waited for; None if the answer is useless."""


class Finder:
    """The lookups of one node."""

    def __init__(
        self,
        settings: Settings,
        peers: Peers,
        p2p: P2p,
        sync: RepoSync,
        repos: Repos,
        registry: NameResolver | None = None,
    ) -> None:
        """
        Args:
            repos: the database in which the results are recorded.
        """
        bound = p2p.options.addr
        self.is_on = bool(settings.dht) and socks.server() is None
        self.cache = DhtCache(repos.directory.parent, settings.dht, p2p.key.sha1)
        host = bound.host if bound and not (bound.is_ipv6 or is_loopback(bound.host)) else ""
        self.dht = DhtClient(settings.dht, self.cache.nodes, host=host)
        self._registry = registry
        self._peers = peers
        self._p2p = p2p
        self._sync = sync
        self._repos = repos
        self._saving = asyncio.Lock()

    async def save(self) -> None:
        """Writes known nodes and cards to the disk."""
        async with self._saving:
            await asyncio.to_thread(self.cache.save, dict(self.dht.known))

    def check_on(self) -> None:
        """Raises NotFoundError or PolicyError unless this node uses a DHT."""
        socks.direct("the DHT")
        if not self.is_on:
            raise NotFoundError("the setting dht is empty", hint=NO_DHT)

    # --- cards -----------------------------------------------------------------------------------------------

    async def read_card(self, target: bytes) -> list[DhtItem]:
        """The items of the newest card at a target, never older than one seen before. Raises TemporaryError."""
        found = (await self.dht.get(target)).items
        known = self.cache.card(target)
        card = newest_item(item for item in [*known[:1], *found] if item.key)
        if card is None:
            return []
        items, cached = [card], {item.target: item for item in known[1:]}
        while len(items) <= MORE_MAX and (more := next_target(items[-1].value)):
            item = cached.get(more) or newest_item((await self.dht.get(more)).items)
            if item is None or item.key:
                break
            items.append(item)
        self.cache.put_card(items)
        await self.save()
        return items

    def card_of(self, key: NodeKey) -> Card | None:
        """The card that was read last."""
        items = self.cache.card(key.sha1)
        return Card.parse([item.value for item in items]) if items else None

    async def key_of(self, key_hash: bytes) -> NodeKey:
        """The key with a SHA-1. From then on URLs may name it by that hash.

        Raises:
            NotFoundError: this node does not know the key, and the DHT has no card of it.
            MegalfsError: the DHT cannot be asked.
        """
        own = self._p2p.key
        key = own if own.sha1 == key_hash else await asyncio.to_thread(self._repos.nodes.key_with, key_hash)
        if key is None:
            socks.direct("the DHT")
            if not self.is_on:
                raise NotFoundError(f"no key with the SHA-1 {key_hash.hex()} is known here", hint=NO_DHT)
            if not (items := await self.read_card(key_hash)):
                raise NotFoundError(
                    f"the DHT has no key with the SHA-1 {key_hash.hex()}",
                    hint="its owner publishes it with: megalfs repo relay add dht",
                )
            key = NodeKey(items[0].key)
            await asyncio.to_thread(self._repos.nodes.put_key, key)
        return key

    async def parse_url(self, text: str, say: Callable[[str], None] = log.info) -> RepoUrl:
        """Parses a URL in which a name or a SHA-1 may replace the key. Raises as `key_of` and `NameResolver.learn`."""
        if self._registry is not None:
            await self._registry.learn(text, say, self.key_of)
        if key_hash := key_hash_in(text):
            text = text.replace(key_hash, (await self.key_of(bytes.fromhex(key_hash))).peer_id, 1)
        return self._repos.nodes.parse_url(text)

    # --- nodes -----------------------------------------------------------------------------------------------

    async def locate(self, key: NodeKey, name: str | None) -> bool:
        """Finds a key's node, and the nodes with a copy of one of its repositories. The name is not sent to any.

        Args:
            name: the repository's name or id; None if only the key's own node will do.

        Returns:
            Whether the key's own node answered.

        Raises:
            TemporaryError: the DHT does not answer.
        """
        target, is_reached = key.sha1, False

        async def judge(visit: Visit) -> float | None:
            nonlocal is_reached
            if visit.key == key:
                is_reached = True
                await asyncio.to_thread(self._repos.nodes.put_address, key, visit.address)
            states = await self.states_in(visit, target, name) if name else []
            own = [
                each for each in states if each.state.creator == key and not await self._is_old(each.state)
            ]
            for signed in own:
                await asyncio.shield(self._sync.found(signed, visit.key))
            return 0.0 if visit.key == key else OTHERS_S if own else None

        card = asyncio.create_task(self.card_addresses(target))
        try:
            await self.visit(ABOUT, [AtTarget(target)], judge, also=asyncio.shield(card))
            await asyncio.wait([card], timeout=OTHERS_S)  # the user is shown the card
        finally:
            card.cancel()
        return is_reached

    async def _is_old(self, state: RepoState) -> bool:
        known = await asyncio.to_thread(self._repos.states.newest, state.repo)
        return any(each.state.seq > state.seq for each in known)

    async def card_addresses(self, target: bytes) -> Sequence[HostPort]:
        """The addresses on the card at a target."""
        with suppress(MegalfsError):
            if items := await self.read_card(target):
                return Card.parse([items[0].value]).addresses
        return ()

    async def states_in(self, visit: Visit, target: bytes, name: str | None = None) -> list[SignedState]:
        """The verified states in an `about` answer that belong at the target. `name` filters them."""
        found = []
        for held in visit.answer.repos:
            repo = RepoId(held.repo)
            if name in {None, held.name, str(repo)}:
                if held.state:
                    signed = SignedState.parse(held.state, repo=repo)
                else:
                    signed = (await self._sync.transfer.ask_states(visit.key, repo, _NEWEST))[-1]
                if name in {None, signed.state.name, str(repo)} and belongs_at(signed.state, target):
                    found.append(signed)
        return found

    async def visit(
        self,
        service: RemoteCall[AtTarget, HeldRepos],
        questions: Sequence[AtTarget],
        judge: Judge,
        *,
        also: Awaitable[Sequence[HostPort]] | None = None,
    ) -> None:
        """Asks the nodes announced at each question's target, 8 at a time, until `judge` is satisfied or none is left.

        Args:
            also: more addresses for the first question.

        Raises:
            TemporaryError: the DHT does not answer.
        """
        asked: set[HostPort] = set()
        turns, failures = asyncio.Semaphore(DIALS_AT_ONCE), list[MegalfsError]()

        async def ask(address: HostPort, question: AtTarget) -> None:
            try:
                async with turns, asyncio.timeout(VISIT_S_MAX):
                    visit = await self._ask(address, service, question)
                    wait_s = await judge(visit)
            except (MegalfsError, TimeoutError) as error:
                log.debug("%s, found in the DHT: %s", address, error)
                return
            if wait_s is not None and not deadline.expired():
                deadline.reschedule(
                    min(asyncio.get_running_loop().time() + wait_s, deadline.when() or float("inf"))
                )
            if not split_relayed(address):
                await ask_all((at_relay(address, NodeKey(raw)) for raw in visit.answer.waiting), question)

        async def ask_all(addresses: Iterable[HostPort], question: AtTarget) -> None:
            # The limit leaves room for the card's addresses and for nodes at relays.
            new = [each for each in addresses if each not in asked][: 2 * PEERS_MAX - len(asked)]
            asked.update(new)
            await asyncio.gather(*(ask(address, question) for address in new))

        async def search(addresses: Awaitable[Sequence[HostPort]], question: AtTarget) -> None:
            try:
                await ask_all(await addresses, question)
            except MegalfsError as error:
                failures.append(error)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                more = [search(also, questions[0])] if also is not None else []
                await asyncio.gather(
                    *more, *(search(self.dht.peers(each.target), each) for each in questions)
                )
        await self.save()
        if len(failures) == len(questions):
            raise failures[0]

    async def _ask(
        self, address: HostPort, service: RemoteCall[AtTarget, HeldRepos], question: AtTarget
    ) -> Visit:
        key = (await self._peers.connect(address.host, address.port)).key
        self._p2p.remember(key, address)
        return Visit(key, address, await self._peers.calls.ask(address, service, question))


def belongs_at(state: RepoState, target: bytes) -> bool:
    """Whether a target is the hash of an open repository's owner, its first commit, or one of its refs."""
    commits = (state.root, *state.refs.values())
    return not state.readers and (target == state.creator.sha1 or target in map(commit_target, commits))
