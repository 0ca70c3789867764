"""Sends the objects of one push to every place that must get them.

home        a server or bucket that the user named; a refusal fails the push
remote      the git remote itself, if it is a node (p2p://) or a directory
server      the LFS server of the remote
upstream    the server that a fork names, since plain git-lfs reads there; only if the fork is public
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import StopSignal, in_daemon_thread
from megalfs.engine.net.web.s3 import Bucket
from megalfs.errors import MegalfsError
from megalfs.git.lfs.client.client import LfsClient, UploadTarget
from megalfs.git.lfs.client.requests import NoServerError
from megalfs.git.lfs.objects import Objects, object_path, storage_of
from megalfs.git.lfs.pointers import pointers_of
from megalfs.lfs.transfers.delivery import Delivery
from megalfs.lfs.transfers.holders import is_at_peer
from megalfs.syntax.sources import Sources
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes

_SWARM_HINT = "to stop using that server: megalfs lfs init-repo --tracker URL --force"


class Parcel(Struct):
    """One object of a push.

    Attributes:
        store: imports the object, which checks its SHA-256. A plain PUT needs no import, since it checks that itself.
        reached: called with the number of bytes that a destination has.
    """

    transfer: Transfer
    path: Path
    store: Callable[[], Coroutine[None, None, None]]
    reached: Callable[[int], None]
    storing: asyncio.Task[None] | None = None

    def stored(self) -> asyncio.Task[None]:
        """Starts the import, unless it has begun."""
        self.storing = self.storing or asyncio.create_task(self.store())
        return self.storing


class Destinations:
    """The destinations of one push. Use `close`.

    Attributes:
        servers: the LFS servers that are not homes. The upstream's is the last.
        withheld_from: the upstream's server, if it did not get an object because the fork is private.
        refused: how many objects a server did not accept, by its reason.
        directory_error: why a remote that is a directory did not get an object.
    """

    def __init__(
        self,
        node: PeerNode,
        objects: Objects,
        client: LfsClient,
        remotes: Remotes,
        first: Transfer,
        named: LfsServers,
    ) -> None:
        self._node = node
        self._objects = objects
        self._client = client
        self._remotes = remotes
        self._named = named
        self._directory = first.directory(is_push=True)
        self.links = UploadLinks(client)
        self._own, self._upstream = first.push_servers() if first.action is None else ("", "")
        servers = filter(None, (self._own, self._upstream))
        self.servers = [each for each in servers if each not in named.homes and named.is_server(each)]
        self._forge = first.forge(named)
        self.withheld_from = ""
        self.has_home = bool(named.homes or first.action)
        self.refused: Counter[str] = Counter()
        self.directory_error = ""

    async def close(self) -> None:
        """Stops asking servers for links."""
        await self.links.close()

    async def send(self, parcel: Parcel) -> bool:
        """Returns whether another machine has the object now. Raises MegalfsError if the push must fail."""
        transfer, path = parcel.transfer, parcel.path
        if self.has_home or not transfer.remote_url(is_push=True).startswith(("http", "ssh", "git@")):
            await parcel.stored()
        await self._to_homes(parcel)
        is_at_node = await self._remotes.push(
            transfer.remote_url(is_push=True), transfer.oid, transfer.size, path
        )
        if self._directory is not None:
            await asyncio.to_thread(self.to_directory, transfer.oid)
        is_accepted, refusals = await self._to_servers(parcel)
        if refusals and not (is_accepted or is_at_node) and not self._needs_no_server(refusals):
            raise type(refusals[0])(refusals[0].line, hint=_SWARM_HINT)
        self.refused.update(each.line.replace(str(transfer.oid), "an object") for each in refusals)
        return is_accepted or is_at_node or self.has_home

    async def _to_servers(self, parcel: Parcel) -> tuple[bool, list[MegalfsError]]:
        """Returns whether a server has the object now, and the errors of the others."""
        is_accepted, refusals = False, list[MegalfsError]()
        if self._own in self.servers:
            try:
                await self._to_server(self._own, parcel)
                is_accepted = True
            except MegalfsError as error:
                refusals.append(error)
        is_public = await self._is_forge_public(parcel.transfer, has_it=not refusals)
        if self._upstream in self.servers:
            try:
                if is_public:
                    await self._to_server(self._upstream, parcel)
                    is_accepted = True
                elif refusals and await self._is_at(self._upstream, parcel.transfer):  # a mirror without LFS
                    return True, []
                else:
                    self.withheld_from = self._upstream
            except MegalfsError as error:
                refusals.append(error)
        return is_accepted, refusals

    async def _is_forge_public(self, transfer: Transfer, *, has_it: bool) -> bool:
        """As `Forges.is_public`, for the push's own server. False if there is none."""
        forges, oid, size = self._remotes.forges, transfer.oid, transfer.size
        return bool(self._forge) and await forges.is_public(self._forge[0], oid, size, has_it=has_it)

    async def have(self, transfer: Transfer) -> bool:
        """Whether the push needs no bytes of an object. Raises MegalfsError if the servers cannot tell."""
        for home in self._named.homes:
            if not await self._is_at(home, transfer):
                return False
        refusals = []
        for server in self.servers:
            try:
                if await self._is_at(server, transfer):
                    return True
            except MegalfsError as error:
                refusals.append(error)
        if len(refusals) < len(self.servers):
            return False
        if refusals and not self._needs_no_server(refusals):
            raise refusals[0]
        return bool(self._named.homes) or await self._is_in_swarm(transfer)

    async def _is_at(self, server: str, transfer: Transfer) -> bool:
        if server.startswith(S3_SCHEME):
            return await in_daemon_thread(Bucket(server).has, transfer.oid, transfer.size)
        return await self.links.take(server, transfer) is None

    async def _is_in_swarm(self, transfer: Transfer) -> bool:
        """Whether the clones of a repository without a server can get an object."""
        oid = transfer.oid
        reported = await self._remotes.holders(transfer.remote_url(is_push=True), oid)

        def is_here() -> bool:
            self.to_directory(oid)
            is_in_remote = self._directory is not None and on_disk.is_file(
                object_path(storage_of(self._directory), oid)
            )
            return is_in_remote or self._node.store.holds(oid)

        return await asyncio.to_thread(is_here) or await is_at_peer(
            self._node.peers,
            self._node.announcer,
            self._node.own_addresses,
            Sources(peers=reported) | self._named.sources,
            oid,
        )

    def to_directory(self, oid: Oid) -> None:
        """Links an object into the remote's LFS storage, if the remote is a directory. Blocks."""
        if self._directory is not None:
            try:
                self._objects.give(oid, storage_of(self._directory))
            except (MegalfsError, OSError) as error:
                self.directory_error = str(error)

    def _needs_no_server(self, refusals: Sequence[MegalfsError]) -> bool:
        """Whether the git host has no LFS at all, and clones have another way to find objects."""
        is_findable = bool(self.has_home or self._directory or self._named.sources)
        return is_findable and all(isinstance(each, NoServerError) for each in refusals)

    async def _to_homes(self, parcel: Parcel) -> None:
        # git-lfs got this link from a node, and asks that node to verify.
        if (action := parcel.transfer.action) is not None:
            await self._deliver(UploadTarget(action, None, is_node=True), parcel)
        for home in self._named.homes:
            send = self._to_bucket if home.startswith(S3_SCHEME) else self._to_server
            await send(home, parcel)

    async def _to_server(self, server: str, parcel: Parcel) -> None:
        if (upload := await self.links.take(server, parcel.transfer)) is not None:
            await self._deliver(upload, parcel)

    async def _deliver(self, upload: UploadTarget, parcel: Parcel) -> None:
        if upload.is_node or upload.custom is not None:
            await parcel.stored()
        if upload.is_node:
            await self._is_forge_public(parcel.transfer, has_it=False)  # the node pulls only what it may read
        delivery = Delivery(
            self._node.store,
            self._node.peers,
            self._node.swarms,
            self._node.may_read,
            self._client,
            reached=parcel.reached,
        )
        await delivery.run(upload, parcel.transfer.oid, parcel.transfer.size, parcel.path)

    async def _to_bucket(self, url: str, parcel: Parcel) -> None:
        oid, size, path = parcel.transfer.oid, parcel.transfer.size, parcel.path
        store, stop = self._node.store, StopSignal()

        def sent(count: int) -> None:
            stop.go_on()
            parcel.reached(count)

        def fill(bucket: Bucket) -> None:
            if not bucket.has(oid, size):
                bucket.put(
                    oid, size, path, store.manifests.encoded(store.manifests.of(oid)[0], oid), reached=sent
                )

        try:
            await in_daemon_thread(fill, Bucket(url))
        finally:
            stop.set()


