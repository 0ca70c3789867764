"""`megalfs.Checkpoints`: versions of a directory of which each machine of a job holds a part."""

import atexit
import logging
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Self

from msgspec.structs import replace

from megalfs.checkpoints import unpacking
from megalfs.checkpoints.group import Alone, Group, hear_coordinator
from megalfs.checkpoints.machine import StrPath, errands_of, own_rank
from megalfs.checkpoints.memory import next_turn
from megalfs.checkpoints.packing import Packed
from megalfs.checkpoints.restoring import Restoring
from megalfs.checkpoints.saving import about, terms_of
from megalfs.checkpoints.uploads import uploads_of
from megalfs.engine.net.threads import start_daemon
from megalfs.errors import UsageError
from megalfs.stored import committing
from megalfs.stored.choosing import NoVersionError, Wish
from megalfs.stored.committing import About
from megalfs.stored.holders import Holders

log = logging.getLogger(__name__)


class Checkpoints:
    """Saves a trainer's directories on the machines of a cluster, and restores them on any of its machines.

    In a job with torch's default process group, all ranks must call the methods in the same order. An error of any rank
    is raised on all of them.
    """

    def __init__(
        self,
        name: str,
        *,
        copies: int = 2,
        keep: int = 2,
        every: int | None = None,
        to: str = "",
        overwrite: bool = False,
        wait: float | str = 60.0,
        root: StrPath | None = None,
    ) -> None:
        """
        Args:
            copies: the number of machines that have every file before the name moves.
            keep: the number of versions that stay: the newest, and its ancestors.
            every: a version whose step is a multiple of this is a milestone, and is pinned.
            to: `s3://BUCKET/PREFIX`. Milestones are copied there, and are then no longer pinned.
            overwrite: save over versions that this job has not restored, and give them up.
            wait: how long to wait for machines, or for copies that make no progress.
        """
        self._terms = terms_of(
            name, copies=copies, keep=keep, every=every, to=to, overwrite=overwrite, wait=wait
        )
        self._root = root
        self._ranks: Group | None = None
        self._pending: Future[str] | None = None

    def save(
        self, path: StrPath, *, step: int | None = None, message: str = "", wait: bool = True
    ) -> str | None:
        """Makes one version of what all machines have at a path. The files may be changed once it returns.

        Args:
            path: a directory, or one file. It need not exist on every machine.
            wait: if False, it returns after a local copy. The next call, or `close`, raises a failure.

        Returns:
            The oid of the version; None without `wait`.

        Raises:
            PolicyError: this job has not restored the name's version.
            UsageError: no machine has a file, or two have different ones at one path.
            TemporaryError, SpaceError: too few machines can take the copies.
        """
        self._await_save()
        turn, group = next_turn(self._terms.name), self._group()
        told = group.agree(lambda: about(self._terms, step=step, message=message), _of_one_step)
        with ExitStack() as stack:
            packed = stack.enter_context(Packed(self._terms, self._root))
            told = replace(told, path=packed.copy(group, Path(path)))
            if wait:
                return packed.commit(group, turn, told)
            staged = stack.pop_all()

        def commit() -> str:
            with staged:
                return packed.commit(group, turn, told)

        self._pending = start_daemon(commit)
        self._pending.add_done_callback(partial(_warn_if_failed, self._terms.name))
        atexit.register(self._await_save)
        return None

    def restore(
        self,
        directory: StrPath,
        *,
        version: str | None = None,
        include: str | Sequence[str] = (),
        fallback: bool = False,
    ) -> str | None:
        """Puts one version, whole and verified, into a directory on every machine.

        Args:
            directory: gets the version under the name that it was saved with, such as `checkpoint-500`.
            version: `step-500`, a label, or the first digits of a version. By default it is the name's.
            include: patterns of the files that this rank needs, as for `megalfs pull`. By default it needs all.
            fallback: if files of the name's version are on no machine that answers, take the newest whole ancestor.

        Returns:
            The path of the version; None if the cluster says that the name has none.

        Raises:
            NotFoundError: the wanted version is unknown, or freed.
            TemporaryError: files are missing, or too few machines answer to know that there is no version.
        """
        self._await_save()
        terms, group = self._terms, self._group()
        wish = Wish(
            name=terms.name, version=version or "", fallback=fallback, to=terms.to, wait_s=terms.wait_s
        )
        try:
            restoring = Restoring(group, wish, self._root)
        except NoVersionError:
            return None
        with restoring:
            patterns = [include] if isinstance(include, str) else list(include)
            target = unpacking.unpack(group, restoring, Path(directory), patterns, self._root)
            restoring.succeed()
        return str(target)

    def check(self, step: int, resume: str) -> None:
        """Raises PolicyError if a job that is at `step` could not save. `resume` is the line that the error names."""
        self._await_save()
        terms, turn = self._terms, next_turn(self._terms.name)

        def ask() -> None:
            told = about(terms, step=step, message="")
            with errands_of(self._root) as errands:
                holders = Holders(errands.node, terms.name, job=[own_rank(self._root).address])
                errands.start(committing.check(holders, terms, turn, told, remedy=resume)).result()

        hear_coordinator(self._group(), ask)

    def trainer_callback(self) -> Any:
        """A callback for the `Trainer` of transformers. It saves each checkpoint that the trainer writes."""
        from megalfs.checkpoints.for_transformers import Saver

        return Saver(self)

    def lightning_callback(self, **options: Any) -> Any:
        """Lightning's `ModelCheckpoint` with these options. It also saves each checkpoint that it writes."""
        from megalfs.checkpoints.for_lightning import Saver

        return Saver(self, **options)

    def close(self) -> None:
        """Waits for the last save and for the uploads, and raises a failure of either."""
        self._await_save()
        if self._terms.to:
            uploads, group = uploads_of(self._terms, self._root), self._group()
            hear_coordinator(group, uploads.begin)
            while not hear_coordinator(
                group, uploads.has_ended
            ):  # in turns, or the other ranks would time out
                pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None:  # otherwise the other ranks may be elsewhere
            self.close()

    def _group(self) -> Group:
        distributed = sys.modules.get("torch.distributed")
        if not (distributed and distributed.is_available() and distributed.is_initialized()):
            self._ranks = None
        elif self._ranks is None and distributed.get_world_size() > 1:
            from megalfs.training.sharded.ranks import Ranks

            self._ranks = Ranks()
        return self._ranks or Alone()

    def _await_save(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None:
            atexit.unregister(self._await_save)
            pending.result()


def _of_one_step(ranks: list[About]) -> list[About]:
    if len(steps := {each.step for each in ranks}) > 1:
        raise UsageError(f"the ranks save different steps: {', '.join(sorted(map(str, steps))[:8])}")
    return ranks


def _warn_if_failed(name: str, done: Future[str]) -> None:
    if (error := done.exception()) is not None:
        log.warning("a checkpoint of %s is not saved: %s", name, error)
