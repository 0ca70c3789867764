"""Passes the operator's orders between members. Each member keeps a request open at its trackers and peers.

Dropping a name drops its channels too, and a kept channel stands for its ordered main name. A command fails unless
a member has taken its order. Each machine obeys `gc --on` once.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.names.outsiders import forget_outsiders
from megalfs.engine.net.peer.cluster import (
    SECRETS_MAX,
    fingerprint,
    has_ended,
    secret_ended_error,
    still_valid,
)
from megalfs.engine.net.tasks import Tasks, jittered, repeat, wait_at_most
from megalfs.engine.protocol.orders import ENDED, ORDERS, RESERVE, SWAPS_MAX, Ended, Order, OrderBook, Swap
from megalfs.engine.store.operator import operator_of
from megalfs.engine.store.order_file import read_orders, store_orders
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import Asker
from megalfs.errors import ConfigError, MegalfsError, NotAuthorisedError, NotFoundError, RemoteProtocolError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.names.stand_ins import StandIns
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.peers import Peers
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

HELD_S = 25.0
LOOK_S = 4.0  # between tries at a member that has failed
REST_S = 0.05


class Orders:
    """The book of one member. Use it on the event loop.

    Attributes:
        listeners: called after each change of the book.
    """

    def __init__(
        self, store: Store, settings: Settings, operator: NodeKey, peers: Peers, stand_ins: StandIns
    ) -> None:
        self.book = OrderBook(operator)
        self.listeners: list[Callable[[], None]] = []
        self._store = store
        self._root = store.root
        self._asked_with = b""  # the newest secret that a member with the same book has proven
        self._has_agreed = False  # with another member, on the whole book
        self._settings = settings
        self._peers = peers
        self._stand_ins = stand_ins
        self._tasks = Tasks()
        self._changed = asyncio.Event()  # set and replaced at each change
        self._storing = asyncio.Lock()
        self._loading: asyncio.Task[None] | None = None
        self._refreshing: asyncio.Task[None] | None = None
        self._confirming: asyncio.Task[object] | None = None
        self._watches: dict[HostPort, asyncio.Task[None]] = {}
        peers.calls.serve(ORDERS, self._answer)
        peers.calls.serve(ENDED, self._tell_ended)

    @property
    def is_removed(self) -> bool:
        """Whether the operator has ended all secrets of this machine."""
        return has_ended(self._peers.cluster.secrets, self.book.ended_secrets)

    @property
    def may_accept_outsiders(self) -> bool:
        """Whether this node has an old secret, and no member has told it yet whether that one has ended."""
        secrets = self._peers.cluster.secrets
        return len(secrets) > 1 and self._asked_with != secrets[0]

    def use_secrets(self, known: Sequence[bytes]) -> None:
        """Changes the node's secrets, except for those that have ended. With a new one, it asks for orders at once."""
        before, now = set(self._peers.cluster.secrets), still_valid(known, self.book.ended_secrets)
        self._peers.use_secrets(now)
        if given_up := before.difference(now):
            try:  # on the loop, so that the node tells nobody of those records meanwhile
                forget_outsiders(self._store, read_orders(self._root, self.book), given_up)
            except MegalfsError as error:
                log.warning("cannot forget the versions of removed machines: %s", error.line)
        for endpoint in self._watches if not before.issuperset(now) else ():
            self._watches[endpoint].cancel()
            self._start_watch(endpoint)

    async def refresh(self) -> None:
        """Returns once this node has asked for the present orders, whether or not a member has answered."""
        self._refreshing = self._refreshing or self._tasks.start(self._refresh())
        await asyncio.shield(self._refreshing)

    async def _refresh(self) -> None:
        await self._load()
        await self._swap_with_all([], self.book)

    async def confirm(self) -> None:
        """Asks for the present orders at each call, until a member has answered. A silent one is hardly awaited."""
        await self._load()
        if self._has_agreed:
            return
        if self._confirming is None or self._confirming.done():
            ask = partial(self._swap, book=self.book)
            self._confirming = self._tasks.start(
                ask_all(self._peers, self._endpoints(), ask, is_optional=True)
            )
        await asyncio.shield(self._confirming)

    async def _load(self) -> None:
        async def load() -> None:
            self._set(await asyncio.to_thread(read_orders, self._root, self.book))

        self._loading = self._loading or self._tasks.start(load())
        await asyncio.shield(self._loading)

    async def give(
        self, private: SigningKey, orders: Iterable[Order], own_node: Sequence[HostPort]
    ) -> dict[HostPort, MegalfsError | None]:
        """Signs orders, and hands them to members. Returns each one's error. They count only if a member takes them."""
        await self.refresh()
        book = self.book.with_new(private, orders, now=time.time())  # noqa: TID251 - read on other machines
        return await self._swap_with_all(own_node, book)

    async def decree(
        self, private: SigningKey, orders: Iterable[Order], own_node: Sequence[HostPort]
    ) -> None:
        """As `give`, but the orders count even if no member runs. This root's next node passes them on."""
        await self.refresh()
        await self._adopt(self.book.with_new(private, orders, now=time.time()).lines)  # noqa: TID251 - as in `give`
        await self._swap_with_all(own_node, self.book)

    async def _reserve_own_owners(self) -> None:
        """The `hub_owners` of an operator's node hold on all members."""
        wanted = [Order(RESERVE, each) for each in self._settings.hub_owners]
        with suppress(ConfigError):  # each command that needs the key reports its fault
            if not all(map(self.book.decides, wanted)) and (private := operator_of(self._settings)):
                await self.refresh()
                await self.decree(private, [each for each in wanted if not self.book.decides(each)], ())

    async def run(self) -> None:
        """Follows the orders until it is cancelled."""
        await self._load()
        await self._reserve_own_owners()
        await repeat(self._watch_all, LOOK_S)

    async def close(self) -> None:
        """Ends all requests."""
        await self._tasks.close()

    def _endpoints(self) -> list[HostPort]:
        return [*map(endpoint_of, self._settings.trackers), *self._settings.peers]

    async def _swap_with_all(
        self, more: Sequence[HostPort], book: OrderBook
    ) -> dict[HostPort, MegalfsError | None]:
        ask = partial(ask_all, self._peers, ask=partial(self._swap, book=book), is_optional=book is self.book)
        results = await ask([*self._endpoints(), *more])
        answers = [results.get(endpoint_of(each)) for each in self._settings.trackers]
        is_cut_off = bool(answers) and all(each is not None and each.is_retryable for each in answers)
        return results | await ask(await self._stand_ins.members(is_cut_off=is_cut_off))

    async def _watch_all(self) -> None:
        endpoints = {*self._endpoints(), *await self._stand_ins.members()}
        for endpoint in self._watches.keys() - endpoints:
            self._watches.pop(endpoint).cancel()
        for endpoint in endpoints - self._watches.keys():
            self._start_watch(endpoint)

    def _start_watch(self, endpoint: HostPort) -> None:
        self._watches[endpoint] = self._tasks.start(repeat(partial(self._watch, endpoint), REST_S))

    async def _watch(self, endpoint: HostPort) -> float | None:
        """One open request. It ends when either book changes."""
        changed = self._tasks.start(self._changed.wait())
        swap = asyncio.create_task(self._swap(endpoint, book=self.book, waits=True))
        try:
            await asyncio.wait({swap, changed}, return_when=asyncio.FIRST_COMPLETED)
            if swap.done():
                swap.result()
        except MegalfsError as error:
            log.debug("no orders from %s: %s", endpoint, error)
            return jittered(LOOK_S if error.is_retryable else HELD_S)
        finally:
            swap.cancel()
            changed.cancel()
        return None

    async def _swap(self, endpoint: HostPort, *, book: OrderBook, waits: bool = False) -> None:
        """Returns when a member has the same book."""
        session = await self._peers.connect(endpoint.host, endpoint.port)
        if not self._peers.cluster.has(session.key):
            await self._ask_if_ended(session)
            raise NotAuthorisedError(f"{endpoint} is not a member of this cluster")
        (request := book.swap()).waits = waits and not (
            self.may_accept_outsiders and self._is_new(session.key)
        )
        for _ in range(SWAPS_MAX):
            answer = await self._peers.calls.ask_session(
                session, ORDERS, request, held_s=HELD_S if request.waits else 0
            )
            if answer.orders:
                book = await asyncio.to_thread(book.merged, answer.orders)
            if answer.digest == book.digest:
                if book is not self.book:
                    await self._adopt(book.lines)
                return self._note_agreement(session.key)
            request = book.swap(answer)
        raise RemoteProtocolError(f"{endpoint} does not take the orders")

    async def _ask_if_ended(self, session: Session) -> None:
        """Finds out why a node is no member. Only the operator's signature proves that this machine is at fault."""
        if self.is_removed:
            return
        question = Ended(list(map(fingerprint, self._peers.cluster.secrets[:SECRETS_MAX])))
        with suppress(NotFoundError):  # it has no operator
            await self._adopt((await self._peers.calls.ask_session(session, ENDED, question)).orders)
        if has_ended(self._peers.cluster.secrets, self.book.ended_secrets):
            log.warning("%s", secret_ended_error().line)

    async def _tell_ended(self, _: Asker, question: Ended) -> Ended:
        await self._load()
        return Ended(orders=self.book.lines_ending(question.fingerprints))

    def _is_new(self, key: NodeKey) -> bool:
        """Whether a member has proven the newest secret."""
        return fingerprint(self._peers.cluster.secrets[0]) in self._peers.cluster.proven_by(key)

    def _note_agreement(self, key: NodeKey) -> None:
        self._has_agreed = True
        if self._is_new(key):
            self._asked_with = self._peers.cluster.secrets[0]

    async def _answer(self, asker: Asker, heard: Swap) -> Swap:
        if heard.operator != self.book.operator.raw:
            raise NotFoundError("this member has another operator_key")
        await self._load()
        if heard.orders:
            await self._adopt(heard.orders)
        if heard.digest == self.book.digest:
            self._note_agreement(asker.key)
            if heard.waits:
                await wait_at_most(jittered(HELD_S), self._changed)
        return self.book.swap(heard)

    async def _adopt(self, lines: Sequence[bytes]) -> None:
        """Stores new orders before it obeys them, since the owners of names are read from the root."""
        async with self._storing:
            if (book := await asyncio.to_thread(self.book.merged, lines)) is self.book:
                return
            try:
                if not self._root.is_read_only:
                    await asyncio.to_thread(store_orders, self._root, book)
            except MegalfsError as error:  # a full disk must not stop an order that frees space
                log.warning("cannot store the operator's orders: %s", error.line)
            self._set(book)

    def _set(self, book: OrderBook) -> None:
        if book is not self.book:
            self.book, changed, self._changed = book, self._changed, asyncio.Event()
            changed.set()
            self.use_secrets(self._peers.cluster.secrets)
            for listener in self.listeners:
                listener()
