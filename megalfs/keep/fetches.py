"""Fetches the versions of a plan, a few at a time, and reserves disk space for each."""

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.models_disk import disk_of
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import IncompleteError
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.health import ByteSources
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.blob.blob import joinable_pulls
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions, with_staged
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError, SpaceError
from megalfs.keep.checks import VersionChecks
from megalfs.keep.core.keep import HUB_NAMES, KeepPlan, Version
from megalfs.keep.following import Following
from megalfs.keep.ledger import Ledger
from megalfs.keep.links import NameLinks
from megalfs.keep.overtaking import continues, until_pointless
from megalfs.keep.partials import take_partials
from megalfs.keep.stagings import Stagings
from megalfs.keep.versions import Need, SpaceLeft, check_model, free_space, make_read_only, missing_bytes
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

RETRY_S = 10.0
# A fetch counts as new for this long, which is enough to finish a small model. The number of new fetches is limited,
# since each has connections and threads: 2,000 at once ran out of memory.
BEGINNING_S = 20.0
BEGINNING_MAX = 8


def sources_of(now: Snapshot) -> ByteSources:
    """Where the bytes of a running fetch came from."""
    return ByteSources(now.bytes_origin, now.bytes_fetched - now.bytes_origin, now.bytes_reused)


class VersionFetch(Struct):
    """One version that is being fetched."""

    version: Version
    pulls: PullSet
    task: asyncio.Task[None]
    needed: Need = Need()  # in total
    reserved: Mapping[Oid, int] = {}  # the files that `needed` covers
    since: float = 0.0
    record: SignedName | None = None  # the name's newest record at the start, while the fetch may finish
    overtaken: asyncio.Task[None] | None = None  # watches the fetch once the name has moved on
    taken_over: Sequence[Path] = ()  # partials of other versions
    is_stopped: bool = False

    def stop(self) -> None:
        """Cancels the pull once: a second cancellation would interrupt its clean-up."""
        if not self.is_stopped:
            self.is_stopped, self.record = True, None
            # Cancel the task after its first step, so that its `finally` runs.
            self.task.get_loop().call_soon(self.task.cancel)

    def taken(self) -> int:
        """The received bytes that are on the disk now."""
        return self.pulls.snapshot().bytes_fetched


