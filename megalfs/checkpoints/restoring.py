"""One restore, as the ranks of a job take it: the coordinator chooses a version, and each rank reads what it needs."""

import asyncio
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from typing import Self

from megalfs.checkpoints.group import RankGroup
from megalfs.checkpoints.machine import Rank, StrPath, errands_of, own_rank
from megalfs.checkpoints.memory import note_absence, note_restore
from megalfs.checkpoints.progress import Progress
from megalfs.engine.cluster.errands import Errands
from megalfs.stored.bucket import Milestones
from megalfs.stored.choosing import Choice, Chosen, NoVersionError, Wish
from megalfs.stored.copying import bring
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import PEERS_MAX, WantedHold
from megalfs.stored.reading import Span, read_file, runs_of
from megalfs.stored.saves import Saves
from megalfs.syntax.hostport import HostPort

WHOLE_SHARE = 0.8  # a rank that needs this much of a file lets its node fetch all of it
type Parts = Iterator[tuple[Span, memoryview]]


def chosen_for(wish: Wish, ranks: Sequence[Rank], root: StrPath | None) -> Chosen | NoVersionError:
    """The version that this process and some ranks restore. The error says that the name has none."""
    own = own_rank(root).address

    with errands_of(root) as errands:

        async def choose() -> Chosen:
            holders = NameHolders(errands.node, wish.name, job=[own, *(each.address for each in ranks)])
            return await Choice(holders, wish, HostPort.parse(own)).make()

        try:
            return errands.start(choose()).result()
        except NoVersionError as error:
            note_absence(wish.name)
            return error


class Restoring:
    """One rank's part of a restore. The version stays until this is closed. Methods block."""

    def __init__(self, group: RankGroup, wish: Wish, root: StrPath | None) -> None:
        """Chooses the version. All ranks must call it.

        Raises:
            NoVersionError: the cluster says that the name has none.
            NotFoundError: the wanted version is unknown, or freed.
            TemporaryError: files are missing, or too few machines answer.
        """
        self._wish, self._root, self.wait_s = wish, root, wish.wait_s
        self._locks, self._has_chosen = ExitStack(), False  # only the rank that chooses has locks
        chosen = group.agree(lambda: own_rank(root), lambda ranks: [self._choose(ranks)] * len(ranks))
        if isinstance(chosen, NoVersionError):
            raise chosen
        self.chosen = chosen
        if chosen.skipped:
            text = (
                f"{wish.name}: restoring the earlier version {chosen.commit.oid[:12]}, since {chosen.skipped}"
            )
            warnings.warn(text, stacklevel=1)
        if chosen.is_best_lost:
            warnings.warn(f"{wish.name}: the best checkpoint before this version is gone", stacklevel=1)

    def of_best(self) -> Restoring | None:
        """Reads the best version, if that is an earlier one. It ends with this restore."""
        if self.chosen.best is None:
            return None
        other = copy(self)
        other.chosen = self.chosen.best
        return other

    def _choose(self, ranks: Sequence[Rank]) -> Chosen | NoVersionError:
        chosen = chosen_for(self._wish, ranks, self._root)
        if isinstance(chosen, Chosen):
            with errands_of(self._root) as errands:
                saves, self._has_chosen = Saves(errands.node.store, errands.node.settings), True
                self._locks.enter_context(saves.lock(self._wish.name, chosen.commit.save))
                if chosen.best is not None:
                    self._locks.enter_context(saves.lock(self._wish.name, chosen.best.commit.save))
        return chosen

    def read(
        self, spans: Mapping[str, Sequence[Span]], *, stores: bool = True
    ) -> Iterator[tuple[str, Span, memoryview]]:
        """Yields the verified bytes of some spans of some paths. Those of one path come in order.

        Args:
            stores: this machine's node fetches the files that are needed almost whole, so other ranks find them.
        """
        with self.files(spans, stores=stores) as files:
            for path, parts in files:
                for span, view in parts:
                    yield path, span, view

    @contextmanager
    def files(
        self, spans: Mapping[str, Sequence[Span]], *, stores: bool = True
    ) -> Iterator[Iterator[tuple[str, Parts]]]:
        """As `read`, file by file. Within the block, each file may be read in a thread of its own."""
        chosen, wish = self.chosen, self._wish
        sizes = {path: sum(end - start for start, end in runs_of(each)) for path, each in spans.items()}
        with (
            errands_of(self._root) as errands,
            closing(Progress(wish.name, sum(sizes.values()), is_shown=self._has_chosen)) as progress,
        ):
            store, saves = errands.node.store, Saves(errands.node.store, errands.node.settings)
            with saves.lock(wish.name, chosen.commit.save):
                if chosen.note is None:
                    Milestones(wish.to, wish.name).download(errands, chosen.commit, map(chosen.file, spans))
                else:
                    saves.put(chosen.note, has_moved=True)
                lacking = [path for path in spans if stores and not store.holds(chosen.entries[path].oid)]
                whole = [path for path in lacking if sizes[path] >= WHOLE_SHARE * chosen.entries[path].size]
                bringing = errands.start(self._bring(errands, whole, progress.arrived)) if whole else None
                brought = set(whole)

                def parts(path: str) -> Parts:
                    if bringing is not None and path in brought:
                        bringing.result()
                    entry, peers = chosen.entries[path], chosen.sources[path]
                    for span, view in read_file(errands, entry, peers, spans[path], wait_s=wish.wait_s):
                        progress.read(len(view), has_arrived=path in brought)
                        yield span, view

                yield ((path, parts(path)) for path in [*sorted(spans.keys() - brought), *whole])

    async def _bring(self, errands: Errands, paths: Sequence[str], progress: Callable[[int], None]) -> None:
        chosen, own = self.chosen, await asyncio.to_thread(own_rank, self._root)
        peers = list(dict.fromkeys(peer for path in paths for peer in chosen.sources[path]))[:PEERS_MAX]
        wanted = WantedHold(self._wish.name, chosen.commit.save, list(map(chosen.file, paths)), peers)
        holders = NameHolders(errands.node, self._wish.name)
        await bring(holders, HostPort.parse(own.address), wanted, wait_s=self._wish.wait_s, progress=progress)

    def succeed(self) -> None:
        """Notes that the job goes on from this version."""
        note_restore(self._wish.name, self.chosen.commit, self.chosen.seen)

    def close(self) -> None:
        """Lets the version be freed again."""
        self._locks.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
