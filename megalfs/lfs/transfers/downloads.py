"""Pulls for git-lfs: one per object, however many agents ask for it, and a bounded number at a time."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import MegalfsError, NotFoundError, SpaceError, StoreError, TemporaryError
from megalfs.git.lfs.client.origins import Locator, located_by
from megalfs.git.lfs.objects import ABANDONED_S
from megalfs.lfs.transfers.custom import CustomAgentError
from megalfs.lfs.transfers.directory import RemoteDirectories
from megalfs.lfs.transfers.holders import is_at_peer
from megalfs.lfs.transfers.small import SmallObjects
from megalfs.lfs.transfers.unsynced import Unsynced
from megalfs.lfs.transfers.whole import WHOLE_BYTES_MAX, WholeDownloads
from megalfs.syntax.sources import Sources
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.chunk.manifest import Manifest
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.signing import ManifestSignature
    from megalfs.engine.store.reasons import Reasons
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes

log = logging.getLogger(__name__)

# About seven progress lines a second; git-lfs draws at most ten.
PROGRESS_S = 0.15
# One git-lfs process requests this many objects at once. Further agents wait.
PULLS_AT_ONCE = 8
WAIT_PEERS_S = 5.0  # for peers of a tracker that have just started
WAIT_ANSWERED_S = 0.5  # no source has it, but a node that just pushed may still be announcing it
WAIT_NO_SOURCE_S = 0.5  # no source is configured, so no peer will appear
WAIT_AGAIN_S = 2.0  # the run has already waited once; this allows for a distant tracker and its peers
# git-lfs hashes and copies a few GiB in this time, and needs the disk for that.
SYNC_AFTER_S = 20.0
LATE_BYTES_MIN = 32 << 20  # a smaller object is synced faster than `Unsynced` writes its list twice
COPIED_MAX = 3  # an object that leaves the store while it is handed over is pulled again


class _Running(Struct):
    """One pull, and how many agents wait for it."""

    task: asyncio.Task[None]
    pull: Pull
    waiters: int = 0


class Downloads:
    """The downloads of all agents of this user."""

    def __init__(
        self,
        node: PeerNode,
        objects: Objects,
        intake: Intake,
        client: LfsClient,
        remotes: Remotes,
        trackers: RepositoryTrackers,
    ) -> None:
        self._intake = intake
        self._client = client
        self._locator = Locator(client)
        self._trackers = trackers
        self._remotes = remotes
        self._node = node
        self._objects = objects
        self._directories = RemoteDirectories(node.store, intake, remotes)
        self._whole = WholeDownloads(node, client)
        self.small = SmallObjects(node, objects, intake, self._whole, remotes, trackers)
        # The git-lfs runs that have already waited for peers without finding any.
        self._in_vain: set[str] = set()
        self._running: dict[Oid, _Running] = {}
        self._slots = asyncio.Semaphore(PULLS_AT_ONCE)
        self._unsynced = Unsynced(node.store, objects.directory)
        self._syncing = Tasks()
        self._is_closing = asyncio.Event()

    async def run(self, transfer: Transfer) -> AsyncGenerator[dict[str, object]]:
        """Yields progress, then the path of the object for git-lfs to take.

        Raises:
            MegalfsError: no source has the object, or this machine failed.
        """
        if (path := await self.small.find(transfer)) is not None:
            yield self._handed(transfer, path)
            return
        sizes = {transfer.oid: transfer.size}
        for attempt in range(COPIED_MAX):
            remotes, out = await asyncio.to_thread(self._look, transfer)
            if out is not None:
                self._trackers.holds(transfer, remotes)
                if attempt == 0 and transfer.size <= BULK_BYTES_MAX:
                    self.small.taken(transfer, remotes)
                yield self._handed(transfer, out)
                return
            is_grouped = attempt == 0 and transfer.size <= BULK_BYTES_MAX  # `small` looks there for many
            if not is_grouped and await self._directories.take(transfer, sizes, is_near=True):
                continue
            if attempt == 0 and transfer.size <= WHOLE_BYTES_MAX:
                if (path := await self._fetch_short(transfer, remotes)) is not None:
                    yield self._handed(transfer, path)
                    return
                if self._node.store.holds(transfer.oid):
                    continue
            try:
                async for count in self._pull(transfer):
                    yield {"bytes": count}
            except MegalfsError as error:
                if not (
                    await self._directories.take(transfer, sizes, is_near=False)
                    or await self._take_from_custom(transfer, remotes)
                ):
                    if isinstance(error, NotFoundError | TemporaryError):
                        self._in_vain.add(transfer.session)
                    raise
        raise StoreError(f"{transfer.oid} keeps disappearing from the store")

    async def _fetch_short(self, transfer: Transfer, remotes: LfsServers) -> Path | None:
        """Tries to get the object without a swarm. Returns a file for git-lfs."""
        oid, storage = transfer.oid, transfer.storage
        reported = await self._remotes.holders(transfer.remote_url(is_push=False), oid)
        if transfer.size <= BULK_BYTES_MAX:
            return await self.small.fetch(transfer, remotes, reported)
        has_others = reported or transfer.action or self._node.settings.origins or oid in self._running
        if (
            has_others
            or not remotes.servers
            or await is_at_peer(
                self._node.peers, self._node.announcer, self._node.own_addresses, remotes.sources, oid
            )
        ):
            return None
        reasons = await self._remotes.reasons_for(transfer, [oid])
        target = self._objects.target(oid, storage)
        is_last = transfer.directory(is_push=False) is None
        # `fetch` returns the objects that did not arrive.
        if await self._whole.fetch(
            remotes.servers, {oid: transfer.size}, target.parent, reasons, is_last_source=is_last
        ):
            return None
        self._trackers.holds(transfer, remotes)
        return await asyncio.to_thread(self._objects.link_out, target, oid, storage, is_ours=True)

    def _handed(self, transfer: Transfer, path: Path) -> dict[str, object]:
        """The final reply to an agent: the object's path, and the directory of the run's prefetched objects."""
        return {"path": str(path), "mode": transfer.mode, "ready": self.small.ready(transfer.session)}

    def _look(self, transfer: Transfer) -> tuple[LfsServers, Path | None]:
        """The sources of an object, and a path for git-lfs if the object is already here. Blocks."""
        remotes = transfer.remotes(self._node.settings)
        return remotes, self._objects.hand_over(transfer.oid, transfer.storage)

    async def _take_from_custom(self, transfer: Transfer, remotes: LfsServers) -> bool:
        """Imports the object from a server that needs the user's own transfer agent. Returns whether that worked."""
        for server in (each for each in remotes.servers if not each.startswith(S3_SCHEME)):
            try:
                found = await self._client.get_by_custom(server, transfer.oid, transfer.size)
            except CustomAgentError:
                raise
            except MegalfsError:  # the pull's error describes this server
                continue
            if found is not None:
                reasons = await self._remotes.reasons_for(transfer, [transfer.oid])
                await self._intake.take_in(Path(found), transfer.oid, reasons, size=transfer.size)
                await asyncio.to_thread(Path(found).unlink)  # git-lfs would have moved it
                return True
        return False

    async def hold(self, transfer: Transfer, reasons: Reasons | None = None) -> None:
        """Pulls an object into the node's own directory, unless it is there. Raises as `run` does.

        Args:
            reasons: instead of those of the transfer's repository.
        """
        if not await asyncio.to_thread(self._objects.keep, transfer.oid, may_copy=True):
            async for _ in self._pull(transfer, reasons):
                pass

    async def fetch(
        self, manifest: Manifest, signatures: Sequence[ManifestSignature], reasons: Reasons, *, caller: bytes
    ) -> AsyncGenerator[dict[str, object]]:
        """Pulls an object into the node's own directory, from a peer that dialled us.

        Yields progress, then `{"done": true}`.

        Raises:
            MegalfsError: the peer left before the pull was complete, or offered the wrong content.
        """
        oid = manifest.oid
        if not await asyncio.to_thread(self._objects.keep, oid, may_copy=True):
            running = await self._joinable(oid) or self._start(self._request(oid, manifest.size, reasons))
            running.pull.offer(manifest, signatures, caller=caller)
            async for count in self._wait(running):
                yield {"bytes": count}
        yield {"done": True}

    async def ended(self, session: str) -> None:
        """Handles the end of a git-lfs run."""
        self._in_vain.discard(session)
        await self.small.ended(session)
        await self._whole.ended()

    async def start(self) -> None:
        """Rechecks the objects that a killed node had not synced yet, and removes its unfinished files."""
        self._syncing.start(self._sweep())
        if left := await asyncio.to_thread(self._unsynced.withdraw):
            self._syncing.start(self._recheck(left))

    async def close(self) -> None:
        """Stops every pull, and waits for the disk."""
        for running in list(self._running.values()):
            running.task.cancel()
        await self.small.close()
        await self._whole.record()
        await asyncio.gather(*(each.task for each in self._running.values()), return_exceptions=True)
        await self._locator.aclose()
        self._is_closing.set()
        await self._syncing.join()

    async def _pull(self, transfer: Transfer, reasons: Reasons | None = None) -> AsyncGenerator[int]:
        """Joins or starts the pull of an object, and yields its progress until it ends."""
        running = await self._joinable(transfer.oid) or await self._begin(transfer, reasons)
        async for count in self._wait(running):
            yield count

    async def _joinable(self, oid: Oid) -> _Running | None:
        """The running pull of an object. A cancelled pull must end first, since it still owns the partial."""
        while (running := self._running.get(oid)) is not None and running.task.cancelling():
            await asyncio.wait({running.task})
        return running

    @staticmethod
    async def _wait(running: _Running) -> AsyncGenerator[int]:
        running.waiters += 1
        try:
            while not running.task.done():
                await asyncio.wait({running.task}, timeout=PROGRESS_S)
                yield running.pull.snapshot().bytes_verified
            running.task.result()
        finally:
            running.waiters -= 1
            if not running.waiters:
                running.task.cancel()

    async def _begin(self, transfer: Transfer, reasons: Reasons | None) -> _Running:
        reported = await self._remotes.holders(transfer.remote_url(is_push=False), transfer.oid)
        remotes = await asyncio.to_thread(transfer.remotes, self._node.settings, reported)
        sources = remotes.sources | Sources(origins=self._node.settings.origins)
        located, troubles = located_by(transfer.action), list[str]()
        has_others = bool(sources or located.origins)
        located |= await self._locator.locate(
            remotes.servers, transfer.oid, transfer.size, troubles.append, has_others=has_others
        )
        uses_lan = remotes.is_empty and self._node.settings.discover and not transfer.action
        if uses_lan:
            await self._node.neighbours.browse(self._node.host)
        reasons = reasons or await self._remotes.reasons_for(transfer, [transfer.oid])
        if (other := await self._joinable(transfer.oid)) is not None:
            return other
        request = replace(
            self._request(transfer.oid, transfer.size, reasons),
            target=self._objects.target(transfer.oid, transfer.storage),
            sources=sources,
            located=located,
            uses_lan=uses_lan,
            # A push ends only when the server has its objects, so no node is still announcing one that it lacks.
            wait_answered_s=0.0 if located.is_absent else WAIT_ANSWERED_S,
            syncs=transfer.size < LATE_BYTES_MIN,
            wait_peers_s=self._wait_peers_s(transfer, is_alone=remotes.is_empty and not uses_lan),
        )
        return self._start(request, remotes, troubles)

    def _wait_peers_s(self, transfer: Transfer, *, is_alone: bool) -> float:
        """How long to wait for peers: git-lfs asks for a few objects at a time, and one wait is enough for all."""
        if is_alone:
            return WAIT_NO_SOURCE_S
        if transfer.session not in self._in_vain:
            return WAIT_PEERS_S
        # All known peers have already answered a bulk request for the commit's small objects.
        return WAIT_NO_SOURCE_S if transfer.size <= BULK_BYTES_MAX else WAIT_AGAIN_S

    def _request(self, oid: Oid, size: int, reasons: Reasons) -> PullRequest:
        """What every pull for git-lfs has in common."""
        return PullRequest(
            oid=oid,
            target=self._objects.directory / str(oid),
            name="the object",  # git-lfs gives no file name; the agent adds it to errors
            size=size,
            may_replace=lambda: True,  # the directory is ours, and its files are named by their hash
            wait_peers_s=WAIT_PEERS_S,
            reasons=reasons,
        )

    def _start(
        self,
        request: PullRequest,
        remotes: LfsServers | None = None,
        troubles: Sequence[str] = (),
    ) -> _Running:
        pull = Pull(self._node, request)
        task = asyncio.create_task(self._run(pull, remotes, troubles))
        running = self._running[request.oid] = _Running(task, pull)
        # A task that is cancelled before its first step runs no `finally`.
        task.add_done_callback(lambda _: self._running.pop(request.oid))
        return running

    async def _run(self, pull: Pull, remotes: LfsServers | None, troubles: Sequence[str]) -> None:
        try:
            async with self._slots:
                await self._pull_and_sync(pull)
            self._node.announcer.wake()
        except MegalfsError as error:
            raise (_explained(error, remotes, troubles) if remotes else error) from error

    async def _pull_and_sync(self, pull: Pull) -> None:
        """Returns when the object is here; it is synced while git-lfs hashes it."""
        request = pull.request
        if request.syncs or not self._node.settings.durable:
            await pull.run()
            return
        await asyncio.to_thread(self._unsynced.add, request.oid, request.target)
        try:
            await pull.run()
        finally:
            self._syncing.start(self._sync(request.oid))

    async def _sync(self, oid: Oid) -> None:
        await wait_at_most(SYNC_AFTER_S, self._is_closing)
        try:
            await asyncio.to_thread(self._unsynced.settle, oid)
        except StoreError as error:
            log.warning("%s", error)  # it stays on the list

    async def _sweep(self) -> None:
        while True:
            await asyncio.to_thread(self._objects.sweep, self._objects.directory)
            if await wait_at_most(ABANDONED_S, self._is_closing):
                return

    async def _recheck(self, oids: list[Oid]) -> None:
        with contextlib.suppress(StoreError):
            await asyncio.to_thread(self._unsynced.recheck, oids)


def _explained(error: MegalfsError, remotes: LfsServers, troubles: Sequence[str]) -> MegalfsError:
    """Extends an error with the sources that were asked, where each was configured, and a hint."""
    if isinstance(error, SpaceError):
        return error
    asked = remotes.description or "at most this LAN, because no peer or tracker is known"
    hint = "megalfs lfs init-repo --tracker URL, or: git config megalfs.peer HOST:PORT"
    if not remotes.is_empty:
        hint = "push it from a clone that has it and a running node: git lfs push --all REMOTE"
    return type(error)("; ".join([str(error), *troubles, f"asked: {asked}"]), hint=hint)
