"""Brings files whose source lists no oids to this disk, so that a version's tree can be made of them.

They are staged below `.versions`, and the fetch of the version only links them.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.catalogs.catalog import Catalog
from megalfs.catalogs.core.listing import Listing
from megalfs.catalogs.staging import Shelf, Staging
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.options import PullOptions
from megalfs.errors import NotFoundError
from megalfs.keep.core.keep import Version, typed_name
from megalfs.keep.versions import Need

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept
    from megalfs.keep.ledger import Ledger


STAGED = ".staged"
_DROPPED = "the subscription was dropped"


class _StagedName(Struct):
    """One name."""

    place: Version
    work: asyncio.Task[list[TreeEntry]] | None = None
    running: Staging | None = None
    needed: Need = Need()  # by `running`
    since: float = 0.0
    figures: tuple[Tally, float] | None = None  # the byte counts and seconds of the last staging


class Stagings:
    """The staged files of one node's names. Use it on the event loop."""

    def __init__(
        self,
        node: PeerNode,
        ledger: Ledger,
        proxies: Mapping[str, str],
        tasks: Tasks,
        make_room: Callable[[Version, Mapping[Oid, int]], Awaitable[Need]],
    ) -> None:
        self._node = node
        self._ledger = ledger
        self._proxies = proxies
        self._tasks = tasks
        self._make_room = make_room
        self._staged: dict[str, _StagedName] = {}

    def open(self, name: str, catalog: Catalog) -> Staging:
        """A staging for `run`. From now on, `end` removes the name's files, also those of an earlier process."""
        if name not in self._staged:
            directories = (each.directory for each in self._ledger.subscriptions() if each.name == name)
            directory = next(directories, self._ledger.directory)
            place = Version(name=name, directory=directory, oid=STAGED, kind="tree", key="", seq=0)
            self._staged[name] = _StagedName(place)
        return Staging(self._node, PullOptions(proxies=self._proxies), catalog.link, typed_name(name))

    async def run(self, name: str, staging: Staging, listing: Listing) -> list[TreeEntry]:
        """Brings the listed files, after a running staging of the name. Raises MegalfsError."""
        while (staged := self._staged.get(name)) and staged.work is not None and not staged.work.done():
            await asyncio.wait({staged.work})
        if staged is None:
            raise NotFoundError(_DROPPED)
        staged.work = asyncio.create_task(self._stage(staged, staging, listing))
        return await shared_result(staged.work)

    async def clear(self, name: str) -> None:
        """Removes the staged files of a name, unless more are arriving."""
        if (staged := self._staged.get(name)) is not None and staged.running is None:
            await asyncio.to_thread(self._clear, staged.place)

    def keep_only(self, names: Collection[str]) -> None:
        """Ends the stagings of all other names."""
        for name in self._staged.keys() - names:
            self.end(name)

    def end(self, name: str) -> None:
        """Stops the staging of a name, and removes its files."""

        async def end(staged: _StagedName) -> None:
            await stop_all([staged.work])
            if name not in self._staged:
                await asyncio.to_thread(self._clear, staged.place)

        if name in self._staged:
            self._tasks.start(end(self._staged.pop(name)))

    async def close(self) -> None:
        """Stops all stagings. They resume at the next start."""
        await stop_all(each.work for each in self._staged.values())

    def reserved(self, directory: str) -> list[tuple[Need, int]]:
        """The space that each staging in a directory needs in total, and the bytes that it has written."""
        here = (each for each in self._staged.values() if each.place.directory == directory)
        return [
            (each.needed, each.running.tally().bytes_fetched) for each in here if each.running is not None
        ]

    def figures(self, name: str) -> tuple[Tally, float]:
        """The byte counts and the seconds of a name's last staging."""
        return (self._staged[name].figures if name in self._staged else None) or (Tally(), 0.0)

    def shown(self, state: Kept) -> Kept | None:
        """A name's state with the progress of its staging. None unless files are arriving."""
        staged = self._staged.get(state.name)
        if staged is None or staged.running is None or not (now := staged.running.snapshot()).bytes_total:
            return None
        rate = round(now.bytes_fetched / max(self._node.now() - staged.since, 1.0))
        return replace(
            state, state="fetching", code=0, bytes=now.bytes_total, done=now.bytes_verified, rate=rate
        )

    async def _stage(self, staged: _StagedName, staging: Staging, listing: Listing) -> list[TreeEntry]:
        def sizes() -> dict[Oid, int]:
            return {
                staging.presumed(e) or Oid(e.foreign_id or bytes(32)): e.size or 0 for e in listing.entries
            }

        staged.needed = await self._make_room(staged.place, await asyncio.to_thread(sizes))
        staged.running, staged.since = staging, self._node.now()
        try:
            return await staging.run(listing, Shelf.of(Path(staged.place.path), staged.place.name))
        finally:
            staged.running, staged.figures = None, (staging.tally(), self._node.now() - staged.since)

    def _clear(self, place: Version) -> None:
        Shelf.of(Path(place.path), place.name).clear(self._node.store)
        with suppress(OSError):  # it is gone, or has other files
            Path(place.path).rmdir()


async def stop_all[T](works: Iterable[asyncio.Task[T] | None]) -> None:
    """Cancels tasks, and waits for their ends."""
    tasks = [each for each in works if each is not None]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def shared_result[T](work: asyncio.Task[T]) -> T:
    """Several callers may wait for one task, so none of them cancels it."""
    await asyncio.wait({work})
    if work.cancelled():
        raise NotFoundError(_DROPPED)
    return work.result()