class UploadLinks:
    """Asks a server for a batch of links at a time, as git-lfs does.

    Agents report only eight objects at a time, so the others are read from the pushed commits. One request for each
    object would be slow, and would count against the server's rate limit.
    """

    def __init__(self, client: LfsClient) -> None:
        self._client = client
        self._tasks = Tasks()
        self._listing: asyncio.Task[dict[Oid, int]] | None = None
        self._unasked: dict[str, dict[Oid, int]] = {}
        self._asked: dict[tuple[str, Oid], asyncio.Task[UploadTarget | MegalfsError | None]] = {}

    async def close(self) -> None:
        """Stops asking."""
        await self._tasks.close()

    async def sizes(self, transfer: Transfer) -> Mapping[Oid, int]:
        """The sizes of the objects that the push will probably send."""
        self._listing = self._listing or self._tasks.start(asyncio.to_thread(_pushed_sizes, transfer))
        return await asyncio.shield(self._listing)

    async def take(self, server: str, transfer: Transfer) -> UploadTarget | None:
        """As `LfsClient.upload_to`."""
        sizes = await self.sizes(transfer)
        if server not in self._unasked:
            self._unasked[server] = dict(sizes)
        if (server, transfer.oid) not in self._asked:
            unasked, group = self._unasked[server], {transfer.oid: transfer.size}
            if unasked.pop(transfer.oid, None) is not None:
                group |= {oid: unasked.pop(oid) for oid in list(unasked)[: transfer.user.batch_objects - 1]}
            for oid, size in group.items():
                self._asked[server, oid] = self._tasks.start(self._ask(server, oid, size))
        answer = await self._asked.pop((server, transfer.oid))
        if isinstance(answer, MegalfsError):
            raise answer
        return answer

    async def _ask(self, server: str, oid: Oid, size: int) -> UploadTarget | MegalfsError | None:
        try:
            return await self._client.upload_to(server, oid, size)
        except MegalfsError as error:
            return error


def _pushed_sizes(transfer: Transfer) -> dict[Oid, int]:
    """The sizes of the objects in the pushed commits. Blocks."""
    with suppress(MegalfsError):
        if transfer.git_dir is not None and transfer.commits:
            return {
                each.oid: each.size
                for each in pointers_of(transfer.git_dir, transfer.commits, with_history=True)
            }
    return {}
