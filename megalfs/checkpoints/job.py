"""One rank's calls for one run. They take place in threads, one after another, since a signal may interrupt any."""

import logging
import os
import sys
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from megalfs.checkpoints import unpacking
from megalfs.checkpoints.group import Alone, InRounds, RankGroup, all_do, hear_coordinator
from megalfs.checkpoints.machine import StrPath, errands_of, own_rank
from megalfs.checkpoints.memory import Memory, memory_of, next_turn, note_files
from megalfs.checkpoints.packing import Packed
from megalfs.checkpoints.restoring import Restoring
from megalfs.checkpoints.saving import about
from megalfs.checkpoints.uploads import MilestoneUploads
from megalfs.engine.net.threads import start_daemon
from megalfs.errors import MegalfsError, PolicyError, UsageError
from megalfs.stored import committing
from megalfs.stored.choosing import NoVersionError, Wish
from megalfs.stored.committing import About, Terms
from megalfs.stored.core.lineage import Turn
from megalfs.stored.holders import NameHolders, shown
from megalfs.training.ending import Background

if TYPE_CHECKING:
    from megalfs.training.sharded.ranks import Ranks

log = logging.getLogger(__name__)

SILENCE_S_MIN = 10.0  # a rank that is there answers within so many seconds, also on a busy machine


