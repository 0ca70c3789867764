"""The LFS server for p2p:// remotes: reports the holders of an object, and receives pushes.

    lfs-get   subject: a repository. Any number of times:
              client  {"oid": "..."}
              server  {"http": ["HOST:PORT", ...]}          sent after it imports the object, if the repository has it
                      a private repository adds "private": true; its state lists the readers
                      until its first state, it also adds "root": "COMMIT", from which its id follows
    lfs-put   subject: a repository that the client may push to
              client  {"oid": "...", "size": 5, "http": ["HOST:PORT", ...]}
              server  {"send": false}, after it has pulled the object from there; or {"send": true}
              client  the bytes, if the server asked for them; then the end of the stream
              server  {"send": false}, once the bytes are verified

While it hashes or pulls, the server sends {"busy": true} every few seconds. {"error": "..."} reports a failure.
The addresses are swarm addresses, so a clone's objects never travel on p2p links. A push sends its objects on the link
if the server cannot reach the client's port.
"""

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from megalfs.engine.formats.ids import SIZE_MAX, Oid
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.refusals import refusal_of
from megalfs.errors import IntegrityError, MegalfsError, RemoteProtocolError, SpaceError
from megalfs.forge.repos.pipes import say_while_busy
from megalfs.git.lfs.transfer import Transfer
from megalfs.lfs.remote import ADDRESSES_MAX, GET, PUT, decode, encode
from megalfs.lfs.server.incoming import receive
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.net.peer.stream import Stream
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.store.reasons import Reasons
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.server import GitServing
    from megalfs.forge.repos.shared_objects import SharedLfs
    from megalfs.forge.repos.sync import RepoSync
    from megalfs.forge.repos.table import Repo, Repos
    from megalfs.git.lfs.objects import Intake
    from megalfs.lfs.transfers.downloads import Downloads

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
        access: NodeAccess,
        repos: Repos,
        p2p: P2p,
        serving: GitServing,
        sync: RepoSync,
    ) -> None:
        self._downloads = downloads
        self._intake = intake
        self._shared = shared
        self._access = access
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
        await stream.accept(partial(for_asker, self._repos.check_reader, stream.peer, repo.id))
        is_signed = False
        while frame := await _next(stream):
            oid = Oid.parse(str(decode(frame).get("oid")))
            try:
                await say_while_busy(
                    asyncio.to_thread(self._shared.take_in, stream.subject, oid),
                    lambda: _say_busy(stream),
                )
            except MegalfsError as error:
                log.warning("%s: %s", repo.name, error)  # other peers may have the object
            known = (*self._p2p.http_addresses(), *self._sync.sources.swarm_of(repo.id))
            found = [str(each) for each in dict.fromkeys(known)]
            answer: dict[str, object] = {"http": found[:ADDRESSES_MAX]}
            if await asyncio.to_thread(self._repos.access.readers, repo.id):
                answer["private"] = True
                is_signed = is_signed or bool(await asyncio.to_thread(self._repos.states.newest, repo.id))
                if not is_signed:
                    answer["root"] = repo.root
            await stream.send(encode(answer))
        await stream.finish()

    def _writable(self, peer: NodeKey, name: str) -> Repo:
        repo = self._repos.served_to(peer, name)
        self._serving.check_push(repo, peer)
        return repo

    async def _put(self, stream: Stream) -> None:
        try:
            repo = await asyncio.to_thread(self._writable, stream.peer, stream.subject)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(partial(for_asker, self._writable, stream.peer, str(repo.id)))
        oid, size, peers = parse_offer(await _next(stream))
        # A client without read access must send the bytes, since it may know only the object's SHA-256.
        access, reasons = self._access, self._shared.for_upload(repo.id)
        await asyncio.to_thread(self._shared.note_pushed, oid)
        try:
            has_pulled = await asyncio.to_thread(access.may_know, stream.peer, oid) and await say_while_busy(
                self._pull(oid, size, peers, reasons), lambda: _say_busy(stream)
            )
            # The pull ran with our own rights.
            if not (has_pulled and await asyncio.to_thread(access.may_read, stream.peer, oid)):
                await stream.send(encode({"send": True}))
                await receive(_StreamBody(stream), oid, self._intake, reasons, size=size)
            await asyncio.to_thread(self._shared.came, repo.id, oid)
        except (IntegrityError, SpaceError) as error:
            await stream.send(encode({"error": refusal_of(error)[1]}))
        else:
            log.info("%s received %s (%d bytes) from %s", repo.name, oid, size, stream.peer)
            await stream.send(encode({"send": False}))
        await stream.finish()

    async def _pull(self, oid: Oid, size: int, peers: list[HostPort], reasons: Reasons) -> bool:
        """Pulls the object from the swarm, which transfers only missing chunks. Returns whether that worked."""
        try:
            await self._downloads.hold(Transfer.from_peers(oid, size, self._intake.directory, peers), reasons)
        except MegalfsError as error:
            log.info("%s cannot be pulled from %s: %s", oid, ", ".join(map(str, peers)) or "nowhere", error)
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
    """Parses a client's push offer: the oid, the size, and the addresses to pull from.

    Raises:
        RemoteProtocolError, UsageError: the frame is not a valid offer.
    """
    match decode(frame):
        case {"oid": str(oid), "size": int(size), "http": list(peers)} if (
            0 <= size <= SIZE_MAX and len(peers) <= ADDRESSES_MAX
        ):
            return Oid.parse(oid), size, [HostPort.parse(str(each)) for each in peers]
    raise RemoteProtocolError("invalid offer of an object")
