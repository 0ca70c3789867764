"""The callback for the `Trainer` of transformers."""
# ruff: noqa: ARG002 - the trainer sets the signatures

import inspect
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerCallback  # type: ignore[import-not-found]
from transformers.trainer_callback import CallbackHandler  # type: ignore[import-not-found]

from megalfs.checkpoints.job import TrainingJob
from megalfs.errors import UsageError

RESUME = "trainer.train(resume_from_checkpoint=checkpoints.restore(trainer.args.output_dir)) resumes it"


class TrainerSaver(TrainerCallback):  # type: ignore[misc]
    """Saves each `checkpoint-STEP`: in the background, or at SIGTERM before the trainer goes on."""

    def __init__(self, job: TrainingJob) -> None:
        self._job = job

    def on_train_begin(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """Fails now if the first save would."""
        if state.is_hyper_param_search:
            hint = "train each trial with a Trainer and a name of its own"
            raise UsageError("the trials of hyperparameter_search are not one run", hint=hint)
        self._job.check(state.global_step, RESUME)
        # The state has the best checkpoint's path on the machine that wrote it.
        best = self._job.memory.best
        if state.best_model_checkpoint is None and Path(best).name == f"checkpoint-{state.best_global_step}":
            state.best_model_checkpoint = best
        for manager in _sigterm_managers():
            write = manager.execute_jit_checkpoint
            if self not in getattr(manager, "megalfs_savers", ()):
                manager.megalfs_savers = (*getattr(manager, "megalfs_savers", ()), self)
                manager.execute_jit_checkpoint = partial(self._at_sigterm, manager.trainer, write)

    def on_save(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """The trainer calls it on every rank, when that has written its files."""
        step = state.global_step
        self._job.begin_save(_path_of(args, step), step=step, is_best=state.best_global_step == step)

    def _at_sigterm(self, trainer: Any, write: Callable[[], None]) -> None:
        """With `enable_jit_checkpoint`, each rank writes by its own timer, and tells no callback."""
        step = trainer.state.global_step
        if not self._job.meet(
            step
        ):  # both the write and the end of the training would wait for the others in vain
            raise SystemExit(128 + signal.SIGTERM)
        write()
        self._job.save_last(
            _path_of(trainer.args, step), step=step, is_best=trainer.state.best_global_step == step
        )

    def on_train_end(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """Waits for the last save."""
        self._job.close()


def _path_of(args: Any, step: int) -> Path:
    return Path(args.output_dir, f"checkpoint-{step}")


def _sigterm_managers() -> list[Any]:
    """Those of the trainer that calls this callback. It passes neither itself nor its other callbacks."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), CallbackHandler):
        frame = frame.f_back
    callbacks = frame.f_locals["self"].callbacks if frame else []
    return [each.jit_manager for each in callbacks if getattr(each, "jit_manager", None)]