class VersionFetches:
    """The running, waiting and failed fetches of one node."""

    def __init__(
        self,
        node: PeerNode,
        ledger: Ledger,
        following: Following,
        stagings: Stagings,
        checks: VersionChecks,
        links: NameLinks,
        tasks: Tasks,
        let_one_go: Callable[[Version, Need], Awaitable[bool]],
    ) -> None:
        """
        Args:
            let_one_go: removes one version for another that lacks some space. Returns False if it cannot.
        """
        self._node = node
        self._ledger = ledger
        self._following = following
        self._stagings = stagings
        self._checks = checks
        self._links = links
        self._tasks = tasks
        self._let_one_go = let_one_go
        self.running: dict[str, VersionFetch] = {}  # by path
        self.failures: dict[str, tuple[MegalfsError, float]] = {}
        """The error and retry time of each failed version, by path."""
        self._to_fetch: deque[Version] = deque()  # from the latest plan
        self._wanted: set[str] = set()  # the paths of that plan
        # Keeps two fetches from reserving the same free space. By directory, since a mount may hang.
        self._room = defaultdict[str, asyncio.Lock](asyncio.Lock)

    def finishing(self) -> set[str]:
        """The paths of the fetches that may finish before a newer version is fetched."""
        return {
            path
            for path, fetch in self.running.items()
            if fetch.record is not None
            and continues(fetch.record, self._following.newest.get(fetch.version.name))
            and (path not in self.failures or fetch.taken())
        }

    def follow(self, plan: KeepPlan) -> None:
        """Starts the fetches that a plan wants, and stops the others."""
        self._wanted = wanted = {version.path for version in plan.fetch}
        for path, fetch in self.running.items():
            if path not in wanted:
                self.stop(fetch)
            elif fetch.record not in (None, self._following.newest.get(fetch.version.name)):
                fetch.overtaken = fetch.overtaken or self._tasks.start(self._give_way(fetch))
        allowed = {version.path for version in plan.fetch if version.is_part}
        self.failures = {
            path: failure
            for path, failure in self.failures.items()
            if path in wanted and not (path in allowed and isinstance(failure[0], IncompleteError))
        }
        self._to_fetch = deque(
            each for each in plan.fetch if each.path not in self.running and not self._links.hangs(each)
        )
        self._fetch_more()

    async def _give_way(self, fetch: VersionFetch) -> None:
        if fetch.record is not None:
            newest = partial(self._following.newest.get, fetch.version.name)
            await until_pointless(self._node.now, fetch.record, newest=newest, progress=fetch.pulls.snapshot)
        fetch.record = None
        self._ledger.wake.set()

    def retry_for_space(self) -> None:
        """Lets the versions that did not fit try again at once."""
        for path, (error, _) in list(self.failures.items()):
            if isinstance(error, SpaceError):
                del self.failures[path]
                self._ledger.wake.set()

    def stop(self, fetch: VersionFetch) -> None:
        """Stops an unwanted fetch. A Hub model's fetch first completes the files that clients read from it."""
        is_read = any(
            pull.is_read and oid in fetch.reserved for oid, pull in joinable_pulls(self._node).items()
        )
        if not (is_read and fetch.version.name.startswith(HUB_NAMES)):
            fetch.stop()

    def _fetch_more(self) -> None:
        """Starts queued fetches while fewer than `BEGINNING_MAX` have started recently."""
        now = self._node.now()
        beginning = sum(now < each.since + BEGINNING_S for each in self.running.values())
        while self._to_fetch and beginning < BEGINNING_MAX:
            version = self._to_fetch.popleft()
            _, retry_at = self.failures.get(version.path, (None, now))
            if version.path not in self.running and now >= retry_at:
                self._fetch(version)
                beginning += 1

    def _fetch(self, version: Version) -> None:
        directory = Path(version.directory)
        contents: dict[Oid, bytes] = {}
        options = PullOptions(
            dest=Path(version.path),
            unedited=real_path(directory / ".versions"),
            admit=partial(self._admit, version),
            contents=contents,
        )
        pulls = PullSet(
            self._node,
            self._following.of(version.name).for_pull(version, options),
            directory,
            uses_lan=self._node.settings.discover and not self._node.settings.sources,
        )
        task = self._tasks.start(self._pull(version, pulls, contents))
        signed = self._following.newest.get(version.name)
        record = signed if signed is not None and str(signed.record.oid) == version.oid else None
        self.running[version.path] = VersionFetch(version, pulls, task, since=self._node.now(), record=record)

    async def _pull(self, version: Version, pulls: PullSet, contents: dict[Oid, bytes]) -> None:
        name, started = version.name.rpartition("/")[2], self._node.now()
        key = NodeKey.parse(version.key)
        # A link's key replaces the proof of the SHA-256. To own a name is not enough for that.
        is_trusted = key in {self._node.key.public, *self._node.settings.trusted_keys}
        link = Link(oid=Oid.parse(version.oid), name=name, kind=version.kind, key=key if is_trusted else None)
        follower, is_new = self._following.of(version.name), False
        try:
            is_new = not await asyncio.to_thread(self._node.store.holds, link.oid)
            with map_os_errors(f"cannot use {version.directory!r}"):
                await asyncio.to_thread(Path(version.path).parent.mkdir, parents=True, exist_ok=True)
            if version.kind == "blob":
                await self._admit(version, {link.oid: version.size})
            contents |= await follower.prepare(version, partial(self._make_room, version))
            names = Names(self._node.naming, self._node.settings.sources)
            await pulls.run([str(link)], names)
            for unused in self.running[version.path].taken_over:
                with contextlib.suppress(OSError):  # the fetch has resumed it, under another name
                    await asyncio.to_thread(unused.unlink)
            await self._check_model(version)
            await follower.fetched(version)
            await asyncio.to_thread(make_read_only, self._node.store, version)
        except MegalfsError as error:
            follower.failed(version)
            if is_new and isinstance(error, SpaceError):
                await self._forget_refused(version)
            self.failures[version.path] = error, self._node.now() + RETRY_S
            topic = "fetch", version.path, error.exit_code
            self._ledger.troubles.say(f"{version.name} is not here: {error.line}", topic=topic)
        except Exception as error:  # such as a lack of threads
            unexpected = MegalfsError(f"unexpected {type(error).__name__}: {error}")
            self.failures[version.path] = unexpected, self._node.now() + RETRY_S
            raise
        else:
            if (failure := self.failures.pop(version.path, None)) is not None:
                self._ledger.troubles.end(("fetch", version.path, failure[0].exit_code))
            size, sources = pulls.snapshot().bytes_total, self._sources(version, pulls)
            self._ledger.note(
                version, is_whole=True, is_damaged=False, size=size, left_at=None, sources=sources
            )
            self._ledger.write_later()
            self._pass_on(version)
            self._tell_ready(version, pulls, self._node.now() - started)
        finally:
            fetch = self.running.pop(version.path, None)
            if fetch is not None and fetch.overtaken is not None:
                fetch.overtaken.cancel()
            if fetch is not None and (disk := self._checks.disk) and disk.path == version.directory:
                taken = fetch.taken()  # an estimate until the next disk check
                self._checks.disk = replace(disk, free=disk.free - taken, ours=disk.ours + taken)
            self._ledger.wake.set()
            if not self._node.is_draining:
                self._fetch_more()

    async def _check_model(self, version: Version) -> None:
        """Refuses a model that is not whole. A damaged version is in use already, so it is repaired as it was."""
        if not (version.is_part or version.is_damaged):
            selects = self._following.of(version.name).selects(version.name)
            await asyncio.to_thread(check_model, self._node.store, version, selects)

    def _sources(self, version: Version, pulls: PullSet) -> ByteSources:
        """Bytes that did not travel in this fetch, or in its staging, were on this disk."""
        tally = with_staged(pulls.tally(), self._stagings.figures(version.name)[0])
        own_disk = max(0, pulls.snapshot().bytes_total - tally.bytes_fetched)
        return ByteSources(tally.bytes_origin, tally.bytes_fetched - tally.bytes_origin, own_disk)

    def _tell_ready(self, version: Version, pulls: PullSet, seconds: float) -> None:
        staged, staged_s = self._stagings.figures(version.name)
        tally = with_staged(pulls.tally(), staged)
        size, fetched = pulls.snapshot().bytes_total, max(tally.bytes_fetched, 1)
        tell(
            "ready",
            f"{version.name} is here: {version.path}",
            name=version.name,
            oid=version.oid[:12],
            bytes=size,
            seconds=round(seconds + staged_s, 1),
            reused=round(tally.bytes_reused / max(size, 1), 3),
            origin=round(tally.bytes_origin / fetched, 3),
            peers=len(tally.by_peer),
        )

    async def _forget_refused(self, version: Version) -> None:
        """Forgets the tree of a version that has no room. It was fetched only to learn the sizes of its files."""
        is_wanted = any(
            each.oid == version.oid and each.path != version.path for each in self._ledger.notes.versions
        )
        if (
            version.kind == "tree"
            and not is_wanted
            and not await asyncio.to_thread(Path(version.path).exists)
        ):
            with contextlib.suppress(MegalfsError, OSError):  # gc forgets it later
                await asyncio.to_thread(self._node.store.records.forget, Oid.parse(version.oid))

    async def _admit(self, version: Version, sizes: Mapping[Oid, int]) -> None:
        """Takes over what cancelled fetches of the name have left, and makes room for the rest."""
        await self._check_model(version)
        here = [each for each in self._ledger.notes.versions if each.location == version.location]
        abandoned = [each for each in here if not each.is_whole and each.path not in self._wanted]
        if abandoned := [each for each in abandoned if each.path != version.path]:
            stopped = [self.running[each.path] for each in abandoned if each.path in self.running]
            if ending := [each.task for each in stopped if each.is_stopped]:
                await asyncio.wait(ending)
            # The fetch looks for a resumed chunk in no other file, and a whole version probably has more of them.
            takes_changed = not any(each.is_whole for each in here)
            self.running[version.path].taken_over = await asyncio.to_thread(
                take_partials, self._node.store, version, abandoned, takes_changed=takes_changed
            )
        await self._make_room(version, sizes)
        self._pass_on(version)

    def _pass_on(self, version: Version) -> None:
        """Wakes the nodes that follow a name through this one. They get a record only once its blob is here."""
        if (signed := self._following.newest.get(version.name)) and str(signed.record.oid) == version.oid:
            self._node.names.changes.tell(signed)

    async def _make_room(self, version: Version, sizes: Mapping[Oid, int]) -> None:
        fetch = self.running[version.path]
        fetch.needed, fetch.reserved = await self.find_room(version, sizes)

    async def find_room(self, version: Version, sizes: Mapping[Oid, int]) -> tuple[Need, Mapping[Oid, int]]:
        """Makes room for the files of a version. Removes only versions that no subscription needs.

        Returns:
            The space that the caller must reserve at once, and the files that it covers.

        Raises:
            SpaceError: the files do not fit.
        """
        async with self._room[version.directory]:
            while True:
                beside = [
                    each
                    for each in self.running.values()
                    if each.version.directory == version.directory and each.version.path != version.path
                ]
                own = {  # a large file that another fetch brings will be a hard link
                    oid: size
                    for oid, size in sizes.items()
                    if size <= BULK_BYTES_MAX or not any(oid in each.reserved for each in beside)
                }
                needed = await asyncio.to_thread(self._need, version, own)
                room = await self._room_beside(version.directory, beside, needed)
                try:
                    room.check(needed)
                except MegalfsError:
                    if not await self._let_one_go(version, room.shortfall(needed)):
                        self._node.swarms.totals.failed(SpaceError.exit_code)
                        raise
                else:
                    return needed, own

    async def _room_beside(self, directory: str, beside: Sequence[VersionFetch], needed: Need) -> SpaceLeft:
        """The space that running fetches leave. They are measured only if an estimate leaves less than `needed`.

        The estimate counts a preallocated partial twice. So does a measurement during which the partial appears.
        """
        quota = self._node.settings.keep_quota if directory == self._ledger.directory else None
        room = SpaceLeft(0, None)
        for is_measured in (False, True, True):
            others = [
                (await asyncio.to_thread(self._need, each.version, each.reserved), 0)
                if is_measured
                else (each.needed, each.taken())
                for each in beside
                if not each.task.done()
            ]
            others += self._stagings.reserved(directory)
            disk = await asyncio.to_thread(disk_of, Path(directory), counts=quota is not None)
            room = free_space(disk, quota=quota)
            for reserved, taken in others:
                room = room.without(reserved, taken=taken)
            short = room.shortfall(needed)
            if not others or max(short.disk, short.quota) <= 0:
                break
        return room

    def _need(self, version: Version, sizes: Mapping[Oid, int]) -> Need:
        """The space that a version still needs. Blocks."""
        store, found, directory = self._node.store, self._node.found, Path(version.directory)
        missing = missing_bytes(store, version, sizes)
        copied = {oid: size for oid, size in sizes.items() if not (found and found.can_link(oid, directory))}
        on_disk = missing if len(copied) == len(sizes) else missing_bytes(store, version, copied)
        return Need(disk=on_disk, quota=missing)