class TrainingJob:
    """What `Checkpoints` and the callbacks do. All ranks must call the methods in the same order."""

    def __init__(self, terms: Terms, root: StrPath | None, inherited: Memory | None = None) -> None:
        self.terms, self._root = terms, root
        self.memory = memory_of(terms.name, inherited)
        self._ranks: Ranks | None = None
        self._pending: Background[str] | None = None
        self._last: Future[Any] | None = None
        self._pid, self._calls, self._is_apart = os.getpid(), 0, False

    def __reduce__(self) -> tuple[Any, ...]:
        """A process that this one starts belongs to its job. Any other copy must restore by itself."""
        return TrainingJob, (self.terms, self._root, self.memory if get_spawning_popen() else None)

    # Saving.

    def save(self, path: StrPath, *, step: int | None, message: str = "", is_best: bool = False) -> str:
        """Returns the oid of the version."""
        told = partial(about, self.terms, step=step, message=message, is_best=is_best)
        turn, source = next_turn(self.terms.name), Path(path).absolute()
        return self._call(lambda group: self._copy(group, source, turn, told)()).result()

    def begin_save(
        self,
        path: StrPath,
        *,
        step: int | None,
        message: str = "",
        is_best: bool = False,
        await_writer: Callable[[], object] | None = None,
    ) -> None:
        """Returns after a local copy, or with `await_writer` at once: that waits until the files are written."""

        def told() -> About:
            if await_writer is not None:
                await_writer()
            return about(self.terms, step=step, message=message, is_best=is_best)

        turn, source = next_turn(self.terms.name), Path(path).absolute()
        copied: Future[None] = Future()

        def save(group: RankGroup) -> str:
            commit = self._copy(group, source, turn, told)
            copied.set_result(None)
            return commit()

        saving = self._call(save)
        if await_writer is None:
            wait([copied, saving], return_when="FIRST_COMPLETED")  # type: ignore[arg-type]
            if not copied.done():
                saving.result()
        self._pending = Background(saving.result, failure=f"a checkpoint of {self.terms.name} is not saved")

    def _copy(self, group: RankGroup, path: Path, turn: Turn, told: Callable[[], About]) -> Callable[[], str]:
        """Copies the files. Returns the function that commits the copies."""
        agreed = group.agree(lambda: (told(), self.memory.oid), _of_one_state)
        with ExitStack() as stack:
            packed = stack.enter_context(Packed(self.terms, self._root))
            agreed = replace(agreed, path=packed.copy(group, path))
            copies = stack.pop_all()

        def commit() -> str:
            with copies:
                return packed.commit(group, turn, agreed)

        return commit

    def await_save(self) -> None:
        """Waits for the save in the background, and raises its failure."""
        if (pending := self._pending) is not None:
            pending.has_failed()  # it stays pending if a signal interrupts this
            self._pending = None
            pending.result()

    # At a signal or an exception. These methods raise nothing.

    def meet(self, step: int) -> bool:
        """Whether all ranks stop at this step within `wait`. If not, it warns."""
        ranks, wait_s = self._ranks, self.terms.wait_s
        if ranks is None or not ranks.is_current:
            return True
        meeting = start_daemon(partial(ranks.meet, f"{self._calls}/{step}", wait_s))
        has_ended = bool(wait([meeting], wait_s + SILENCE_S_MIN).done)  # the job's store may be frozen
        self._is_apart = not (has_ended and meeting.result())
        if self._is_apart:
            text = "step %s of %s is not saved, since not all ranks have stopped there within %.0f s"
            log.warning(text, step, self.terms.name, wait_s)
        return not self._is_apart

    def save_last(
        self,
        path: StrPath,
        *,
        step: int,
        is_best: bool = False,
        await_writer: Callable[[], object] | None = None,
    ) -> None:
        """After `meet`: returns once the save has ended, and warns if it has failed."""
        with ExitStack() as stack:
            if (ranks := self._ranks) is not None:
                stack.callback(setattr, ranks, "timeout", ranks.timeout)
                ranks.timeout = timedelta(seconds=max(self.terms.wait_s, SILENCE_S_MIN))
            with suppress(Exception):  # it has warned, and this save takes its place
                self.await_save()
            try:
                self.begin_save(path, step=step, is_best=is_best, await_writer=await_writer or (lambda: None))
            except MegalfsError as error:
                log.warning("step %s of %s is not saved: %s", step, self.terms.name, error)
            with suppress(Exception):  # it has warned
                self.await_save()

    def settle(self) -> None:
        """Waits for the save in the background. Its failure is left for the next call."""
        if self._pending is not None and not self._is_apart:
            self._pending.has_failed()

    # The other calls.

    def restore(
        self, directory: Path, include: tuple[str, ...], *, version: str, fallback: bool
    ) -> Path | None:
        """Returns the path of the version; None if the cluster says that the name has none."""
        terms = self.terms
        wish = Wish(
            name=terms.name,
            version=version,
            fallback=fallback,
            to=terms.to,
            wait_s=terms.wait_s,
            with_best=True,
        )

        def restore(group: RankGroup) -> Path | None:
            try:
                restoring = Restoring(group, wish, self._root)
            except NoVersionError:
                all_do(group, partial(note_files, terms.name, directory))
                return None
            with restoring:
                target, best = unpacking.unpack(group, restoring, directory, include, self._root)
                all_do(
                    group,
                    partial(note_files, terms.name, directory, restoring.chosen.commit.oid, target, best),
                )
                restoring.succeed()
            return target

        return self._call(restore).result()

    def check(self, step: int, resume: str) -> None:
        """Raises PolicyError if a job that is at `step` could not save. `resume` is the line that the error names."""
        terms, turn = self.terms, next_turn(self.terms.name)

        def ask(told: About) -> None:
            with errands_of(self._root) as errands:
                holders = NameHolders(errands.node, terms.name, job=[own_rank(self._root).address])
                errands.start(committing.check(holders, terms, turn, told, remedy=resume)).result()

        def check(group: RankGroup) -> None:
            told = group.agree(lambda: (about(terms, step=step, message=""), self.memory.oid), _of_one_state)
            hear_coordinator(group, partial(ask, told))

        self._call(check).result()

    def close(self) -> None:
        """Waits for the last save and for the uploads, and raises a failure of either."""
        self.await_save()
        if not self.terms.to or self._is_apart:
            return
        uploads, ranks = MilestoneUploads(self.terms, self._root), self._ranks
        if ranks is None or ranks.is_current:
            self._call(lambda group: hear_coordinator(group, uploads.finish)).result()
        elif ranks.rank == 0:
            uploads.finish()

    def _call[Result](self, work: Callable[[RankGroup], Result]) -> Future[Result]:
        """Starts work after that of the last call, which a signal may have left running."""
        self.await_save()
        if self._pid != os.getpid():  # a fork has neither the threads nor the connections
            self._pid, self._last, self._ranks = os.getpid(), None, None
        group, last = self._group(), self._last

        def run() -> Result:
            if last is not None:
                wait([last])
            return work(group)

        self._calls, self._is_apart = self._calls + 1, False
        self._last = start_daemon(run)
        return self._last

    def _group(self) -> RankGroup:
        torch = sys.modules.get("torch.distributed")
        if not (torch and torch.is_available() and torch.is_initialized() and torch.get_world_size() > 1):
            return Alone()
        if self._ranks is None or not self._ranks.is_current:
            from megalfs.training.sharded.ranks import Ranks

            self._ranks, self._calls = Ranks(), 0
        return InRounds(self._ranks)


def _of_one_state(ranks: list[tuple[About, str | None]]) -> list[About]:
    """Takes what each rank says of its state, and the oid that it has restored."""
    if len(oids := {oid[:12] or "none" for _, oid in ranks if oid is not None}) > 1:
        raise PolicyError(
            f"the ranks have restored different versions: {shown(oids)}",
            hint="start the job again; ranks choose together once they have a process group",
        )
    if len(steps := {str(told.step) for told, _ in ranks}) > 1:
        raise UsageError(f"the ranks save different steps: {shown(steps)}")
    return [told for told, _ in ranks]
