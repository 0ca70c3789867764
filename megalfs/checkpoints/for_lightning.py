"""The callback for Lightning. Every checkpoint passes through `Trainer.save_checkpoint`, whoever asks for it."""
# ruff: noqa: SLF001 - Lightning has no public way to wait for its background writer, or to take SIGTERM

import os
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from megalfs.checkpoints.job import TrainingJob
from megalfs.errors import UsageError

RESUME = "trainer.fit(model, ckpt_path=checkpoints.restore(DIRECTORY)) resumes it"
# Lightning is published under two names, and a trainer takes only the callbacks of its own.
_PACKAGE = "lightning.pytorch" if "lightning.pytorch" in sys.modules else "pytorch_lightning"
ModelCheckpoint: Any = import_module(f"{_PACKAGE}.callbacks").ModelCheckpoint
AsyncCheckpointIO: Any = import_module(f"{_PACKAGE}.plugins").AsyncCheckpointIO
_AT_REQUEUE, _OF_TUNER = "hpc_ckpt_", (".lr_find_", ".scale_batch_size_")  # how Lightning's file names begin
_COUNTERS = (None, "step", "epoch")  # a monitor of these keeps the latest checkpoints, not the best


class Saver(ModelCheckpoint):  # type: ignore[misc]
    """A `ModelCheckpoint` whose trainer saves its checkpoints. Their files find its state by this class's name."""

    def __init__(self, job: TrainingJob, **options: Any) -> None:
        super().__init__(**options)
        self.job, self.is_writing, self._has_sigterm = job, False, False

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Replaces Lightning's handler of SIGTERM. Its broadcast hangs a rank that is amid other collectives."""
        super().setup(trainer, module, stage)
        if trainer.world_size > 1 and self is _savers(trainer)[-1]:
            self._has_sigterm = False
            trainer._signal_connector._sigterm_notifier_fn = partial(self._at_sigterm, trainer)

    def _at_sigterm(self, trainer: Any, number: int, _frame: object) -> None:
        if not self._has_sigterm and trainer.strategy.launcher is not None:
            trainer.strategy.launcher.kill(number)  # passes it to the ranks that this one has started
        self._has_sigterm = True

    def on_train_batch_end(self, trainer: Any, *more: Any, **named: Any) -> None:
        """After SIGTERM to any rank, all stop at this step."""
        super().on_train_batch_end(trainer, *more, **named)
        if trainer.world_size > 1 and self is _savers(trainer)[-1]:
            is_ending = trainer.strategy.reduce_boolean_decision(self._has_sigterm, all=False)
            trainer._signal_connector.received_sigterm |= is_ending

    def on_validation_batch_end(self, trainer: Any, *_more: Any, **_named: Any) -> None:
        """Each rank stops by itself, since their batches may differ in number. The step stays the same meanwhile."""
        trainer._signal_connector.received_sigterm |= self._has_sigterm

    on_test_batch_end = on_validation_batch_end

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Tells the callback that tracks the best checkpoint where that lies now. It would forget it otherwise."""
        super().on_load_checkpoint(trainer, module, checkpoint)
        best = self.job.memory.best
        if not best or not trainer.ckpt_path:
            return
        if os.path.realpath(trainer.ckpt_path) not in {each.job.memory.restored for each in _savers(trainer)}:
            return
        for tracker in _trackers(trainer, self.job):
            state = checkpoint.get("callbacks", {}).get(tracker.state_key)
            if state and Path(state["best_model_path"]).name == Path(best).name.removesuffix(".best"):
                _move_best(state, tracker.dirpath, best)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Fails now if the first save would."""
        super().on_train_start(trainer, module)
        trackers = _trackers(trainer, self.job)
        if len(trackers) > 1:
            hint = "make each one with lightning_callback, of a Checkpoints with a name of its own"
            raise UsageError("a run has one best checkpoint, but several callbacks have a monitor", hint=hint)
        for each in (self, *trackers):
            if each.save_weights_only:
                raise UsageError(
                    "no job can resume from save_weights_only=True", hint="leave that option out"
                )
            if _is_remote(each.dirpath):
                raise UsageError(
                    f"{each.dirpath} is no directory of this machine", hint="pass a local dirpath"
                )
        self.job.check(trainer.global_step, RESUME)
        if self is _savers(trainer)[-1]:  # all have passed their checks
            writer = trainer.save_checkpoint
            trainer.save_checkpoint = _Writer(
                trainer, writer.write if isinstance(writer, _Writer) else vars(trainer).get("save_checkpoint")
            )

    def _save_checkpoint(self, trainer: Any, filepath: str) -> None:
        self.is_writing = True
        try:
            super()._save_checkpoint(trainer, filepath)
        finally:
            self.is_writing = False

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        """Lightning may kill the other ranks next, so the running save ends first."""
        writer = trainer.save_checkpoint
        if not (isinstance(writer, _Writer) and self._should_save_on_exception(trainer)) or writer.meet(
            self.job
        ):
            super().on_exception(trainer, module, exception)
        self.job.settle()

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        """Waits for the last save. Other callbacks may still write in `on_train_end`."""
        super().on_fit_end(trainer, module)
        self.job.close()


