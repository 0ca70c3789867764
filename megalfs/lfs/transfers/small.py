"""Prefetches small objects in groups.

git-lfs requests objects singly, eight at a time, and never says which come next. But the commit that it checks out or
pushes lists them. After a few requests, the node fetches or imports the commit's other objects, many at once. It links
each into a "ready" directory, where the agents find it without asking the node. Unneeded prefetches amount to at most
twice the needed bytes, or a few megabytes.
"""

import asyncio
import logging
import os
import secrets
import shutil
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs import on_disk
from megalfs.engine.net.tasks import Tasks, wait_at_most
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.pull.small.bulk import BulkPull, BulkTarget
from megalfs.errors import MegalfsError
from megalfs.git.gitcmd import run_git
from megalfs.git.lfs.objects import object_path
from megalfs.git.lfs.pointers import pointers_of
from megalfs.lfs.transfers.directory import RemoteDirectories
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.lfs.remote import Remotes
    from megalfs.lfs.transfers.whole import WholeDownloads
    from megalfs.syntax.hostport import HostPort

log = logging.getLogger(__name__)

GATHER_S = 0.003  # the other agents of one git-lfs ask within that time
LAG_S = 0.1  # an agent waits this long for further objects, so it asks the node less often
AHEAD_MIN = 4  # requests before prefetching starts: a few files do not indicate a checkout
AHEAD_BYTES = 16 << 20
AHEAD_FILES = 1000
GROUP_FILES = 100  # files recorded at once; index readers and agents wait meanwhile
PEERS_S = 5.0  # how long the trackers' answer is cached
# Candidates for the commit that git-lfs works on. It is HEAD in a clone or `git lfs pull`, and one of the others while
# git moves HEAD.
REVISIONS = ("HEAD", "FETCH_HEAD", "MERGE_HEAD")
REFS_MAX = 20


class _Run(Struct):
    """One run of git-lfs."""

    ready: Path  # the directory for prefetched objects
    count: int = 0  # the number of requested small objects
    bytes: int = 0  # their total size
    wanted: dict[Oid, int] = field(default_factory=dict)  # asked for, and not being fetched yet
    coming: dict[Oid, asyncio.Event] = field(default_factory=dict)
    seen: set[Oid] = field(default_factory=set)
    untaken: dict[str, int] = field(default_factory=dict)  # ready and not taken yet, by name
    taken: tuple[int, int] = (0, 0)  # objects that were ready, and their bytes
    ahead: dict[Oid, int] | None = None  # the small objects of the commit; None until they are listed
    peers: list[HostPort] = field(default_factory=list)
    peers_until: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # protects `ahead`
    guard: threading.Lock = field(default_factory=threading.Lock)  # protects `untaken`
    next: asyncio.Task[None] | None = None  # the task that has not read `wanted` yet
    tasks: Tasks = field(default_factory=Tasks)


class _Reserved:
    """The objects of a run that one task is responsible for. Their waiters are woken however the task ends."""

    def __init__(self, run: _Run, asked: Iterable[Oid]) -> None:
        self._coming = run.coming
        self._own = set(asked)

    def __enter__(self) -> _Reserved:
        return self

    def __exit__(self, *_: object) -> None:
        for oid in list(self._own):
            self.release(oid)

    def add(self, sizes: dict[Oid, int]) -> dict[Oid, int]:
        """Reserves the objects that no other task has, and returns them."""
        free = {oid: size for oid, size in sizes.items() if oid not in self._coming}
        self._coming.update((oid, asyncio.Event()) for oid in free)
        self._own.update(free)
        return free

    def release(self, oid: Oid) -> None:
        """Wakes the waiters of an object, once."""
        if oid in self._own:
            self._own.remove(oid)
            self._coming.pop(oid).set()


