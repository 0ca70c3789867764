"""Tells the members of a cluster about its repositories. Gossip does not carry them, since it reaches strangers too.

A member opens the service `cluster-repos` at each of its neighbours. A neighbour of the same cluster answers with one
frame `did:repo:z...#7` for each repository, and with another at each new state. The number 0 withdraws a repository.
The caller then requests the signed states as usual, so a frame is only a hint.
"""

import asyncio
import logging
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, RemoteProtocolError
from megalfs.forge.repos.core.repoid import RepoId

if TYPE_CHECKING:
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.net.peer.stream import Stream
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.sync import RepoSync
    from megalfs.forge.repos.table import Repos
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

SERVICE = RemoteStream("cluster-repos", Callers.MEMBERS)
ALIVE = b"#"
ALIVE_S = 20.0
REFUSED_S = 600.0  # a neighbour outside the cluster is asked again after this time


class ClusterRepos:
    """Client and server of the service."""

    def __init__(self, cluster: Cluster, repos: Repos, p2p: P2p, sync: RepoSync) -> None:
        self._cluster = cluster
        self._repos = repos
        self._p2p = p2p
        self._sync = sync
        self._tasks = Tasks()
        self._watched: set[NodeKey] = set()
        self._wakes: set[asyncio.Event] = set()

    def start(self) -> None:
        """Begins to answer."""
        self._p2p.register(SERVICE, self._answer)

    async def close(self) -> None:
        """Stops listening to neighbours."""
        await self._tasks.close()

    def changed(self) -> None:
        """Tells the members that listen of new states."""
        for wake in self._wakes:
            wake.set()

    def met(self, peer: NodeKey) -> None:
        """Begins to listen to a node that has announced itself, if it is a neighbour."""
        is_neighbour = peer in self._p2p.gossip.gossip.peers
        if is_neighbour and peer not in self._watched and not self._cluster.is_alone:
            self._watched.add(peer)
            self._tasks.start(self._watch(peer)).add_done_callback(lambda _: self._watched.discard(peer))

    async def _watch(self, peer: NodeKey) -> None:
        try:
            remote = await self._p2p.open(peer, SERVICE.name)
            try:
                while frame := await _next(remote.stream):
                    if frame != ALIVE:
                        await self._heard(peer, *_parse(frame))
            finally:
                await remote.close()
        except NotFoundError, NotAuthorisedError:  # it has no repositories, or is no member
            await asyncio.sleep(REFUSED_S)
        except (MegalfsError, TimeoutError) as error:  # its next announcement starts another try
            log.debug("no repositories of the cluster from %s: %s", peer, error)

    async def _heard(self, peer: NodeKey, repo: RepoId, seq: int) -> None:
        intake, known = self._sync.intake, await asyncio.to_thread(self._repos.find, repo)
        if not seq:
            await intake.withdrawn(known if known is not None and known.creator == peer else None)
            return
        self._sync.sources.add_holder(repo, peer)
        if seq > await intake.top(repo):
            await intake.ask_around(repo, [peer])
            self.changed()

    async def _answer(self, stream: Stream) -> None:
        await stream.accept()
        told: dict[RepoId, int] = {}
        self._wakes.add(wake := asyncio.Event())
        try:
            while True:
                wake.clear()
                now = await asyncio.to_thread(self._repos.of_cluster)
                for repo in told.keys() - now.keys():
                    if await asyncio.to_thread(self._repos.is_gone, repo):
                        await stream.send(f"{repo}#0".encode())
                for repo, seq in now.items() - told.items():
                    await stream.send(f"{repo}#{seq}".encode())
                told = now
                if not await wait_at_most(ALIVE_S, wake):
                    await stream.send(ALIVE)
        finally:
            self._wakes.discard(wake)


async def _next(stream: Stream) -> bytes:
    async with asyncio.timeout(3 * ALIVE_S):
        return await stream.receive()


def _parse(frame: bytes) -> tuple[RepoId, int]:
    name, _, seq = frame.decode("ascii", "replace").partition("#")
    if not (seq.isdecimal() and len(seq) < 19):
        raise RemoteProtocolError("the frame names no state")
    return RepoId.parse(name), int(seq)
