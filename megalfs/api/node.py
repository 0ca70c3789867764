"""`megalfs.Node`: a node in a thread of the calling program."""

import asyncio
import atexit
import logging
import os
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING, Self

from megalfs.api.arguments import (
    Texts,
    listed,
    listed_keys,
    open_store,
    path_of,
    readers_of,
    root_of,
    settings_with,
)
from megalfs.api.loops import post
from megalfs.api.publishing import publish, size_to_publish
from megalfs.config.loading import unknown_variable_warnings
from megalfs.engine.net.event_loop import run_loop
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.node.control import SeedOptions, hand_over
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.publish.scan import Allowed
from megalfs.engine.store.root import Root
from megalfs.errors import UsageError
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.api import NodeInfo
    from megalfs.engine.node.node import ServiceFactory

log = logging.getLogger(__name__)


class Node:
    """Serves files until it is closed; as `megalfs seed`.

        with megalfs.Node("weights/") as node:
            print(node.links[0])

    Use `start` and `close` where `with` is impossible, such as across several cells of a notebook.

    If another process runs a node on this root, that node serves the files, and `close` leaves it running.

    Attributes:
        links: the link to pull, for each path.
        address: the `HOST:PORT` that peers dial.
        key: `did:key:...` of this node.
    """

    def __init__(
        self,
        *paths: str | os.PathLike[str],
        tracker: Texts = (),
        exclude: Texts = (),
        follow_links: bool = False,
        reader: Texts = (),
        discover: bool | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        limit_up: float | str | None = None,
        limit_down: float | str | None = None,
        root: str | os.PathLike[str] | None = None,
    ) -> None:
        """
        Args:
            paths: published first. Outside the cluster, the node serves only these, and later publications.
            reader: the only keys that may read `paths`, as for `publish`.
            listen: `HOST:PORT`; None: all interfaces, and the first port from 7427 on that is free.

        Raises:
            ConfigError: a value that cannot be read.
        """
        self.links: list[str] = []
        self.address = self.key = ""
        self._paths = [path_of(path) for path in paths]
        self._exclude = listed(exclude)
        self._allowed = Allowed(links=follow_links)
        self._reader = listed_keys(reader)
        self._readers = readers_of(self._reader, root)
        if self._reader and not paths:
            raise UsageError("reader needs a path")
        given = {
            "trackers": listed(tracker) or None, "discover": discover, "listen": listen,
            "advertise": advertise, "limit_up": limit_up, "limit_down": limit_down,
        }  # fmt: skip
        self._settings = settings_with(**given)
        self._given = {name for name, value in given.items() if value is not None}
        self._root = root
        self._thread: threading.Thread | None = None
        self._closing: Future[None] = Future()  # unlike an event of the loop, it exists before the thread

    def start(self) -> Self:
        """Returns when every path is published and served.

        Raises:
            BusyError: the port is taken, or the node that already runs cannot obey the options.
            MegalfsError: a path cannot be published.
        """
        if self._thread is not None:
            return self
        for line in unknown_variable_warnings(os.environ):
            log.warning("%s", line)
        root = Root.open(root_of(self._root), create=True)
        running = root.processes.read_node()
        if running is None or running.owner == root.owner() or "listen" in self._given:
            info = self._start_own()
            published, listen = list(info.blobs), str(HostPort(info.host, info.port))
            running = next((each for each in root.processes.read_nodes() if each.listen == listen), None)
        else:
            for path in self._paths:
                size_to_publish(
                    path, self._exclude, self._allowed, self._root
                )  # a bad path must not change the node
            for line in hand_over(root, running, SeedOptions.of(self._settings, self._given)):
                log.warning("%s", line)
            published = [
                publish(
                    path,
                    exclude=self._exclude,
                    follow_links=self._allowed.links,
                    reader=self._reader,
                    root=self._root,
                )
                for path in self._paths
            ]
        self.links = [str(each.link) for each in published]
        self.address, self.key = (
            str(own_addresses(root, self._settings, running)[0]),
            str(root.identity.public_key()),
        )
        return self

    def _start_own(self) -> NodeInfo:
        ready: Future[NodeInfo] = Future()
        self._closing = Future()
        self._thread = threading.Thread(target=self._serve, args=(ready,), name="megalfs-node", daemon=True)
        self._thread.start()
        atexit.register(self.close)
        try:
            return ready.result()
        except BaseException:
            self.close()
            raise

    def _services(self) -> list[ServiceFactory]:
        from megalfs.lfs.service import git_services

        return list(git_services())

    def _serve(self, ready: Future[NodeInfo]) -> None:
        from megalfs.engine.api import PULL_PORTS, run_node

        async def serve() -> None:
            loop, stop = asyncio.get_running_loop(), asyncio.Event()
            self._closing.add_done_callback(lambda _: post(loop, stop.set))
            await run_node(
                store=store,
                settings=self._settings,
                paths=self._paths,
                exclude=self._exclude,
                allowed=self._allowed,
                readers=self._readers,
                listen=self._settings.listen or HostPort("0.0.0.0", 0),  # noqa: S104 - to be reached
                ports=None if self._settings.listen else PULL_PORTS,
                on_ready=ready.set_result,
                stop=stop,
                services=self._services(),
            )

        try:
            with open_store(self._root) as store:
                run_loop(serve())
        except BaseException as error:
            if ready.done():
                log.exception("the node ended")
            else:
                ready.set_exception(error)

    def close(self) -> None:
        """Ends the running uploads, and returns when the node has stopped. A second call does nothing."""
        atexit.unregister(self.close)
        if self._thread is not None:
            self._closing.cancel()
            self._thread.join()
            self._thread = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        try:
            return await StopSignal().run(self.start)
        except asyncio.CancelledError:
            await StopSignal().run(self.close)
            raise

    async def __aexit__(self, *_error: object) -> None:
        await StopSignal().run(self.close)
