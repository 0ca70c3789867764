"""Makes machines copy the files of a save. Saves, uploads, pins, restores and repairs all use it."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.sizes import size_text
from megalfs.engine.net.retries import FIRST_PAUSE_S, Patience, Retries
from megalfs.errors import MegalfsError, NotFoundError, SpaceError, TemporaryError, error_class
from megalfs.stored.core.lineage import StoredCommit
from megalfs.stored.core.placing import SPARES, SaveHolder, copies_of, lost_files, place, wants_more
from megalfs.stored.holders import SHOWN_MAX, SOURCES_MAX, NameHolders, SurveyedMachine, shown
from megalfs.stored.messages import TREE, StoredFile, WantedHold, flat_name
from megalfs.stored.reading import verified_bytes
from megalfs.syntax.hostport import HostPort


class LostFilesError(NotFoundError):
    """No machine that answers has some files of a version."""

    def __init__(self, names: Collection[str]) -> None:
        super().__init__(f"no machine that answers has {shown(names)}")
        self._names = names

    def paths(self, tree: Tree) -> str:
        """The files by their paths, for a message."""
        return shown(each.path for each in tree.entries if flat_name(each.path) in self._names)


def waiting(wait_s: float) -> Retries:
    """The tries of a job that waits so long for machines, or for progress."""
    return Retries(Patience(wait_s, pause_s_max=FIRST_PAUSE_S))


def files_of(oid: Oid, size: int, entries: Iterable[TreeEntry]) -> dict[str, StoredFile]:
    """The files of a version by their flat names, with the list that has this oid and size."""
    files = (StoredFile(flat_name(each.path), each.oid.raw, each.size) for each in entries)
    return {each.name: each for each in (StoredFile(TREE, oid.raw, size), *files)}


async def bring(
    holders: NameHolders,
    endpoint: HostPort,
    wanted: WantedHold,
    *,
    wait_s: float,
    progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Returns when one machine has some files for its own use. Fails after `wait_s` without progress.

    Args:
        progress: gets the bytes that have arrived so far.
    """
    retries, last = waiting(wait_s), None
    while (held := await holders.hold(endpoint, replace(wanted, is_copy=False))).lacking:
        if (held.lacking, held.fetched) != last and not held.error:
            last = held.lacking, held.fetched
            progress(held.fetched)
            retries.progressed()
        why = held.error or f"nothing has arrived for {wait_s:g} s"
        error = error_class(held.code or TemporaryError.exit_code)
        await retries.wait_async(error(f"cannot fetch {shown(each.name for each in wanted.files)}: {why}"))


async def tree_of(holders: NameHolders, commit: StoredCommit, own: HostPort, *, wait_s: float) -> Tree:
    """The list of a version's files. The node at `own`, which has this root, fetches it if need be."""
    oid, store = Oid.parse(commit.oid), holders.node.store
    with suppress(MegalfsError):  # this root lacks it
        return Tree.decode(await asyncio.to_thread(verified_bytes, store, oid))
    sources, listing = holders.sources_of(commit.save, [TREE]), StoredFile(TREE, oid.raw, commit.tree_size)
    await bring(holders, own, WantedHold(commit.name, commit.save, [listing], sources), wait_s=wait_s)
    return Tree.decode(await asyncio.to_thread(verified_bytes, store, oid))


