"""Small objects, brought together and laid ready.

git-lfs asks for one after another, eight at a time, and never says what it wants next. But that is in the commit that
it checks out or pushes: once it has asked for a few, the others of that commit are fetched, or taken into the store,
many at once. Each is laid ready in a directory, where the agents find it without asking the node. What turns out not
to be wanted is at most twice what was, or a few megabytes.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import shutil
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.core.bulk import BULK_BYTES_MAX
from megalfs.core.link import S3_SCHEME
from megalfs.errors import MegalfsError
from megalfs.git.gitcmd import run_git
from megalfs.git.lfs.incoming import receive
from megalfs.git.lfs.objects import object_path
from megalfs.git.lfs.pointers import pointers_of
from megalfs.net.tasks import Tasks
from megalfs.node.pull.small import BulkPull, BulkTarget, find_peers

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from megalfs.formats.hostport import HostPort
    from megalfs.formats.ids import Oid
    from megalfs.git.lfs.client import LfsClient
    from megalfs.git.lfs.lookup import LfsServers
    from megalfs.git.lfs.objects import Intake, Objects
    from megalfs.git.lfs.remote import Remotes
    from megalfs.git.lfs.trackers import RepositoryTrackers
    from megalfs.git.lfs.transfer import Transfer
    from megalfs.node.node import Node

log = logging.getLogger(__name__)

GATHER_S = 0.003  # the other agents of one git-lfs ask within that time
AHEAD_MIN = 4  # asked for before anything is fetched unasked: a few files are no checkout
AHEAD_BYTES = 16 << 20
AHEAD_FILES = 1000
GROUP_FILES = 100  # recorded in one go; nobody reads the index meanwhile, and the agents wait for them
REQUESTS_AT_ONCE = 8  # to LFS servers: as many as git-lfs has
HELD_MAX = 64  # objects in memory that wait for the disk
PEERS_S = 5.0  # how long the trackers' answer is good
# The commit that git-lfs works for: HEAD in a clone or a pull of its own; one of the others while git moves HEAD.
REVISIONS = ("HEAD", "FETCH_HEAD", "MERGE_HEAD")
REFS_MAX = 20


class _Run(Struct):
    """One run of git-lfs."""

    ready: Path  # where objects are laid
    count: int = 0  # of small objects that it asked for,
    bytes: int = 0  # and their size
    wanted: dict[Oid, int] = field(default_factory=dict)  # asked for, and not being fetched yet
    coming: dict[Oid, asyncio.Future[None]] = field(default_factory=dict)
    seen: set[Oid] = field(default_factory=set)
    laid: dict[str, int] = field(default_factory=dict)  # ready and not taken yet, by name
    taken: tuple[int, int] = (0, 0)  # objects that were ready, and their bytes
    ahead: dict[Oid, int] | None = None  # the small objects of its commit; None: not looked at
    peers: list[HostPort] = field(default_factory=list)
    peers_until: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # of what is ahead
    guard: threading.Lock = field(default_factory=threading.Lock)  # of what is laid
    next: asyncio.Task[None] | None = None  # has not looked yet what is wanted
    tasks: Tasks = field(default_factory=Tasks)


class SmallObjects:
    """Those that agents of this user want."""

    def __init__(
        self,
        node: Node,
        objects: Objects,
        intake: Intake,
        client: LfsClient,
        remotes: Remotes,
        trackers: RepositoryTrackers,
    ) -> None:
        self._client = client
        self._remotes = remotes
        self._node = node
        self._intake = intake
        self._objects = objects
        self._trackers = trackers
        self._runs: dict[str, _Run] = {}
        self._ready = objects.directory / "ready"
        shutil.rmtree(self._ready, ignore_errors=True)

    async def close(self) -> None:
        """Ends what runs."""
        for session in list(self._runs):
            await self.ended(session)

    async def ended(self, session: str) -> None:
        """A run of git-lfs is over: what it did not take is put away."""
        if (run := self._runs.pop(session, None)) is not None:
            await run.tasks.close()
            for coming in run.coming.values():
                coming.cancel()
            run.coming.clear()
            await asyncio.to_thread(shutil.rmtree, run.ready, ignore_errors=True)

    def ready(self, session: str) -> str:
        """Where the agents of a run find objects under their names; empty when there is no such place yet."""
        run = self._runs.get(session)
        return str(run.ready) if run is not None and run.ahead else ""

    async def find(self, transfer: Transfer) -> Path | None:
        """Where an object lies that comes unasked, once it does; None for any other."""
        run = self._runs.get(transfer.session)
        if run is None:
            return None
        if (coming := run.coming.get(transfer.oid)) is not None:
            await asyncio.shield(coming)
        path = run.ready / str(transfer.oid)
        return path if path.is_file() else None

    def taken(self, transfer: Transfer, sources: LfsServers) -> None:
        """git-lfs got an object that was here."""
        run = self._asked(transfer)
        run.seen.add(transfer.oid)
        self._go_on(run, self._fetch_ahead(run, transfer, sources))

    async def fetch(self, transfer: Transfer, sources: LfsServers, told: Iterable[HostPort]) -> Path | None:
        """Where an object lies that one of the peers had; None: look into the store, and then for others."""
        run = self._asked(transfer)
        run.peers += [peer for peer in told if peer not in run.peers]
        coming = run.coming.get(transfer.oid)
        if coming is None:
            coming = run.coming[transfer.oid] = asyncio.get_running_loop().create_future()
            run.wanted[transfer.oid] = transfer.size
        self._go_on(run, self._fetch_ahead(run, transfer, sources))
        return await self.find(transfer)

    def pushed(self, transfer: Transfer, sources: LfsServers, bring: Callable[[Oid], None]) -> None:
        """git-lfs pushed an object to no server.

        Args:
            bring: what is to be done with each beside taking it into the store. Blocks.
        """
        run = self._asked(transfer)
        run.seen.add(transfer.oid)
        self._go_on(run, self._take_ahead(run, transfer, sources, bring))

    def unasked(self, session: str) -> tuple[int, int]:
        """How many objects the agents found ready, and their bytes."""
        run = self._runs.get(session)
        if run is None:
            return 0, 0
        self._count_taken(run)
        return run.taken

    def _asked(self, transfer: Transfer) -> _Run:
        name = hashlib.sha256(transfer.session.encode()).hexdigest()[:16]
        run = self._runs.setdefault(transfer.session, _Run(self._ready / name))
        run.count, run.bytes = run.count + 1, run.bytes + transfer.size
        return run

    @staticmethod
    def _go_on(run: _Run, work: Coroutine[None, None, None]) -> None:
        """Begins some work; what is asked for until it looks is its to do as well."""
        if run.next is not None:
            work.close()
            return
        run.next = run.tasks.start(work)

    async def _fetch_ahead(self, run: _Run, transfer: Transfer, sources: LfsServers) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(GATHER_S)
        group, run.wanted, run.next = run.wanted, {}, None
        run.seen.update(group)
        async with run.lock:
            ahead = await asyncio.to_thread(self._next, run, transfer)
            held = await asyncio.to_thread(lambda: [oid for oid in ahead if self._objects.is_kept(oid)])
            await asyncio.to_thread(self._lay_ready, run, transfer, held)
        for oid in held:
            self._trackers.holds(transfer, sources, oid)
        group |= {oid: size for oid, size in ahead.items() if oid not in held}
        for oid in group:
            run.coming.setdefault(oid, loop.create_future())

        came: list[Oid] = []

        def arrived(oid: Oid, result: str | MegalfsError) -> None:
            """At its place, but in the store only when the pull has ended: git-lfs need not wait for that."""
            if not isinstance(result, MegalfsError):
                came.append(oid)
                if self._lay_ready(run, transfer, [oid], is_asked=oid not in ahead):
                    loop.call_soon_threadsafe(self._come, run, oid)

        try:
            await self._pull(run, transfer, sources, group, arrived)
            left = {oid: size for oid, size in group.items() if oid not in came}
            if transfer.action is None:
                await self._ask_servers(run, transfer, sources, left, arrived)
        finally:
            for oid in group:
                self._come(run, oid)
        for oid in came:
            self._trackers.holds(transfer, sources, oid)

    @staticmethod
    def _come(run: _Run, oid: Oid) -> None:
        if (coming := run.coming.pop(oid, None)) is not None:
            coming.set_result(None)

    async def _pull(
        self,
        run: _Run,
        transfer: Transfer,
        sources: LfsServers,
        group: dict[Oid, int],
        arrived: Callable[[Oid, str | MegalfsError], None],
    ) -> None:
        """Gets what the peers have of these; the rest is for the ordinary way, which can wait and explain."""
        now = asyncio.get_running_loop().time()
        if group and now > run.peers_until:
            found = await find_peers(self._node, sources.whom, group, uses_lan=False)
            run.peers, run.peers_until = list(dict.fromkeys((*run.peers, *found))), now + PEERS_S
        if not group or not run.peers:
            return
        await self._remotes.expect(transfer, list(group))

        def target(oid: Oid) -> BulkTarget:
            path = self._objects.target(oid, transfer.storage)
            return BulkTarget(path, False, None, lambda: True, partial(arrived, oid))

        wanted = {oid: [target(oid)] for oid in group}
        try:
            await BulkPull(
                self._node, run.peers, group, wanted, wait_s=0.0, files_min=GROUP_FILES, names_first=True
            ).run()
        except MegalfsError as error:
            log.info("small objects: %s", error)

    async def _ask_servers(
        self,
        run: _Run,
        transfer: Transfer,
        sources: LfsServers,
        group: dict[Oid, int],
        arrived: Callable[[Oid, str | MegalfsError], None],
    ) -> None:
        """Gets from the repository's LFS servers what no peer had: many in a question, many recorded at once."""
        servers = [each for each in sources.servers if not each.startswith(S3_SCHEME)]
        if not group or not servers:
            return
        await self._remotes.expect(transfer, list(group))
        requests, held = asyncio.Semaphore(REQUESTS_AT_ONCE), asyncio.Semaphore(HELD_MAX)

        async def bring(oid: Oid, size: int) -> None:
            for server in servers:
                try:
                    action = await self._client.find(server, oid, size)
                    async with held:
                        async with requests:
                            content = asyncio.StreamReader()
                            content.feed_data(await self._client.get(action))
                            content.feed_eof()
                        await receive(content, oid, self._intake, size=size)
                    await asyncio.to_thread(arrived, oid, server)
                    self._come(run, oid)
                except MegalfsError as error:
                    log.info("%s: %s", server, error)
                else:
                    return

        await asyncio.gather(*(bring(oid, size) for oid, size in group.items()))

    async def _take_ahead(
        self, run: _Run, transfer: Transfer, sources: LfsServers, bring: Callable[[Oid], None]
    ) -> None:
        run.next = None
        async with run.lock:
            ahead = list(await asyncio.to_thread(self._next, run, transfer))
        loop = asyncio.get_running_loop()
        run.coming |= {oid: loop.create_future() for oid in ahead}
        for start in range(0, len(ahead), GROUP_FILES):
            group = ahead[start : start + GROUP_FILES]
            paths = {oid: object_path(transfer.storage, oid) for oid in group}
            await self._remotes.expect(transfer, group)
            await self._intake.take_all({oid: path for oid, path in paths.items() if path.is_file()})
            await asyncio.to_thread(list, map(bring, group))
            await asyncio.to_thread(self._lay_ready, run, transfer, group)
            for oid in group:
                self._trackers.holds(transfer, sources, oid)
                run.coming.pop(oid).set_result(None)

    def _next(self, run: _Run, transfer: Transfer) -> dict[Oid, int]:
        """Some of what git-lfs will ask for soon; nothing when enough of that is ready. Blocks."""
        if run.count <= AHEAD_MIN or transfer.git_dir is None:
            return {}
        self._count_taken(run)
        if run.ahead is None:
            run.ahead = _small_objects(transfer.git_dir, run.seen)
        found: dict[Oid, int] = {}
        room = max(AHEAD_BYTES, 2 * run.bytes) - sum(run.laid.values())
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
        """Adds up what the agents found. Blocks."""
        with run.guard:
            left = {path.name for path in run.ready.iterdir()} if run.laid else set()
            taken = [size for name, size in run.laid.items() if name not in left]
            run.bytes += sum(taken)
            run.taken = run.taken[0] + len(taken), run.taken[1] + sum(taken)
            run.laid = {name: size for name, size in run.laid.items() if name in left}

    def _lay_ready(
        self, run: _Run, transfer: Transfer, oids: Iterable[Oid], *, is_asked: bool = False
    ) -> bool:
        """Gives objects that are here a name where the agents look; False where that costs a copy. Blocks.

        Args:
            is_asked: they are on their way to an agent, which needs no luck to find them.
        """
        if run.ahead is None or not self._objects.is_near(transfer.storage):
            return False
        run.ready.mkdir(parents=True, exist_ok=True)
        for oid in oids:
            with run.guard, suppress(OSError):  # not here after all
                os.link(self._objects.directory / str(oid), run.ready / str(oid))
                if not is_asked:
                    run.laid[str(oid)] = run.ahead[oid]
        return True


def _small_objects(git_dir: Path, asked: Iterable[Oid]) -> dict[Oid, int]:
    """Sizes of the small objects of the commit that has these; of none when no commit that is looked at has. Blocks."""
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
