"""A node for one command that needs the DHT while no node runs. It publishes nothing and keeps no copy."""

import asyncio
import logging
import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.net.event_loop import run_loop
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.forge.repos.p2p import P2pOptions
from megalfs.forge.repos.table import Repos
from megalfs.remotes.helper_protocol import SOCKET_NAME
from megalfs.remotes.service import RepoLayer
from megalfs.syntax.hostport import HostPort

_LOOPBACK = HostPort("127.0.0.1", 0)


@contextmanager
def temporary_node(home: Path, settings: Settings) -> Iterator[Path]:
    """Runs a node in a thread, on a temporary root, and yields the path of its socket.

    Args:
        home: the user's root. The node uses its key and names, and records there the addresses that it finds.
    """
    logging.getLogger("megalfs").addHandler(logging.NullHandler())
    root = Root.open(home, create=True)
    key = root.identity.load_key() or SigningKey(secrets.token_bytes(32))
    own = Settings(
        dht=settings.dht,
        cluster_secret=settings.cluster_secret,
        discover=False,
        durable=False,
        sync_lfs_bytes_max=0,
        limit_down=settings.limit_down,
        bitcoin=settings.bitcoin,
        bitcoin_cookie=settings.bitcoin_cookie,
        names_from=settings.names_from,
    )
    started, stopped = Future[None](), Future[None]()

    async def run(store: Store, repos: Repos) -> None:
        try:
            layer = partial(RepoLayer, options=P2pOptions(addr=_LOOPBACK), home=repos)
            node = PeerNode(store, own, key, services=[layer])
            await node.start(_LOOPBACK, http=http_server)
        except Exception as error:  # noqa: BLE001 - raised in the calling thread
            started.set_exception(error)
            return
        started.set_result(None)
        await asyncio.wrap_future(stopped)
        await node.close()

    with (
        TemporaryDirectory(prefix="megalfs-", ignore_cleanup_errors=True) as directory,
        Store(Root.open(Path(directory).resolve(), create=True)) as store,
        closing(Repos(root)) as repos,
    ):
        thread = threading.Thread(target=run_loop, args=(run(store, repos),), daemon=True)
        thread.start()
        try:
            started.result()
            yield store.root.local / SOCKET_NAME
        finally:
            stopped.set_result(None)
            thread.join()
