"""Objects that git-lfs pushes: the node stores them, announces them, and sends them to the repository's servers.

The user waits for the servers, and not for the swarm. So a large object that a server has accepted is imported only
when the push has ended. A node that is killed before that does not serve it.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs import on_disk
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.publish.ingest import GROUP_FILES
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.readers_text import readers_text
from megalfs.engine.store.reasons import EVERYONE, File, Reasons, audience, common
from megalfs.errors import (
    MegalfsError,
    NotFoundError,
    PolicyError,
    UsageError,
)
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.objects import object_path
from megalfs.git.lfs.pointers import pointers_of
from megalfs.lfs.transfers.destinations import Destinations, Parcel
from megalfs.lfs.transfers.downloads import PROGRESS_S
from megalfs.lfs.transfers.holders import is_at_peer

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.node.node import PeerNode
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes
    from megalfs.lfs.transfers.small import SmallObjects

log = logging.getLogger(__name__)

ORACLES = 32
LOCKS = 64
CLOSE_S_MAX = 5.0
IMPORT_AFTER_S = 1.0  # git sends its commits after git-lfs has ended, and the user still waits


class _Import(Struct, frozen=True):
    """An object of git-lfs that the node is to serve."""

    transfer: Transfer
    path: Path
    reasons: Reasons


class _Push(Struct):
    """One push, and how much of it only this machine has."""

    remotes: LfsServers
    destinations: Destinations
    files: int = 0
    is_sent: bool = True  # a server or a node has accepted every object
    alone_files: int = 0
    alone_bytes: int = 0
    asked: int = 0  # objects that peers were asked for
    found: int = 0  # those that a peer had
    unstored: dict[Oid, None] | None = None  # the small objects of the pushed commits that no group has taken
    stored: set[Oid] = field(default_factory=set)  # imported in a group
    sent: set[Oid] = field(default_factory=set)
    later: dict[Oid, _Import] = field(default_factory=dict)  # a server has these, so they wait for the end
    storing: asyncio.Lock = field(default_factory=asyncio.Lock)


class _Reached(Struct):
    """The progress of one object: the bytes sent to a home if there is one, else the bytes hashed."""

    has_home: bool
    hashed: int = 0
    delivered: int = 0

    @property
    def bytes(self) -> int:
        """The progress reported to git-lfs. It never exceeds the work done."""
        return self.delivered if self.has_home else self.hashed

    def hash(self, count: int) -> None:
        """Adds to the hashed bytes. Called from a thread."""
        self.hashed += count

    def deliver(self, count: int) -> None:
        """Records how many bytes a home has. With several homes, the highest count wins."""
        self.delivered = max(self.delivered, count)


class LfsUploads:
    """The uploads of all agents of this user."""

    def __init__(
        self,
        node: PeerNode,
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
        self._sessions: dict[str, _Push] = {}
        self._locks = [asyncio.Lock() for _ in range(LOCKS)]  # two agents may push the same object
        self._importing = Tasks()
        self._closing = asyncio.Event()

    async def close(self) -> None:
        """Gives the imports of ended pushes a moment, and stops them."""
        self._closing.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await self._importing.join()
        await self._importing.close()

    async def run(self, transfer: Transfer) -> AsyncGenerator[dict[str, object]]:
        """Yields progress, then `{"done": true}` once a server or this node holds the object.

        Raises:
            MegalfsError: the object could not be read, or its home did not accept it.
        """
        if transfer.path is None:
            raise UsageError("git-lfs gave no file to upload")
        if (why := transfer.locked.get("") or transfer.locked.get(str(transfer.oid))) is not None:
            raise PolicyError(why)
        if (path := await self._small.find(transfer)) is not None:
            await asyncio.to_thread(path.unlink)  # an agent that finds a ready file does the same
            yield {"done": True}
            return
        push = await self._push_of(transfer)
        reached = _Reached(has_home=push.destinations.has_home or bool(push.destinations.servers))
        task = asyncio.create_task(self._upload(push, transfer, transfer.path, reached))
        try:
            while not (await asyncio.wait({task}, timeout=PROGRESS_S))[0]:
                yield {"bytes": reached.bytes}
            task.result()
        finally:
            task.cancel()
        yield {"done": True, "ready": self._small.ready(transfer.session)}

    async def ended(self, session: str) -> list[str]:
        """Ends a push. The first call returns notes for the user."""
        if (push := self._sessions.pop(session, None)) is None:
            return []
        self._importing.start(self._import_later(push))
        files, size = self._small.unasked(session)
        push.sent |= self._small.seen(session)
        await push.destinations.close()
        push.files += files
        if not push.found:
            push.alone_files, push.alone_bytes = push.alone_files + files, push.alone_bytes + size
        notes = [
            f"people without megalfs cannot get {count} of {push.files} objects: {why}"
            for why, count in push.destinations.refused.items()
        ]
        notes += [
            f"the LFS server has moved to {newest}; for clones without megalfs, run: megalfs lfs init-repo && git push"
            for server in push.destinations.servers[-1:]
            if (newest := self._client.moved.newest(server)) != server
        ]
        if upstream := push.destinations.withheld_from:
            notes.append(
                f"this remote gives no objects without a login, so they were not sent to its upstream {upstream};"
                " without megalfs, its clones need: git config lfs.url FORK.git/info/lfs"
            )
        if not push.is_sent and push.destinations.directory_error:
            notes.append(f"the remote could not store the objects: {push.destinations.directory_error}")
        if push.alone_files:
            what = f"{push.alone_files} of {push.files} objects ({push.alone_bytes} bytes)"
            notes.append(
                f"no other machine has {what} of this push yet; this machine's node serves them from "
                f"{', '.join(map(str, self._node.own_addresses()))} until others have pulled"
            )
        return notes + await asyncio.to_thread(self._readers_note, push)

    def _readers_note(self, push: _Push) -> list[str]:
        """Says who can read the pushed objects at this node. Blocks."""
        access, own = self._node.store.access, str(self._node.key.public)
        lists = access.lists(frozenset(map(str, self._node.settings.allow_keys)))
        found = access.audiences(push.sent, lists)
        for oid in push.later.keys() - found.keys():
            path = str(self._objects.directory / str(oid))
            [reasons] = given(push.later[oid].reasons)(access, [(path, oid)])
            found[oid] = audience([File(path, reasons)], lists)
        if not found:
            return []
        private = [keys for keys in found.values() if keys is not EVERYONE]
        which = f"{len(private)} of these" if 0 < len(private) < len(found) else "these"
        line = f"{readers_text(common(private), lists, own)} can read {which} large files"
        if not private:
            return [line]
        if push.is_sent:
            return [f"{line} here; other clones take them from the remote"]
        return [f"{line}, which are private here; megalfs publish FILE --reader all opens one"]

    async def _push_of(self, transfer: Transfer) -> _Push:
        if (push := self._sessions.get(transfer.session)) is not None:
            return push
        remotes = await asyncio.to_thread(transfer.remotes, self._node.settings)
        destinations = Destinations(self._node, self._objects, self._client, self._remotes, transfer, remotes)
        return self._sessions.setdefault(transfer.session, _Push(remotes, destinations))

    async def _upload(self, push: _Push, transfer: Transfer, path: Path, reached: _Reached) -> None:
        if not await asyncio.to_thread(path.exists):  # see git/agent/absent.py
            if not await push.destinations.have(transfer):
                raise NotFoundError(
                    "the object is missing in this clone and at the remote",
                    hint="get it with: git lfs fetch --all REMOTE; "
                    "to push without it: git config lfs.allowincompletepush true",
                )
            push.files += 1
            return
        is_sent = await self._send(
            push, Parcel(transfer, path, partial(self._store, push, transfer, path, reached), reached.deliver)
        )
        if not (is_sent or push.destinations.servers or transfer.locked) and transfer.size <= BULK_BYTES_MAX:
            self._small.pushed(transfer, push.remotes, push.destinations.to_directory)
        push.is_sent &= is_sent
        push.sent.add(transfer.oid)
        if not is_sent and not await self._is_elsewhere(push, transfer.oid):
            push.alone_files += 1
            push.alone_bytes += transfer.size
        push.files += 1

    async def _send(self, push: _Push, parcel: Parcel) -> bool:
        """Sends and imports an object. Returns whether another machine has it."""
        transfer = parcel.transfer
        is_small = transfer.size <= BULK_BYTES_MAX
        if is_small or not await asyncio.to_thread(self._node.store.index.unknown, [transfer.oid]):
            parcel.stored()
        try:
            is_sent = await push.destinations.send(parcel)
            if is_sent and parcel.storing is None:
                reasons = await self._remotes.reasons_for(transfer, [transfer.oid])
                push.later[transfer.oid] = _Import(transfer, parcel.path, reasons)
            else:
                await parcel.stored()
        except MegalfsError:
            await parcel.stored()  # a damaged file explains a refusal best
            raise
        finally:
            if parcel.storing is not None:
                parcel.storing.cancel()
        return is_sent

    async def _store(self, push: _Push, transfer: Transfer, path: Path, reached: _Reached) -> None:
        if push.destinations.servers and not transfer.locked and transfer.size <= BULK_BYTES_MAX:
            await self._store_group(push, transfer)
            if transfer.oid in push.stored:
                return
        reasons = await self._remotes.reasons_for(transfer, [transfer.oid])
        await self._import(push, _Import(transfer, path, reasons), reached.hash)

    async def _import(
        self, push: _Push, wanted: _Import, progress: Callable[[int], None] | None = None
    ) -> None:
        oid, size = wanted.transfer.oid, wanted.transfer.size
        async with self._locks[oid.raw[0] % LOCKS]:
            await self._intake.take_in(wanted.path, oid, wanted.reasons, size=size, progress=progress)
        self._trackers.holds(wanted.transfer, push.remotes)

    async def _import_later(self, push: _Push) -> None:
        await wait_at_most(IMPORT_AFTER_S, self._closing)
        for wanted in push.later.values():
            try:
                await self._import(push, wanted)
            except (MegalfsError, OSError) as error:  # the clone may be gone, and the server has the object
                log.info("%s is not served: %s", wanted.transfer.oid, error)

    async def _store_group(self, push: _Push, transfer: Transfer) -> None:
        """Imports the next small objects of the push with this one, so that the index syncs once for all.

        An object's own transfer reports its error.
        """
        async with push.storing:
            if push.unstored is None:
                sizes = await push.destinations.links.sizes(transfer)
                push.unstored = {oid: None for oid, size in sizes.items() if size <= BULK_BYTES_MAX}
            if transfer.oid not in push.unstored:
                return
            group = list(dict.fromkeys((transfer.oid, *islice(push.unstored, GROUP_FILES - 1))))
            for oid in group:
                del push.unstored[oid]
            reasons = await self._remotes.reasons_for(transfer, group)
            errors = await self._intake.take_all(
                {oid: object_path(transfer.storage, oid) for oid in group}, dict.fromkeys(group, reasons)
            )
            stored = set(group) - errors.keys()
            push.stored |= stored
            self._trackers.holds(transfer, push.remotes, stored)

    async def _is_elsewhere(self, push: _Push, oid: Oid) -> bool:
        """Whether a peer has the whole object. If the first answers of a push agree, they count for the rest."""
        if push.asked >= ORACLES and push.found in {0, push.asked}:
            return push.found > 0
        is_found = await is_at_peer(
            self._node.peers, self._node.announcer, self._node.own_addresses, push.remotes.sources, oid
        )
        push.asked, push.found = push.asked + 1, push.found + is_found
        return is_found


def absent_objects(git_dir: Path, storage: Path, commits: Sequence[str]) -> dict[str, int]:
    """The objects of some commits that a clone lacks: their sizes by their paths. Blocks; raises StoreError."""
    pointers = pointers_of(git_dir, commits, with_history=True) if commits else []
    sizes = {object_path(storage, each.oid): each.size for each in pointers if each.size}
    return {str(path): size for path, size in sizes.items() if not on_disk.exists(path)}