class Copying:
    """Brings each file of one save to enough machines."""

    def __init__(
        self,
        holders: NameHolders,
        save: str,
        copies: int,
        *,
        unchanged: Collection[str] = (),
        from_outside: bool = False,
    ) -> None:
        """`unchanged` is as in `WantedHold`, and `from_outside` as for `place`."""
        self._holders, self._save, self._copies = holders, save, copies
        self._unchanged, self._from_outside = set(unchanged), from_outside
        self._failed: dict[str, MegalfsError] = {}  # why a machine takes no more files
        self._spared: set[str] = set()

    def spare(self, key: str) -> None:
        """Gives a machine no files."""
        self._spared.add(key)

    def takers(self, *, with_coming: bool = False) -> list[SaveHolder]:
        """The machines."""
        return [
            replace(each, takes=False) if each.key in self._failed or each.key in self._spared else each
            for each in self._holders.of_save(self._save, with_coming=with_coming)
        ]

    async def find_takers(self) -> None:
        """Asks more members while the known ones are no good choice."""
        asked = 0
        while wants_more(self.takers(), self._copies, asked) and await self._holders.widen(SPARES):
            asked += SPARES

    async def copy(self, files: Mapping[str, StoredFile]) -> int | None:
        """One round of copying. Returns a number that changes with any progress, or None if no machine has work."""
        holders, save = self._holders, self._save
        sizes = {name: each.size for name, each in files.items()}
        wanted = place(sizes, self.takers(with_coming=True), self._copies, from_outside=self._from_outside)

        async def ask(key: str, machine: SurveyedMachine) -> int | None:
            names = [*wanted.get(key, ()), *files.keys() & machine.save(save).coming]
            if not names:
                return None
            sources = holders.sources_of(save, names)
            if self._from_outside and lost_files(names, self.takers()):
                sources = [each.address for each in holders.machines.values()][:SOURCES_MAX]
            unchanged = [each for each in names if each in self._unchanged]
            question = WantedHold(
                holders.name, save, [files[each] for each in names], sources, unchanged=unchanged
            )
            held = await holders.hold(machine.endpoint, question)
            if held.error and not (error := error_class(held.code)(held.error)).is_retryable:
                self._failed[key] = error
            return held.fetched - held.lacking

        answers = await asyncio.gather(*(ask(*each) for each in holders.machines.items()))
        working = [each for each in answers if each is not None]
        return sum(working) if working else None

    async def secure(self, files: Mapping[str, StoredFile], *, wait_s: float) -> None:
        """Returns when every file is on enough machines. Fails after `wait_s` without progress."""
        holders, retries, last = self._holders, waiting(wait_s), None
        while True:
            progress = await self.copy(files)
            if progress is None and copies_of(len(files), self.takers()) >= self._copies:
                return
            if progress not in {None, last} or (progress is None and await holders.widen(SPARES)):
                last = progress
                retries.progressed()
            else:
                await retries.wait_async(self._obstacle(files, wait_s, is_stuck=progress is None))
                if progress is None:
                    await holders.find()
                    await holders.widen()
            await holders.look_again()

    async def secure_some(self, files: Mapping[str, StoredFile], *, wait_s: float) -> int:
        """As `secure`, but one copy is enough if no more machines answer, have room or make progress.

        Returns the copies. Raises LostFilesError if no machine sends some file.
        """
        holders, retries, last = self._holders, waiting(wait_s), None
        while True:
            progress = await self.copy(files)
            if progress is not None:
                await holders.look_again()
            copies, lost = copies_of(len(files), self.takers()), lost_files(files, self.takers())
            if copies >= self._copies and progress is None:
                return copies
            if lost and any(isinstance(each, NotFoundError) for each in self._failed.values()):
                raise LostFilesError(lost)
            if progress not in {None, last} or (progress is None and await holders.widen(SPARES)):
                last = progress
                retries.progressed()
            elif progress is None and lost:
                raise self._no_room(1)
            elif progress is None:
                return copies
            else:
                try:
                    await retries.wait_async(self._obstacle(files, wait_s, is_stuck=False))
                except TemporaryError as error:
                    if lost:
                        raise LostFilesError(lost) from error
                    return copies

    def _no_room(self, copies: int) -> SpaceError:
        machines = self._holders.machines.values()
        rooms = shown(f"{each.name} has {size_text(each.survey.room or 0)}" for each in machines)
        why = "; ".join([rooms, *map(self._why_not, self._failed.keys() & self._holders.machines.keys())])
        return SpaceError(
            f"too few machines have room for {copies} {'copy' if copies == 1 else 'copies'}: {why}",
            hint=f"free space in their keep_dir, raise keep_quota, or: megalfs prune {self._holders.name} --keep N",
        )

    def _obstacle(self, files: Mapping[str, StoredFile], wait_s: float, *, is_stuck: bool) -> MegalfsError:
        if lost := lost_files(files, self.takers()):
            return TemporaryError(f"no machine that answers has {shown(lost)}")
        if is_stuck and not self.too_few():
            return self._no_room(self._copies)
        return self.too_few() or TemporaryError(f"the copies have made no progress for {wait_s:g} s")

    def too_few(self) -> MegalfsError | None:
        """The error if too few machines can hold files."""
        hosts = {each.host for each in self.takers() if each.takes}
        if len(hosts) >= self._copies:
            return None
        reasons = [each for each in map(self._why_not, self._holders.machines) if each][:SHOWN_MAX]
        if self._holders.outdated:
            reasons.append(f"{shown(self._holders.outdated)} runs megalfs 0.3.0")
        if len(hosts) < sum(each.takes for each in self.takers()):
            reasons.append("nodes of one machine count once, unless the setting host tells them apart")
        is_full = any(isinstance(each, SpaceError) for each in self._failed.values())
        return (SpaceError if is_full else TemporaryError)(
            "; ".join(
                [
                    f"{self._copies} copies need {self._copies} machines, and the cluster has {len(hosts)} for them",
                    *reasons,
                ]
            ),
            hint="start a node on another member, or pass fewer copies",
        )

    def _why_not(self, key: str) -> str:
        machine = self._holders.machines[key]
        if key in self._failed:
            return f"{machine.name}: {self._failed[key]}"
        if not machine.survey.accepts:
            return f"{machine.name} does not follow this key: see its follow_cluster and trusted_keys"
        return ""
