"""Finds further paths to the members of a cluster, and reaches a node on them when its first address is dead.

The side that dialled a session asks the peer for its addresses. It then dials each path as a session of its own, so the
peer proves its key there, and both ends apply `plain_networks` to it. `Peers` merges the two sessions.

A path with less than 15 % of the best one's rate is left out for a minute, and a dead one is noticed within 4 s. A
session has at most 16 paths, all IPv4 or all IPv6, without bridges of containers and link-local addresses. There is
no further path with `socks` or a relay, or if `listen` is unset and `advertise` names one address. `plain_networks`
applies to each path.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Annotated, Any

from msgspec import Meta, Struct

from megalfs.engine.net import socks
from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.peer.dial import NEXT_ADDRESS_S
from megalfs.engine.net.peer.paths import PATHS_MAX, Path, further_ends
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.swarm.calls import Asker, Calls
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

HOSTS_MAX = 4 * PATHS_MAX
REMEMBERED_MAX = 1000  # addresses whose other paths are kept after their session

Via = tuple[Path, NodeKey]
"""A path to dial in place of an address, and the key that must answer there."""


class _Question(Struct, frozen=True):
    pass


class _Addresses(Struct, frozen=True):
    hosts: Annotated[list[Annotated[str, Meta(max_length=45)]], Meta(max_length=HOSTS_MAX)]


ADDRESSES = RemoteCall("addresses", _Question, _Addresses, Callers.MEMBERS)


class Paths:
    """The search for paths of one node. Use it on the event loop."""

    def __init__(
        self,
        calls: Calls,
        cluster: Cluster,
        tasks: Tasks,
        *,
        own_hosts: Callable[[], list[str]],
        dial: Callable[[str, int, Via | None], Coroutine[Any, Any, Session]],
    ) -> None:
        """
        Args:
            own_hosts: the addresses that lanes may use. Blocks.
            dial: opens a session with a host and a port.
        """
        self._calls = calls
        self._cluster = cluster
        self._tasks = tasks
        self._own_hosts = own_hosts
        self._dial = dial
        self._remembered: dict[tuple[str, int], list[Via]] = {}
        calls.serve(ADDRESSES, self._answer)

    async def _answer(self, asker: Asker, _: _Question) -> _Addresses:
        is_hidden = socks.server() or not asker.host
        return _Addresses([] if is_hidden else (await for_asker(self._own_hosts))[:HOSTS_MAX])

    def search(self, session: Session) -> None:
        """Looks for further paths in the background, if we have dialled a member directly."""
        if (
            session.is_dialer
            and session.takes_paths
            and self._cluster.has(session.key)
            and not socks.server()
        ):
            self._tasks.start(self._search(session))

    async def _search(self, session: Session) -> None:
        try:
            theirs = (await self._calls.ask_session(session, ADDRESSES, _Question())).hosts
        except MegalfsError as error:
            log.debug("peer %s names no addresses: %s", session.name, error)
            return
        found = await asyncio.to_thread(
            lambda: further_ends(session.paths[0].ends, ours=self._own_hosts(), theirs=theirs)
        )
        for ends in set(found) - {path.ends for path in session.paths}:
            self._tasks.start(self._try(session, Path(*ends, session.hello.port)))

    async def _try(self, session: Session, path: Path) -> None:
        try:
            await self._dial(session.addresses[0].host, session.addresses[0].port, (path, session.key))
        except MegalfsError as error:
            log.debug("peer %s: no path from %s to %s: %s", session.name, *path.ends, error)

    def remember(self, session: Session) -> None:
        """Keeps the other paths of a session that has ended."""
        if others := [(path, session.key) for path in session.paths[1:] if path.port]:
            for address in {*session.dialled, *((each.host, each.port) for each in session.addresses[:1])}:
                self._remembered[address] = others
            while len(self._remembered) > REMEMBERED_MAX:
                del self._remembered[next(iter(self._remembered))]

    async def dial(self, host: str, port: int) -> Session:
        """Opens a session with an address. If that is slow or fails, the other paths of its last session compete."""
        if (others := self._remembered.get((host, port))) is None:
            return await self._dial(host, port, None)
        dials = [asyncio.create_task(self._dial(host, port, None))]
        try:
            await asyncio.wait(dials, timeout=NEXT_ADDRESS_S)
            if not dials[0].done() or dials[0].exception():
                log.info("%s does not answer; trying the other paths to it", HostPort(host, port))
                dials += [asyncio.create_task(self._dial(host, port, via)) for via in others]
            for done in asyncio.as_completed(dials):
                with suppress(MegalfsError):
                    return await done
            return dials[0].result()
        finally:
            for each in dials:
                each.cancel()
            await asyncio.gather(*dials, return_exceptions=True)
