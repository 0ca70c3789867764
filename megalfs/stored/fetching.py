"""Pulls files into the saves of this machine."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.link import Link
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.errors import MegalfsError, SpaceError
from megalfs.stored.equal_files import EqualFiles
from megalfs.stored.messages import TREE, HeldSave, StoredFile
from megalfs.stored.reading import verified_bytes

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.stored.saves import Saves
    from megalfs.syntax.sources import Sources

FILES_AT_ONCE = 8
LOST_S = 15.0  # then the caller names other sources, or chooses another holder


class _Batch(Struct, eq=False):
    """The pull of one large file of a save, or of many small ones."""

    pulls: PullSet
    task: asyncio.Task[MegalfsError | None]

    @property
    def error(self) -> MegalfsError | None:
        return self.task.result() if self.task.done() and not self.task.cancelled() else None


class SaveFetches:
    """Use it on the event loop."""

    def __init__(self, node: PeerNode, saves: Saves) -> None:
        self._node, self._saves = node, saves
        self._equal = EqualFiles(node.store, saves)
        self._tasks = Tasks()
        self._fetches: dict[tuple[str, str], dict[str, _Batch]] = {}
        self._turns = asyncio.Semaphore(FILES_AT_ONCE)
        self._coming_bytes = 0  # of the running copies, which the quota does not count yet

    def coming(self, name: str, save: str) -> set[str]:
        """The files that are being fetched."""
        return {file for file, each in self._fetches.get((name, save), {}).items() if not each.task.done()}

    async def hold(
        self,
        name: str,
        save: str,
        files: Sequence[StoredFile],
        sources: Sources,
        *,
        wait_s: float,
        is_copy: bool,
        unchanged: Collection[str] = (),
    ) -> HeldSave:
        """Begins the fetches that are not running, and waits. A failure is told once, and the next call tries again."""
        names, here = {each.name for each in files}, set(await for_asker(self._saves.files, name, save))
        fetches = self._fetches.setdefault((name, save), {})
        begun = {file for file, each in fetches.items() if not each.task.done() or each.error is not None}
        for some in _batches([each for each in files if each.name not in here and each.name not in begun]):
            batch = self._fetch(name, save, some, sources, is_copy=is_copy, unchanged=unchanged)
            fetches |= {each.name: batch for each in some}
        if own := {fetches[each].task for each in names & fetches.keys()}:
            await asyncio.wait(own, timeout=wait_s)
        lacking = names.difference(await for_asker(self._saves.files, name, save))
        held = HeldSave(len(lacking), sum(each.pulls.tally().bytes_fetched for each in set(fetches.values())))
        for each in lacking & fetches.keys():
            if (error := fetches[each].error) is not None:
                held.error, held.code = error.line[:1000], error.exit_code
                del fetches[each]
        if not held.lacking and not self.coming(name, save):
            self._fetches.pop((name, save), None)
        return held

    async def bring(self, name: str, save: str, files: Sequence[StoredFile], sources: Sources) -> None:
        """Fetches files for this process, and raises the first error."""
        try:
            for each in [self._fetch(name, save, some, sources, is_copy=False) for some in _batches(files)]:
                if (error := await each.task) is not None:
                    raise error
        finally:
            await self.close()

    def _fetch(
        self,
        name: str,
        save: str,
        files: Sequence[StoredFile],
        sources: Sources,
        *,
        is_copy: bool,
        unchanged: Collection[str] = (),
    ) -> _Batch:
        node, folder, is_one = self._node, self._saves.folder(name, save), len(files) == 1
        options = PullOptions(
            dest=folder / files[0].name if is_one else folder,
            sources=sources,
            force=True,
            wait_lost_s=LOST_S,
            unedited=self._saves.directory,
        )
        pulls = PullSet(node, options, folder, uses_lan=False)

        async def pull() -> MegalfsError | None:
            size = 0
            async with self._turns:
                try:
                    left = await asyncio.to_thread(self._take_from_disk, name, save, files, unchanged)
                    if is_copy:
                        size = await asyncio.to_thread(self._equal.new_bytes, left)
                    self._coming_bytes += size
                    if size:
                        await self._check_quota()
                    links = [
                        str(Link(oid=Oid(each.oid), name="part" if is_one else each.name, size=each.size))
                        for each in left
                    ]
                    if links:
                        await pulls.run(links, Names(node.naming, sources))
                        await asyncio.to_thread(self._equal.mend, folder, left)
                except MegalfsError as error:
                    return error
                finally:
                    self._coming_bytes -= size
            return None

        return _Batch(pulls, self._tasks.start(pull()))

    async def _check_quota(self) -> None:
        left = await asyncio.to_thread(self._saves.quota_left, self._node.settings.keep_quota)
        if left is not None and self._coming_bytes > left:
            raise SpaceError(f"only {size_text(left)} are left of keep_quota")

    def _take_from_disk(
        self, name: str, save: str, files: Sequence[StoredFile], unchanged: Collection[str]
    ) -> list[StoredFile]:
        """Makes the save's folder, and fills in what needs no pull. Returns the other files. Blocks."""
        store, folder = self._node.store, self._saves.create(name, save)
        linked = self._equal.link(folder, [each for each in files if each.name in unchanged])
        left = [each for each in files if each.name not in linked]
        if left and left[0].name == TREE:  # a pull would unpack a list that this root knows into a directory
            with suppress(MegalfsError):  # it does not have it
                publish(store, self._saves.write(name, save, TREE, verified_bytes(store, Oid(left[0].oid))))
                return []
        return left

    async def cancel(self, name: str, save: str) -> None:
        """Stops the fetches of one save."""
        tasks = [each.task for each in self._fetches.pop((name, save), {}).values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close(self) -> None:
        """Stops all fetches."""
        await self._tasks.close()


def _batches(files: Sequence[StoredFile]) -> list[list[StoredFile]]:
    """Small files travel together. A pull of several refuses a name that begins with a dot."""
    small, alone = [], []
    for each in files:
        if each.size <= BULK_BYTES_MAX and not each.name.startswith("."):
            small.append(each)
        else:
            alone.append([each])
    return [small, *alone] if small else alone
