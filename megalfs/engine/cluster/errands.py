"""Runs a command's questions to its cluster on a node that does not listen. No other node need run."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Self

from megalfs.config import Settings
from megalfs.engine.names.service import NameService
from megalfs.engine.net.event_loop import run_loop
from megalfs.engine.net.threads import start_daemon, wait_for_loop
from megalfs.engine.node.local_node import node_endpoints
from megalfs.engine.node.node import PeerNode
from megalfs.engine.store.blobs import Store
from megalfs.syntax.hostport import HostPort


def run_errand[T](store: Store, settings: Settings, work: Callable[[PeerNode], Awaitable[T]]) -> T:
    """Blocks until the work has ended. It has its own thread, since the caller's may run an event loop."""

    async def run() -> T:
        node = PeerNode(store, settings, store.root.identity.load_or_create_key(), has_root=False)
        try:
            return await work(node)
        finally:
            await node.close()

    return start_daemon(lambda: run_loop(run())).result()


class SignerErrands:
    """Lets the signer of a command ask its cluster. Implements `member_signer.Outside`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def run[T](self, store: Store, work: Callable[[NameService], Awaitable[T]]) -> T:
        """Runs work on a node that does not listen."""
        return run_errand(store, self._settings, lambda node: work(node.naming))

    def own_node(self, store: Store) -> Sequence[HostPort]:
        """The addresses of the node that runs on the root, if any."""
        return node_endpoints(store.root)


class Errands:
    """As `run_errand`, for a caller that does its own work meanwhile. Its end cancels what still runs."""

    def __init__(self, store: Store, settings: Settings, *, silent: set[HostPort] | None = None) -> None:
        """
        Args:
            silent: the nodes that earlier errands have waited for in vain. These hardly wait, and update the set.
        """
        known = set() if silent is None else silent
        self._closing: Future[None] = Future()
        begun: Future[tuple[PeerNode, asyncio.AbstractEventLoop]] = Future()

        async def stay(node: PeerNode) -> None:
            node.peers.dialler.expect_silence(before := set(known))
            begun.set_result((node, asyncio.get_running_loop()))
            await asyncio.wrap_future(self._closing)
            known.difference_update(before)
            known.update(node.peers.dialler.overdue())

        self._ended = start_daemon(lambda: run_errand(store, settings, stay))
        wait([begun, self._ended], return_when=FIRST_COMPLETED)  # type: ignore[arg-type]
        if self._ended.done():
            self._ended.result()
        self.node, self._loop = begun.result()

    def start[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Runs work on the node's loop."""
        return start_daemon(lambda: wait_for_loop(self._loop, work, is_in_no_pool=True))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._closing.set_result(None)
        self._ended.result()
