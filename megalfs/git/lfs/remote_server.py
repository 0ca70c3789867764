"""Large files of shared repositories over links: who has an object, and taking in what is pushed.

    lfs-get   subject: a repository. Any number of times:
              client  {"oid": "..."}
              server  {"http": ["HOST:PORT", ...]}          it holds the object by then, if its repository does;
                      of a private one with "private": true; its state says whom the bytes are for
    lfs-put   subject: a repository that the client may push to
              client  {"oid": "...", "size": 5, "http": ["HOST:PORT", ...]}
              server  {"send": false}, after it has pulled the object from there; or {"send": true}
              client  the bytes, if it was told to; the end
              server  {"send": false}, once they are proven

While it hashes or pulls, the server says {"busy": true} every few seconds; {"error": "..."} says why it gave up.
Addresses lead into the swarm: the bytes of a clone never travel on links. Those of a push do where the server
cannot reach the client's port.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from megalfs.errors import IntegrityError, MegalfsError, RemoteProtocolError, SpaceError
from megalfs.formats.hostport import HostPort
from megalfs.formats.ids import SIZE_MAX, Oid
from megalfs.git.lfs.incoming import receive
from megalfs.git.lfs.remote import ADDRESSES_MAX, GET, PUT, decode, encode
from megalfs.git.lfs.transfer import Transfer
from megalfs.git.repos.pipes import say_while_busy

if TYPE_CHECKING:
    from megalfs.git.lfs.downloads import Downloads
    from megalfs.git.lfs.objects import Intake
    from megalfs.git.lfs.shared_objects import SharedLfs
    from megalfs.git.repos.server import GitServing
    from megalfs.git.repos.sync import RepoSync
    from megalfs.net.p2p.stream import Stream
    from megalfs.node.p2p import P2p
    from megalfs.store.repos import Repos

log = logging.getLogger(__name__)

REQUEST_S_MAX = 60.0


class LfsLinks:
    """The server's side of both services."""

    def __init__(
        self,
        downloads: Downloads,
        intake: Intake,
        shared: SharedLfs,
        *,
        repos: Repos,
        p2p: P2p,
        serving: GitServing,
        sync: RepoSync,
    ) -> None:
        self._downloads = downloads
        self._intake = intake
        self._shared = shared
        self._repos = repos
        self._p2p = p2p
        self._serving = serving
        self._sync = sync
        p2p.register(GET, self._get)
        p2p.register(PUT, self._put)

    async def _get(self, stream: Stream) -> None:
        try:
            repo = await asyncio.to_thread(self._repos.served_to, stream.peer, stream.subject)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept()
        while frame := await _next(stream):
            oid = Oid.parse(str(decode(frame).get("oid")))
            try:
                await say_while_busy(
                    asyncio.to_thread(self._shared.take_in, stream.subject, oid),
                    lambda: _say_busy(stream),
                )
            except MegalfsError as error:
                log.warning("%s: %s", repo.name, error)  # others may have it
            known = (*self._p2p.http_addresses(), *self._sync.sources.swarm_of(repo.id))
            found = [str(each) for each in dict.fromkeys(known)]
            answer: dict[str, object] = {"http": found[:ADDRESSES_MAX]}
            if await asyncio.to_thread(self._repos.access.readers, repo.id):
                answer["private"] = True
            await stream.send(encode(answer))
        await stream.finish()

    async def _put(self, stream: Stream) -> None:
        try:
            repo = await asyncio.to_thread(self._repos.served_to, stream.peer, stream.subject)
            self._serving.check_push(repo, stream.peer)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept()
        oid, size, peers = parse_offer(await _next(stream))
        # Who may not have what is here has to show that he has it: he may know no more than its SHA-256.
        may_read = await asyncio.to_thread(self._repos.access.may_read, stream.peer, oid)
        try:
            async with self._shared.coming(repo.id, oid):
                has_pulled = may_read and await say_while_busy(
                    self._pull(oid, size, peers), lambda: _say_busy(stream)
                )
                if not has_pulled:
                    await stream.send(encode({"send": True}))
                    await receive(_StreamBody(stream), oid, self._intake, size=size)
            await asyncio.to_thread(self._shared.came, repo.id, oid)
        except (IntegrityError, SpaceError) as error:
            await stream.send(encode({"error": str(error)}))
        else:
            log.info("%s took %s (%d bytes) from %s", repo.name, oid, size, stream.peer)
            await stream.send(encode({"send": False}))
        await stream.finish()

    async def _pull(self, oid: Oid, size: int, peers: list[HostPort]) -> bool:
        """Whether the object came from the swarm, so that only chunks travelled that this node lacks."""
        try:
            await self._downloads.hold(Transfer.from_peers(oid, size, self._intake.directory, peers))
        except MegalfsError as error:
            log.info("%s does not come from %s: %s", oid, ", ".join(map(str, peers)) or "nowhere", error)
            return False
        return True


async def _next(stream: Stream) -> bytes:
    async with asyncio.timeout(REQUEST_S_MAX):
        return await stream.receive()


async def _say_busy(stream: Stream) -> None:
    await stream.send(encode({"busy": True}))


class _StreamBody:
    """The bytes of a stream, as `receive` reads them."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    async def read(self, _: int) -> bytes:
        return await self._stream.receive()


def parse_offer(frame: bytes) -> tuple[Oid, int, list[HostPort]]:
    """What a client would push: the object, its size, and where it can be pulled from.

    Raises:
        RemoteProtocolError, UsageError: anything else.
    """
    match decode(frame):
        case {"oid": str(oid), "size": int(size), "http": list(peers)} if (
            0 <= size <= SIZE_MAX and len(peers) <= ADDRESSES_MAX
        ):
            return Oid.parse(oid), size, [HostPort.parse(str(each)) for each in peers]
    raise RemoteProtocolError("not an offer of an object")
