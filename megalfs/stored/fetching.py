"""Pulls files into the saves of this machine."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.link import Link
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.errors import MegalfsError, SpaceError
from megalfs.stored.messages import TREE, File, Held
from megalfs.stored.reading import verified_bytes

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.stored.saves import Saves
    from megalfs.syntax.sources import Sources

FILES_AT_ONCE = 8
LOST_S = 15.0  # then the caller names other sources, or chooses another holder


class _Fetch(Struct):
    """The pull of one file of a save."""

    pulls: PullSet
    task: asyncio.Task[MegalfsError | None]

    @property
    def error(self) -> MegalfsError | None:
        return self.task.result() if self.task.done() and not self.task.cancelled() else None


class Fetches:
    """Use it on the event loop."""

    def __init__(self, node: PeerNode, saves: Saves) -> None:
        self._node, self._saves = node, saves
        self._tasks = Tasks()
        self._fetches: dict[tuple[str, str], dict[str, _Fetch]] = {}
        self._turns = asyncio.Semaphore(FILES_AT_ONCE)
        self._coming_bytes = 0  # of the running copies, which the quota does not count yet

    def coming(self, name: str, save: str) -> set[str]:
        """The files that are being fetched."""
        return {file for file, each in self._fetches.get((name, save), {}).items() if not each.task.done()}

    async def hold(
        self, name: str, save: str, files: Sequence[File], sources: Sources, *, wait_s: float, is_copy: bool
    ) -> Held:
        """Begins the fetches that are not running, and waits. A failure is told once, and the next call tries again."""
        names, here = {each.name for each in files}, await for_asker(self._saves.files, name, save)
        fetches = self._fetches.setdefault((name, save), {})
        for file in (each for each in files if each.name not in here):
            known = fetches.get(file.name)
            if known is None or (known.task.done() and known.error is None):
                fetches[file.name] = self._fetch(name, save, file, sources, is_copy=is_copy)
        if own := [fetches[each].task for each in names & fetches.keys()]:
            await asyncio.wait(own, timeout=wait_s)
        lacking = names.difference(await for_asker(self._saves.files, name, save))
        held = Held(len(lacking), sum(each.pulls.tally().bytes_fetched for each in fetches.values()))
        for each in lacking & fetches.keys():
            if (error := fetches[each].error) is not None:
                held.error, held.code = error.line[:1000], error.exit_code
                del fetches[each]
        if not held.lacking and not self.coming(name, save):
            self._fetches.pop((name, save), None)
        return held

    async def bring(self, name: str, save: str, files: Sequence[File], sources: Sources) -> None:
        """Fetches files for this process, and raises the first error."""
        try:
            for each in [self._fetch(name, save, file, sources, is_copy=False) for file in files]:
                if (error := await each.task) is not None:
                    raise error
        finally:
            await self.close()

    def _fetch(self, name: str, save: str, file: File, sources: Sources, *, is_copy: bool) -> _Fetch:
        node, saves, oid = self._node, self._saves, Oid(file.oid)
        options = PullOptions(
            dest=saves.folder(name, save) / file.name,
            sources=sources,
            force=True,
            wait_lost_s=LOST_S,
            unedited=saves.directory,
        )
        pulls = PullSet(node, options, saves.folder(name, save), uses_lan=False)

        def copy_tree() -> bool:
            """Copies the list of files directly, if this root has it. A pull would unpack it into a directory."""
            with suppress(MegalfsError):
                return bool(
                    publish(node.store, saves.write(name, save, TREE, verified_bytes(node.store, oid)))
                )
            return False

        async def pull() -> MegalfsError | None:
            async with self._turns:
                try:
                    self._coming_bytes += file.size
                    left = (
                        await asyncio.to_thread(saves.quota_left, node.settings.keep_quota)
                        if is_copy
                        else None
                    )
                    if left is not None and self._coming_bytes > left:
                        raise SpaceError(f"only {size_text(left)} are left of keep_quota")
                    await asyncio.to_thread(saves.create, name, save)
                    if not (file.name == TREE and await asyncio.to_thread(copy_tree)):
                        await pulls.run(
                            [str(Link(oid=oid, name="part", size=file.size))], Names(node.naming, sources)
                        )
                except MegalfsError as error:
                    return error
                finally:
                    self._coming_bytes -= file.size
            return None

        return _Fetch(pulls, self._tasks.start(pull()))

    async def cancel(self, name: str, save: str) -> None:
        """Stops the fetches of one save."""
        tasks = [each.task for each in self._fetches.pop((name, save), {}).values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close(self) -> None:
        """Stops all fetches."""
        await self._tasks.close()