class _Writer:
    """Takes the place of a trainer's `save_checkpoint`. A file of another callback goes to the first `Saver`'s run."""

    def __init__(self, trainer: Any, write: Callable[..., None] | None) -> None:
        """
        Args:
            write: what the program has put in that place before.
        """
        self._trainer, self.write = trainer, write
        self._steps: dict[str, int] = {}  # of each run's last save
        self._have_met: bool | None = None  # after an exception

    def __call__(self, filepath: Any, weights_only: bool | None = None, storage_options: Any = None) -> None:
        trainer, name = self._trainer, Path(filepath).name
        write = self.write or partial(type(trainer).save_checkpoint, trainer)
        savers = _savers(trainer)
        is_of_run = savers and trainer.state.fn == "fit" and not name.startswith(_OF_TUNER)
        if weights_only or _is_remote(filepath) or not is_of_run:
            write(filepath, weights_only, storage_options)
            return
        job = next((each for each in savers if each.is_writing), savers[0]).job
        is_last = trainer.interrupted or name.startswith(_AT_REQUEUE)
        if is_last and not self.meet(job):  # Lightning's barrier would wait for the others in vain
            return
        is_best = not is_last and any(each.best_model_path == filepath for each in _trackers(trainer, job))
        # Each rank has named the file by its own metrics, or by the files on its own disk.
        path, is_best = trainer.strategy.broadcast((os.fspath(filepath), is_best))
        step = trainer.global_step
        is_new = (
            is_last or is_best or self._steps.get(job.terms.name) != step
        )  # `save_last` writes a step twice
        if is_new:
            job.settle()  # it may still read a file that this write replaces
        write(filepath, weights_only, storage_options)
        if not is_new:
            return
        self._steps[job.terms.name] = step
        await_writer = _waiter_for(trainer.strategy.checkpoint_io)
        if is_last:
            job.save_last(path, step=step, await_writer=await_writer)
            return
        job.begin_save(path, step=step, is_best=is_best, await_writer=await_writer)
        if trainer.state.finished:
            job.await_save()

    def meet(self, job: TrainingJob) -> bool:
        """Whether all ranks have stopped at this step. After an exception, they are awaited only once."""
        if not self._trainer.interrupted:
            return job.meet(self._trainer.global_step)
        if self._have_met is None:
            self._have_met = job.meet(self._trainer.global_step)
        return self._have_met


def _savers(trainer: Any) -> list[Saver]:
    return [each for each in trainer.callbacks if isinstance(each, Saver)]


def _trackers(trainer: Any, job: TrainingJob) -> list[Any]:
    """The callbacks that track a best checkpoint of a run."""
    first = _savers(trainer)[0].job
    return [
        each
        for each in trainer.callbacks
        if isinstance(each, ModelCheckpoint) and each.monitor not in _COUNTERS and each.save_top_k != 0
        if getattr(each, "job", first).terms.name == job.terms.name
    ]


def _move_best(state: dict[str, Any], dirpath: str, best: str) -> None:
    """Changes the stored state of a `ModelCheckpoint`."""
    old = state["best_model_path"]
    state["best_k_models"] = {
        best if path == old else path: score for path, score in state["best_k_models"].items()
    }
    if state["kth_best_model_path"] == old:
        state["kth_best_model_path"] = best
    state["best_model_path"], state["dirpath"] = best, dirpath


def _is_remote(path: Any) -> bool:
    return "://" in os.fspath(path)


def _waiter_for(plugin: Any) -> Callable[[], None] | None:
    """If a plugin writes in the background: a function that waits for what it has been given so far."""
    while plugin is not None and not isinstance(plugin, AsyncCheckpointIO):
        plugin = getattr(plugin, "checkpoint_io", None)
    if plugin is None:
        return None
    written = plugin._executor.submit(lambda: None) if plugin._executor else None  # only one rank writes

    def await_writer() -> None:
        if written is not None:
            written.result()
        if plugin._error is not None:
            raise plugin._error

    return await_writer