class SmallObjects:
    """The small objects that this user's agents request."""

    def __init__(
        self,
        node: PeerNode,
        objects: Objects,
        intake: Intake,
        whole: WholeDownloads,
        remotes: Remotes,
        trackers: RepositoryTrackers,
    ) -> None:
        self._whole = whole
        self._directories = RemoteDirectories(node.store, intake, remotes)
        self._remotes = remotes
        self._node = node
        self._intake = intake
        self._objects = objects
        self._trackers = trackers
        self._runs: dict[str, _Run] = {}
        root = node.store.root
        self._ready = objects.directory / (f"ready-{root.machine}" if root.is_shared else "ready")
        shutil.rmtree(self._ready, ignore_errors=True)

    async def close(self) -> None:
        """Ends all runs."""
        for session in list(self._runs):
            await self.ended(session)

    async def ended(self, session: str) -> None:
        """Ends a git-lfs run, and removes the ready files that it did not take."""
        if (run := self._runs.pop(session, None)) is not None:
            await run.tasks.close()
            for coming in run.coming.values():
                coming.set()
            await asyncio.to_thread(shutil.rmtree, run.ready, ignore_errors=True)

    def ready(self, session: str) -> str:
        """The directory where a run's agents find objects by oid; empty if there is none yet."""
        run = self._runs.get(session)
        return str(run.ready) if run is not None and run.ahead else ""

    async def find(self, transfer: Transfer) -> Path | None:
        """Waits for a prefetched object and returns its path; None for any other object."""
        run = self._runs.get(transfer.session)
        if run is None:
            return None
        if (coming := run.coming.get(transfer.oid)) is not None:
            await coming.wait()
            if run.ahead and run.coming:  # the agent then finds its next objects without asking
                await wait_at_most(LAG_S, next(reversed(run.coming.values())))
        path = run.ready / str(transfer.oid)
        return path if on_disk.is_file(path) else None

    def taken(self, transfer: Transfer, remotes: LfsServers) -> None:
        """Records that git-lfs got an object that was already here."""
        run = self._asked(transfer)
        run.seen.add(transfer.oid)
        self._schedule(run, self._fetch_ahead(run, transfer, remotes))

    async def fetch(
        self, transfer: Transfer, remotes: LfsServers, reported: Iterable[HostPort]
    ) -> Path | None:
        """Fetches an object and returns its path. On None, the caller checks the store and then other sources."""
        run = self._asked(transfer)
        if on_disk.is_file(path := run.ready / str(transfer.oid)):  # it arrived after the caller checked
            return path
        run.peers += [peer for peer in reported if peer not in run.peers]
        if transfer.oid not in run.coming:
            run.coming[transfer.oid] = asyncio.Event()
            run.wanted[transfer.oid] = transfer.size
        self._schedule(run, self._fetch_ahead(run, transfer, remotes))
        return await self.find(transfer)

    def pushed(self, transfer: Transfer, remotes: LfsServers, bring: Callable[[Oid], None]) -> None:
        """Records the push of an object that goes to no server, and imports the next objects early.

        Args:
            bring: a blocking function that is called for each of those objects, in addition to the import.
        """
        run = self._asked(transfer)
        run.seen.add(transfer.oid)
        self._schedule(run, self._take_ahead(run, transfer, remotes, bring))

    def seen(self, session: str) -> set[Oid]:
        """The objects that a run has requested, or that were made ready for it."""
        run = self._runs.get(session)
        return set() if run is None else set(run.seen)

    def unasked(self, session: str) -> tuple[int, int]:
        """How many objects the agents found ready, and their bytes."""
        run = self._runs.get(session)
        if run is None:
            return 0, 0
        self._count_taken(run)
        return run.taken

    def _asked(self, transfer: Transfer) -> _Run:
        if (run := self._runs.get(transfer.session)) is None:
            # One git-lfs may start a second run while the directory of its first is being removed.
            run = self._runs[transfer.session] = _Run(self._ready / secrets.token_hex(8))
            with suppress(OSError):
                run.ready.mkdir(parents=True)
        run.count, run.bytes = run.count + 1, run.bytes + transfer.size
        return run

    @staticmethod
    def _schedule(run: _Run, work: Coroutine[None, None, None]) -> None:
        """Starts the work, unless a pending task will pick up the new request anyway."""
        if run.next is not None:
            work.close()
            return
        run.next = run.tasks.start(work)

    async def _fetch_ahead(self, run: _Run, transfer: Transfer, remotes: LfsServers) -> None:
        loop, loop_thread = asyncio.get_running_loop(), threading.get_ident()
        await asyncio.sleep(GATHER_S)
        group, run.wanted, run.next = run.wanted, {}, None
        run.seen.update(group)
        with _Reserved(run, group) as reserved:
            for tracker in remotes.sources.trackers if group and not run.peers_until else ():
                run.tasks.start(self._dial(tracker))
            async with run.lock:
                ahead = reserved.add(await asyncio.to_thread(self._next, run, transfer))
            self._trackers.holds(transfer, remotes, [*group, *ahead])
            is_near = self._objects.is_near(transfer.storage)
            left = group | ahead

            def arrived(oid: Oid, result: str | MegalfsError = "") -> None:
                """The file is in place. git-lfs need not wait until the store has recorded it."""
                if not isinstance(result, MegalfsError):
                    left.pop(oid, None)
                    if is_near:
                        self._link_ready(run, oid, ahead.get(oid))
                        if threading.get_ident() == loop_thread:
                            reserved.release(oid)
                        else:
                            loop.call_soon_threadsafe(reserved.release, oid)

            def take_local() -> None:
                for oid in ahead:
                    own = f"{self._objects.directory}/{oid}"  # pathlib takes longer than the call
                    if os.access(own, os.F_OK) and self._node.store.holds(oid, at=Path(own)):
                        arrived(oid)

            if ahead:
                await asyncio.to_thread(take_local)
            for oid in await self._directories.take(transfer, dict(left), is_near=True):
                arrived(oid)
            await self._pull(run, transfer, remotes, dict(left), arrived)
            if transfer.action is None and left and remotes.servers:
                await self._ask_servers(transfer, remotes, dict(left), arrived)
                if not is_near:
                    await self._whole.record()

    async def _dial(self, tracker: str) -> None:
        """Connects to a tracker while git lists the commit. `_pull` reports a failure."""
        with suppress(MegalfsError):
            endpoint = endpoint_of(tracker)
            await self._node.peers.connect(endpoint.host, endpoint.port)

    async def _pull(
        self,
        run: _Run,
        transfer: Transfer,
        remotes: LfsServers,
        group: dict[Oid, int],
        arrived: Callable[[Oid, str | MegalfsError], None],
    ) -> None:
        """Gets the objects that the peers have. An ordinary pull handles the rest: it can wait and explain errors."""
        now = asyncio.get_running_loop().time()
        if group and now > run.peers_until:
            has_origin = bool(remotes.servers)
            listed = await self._node.announcer.listed_peers(
                remotes.sources.trackers, group, is_optional=has_origin
            )
            peers = list(dict.fromkeys((*run.peers, *remotes.sources.peers, *listed)))
            run.peers = await self._node.peers.dialler.without_overdue(peers) if has_origin else peers
            run.peers_until = now + PEERS_S
        if not group or not run.peers:
            return
        reasons = await self._remotes.reasons_for(transfer, list(group))

        directory = self._objects.target(transfer.oid, transfer.storage).parent

        def targets_of(oid: Oid) -> list[BulkTarget]:
            return [
                BulkTarget(directory / str(oid), reasons, False, None, lambda: True, partial(arrived, oid))
            ]

        try:
            await BulkPull(
                self._node,
                run.peers,
                group,
                targets_of,
                wait_s=0.0,
                files_min=GROUP_FILES,
                names_first=True,
                has_origins=bool(remotes.servers),
            ).run()
        except MegalfsError as error:
            log.info("small objects: %s", error)

    async def _ask_servers(
        self, transfer: Transfer, remotes: LfsServers, group: dict[Oid, int], arrived: Callable[[Oid], None]
    ) -> None:
        """Gets the objects that no peer had from the repository's LFS servers."""
        reasons = await self._remotes.reasons_for(transfer, list(group))
        directory = self._objects.target(transfer.oid, transfer.storage).parent
        await self._whole.fetch(remotes.servers, group, directory, reasons, arrived)

    async def _take_ahead(
        self, run: _Run, transfer: Transfer, remotes: LfsServers, bring: Callable[[Oid], None]
    ) -> None:
        run.next = None
        with _Reserved(run, ()) as reserved:
            async with run.lock:
                ahead = reserved.add(await asyncio.to_thread(self._next, run, transfer))
            for start in range(0, len(ahead), GROUP_FILES):
                group = list(ahead)[start : start + GROUP_FILES]
                # An import would retain these, though the push may not send them.
                skipped = await asyncio.to_thread(self._objects.of_copies, group)
                paths = {oid: object_path(transfer.storage, oid) for oid in group if oid not in skipped}
                reasons = await self._remotes.reasons_for(transfer, group)
                errors = await self._intake.take_all(
                    {oid: path for oid, path in paths.items() if on_disk.is_file(path)},
                    dict.fromkeys(group, reasons),
                )
                await asyncio.to_thread(list, map(bring, group))
                self._trackers.holds(transfer, remotes, group)
                for oid in group:
                    if oid not in errors and oid not in skipped:
                        self._link_ready(run, oid, ahead[oid])
                    reserved.release(oid)

    def _next(self, run: _Run, transfer: Transfer) -> dict[Oid, int]:
        """The next objects to prefetch; empty if enough are ready. Blocks."""
        if run.count <= AHEAD_MIN or transfer.git_dir is None:
            return {}
        self._count_taken(run)
        if run.ahead is None:
            run.ahead = _small_objects(transfer.git_dir, run.seen)
        found: dict[Oid, int] = {}
        room = max(AHEAD_BYTES, 2 * run.bytes) - sum(run.untaken.values())
        for oid, size in run.ahead.items():
            if oid not in run.seen:
                room -= size
                if len(found) >= AHEAD_FILES or room < 0:
                    break
                found[oid] = size
        run.seen.update(found)
        return found

    @staticmethod
    def _count_taken(run: _Run) -> None:
        """Counts the ready objects that the agents have taken. Blocks."""
        with run.guard:
            left = {path.name for path in run.ready.iterdir()} if run.untaken else set()
            taken = [size for name, size in run.untaken.items() if name not in left]
            run.bytes += sum(taken)
            run.taken = run.taken[0] + len(taken), run.taken[1] + sum(taken)
            run.untaken = {name: size for name, size in run.untaken.items() if name in left}

    def _link_ready(self, run: _Run, oid: Oid, unasked_bytes: int | None) -> None:
        """Links an object where the agents look. `unasked_bytes` is its size, unless an agent has asked for it."""
        name = str(oid)
        with run.guard, suppress(OSError):  # it is not here after all
            os.link(f"{self._objects.directory}/{name}", f"{run.ready}/{name}")
            if unasked_bytes is not None:
                run.untaken[name] = unasked_bytes


def _small_objects(git_dir: Path, asked: Iterable[Oid]) -> dict[Oid, int]:
    """The sizes of the small objects in the commit that git-lfs works on. Blocks.

    That is the first candidate commit with an object of `asked`. The result is empty if there is none.
    """
    wanted = set(asked)
    for revision in _revisions(git_dir):
        try:
            pointers = pointers_of(git_dir, [revision])
        except MegalfsError:
            continue
        if any(each.oid in wanted for each in pointers):
            return {each.oid: each.size for each in pointers if each.size <= BULK_BYTES_MAX}
    return {}


def _revisions(git_dir: Path) -> Iterable[str]:
    yield from REVISIONS
    listed = run_git(
        git_dir, "for-each-ref", f"--count={REFS_MAX}", "--sort=-creatordate", "--format=%(refname)"
    )
    yield from listed.decode("utf-8", "replace").splitlines()
