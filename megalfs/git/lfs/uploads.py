"""Objects that git-lfs pushes: the node stores them, announces them, and sends them to the repository's servers."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.core.bulk import BULK_BYTES_MAX
from megalfs.core.link import S3_SCHEME
from megalfs.errors import (
    MegalfsError,
    PolicyError,
    UsageError,
)
from megalfs.formats.hostport import HostPort
from megalfs.formats.ids import Oid
from megalfs.git.lfs.client import LfsClient, Upload
from megalfs.git.lfs.delivery import Delivery
from megalfs.git.lfs.downloads import PROGRESS_S
from megalfs.git.lfs.objects import storage_of
from megalfs.git.lfs.requests import NoServerError
from megalfs.net.s3 import Bucket
from megalfs.node.pull.offers import ask_offers
from megalfs.node.threads import StopSignal, in_daemon_thread

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.remote import Remotes
    from megalfs.git.lfs.small import SmallObjects
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.node.node import Node

log = logging.getLogger(__name__)

SESSIONS_MAX = 256
ASK_S_MAX = 2.0  # whether somebody else has an object is worth so much waiting, and no more
PEERS_ASKED_MAX = 8
ORACLES = 32
LOCKS = 64
_SWARM_HINT = "to do without that server: megalfs lfs init-repo --tracker URL --force"


class _Push(Struct):
    """One push: what it brought, and how much of that nobody else has."""

    files: int = 0
    bytes: int = 0
    alone_files: int = 0
    alone_bytes: int = 0
    asked: int = 0  # whether somebody else has them,
    found: int = 0  # and somebody had
    # objects, by the server and why it did not take them
    refused: dict[str, int] = field(default_factory=dict)


class _Reached(Struct):
    """How far one object is: on its way to a home once there is one, else hashed."""

    has_home: bool
    hashed: int = 0
    delivered: int = 0

    @property
    def bytes(self) -> int:
        """What git-lfs is told; never more than what is behind us."""
        return self.delivered if self.has_home else self.hashed

    def hash(self, count: int) -> None:
        """So many more bytes are hashed. Called from a thread."""
        self.hashed += count

    def deliver(self, count: int) -> None:
        """So many bytes are at a home; with several homes, at the one that is furthest."""
        self.delivered = max(self.delivered, count)


class Uploads:
    """What agents of this user push."""

    def __init__(
        self,
        node: Node,
        objects: Objects,
        intake: Intake,
        small: SmallObjects,
        client: LfsClient,
        remotes: Remotes,
        trackers: RepositoryTrackers,
    ) -> None:
        self._intake = intake
        self._small = small
        self._node = node
        self._trackers = trackers
        self._remotes = remotes
        self._client = client
        self._objects = objects
        self._sessions: OrderedDict[str, _Push] = OrderedDict()
        self._locks = [asyncio.Lock() for _ in range(LOCKS)]  # of objects: two agents may bring the same one

    async def run(self, transfer: Transfer) -> AsyncGenerator[dict[str, object], None]:
        """Progress, then `{"done": true}` once the node holds the object and has told about it.

        Raises:
            MegalfsError: it could not be read, or its home did not take it.
        """
        if transfer.path is None:
            raise UsageError("git-lfs names no file to upload")
        if (why := transfer.locked.get("") or transfer.locked.get(str(transfer.oid))) is not None:
            raise PolicyError(why)
        if (path := await self._small.find(transfer)) is not None:
            await asyncio.to_thread(path.unlink)  # as an agent does that finds it itself
            yield {"done": True}
            return
        sources = await asyncio.to_thread(transfer.sources, self._node.settings)
        reached = _Reached(has_home=bool(sources.homes or transfer.action))

        async def take() -> bool:
            assert transfer.path is not None
            await self._remotes.expect(transfer, [transfer.oid])
            async with self._locks[transfer.oid.raw[0] % LOCKS]:
                await self._intake.take_in(
                    transfer.path, transfer.oid, size=transfer.size, progress=reached.hash
                )
            self._trackers.holds(transfer, sources)
            is_home = await self._bring_home(transfer, sources, reached)
            return is_home or await self._is_elsewhere(transfer, sources)

        task = asyncio.create_task(take())
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=PROGRESS_S)
                yield {"bytes": reached.bytes}
            self._count(transfer, is_elsewhere=task.result())
        finally:
            task.cancel()
        yield {"done": True, "ready": self._small.ready(transfer.session)}

    def notes(self, session: str) -> list[str]:
        """What the user should know about a push, told once."""
        found = self._sessions.pop(session, None) or _Push()
        files, size = self._small.unasked(session)
        found.files += files
        if not found.found:
            found.alone_files, found.alone_bytes = found.alone_files + files, found.alone_bytes + size
        notes = [
            f"people without megalfs cannot get {count} of {found.files} objects: {why}"
            for why, count in found.refused.items()
        ]
        if found.alone_files:
            what = f"{found.alone_files} of {found.files} objects ({found.alone_bytes} bytes)"
            notes.append(
                f"nobody else has {what} of this push yet; this machine's node serves them from "
                f"{', '.join(map(str, self._node.own_addresses()))} until others have pulled"
            )
        return notes

    def _push_of(self, transfer: Transfer) -> _Push:
        session = self._sessions.setdefault(transfer.session, _Push())
        while len(self._sessions) > SESSIONS_MAX:
            self._sessions.popitem(last=False)
        return session

    def _count(self, transfer: Transfer, *, is_elsewhere: bool) -> None:
        session = self._push_of(transfer)
        session.files += 1
        session.bytes += transfer.size
        if not is_elsewhere:
            session.alone_files += 1
            session.alone_bytes += transfer.size

    async def _bring_home(self, transfer: Transfer, sources: LfsServers, reached: _Reached) -> bool:
        """Brings the object to every server that a push must reach; whether there is one.

        Raises:
            MegalfsError: one of them does not have it now.
        """
        assert transfer.path is not None
        oid, size, path = transfer.oid, transfer.size, transfer.path
        uploads: list[Upload | None] = []
        if transfer.action is not None:
            uploads.append(Upload(transfer.action, None, is_node=True))  # git-lfs asks it to verify
        for home in sources.homes:
            if home.startswith(S3_SCHEME):
                stop = StopSignal()
                try:
                    await in_daemon_thread(self._fill, Bucket(home), oid, size, path, reached, stop)
                finally:
                    stop.set()
            else:
                uploads.append(await self._client.upload_to(home, oid, size))
        for upload in filter(None, uploads):
            await Delivery(self._node, self._client, reached=reached.deliver).run(upload, oid, size, path)
        is_there = await self._remotes.push(transfer.remote_url(is_push=True), oid, size, path)
        directory = transfer.directory(is_push=True)
        await asyncio.to_thread(self._give, directory, oid)
        servers = transfer.push_servers() if transfer.action is None else []
        servers = [each for each in servers if each not in sources.homes and sources.is_server(each)]
        is_there |= await self._bring_as_before(
            servers,
            transfer,
            reached,
            is_shared=is_there,
            is_findable=bool(is_there or reached.has_home or directory or sources.whom),
        )
        if (
            not servers
            and not transfer.locked
            and not (is_there or reached.has_home)
            and size <= BULK_BYTES_MAX
        ):
            self._small.pushed(transfer, sources, partial(self._give, directory))
        return is_there or reached.has_home

    async def _bring_as_before(
        self,
        servers: Sequence[str],
        transfer: Transfer,
        reached: _Reached,
        *,
        is_shared: bool,
        is_findable: bool,
    ) -> bool:
        """Brings the object where git-lfs would without megalfs, for who has none and for commits of before.

        A server that is full, or wants another login, fails the push as it always did: colleagues could not clone.

        Args:
            is_shared: it went to a p2p:// remote, where nobody comes without megalfs.
            is_findable: others find it where the URL leads to no LFS server at all.

        Returns:
            Whether it is there now.

        Raises:
            MegalfsError: why no server took it.
        """
        assert transfer.path is not None
        oid, size, path = transfer.oid, transfer.size, transfer.path
        refusals: list[MegalfsError] = []
        for server in servers:
            try:
                upload = await self._client.upload_to(server, oid, size)
                if upload is not None:
                    await Delivery(self._node, self._client, reached=reached.deliver).run(
                        upload, oid, size, path
                    )
            except MegalfsError as error:
                refusals.append(error)
        is_there = len(refusals) < len(servers)
        is_no_server = all(isinstance(each, NoServerError) for each in refusals)
        if refusals and not (is_there or is_shared or (is_no_server and is_findable)):
            raise type(refusals[0])(refusals[0].line, hint=_SWARM_HINT)
        refused = self._push_of(transfer).refused
        for refusal in refusals:
            why = refusal.line.replace(str(oid), "an object")
            refused[why] = refused.get(why, 0) + 1
        return is_there

    def _give(self, remote: Path | None, oid: Oid) -> None:
        """Puts an object into the LFS storage of a remote that is a directory. Blocks."""
        if remote is not None:
            with suppress(MegalfsError, OSError):
                self._objects.give(oid, storage_of(remote))

    def _fill(
        self, bucket: Bucket, oid: Oid, size: int, path: Path, reached: _Reached, stop: StopSignal
    ) -> None:
        """Brings an object to a bucket that has it not. Blocks."""

        def deliver(count: int) -> None:
            stop.go_on()
            reached.deliver(count)

        if not bucket.has(oid, size):
            store = self._node.store
            manifest = store.encoded_manifest(store.manifests(oid)[0], oid)
            bucket.put(oid, size, path, manifest, reached=deliver)

    # --- telling, and asking ---------------------------------------------------------------------------------

    async def _is_elsewhere(self, transfer: Transfer, sources: LfsServers) -> bool:
        """Whether some other node says that it holds all of the object.

        Of a push of many files the first ones speak for all, as long as they agree.
        """
        push = self._push_of(transfer)
        if push.asked >= ORACLES and push.found in {0, push.asked}:
            return push.found > 0
        is_found = False
        with suppress(TimeoutError):
            async with asyncio.timeout(ASK_S_MAX):
                is_found = await self._ask(transfer.oid, sources)
        push.asked, push.found = push.asked + 1, push.found + is_found
        return is_found

    async def _ask(self, oid: Oid, sources: LfsServers) -> bool:
        peers = list(sources.whom.peers)
        for tracker in sources.whom.trackers:
            with suppress(MegalfsError):
                peers += await self._node.announcer.ask(tracker, oid)
        own = {str(peer) for peer in self._node.own_addresses()}
        asked = [peer for peer in dict.fromkeys(peers) if str(peer) not in own][:PEERS_ASKED_MAX]

        async def has_all(peer: HostPort) -> bool:
            with suppress(MegalfsError):
                return any(offer.is_complete for offer in await ask_offers(self._node.calls, peer, oid))
            return False

        return any(await asyncio.gather(*map(has_all, asked)))
