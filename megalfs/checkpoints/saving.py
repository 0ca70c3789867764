"""One save, as the ranks of a job take it: `Saving.begin`, then each rank adds its files, then one of them commits."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Self

from msgspec import Struct
from msgspec.structs import replace

from megalfs.api.arguments import seconds_of
from megalfs.checkpoints.group import RankGroup
from megalfs.checkpoints.machine import Rank, StrPath, errands_of, own_rank
from megalfs.checkpoints.uploads import MilestoneUploads
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.protocol.names import parse_name
from megalfs.engine.protocol.remarks import parse_message, parse_step
from megalfs.errors import UsageError
from megalfs.stored import committing
from megalfs.stored.committing import About, Intent, RankShare, Terms
from megalfs.stored.copying import Copying
from megalfs.stored.core.lineage import KEEP_MAX, StoredCommit, Turn
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import StoredFile, flat_name
from megalfs.stored.saves import Saves
from megalfs.syntax.urls import parse_s3_url


def terms_of(
    name: str, *, copies: int, keep: int, every: int | None, to: str, overwrite: bool, wait: float | str
) -> Terms:
    """Checks the options that both doors share; raises UsageError."""
    if copies < 1 or not 1 <= keep <= KEEP_MAX or (every is not None and every < 1):
        raise UsageError(f"copies and every must be at least 1, and keep from 1 to {KEEP_MAX}")
    return Terms(
        name=parse_name(name),
        copies=copies,
        keep=keep,
        every=every,
        to=parse_s3_url(to) if to else "",
        overwrite=overwrite,
        wait_s=seconds_of(wait),
    )


def about(terms: Terms, *, step: int | None, message: str, is_best: bool = False) -> About:
    """Checks what a user says of one version; raises UsageError."""
    if terms.to and not terms.every:
        raise UsageError("to= copies the milestones, so it needs every=")
    if terms.every and step is None:
        raise UsageError("every= chooses milestones by their step, so each save needs step=")
    step = parse_step(step)
    is_milestone = step is not None and terms.every is not None and step % terms.every == 0
    return About(step, parse_message(message), "", is_milestone, is_best)


class Files(Struct):
    """Where one rank writes its files.

    Attributes:
        add: publishes the file at `place_of` a path. Its second argument says whether the copying may begin at once.
    """

    folder: Path
    add: Callable[[str, bool], Future[TreeEntry]]

    def place_of(self, path: str) -> Path:
        """Where the file with a path in the version lies."""
        return self.folder / flat_name(path)


class Saving:
    """One rank's part of a save. The save counts as running until the coordinator closes it. Methods block."""

    def __init__(self, group: RankGroup, terms: Terms, turn: Turn, told: About, root: StrPath | None) -> None:
        """Chooses the machines that copy each rank's files. All ranks must call it.

        Raises:
            PolicyError: this job may not save over the name.
            TemporaryError: too few machines answer.
        """
        self._terms, self._root = terms, root
        # Only the coordinator learns of the job, and has the lock.
        self._intent = Intent(terms, turn, told, ())
        self._lock: BinaryIO | None = None
        self._share = group.agree(lambda: own_rank(root), self._begin)
        self.rank = self._share.rank

    def _begin(self, ranks: Sequence[Rank]) -> list[RankShare]:
        self._intent = replace(self._intent, job=[(each.key, each.address) for each in ranks])
        with errands_of(self._root, is_hasty=True) as errands:
            shares = errands.start(committing.begin(errands.node, self._intent)).result()
            saves = Saves(errands.node.store, errands.node.settings)
            self._lock = saves.lock(self._terms.name, shares[0].save, turn=self._intent.turn)
        return shares

    @contextmanager
    def files(self) -> Iterator[Files]:
        """Lets this rank write files. The results of `add` must be awaited inside."""
        name, share = self._terms.name, self._share
        with errands_of(self._root, is_hasty=True) as errands:
            node, saves = errands.node, Saves(errands.node.store, errands.node.settings)

            def add(path: str, is_early: bool) -> Future[TreeEntry]:
                return errands.start(committing.add_file(node, name, share, path, is_early=is_early))

            with saves.lock(name, share.save):
                yield Files(saves.folder(name, share.save), add)

    def await_copies(self, entries: Iterable[TreeEntry]) -> None:
        """On the coordinator: does the long part of `commit` ahead of it."""
        files = {
            flat_name(each.path): StoredFile(flat_name(each.path), each.oid.raw, each.size)
            for each in entries
        }

        async def secure(holders: NameHolders) -> None:
            copying = Copying(holders, self._share.save, self._terms.copies)
            await holders.find()
            await copying.find_takers()
            await copying.secure(files, wait_s=self._terms.wait_s)

        with errands_of(self._root, is_hasty=True) as errands:
            errands.start(secure(self._intent.holders(errands.node))).result()

    def commit(self, entries: Iterable[TreeEntry]) -> StoredCommit:
        """On the coordinator: waits for the copies of all ranks' files, and moves the name."""
        with self, errands_of(self._root, is_hasty=True) as errands:
            work = committing.commit(errands.node, self._intent, self._share, list(entries))
            commit = errands.start(work).result()
        if self._terms.to and commit.is_milestone:
            MilestoneUploads(self._terms, self._root).begin()
        return commit

    def close(self) -> None:
        """Ends the save, with or without a commit."""
        if self._lock is not None:
            self._lock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
